//! The files of `examples/discovery` on three nodes with networks of their own: Redis, nginx, HAProxy and `dig`.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use palisade_test_engine::{Engine, Image, Kind, REGISTRY, Weight, admit};
use palisade_test_support::{has_programs, skip};
use serde_json::{Value, json};

use crate::support::{DEADLINE, example, list, machines::Machines, number, procs, text, until};

#[test]
fn services_find_each_other_across_nodes() {
    if !has_programs(&["nginx", "haproxy", "redis-server", "redis-cli", "dig", "python3"]) {
        return;
    }
    admit(Weight::Traffic);
    let engines = thread::scope(|scope| {
        let other = scope.spawn(|| Engine::try_new(Kind::Docker));
        (Engine::try_new(Kind::Docker), other.join().unwrap())
    });
    let (one, two) = match engines {
        (Ok(one), Ok(two)) => (one, two),
        (Err(need), _) | (_, Err(need)) => return skip(need),
    };

    let mut cluster = Machines::start(&[Some(&one), Some(&two), None]);
    a_proxy_serves_the_application(&cluster);
    dns_needs_no_control_plane(&mut cluster);
    an_update_fails_no_request(&cluster, "2");
    apply(&cluster, "haproxy.yaml", &["n3"], json!({}));
    until_served(&cluster, "haproxy");
    an_update_fails_no_request(&cluster, "3");
    a_compose_file_runs_on_two_nodes(&cluster, [&one, &two]);
    a_bundle_gets_its_file_and_a_credential(&cluster);
    a_second_database_needs_a_pin(&cluster);
}

/// A proxy that reloads late still sends it requests when it gets its stop signal.
#[test]
fn the_example_application_finishes_its_requests_before_it_exits() {
    let file = fs::read_to_string(example("discovery/web.yaml")).unwrap();
    let spec: Value = serde_yaml_ng::from_str(&file).unwrap();
    let port = &*palisade_test_support::port().to_string();
    let database = TcpListener::bind("127.0.0.1:0").unwrap();
    database.set_nonblocking(true).unwrap();
    let mut application = Command::new("python3")
        .args(["-c", text(&spec, "/task/files/app.py")])
        .envs([("PORT", port), ("VERSION", "1"), ("PALISADE_NODE", "n1")])
        .env("SERVICE_DATABASE_HOST", "127.0.0.1")
        .env("SERVICE_DATABASE_PORT", database.local_addr().unwrap().port().to_string())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();

    let connect = || TcpStream::connect(format!("127.0.0.1:{port}"));
    let mut client = until("the application", || connect().ok());
    client.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let (mut query, _) = until("its query", || database.accept().ok());
    procs::terminate(application.id().into());
    until("a closed port", || connect().err());

    query.write_all(b":7\r\n").unwrap();
    let page = std::io::read_to_string(client).unwrap();
    assert!(application.wait().unwrap().success());
    assert!(page.ends_with("visit 7\n"), "{page}");
}

/// Applies an example on these nodes, with the fields of `change`, and waits for it.
#[track_caller]
fn apply(cluster: &Machines, name: &str, nodes: &[&str], change: Value) {
    let file = fs::read_to_string(example("discovery").join(name)).unwrap();
    let mut spec: Value = serde_yaml_ng::from_str(&file).unwrap();
    spec["placement"] = json!({"includes": nodes});
    for (pointer, value) in change.as_object().unwrap() {
        *spec.pointer_mut(pointer).unwrap() = value.clone();
    }
    cluster.home.write("spec.json", spec.to_string());
    cluster.run("workload apply -f spec.json --timeout 50s").ok();
}

/// A page from the proxy on the third node.
fn get() -> Result<String, String> {
    let mut response = String::new();
    let sent = TcpStream::connect("10.78.0.13:8080").and_then(|mut stream| {
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.write_all(b"GET / HTTP/1.0\r\nHost: shop.example\r\n\r\n")?;
        stream.read_to_string(&mut response)
    });
    match sent {
        Ok(_) if response.contains(" 200 OK") && response.contains("visit") => Ok(response),
        other => Err(format!("{other:?}: {response}")),
    }
}

