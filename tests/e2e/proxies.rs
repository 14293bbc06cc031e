//! HTTP proxies, for the CLI and for servers.
//!
//! A loopback address is never reached through a proxy. So the tests use `0.0.0.0`, which also leads to this machine, and
//! names that only their proxy resolves.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::{Shutdown, TcpListener, TcpStream},
    process::Command,
    sync::{Arc, Mutex},
};

use palisade_test_support::has_root;

use crate::support::{BINARY, Replicas, Slot, agents::Agent, finish, until};

/// A proxy that leads each tunnel to its port on loopback, and refuses hosts whose name starts with `refused`.
struct Proxy {
    url: String,
    targets: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://me:s%40cret@{}", listener.local_addr().unwrap());
        let targets = Arc::<Mutex<Vec<String>>>::default();
        let seen = targets.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let seen = seen.clone();
                std::thread::spawn(move || tunnel(client, &seen));
            }
        });
        Self { url, targets }
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.targets.lock().unwrap())
    }

    #[track_caller]
    fn carries(&self, target: &str) {
        until(target, || {
            self.targets.lock().unwrap().iter().any(|one| one == target).then_some(())
        });
    }
}

fn tunnel(mut client: TcpStream, seen: &Mutex<Vec<String>>) -> io::Result<()> {
    let lines = BufReader::new(&client).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let target = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
    if !head.iter().any(|line| line.ends_with("Basic bWU6c0BjcmV0")) {
        seen.lock().unwrap().push("407".to_owned());
        return client.write_all(b"HTTP/1.1 407 No\r\n\r\n");
    }
    seen.lock().unwrap().push(target.to_owned());
    if target.starts_with("refused") {
        return client.write_all(b"HTTP/1.1 403 No\r\n\r\n");
    }
    let mut server =
        TcpStream::connect(format!("127.0.0.1:{}", target.rsplit(':').next().unwrap()))?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || {
        io::copy(&mut from, &mut to).and_then(|_| to.shutdown(Shutdown::Both))
    });
    io::copy(&mut client, &mut server)?;
    server.shutdown(Shutdown::Both)
}

fn configure(cluster: &Replicas, more: &str) {
    let file = cluster.dir(0).join("replica.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + more).unwrap();
}

#[test]
fn the_cli_uses_the_proxy_and_reaches_its_cluster_without_it() {
    if !has_root() {
        return;
    }
    let (proxy, mut cluster) = (Proxy::start(), Replicas::prepare(1, Some(Slot::take())));
    configure(&cluster, "[api]\nnames = ['outside.test', 'refused.test']\n");
    cluster.start_all();
    let (home, port) = (&cluster.home, cluster.api.addrs[0].rsplit(':').next().unwrap());
    home.write("hosts", "127.0.0.1 outside.test refused.test\n");
    let run = |host: &str, url: &str, no_proxy: &str| {
        let mut command = Command::new("unshare");
        let script = "mount --bind hosts /etc/hosts && exec \"$@\"";
        command.args([
            "--mount",
            "sh",
            "-c",
            script,
            "sh",
            BINARY,
            "node",
            "ls",
            "--timeout",
            "10s",
        ]);
        command.args(["--addr", host]).current_dir(home.path()).env_clear();
        command.env("PATH", "/usr/bin:/bin").env("PALISADE_CONTEXT_FILE", home.context_file());
        finish(command.env("https_proxy", url).env("NO_PROXY", no_proxy))
    };
    let (outside, refused) = (format!("outside.test:{port}"), format!("refused.test:{port}"));
    run(&outside, &proxy.url, "").ok();
    assert_eq!(proxy.take(), [outside.as_str()]);
    run(&outside, &proxy.url, "other.test,.test").ok();
    run(&format!("127.0.0.1:{port}"), &proxy.url, "").ok();
    assert_eq!(proxy.take(), [""; 0]);

    run(&refused, &proxy.url, "").ok();
    assert_eq!(proxy.take(), [refused.as_str()], "PROXY-2");
    for broken in ["127.0.0.1:1", "socks5://127.0.0.1:1", &proxy.url.replace("s%40", "")] {
        run(&outside, broken, "").ok();
    }
    let out =
        run("refused.test:1", &proxy.url, "").ends(6).says(&["proxy http://127", "allow CONNECT"]);
    assert!(!out.stderr.contains("cret"), "{out:?}");
    proxy.take();
    run("refused.test:1", &proxy.url.replace("s%40", ""), "").ends(6).says(&["valid user name"]);
    assert_eq!(proxy.take(), ["407"], "a wrong password is sent once");
}

#[test]
fn servers_use_their_own_setting_for_outside_services_only() {
    let (proxy, mut cluster) = (Proxy::start(), Replicas::prepare(1, Some(Slot::take())));
    cluster.home.write("s3.toml", "accessKeyId = 'a'\nsecretAccessKey = 'b'\n");
    let credentials = cluster.home.path().join("s3.toml");
    fs::set_permissions(&credentials, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let s3 = "endpoint = 'https://0.0.0.0:2'\nbucket = 'b'";
    configure(
        &cluster,
        &format!(
            "[backup]\neveryHours = 24\n[backup.s3]\n{s3}\ncredentialsFile = {credentials:?}\n"
        ),
    );
    configure(&cluster, "[webhooks]\nallow = ['0.0.0.0/32']\n");
    cluster.home.palisade(&["serve", "--proxy", "socks5://a"]).ends(2).says(&["http://[USER"]);
    cluster.home.palisade(&["serve", "--proxy=a", "--no-proxy=10.*"]).ends(2).says(&["\"10.*\""]);
    cluster.home.environment.push(("PALISADE_PROXY", proxy.url.clone()));
    cluster.start_all();
    let agent = Agent::start(&cluster);
    let run = |line: &str| cluster.home.palisade(&Vec::from_iter(line.split(' ')));
    Agent::sleeper(&cluster);
    // Output that goes to a client is not shipped.
    run("run --no-wait -- echo hello").ok();
    run("workload rm sleep").ok();

    run("subscription create private --url https://127.0.0.1:1/").ends(2);
    until("a subscription", || {
        (run("subscription create pager --url https://0.0.0.0:1/ --type tenant").code == 0)
            .then_some(())
    });
    run("tenant create acme").ok();
    proxy.carries("0.0.0.0:1");
    proxy.carries("0.0.0.0:2");
    for (url, target) in
        [("https://0.0.0.0:3", "0.0.0.0:3"), ("syslog+tls://0.0.0.0:4", "0.0.0.0:4")]
    {
        run(&format!("telemetry set logs --ship-logs {url}")).ok();
        proxy.carries(target);
    }
    run("identity-provider set corp --issuer https://0.0.0.0:5 --client-id palisade");
    run("login --device --timeout 5s");
    proxy.carries("0.0.0.0:5");
    let outside = |target: &String| target.starts_with("0.0.0.0:") && target.len() == 9;
    assert!(proxy.take().iter().all(outside), "PROXY-1");
    assert!(!(cluster.log(0) + &agent.log()).contains("cret@"));
}
