//! The API behind a name: extra names, the operator's own certificate, and nginx with the shipped configuration.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::TcpStream,
    process::{Child, Command, Stdio},
    sync::mpsc,
};

use serde_json::{Value, json};

use crate::{
    ssh::{Server, tool},
    support::{
        DEADLINE, Home, Out, Replicas, Slot, agents::Agent, finish, http::BASE, list, text, until,
    },
};

/// In the cluster CA's certificate. The nginx configuration verifies it.
const EXTRA: &str = "palisade.example.com";
/// Only in the operator's certificate.
const OWN: &str = "own.example.com";
const GAUGE: &str = "palisade_api_certificate_expiry_timestamp_seconds ";

#[test]
fn the_api_is_served_under_other_names_and_through_nginx() {
    let (Some(nginx), Some(_), Some(_)) = (tool("nginx"), tool("openssl"), tool("curl")) else {
        return;
    };
    let mut cluster = Replicas::prepare(1, Some(Slot::take()));
    let (home, config) = (&cluster.home, cluster.dir(0).join("replica.toml"));
    fs::create_dir(home.path().join("palisade")).unwrap();
    fs::copy(cluster.dir(0).join("pki/ca.pem"), home.path().join("palisade/ca.pem")).unwrap();
    openssl(home, "-subj /CN=public -out public.pem -keyout public.key");
    issue(home, 90, "palisade/fullchain.pem", "palisade/privkey.pem");
    let api = format!(
        "[api]\nnames = ['{EXTRA}']\ncertFile = '../../palisade/fullchain.pem'\nkeyFile = '../../palisade/privkey.pem'\n"
    );
    fs::write(&config, fs::read_to_string(&config).unwrap() + &api).unwrap();
    cluster.start_all();

    // The operator's certificate is a wildcard for both names.
    get(&cluster, EXTRA, "palisade/ca.pem").ok();
    assert_eq!(cluster.log(0).matches("was renewed").count(), 1, "the addresses were dropped");
    get(&cluster, OWN, "public.pem").ok();
    let _agent = Agent::start(&cluster);
    let _nginx = start_nginx(&cluster, &nginx);
    the_cli_works_through_nginx(&cluster);
    the_console_works_through_nginx(&cluster);
    the_own_certificate_is_reloaded(&cluster);
}

fn openssl(home: &Home, args: &str) {
    let mut command = Command::new("openssl");
    command.args("req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split(' '));
    finish(command.args(args.split(' ')).current_dir(home.path())).ok();
}

/// A certificate from the test's "public" CA.
fn issue(home: &Home, days: u32, cert: &str, key: &str) {
    let names = "subjectAltName=DNS:*.example.com,IP:127.0.0.1";
    let leaf = format!("-subj /CN=api -addext {names} -addext basicConstraints=CA:FALSE");
    let files = format!("-CA public.pem -CAkey public.key -out {cert} -keyout {key}");
    openssl(home, &format!("{leaf} -days {days} {files}"));
}

fn curl(cluster: &Replicas, ca: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["-q", "-sS", "--fail-with-body", "--noproxy", "*", "-m", "60", "--cacert", ca]);
    curl.current_dir(cluster.home.path());
    curl
}

/// The replica's metrics, requested under a name.
fn get(cluster: &Replicas, name: &str, ca: &str) -> Out {
    let mut curl = curl(cluster, ca);
    curl.args(["--connect-to", &format!("::{}", cluster.api.addrs[0])]);
    finish(curl.args(["--oauth2-bearer", &cluster.api.token, &format!("https://{name}/metrics")]))
}

fn proxy(cluster: &Replicas) -> String {
    format!("127.0.0.1:{}", cluster.spare_ports().0)
}

/// Changes only the addresses in the shipped file. Two of its three replicas are down.
fn start_nginx(cluster: &Replicas, nginx: &str) -> Server {
    let (home, down) = (&cluster.home, format!("127.0.0.1:{}", cluster.spare_ports().1));
    let site = include_str!("../../deploy/nginx/palisade.conf")
        .replace("listen 443", &format!("listen {}", proxy(cluster)))
        .replace("10.0.0.1:7401", &down)
        .replace("10.0.0.2:7401", &cluster.api.addrs[0])
        .replace("10.0.0.3:7401", &down);
    let mut addresses = site.lines().map(str::trim).filter(|line| {
        (line.starts_with("server ") || line.starts_with("listen ")) && line.ends_with(';')
    });
    assert!(addresses.all(|line| line.contains(" 127.0.0.1:")), "{site}");
    home.write("palisade.conf", site);
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path nginx-temp;")).concat();
    let main = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ access_log off; {temporary} include palisade.conf; }}"
    );
    let mut command = Command::new(nginx);
    command.args(["-e", "stderr", "-p"]).arg(home.path()).arg("-c");
    let server = Server::start(home, "nginx", command.arg(home.write("nginx.conf", main)));
    until("nginx", || TcpStream::connect(proxy(cluster)).ok());
    server
}