/// Waits until both instances of the application have responded through this proxy.
fn until_served(cluster: &Machines, proxy: &str) {
    let all = cluster.json("instance ls");
    let of_web = list(&all, "").iter().filter(|one| text(one, "/name").starts_with("web-"));
    let mut waiting: BTreeSet<_> =
        of_web.map(|one| format!(" on {},", text(one, "/nodeName"))).collect();
    assert_eq!(waiting.len(), 2, "{all}");
    until("a response from each node", || {
        let page = get().ok().filter(|page| page.contains(proxy))?;
        waiting.retain(|node| !page.contains(node));
        waiting.is_empty().then_some(())
    });
}

fn a_proxy_serves_the_application(cluster: &Machines) {
    apply(cluster, "database.yaml", &["n1"], json!({}));
    apply(cluster, "nginx.yaml", &["n3"], json!({}));
    assert!(get().unwrap_err().contains("404"));
    let typo =
        json!({"name": "typo", "requires": ["databse"], "task": {"command": ["sleep", "300"]}});
    cluster.home.write("spec.json", typo.to_string());
    let warned = cluster.run("workload apply -f spec.json").ok().stderr;
    assert!(warned.contains("warning: typo: nothing provides databse"), "{warned}");
    cluster.run("workload rm typo").ok();
    apply(cluster, "web.yaml", &["n2", "n3"], json!({}));
    until_served(cluster, "nginx");
}

fn dns_needs_no_control_plane(cluster: &mut Machines) {
    let port = number(&cluster.json("service show redis"), "/endpoints/0/ports/redis");
    cluster.stop_replica();
    for transport in ["+notcp", "+tcp"] {
        let dig = |name: &str, kind: &str| {
            let args = ["@127.0.53.1", "-p", "8653", "+short", transport, name, kind];
            cluster.on(2, Command::new("dig").args(args)).ok().stdout
        };
        assert_eq!(dig("redis.cluster.palisade", "A"), "10.78.0.11\n");
        let location = format!("0 1 {port} ip-10-78-0-11.palisade.\n");
        assert_eq!(dig("_redis._tcp.redis.cluster.palisade", "SRV"), location);
    }
    get().unwrap();
    cluster.start_replica();
    cluster.await_nodes();
}

fn an_update_fails_no_request(cluster: &Machines, version: &str) {
    let is_done = AtomicBool::new(false);
    let pages = thread::scope(|scope| {
        let stream = scope.spawn(|| {
            let (mut pages, begin) = (Vec::new(), std::time::Instant::now());
            while !is_done.load(Ordering::Relaxed) && begin.elapsed() < DEADLINE {
                pages.push(get());
                thread::sleep(std::time::Duration::from_millis(5));
            }
            pages
        });
        apply(cluster, "web.yaml", &["n2", "n3"], json!({"/task/env/VERSION": version}));
        until("the end of the old instances", || {
            let all = cluster.json("instance ls");
            list(&all, "").iter().all(|one| text(one, "/status/phase") == "healthy").then_some(())
        });
        is_done.store(true, Ordering::Relaxed);
        stream.join().unwrap()
    });
    let failed: Vec<_> = pages.iter().filter_map(|page| page.as_ref().err()).collect();
    assert!(failed.is_empty(), "{} of {} requests failed: {failed:?}", failed.len(), pages.len());
    let is_new =
        |page: &Result<String, _>| page.as_ref().unwrap().contains(&format!("version {version}"));
    assert!(!is_new(&pages[0]) && is_new(pages.last().unwrap()), "the requests span the update");
    eprintln!("{} requests during the update", pages.len());
}

fn a_compose_file_runs_on_two_nodes(cluster: &Machines, engines: [&Engine; 2]) {
    let image = Image::busybox().program("redis-server").program("redis-cli");
    let name = format!("{REGISTRY}/redis:7");
    let file = fs::read_to_string(example("discovery/compose.yaml")).unwrap();
    let mut file: Value = serde_yaml_ng::from_str(&file.replace("redis:7", &name)).unwrap();
    for (service, node) in [("cache", "n1"), ("counter", "n2")] {
        let constraints = json!([format!("node.hostname == {node}")]);
        file["services"][service]["deploy"]["placement"]["constraints"] = constraints;
    }
    cluster.home.write("compose.yaml", file.to_string());
    engines.iter().for_each(|engine| engine.import(&name, &image));
    cluster.run("workload apply -f compose.yaml --timeout 50s").ok();
    let all = cluster.json("instance ls");
    let of = |name: &str| list(&all, "").iter().find(|one| text(one, "/name") == name).unwrap();
    assert_ne!(of("cache-1")["nodeName"], of("counter-1")["nodeName"]);
    assert_ne!(number(of("cache-1"), "/ports/tcp-6379"), 6379);
    let log = until("a line of the log", || {
        Some(cluster.run("instance logs counter-1").ok().stdout).filter(|log| !log.is_empty())
    });
    assert!(log.starts_with("1\n"), "its first command reaches cache:6379: {log}");
    cluster.run("workload rm counter cache").ok();
}