/// A command that does not end by itself, so only unbuffered output arrives.
struct Stream(Child, mpsc::Receiver<String>);

impl Stream {
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            lines.map_while(Result::ok).try_for_each(|one| sender.send(one))
        });
        Self(child, receiver)
    }

    #[track_caller]
    fn shows(&self, word: &str) {
        while !self.1.recv_timeout(DEADLINE / 2).expect(word).contains(word) {}
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn the_cli_works_through_nginx(cluster: &Replicas) {
    let command = |args: &[&str]| {
        let mut command = cluster.home.command(args);
        command.env("SSL_CERT_FILE", "public.pem").env("PALISADE_CONTEXT", "public");
        command
    };
    let run = |args: &[&str]| finish(&mut command(args));
    let add = ["context", "add", "public", "--addr", &proxy(cluster), "--cacert", "system"];
    finish(command(&add).env_remove("PALISADE_CONTEXT").env("PALISADE_TOKEN", &cluster.api.token))
        .ok();
    run(&["context", "refresh"]).ok().says(&["nothing to refresh"]);
    let token = run(&["-o", "json", "token", "create"]).json();
    assert!(text(&token, "/command").contains(&format!("--server {} ", cluster.api.addrs[0])));
    run(&["cluster", "status"]).ok();
    run(&["doctor"]).ok();

    let watch = Stream::start(&mut command(&["workload", "ls", "--watch"]));
    let task = json!({"command": ["sh", "-c", "echo started; exec sleep 600"]});
    let spec = json!({"name": "talker", "task": task, "update": {"minHealthy": "0s"}});
    cluster.home.write("talker.json", spec.to_string());
    run(&["workload", "apply", "-f", "talker.json"]).ok();
    watch.shows("talker");
    Stream::start(&mut command(&["workload", "logs", "talker", "--follow"])).shows("started");
    let exec = run(&["instance", "exec", "talker-1", "--", "sh", "-c", "echo inside; exit 7"]);
    assert_eq!(exec.ends(7).stdout, "inside\n");
    run(&["workload", "rm", "talker"]).ok();

    // Generated clients request streams like this.
    let mut export = curl(cluster, "public.pem");
    export.args(["-i", "--oauth2-bearer", &cluster.api.token]);
    export.args(["-H", "Accept: application/octet-stream"]);
    let export = finish(export.arg(format!("https://{}{BASE}/audit/export", proxy(cluster)))).ok();
    assert!(export.stdout.contains("type: application/octet-stream"), "{export:?}");
}

fn the_console_works_through_nginx(cluster: &Replicas) {
    let browser = |path: &str| {
        let mut curl = curl(cluster, "public.pem");
        curl.args(["-N", "-b", "cookies", "-c", "cookies", "-H", "Sec-Fetch-Site: same-origin"]);
        curl.arg(format!("https://{}/ui/{path}", proxy(cluster)));
        curl
    };
    let token = json!({"token": cluster.api.token}).to_string();
    finish(browser("sign-in").args(["-H", "Palisade-Csrf: none", "-d", &token])).ok();
    assert!(finish(&mut browser("nodes")).ok().stdout.contains("ready"));
    Stream::start(browser("nodes").args(["-H", "Accept: text/event-stream"])).shows("event: page");
}

fn the_own_certificate_is_reloaded(cluster: &Replicas) {
    let home = &cluster.home;
    let expiry = || {
        let metrics = get(cluster, OWN, "public.pem").ok().stdout;
        metrics.lines().find_map(|line| line.strip_prefix(GAUGE)?.parse::<u64>().ok()).unwrap()
    };
    let finding = || {
        let all: Value =
            serde_json::from_str(&home.palisade(&["-o", "json", "doctor"]).stdout).unwrap();
        let found = list(&all, "").iter().find(|one| one["check"] == "api.certificate");
        found.map(|one| text(one, "/message").to_owned()).unwrap_or_default()
    };
    let first = expiry();
    assert_eq!(finding(), "");

    issue(home, 7, "palisade/fullchain.pem", "next.key");
    until("the error", || cluster.log(0).contains("does not match the key").then_some(()));
    assert!(finding().contains("serves the previous one"), "{}", finding());
    assert_eq!(expiry(), first);

    fs::rename(home.path().join("next.key"), home.path().join("palisade/privkey.pem")).unwrap();
    until("the new certificate", || (expiry() < first - 80 * 86_400).then_some(()));
    assert!(finding().contains("expires at"), "{}", finding());
}