fn a_bundle_gets_its_file_and_a_credential(cluster: &Machines) {
    let dir = cluster.home.path().join("host");
    let read =
        |name: &str| fs::read_to_string(dir.join(name)).ok().filter(|text| text.ends_with('\n'));
    let shell = |line: &str| json!(["sh", "-c", format!("cd {} && {line}", dir.display())]);
    let vault = json!({"name": "vault", "provides": [{
        "name": "vault", "scope": "mesh", "ports": {"api": 8200},
        "credentials": {
            "issue": shell("echo $CREDENTIAL_USER $CREDENTIAL_SECRET >issued"),
            "revoke": shell("echo $CREDENTIAL_USER >revoked"),
        },
    }]});
    let board = json!({
        "name": "board", "requires": [{"name": "vault", "scope": "mesh", "credential": "SECRET"}],
        "settings": {"title": null}, "reload": {"command": shell("echo >reloaded")},
        "files": {dir.join("board.conf").to_str().unwrap(): "${setting.title} ${vault.address}:${vault.port.api}\n"},
        "instances": {"main": {"command": shell("echo ${vault.user} $SECRET >received; exec sleep 300")}},
    });
    fs::create_dir_all(&dir).unwrap();
    crate::support::share_with_processes(&dir);
    for bundle in [vault, board] {
        cluster.home.write("bundle.json", bundle.to_string());
        cluster.run("bundle apply -f bundle.json").ok();
    }
    cluster.run("bundle assign vault --node n3").ok();
    cluster.run("bundle assign board --node n2 --set title=Lobby").ok();
    let received = until("the credential", || read("received"));
    assert_eq!(read("issued").as_ref(), Some(&received));
    until("the reload", || read("reloaded"));
    assert_eq!(read("board.conf").unwrap(), "Lobby 10.78.0.13:8200\n");
    let (user, secret) = received.trim().split_once(' ').unwrap();
    let plan = cluster.run("plan n2 --json").ok().stdout;
    assert!(
        palisade_node_config::Plan::parse(plan.as_bytes()).unwrap().bundles.contains_key("board")
    );
    assert!(!plan.contains(secret));
    assert!(cluster.run("plan --without n3").stdout.contains("board"));

    cluster.run("bundle unassign board --node n2").ok();
    assert_eq!(until("the revocation", || read("revoked")).trim(), user);
    until("the file's removal", || read("board.conf").is_none().then_some(()));
    cluster.run("bundle unassign vault --node n3").ok();
}

fn a_second_database_needs_a_pin(cluster: &Machines) {
    let visits = || {
        let page = get().ok()?;
        page.rsplit(' ').next()?.trim().parse::<u64>().ok()
    };
    let until_plan = |has: &str| {
        until(&format!("{has:?} in the plan"), || {
            let out = cluster.run("plan n2");
            (out.stdout + &out.stderr).contains(has).then_some(())
        });
    };
    let pin_both = |verb: &str, from: &str| {
        for node in ["n2", "n3"] {
            cluster.run(format!("{verb} {node} database {from}").trim()).ok();
        }
    };
    let before = visits().unwrap();
    apply(cluster, "database.yaml", &["n2"], json!({"/name": "other"}));
    until_plan("database has 2 providers");
    assert_eq!(
        [visits(), visits()],
        [Some(before + 1), Some(before + 2)],
        "they stay with the first"
    );

    pin_both("pin", "n2");
    until("the second database", || (visits()? < before && visits()? < before).then_some(()));
    pin_both("unpin", "");
    until_plan("database has 2 providers");
    pin_both("pin", "n1");
    until("the first database", || (visits()? > before && visits()? > before).then_some(()));

    cluster.run("workload rm redis").ok();
    until_plan("database is pinned to n1");
    cluster.run("node rm n1").ok();
    assert_eq!(list(&cluster.json("service pins"), "").len(), 2, "a pin has no fallback");
    pin_both("unpin", "");
    until("the remaining database", visits);
    cluster.run("workload rm web proxy other").ok();
}
