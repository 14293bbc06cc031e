//! `palisade cluster install` and `cluster upgrade --apply` with real replicas and agents. `tests/install/systemd` runs
//! the same on virtual machines.

mod rebuild;
mod site;

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    process::Command,
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use self::site::{Site, with_site};
use crate::support::{BINARY, DEADLINE, Home, Out, finish, list, text, until};

const HOSTS: &str = "root@10.79.0.1 root@10.79.0.2 root@10.79.0.3";
/// Nothing listens at this directory, and no route needs a certificate.
const ACME: &str = "--acme-email me@example.test --acme-directory https://127.0.0.1:14000/dir";
const NEXT_RELEASE: &str = "0.99.0";

#[track_caller]
fn install(site: &Site, more: &str) -> Out {
    site.run(&format!("cluster install {HOSTS} {more}"))
}

/// A field of each ready node.
fn of_nodes(site: &Site, pointer: &str) -> Vec<String> {
    let nodes = site.run("node ls -o json").json();
    let ready = list(&nodes, "").iter().filter(|node| text(node, "/status/phase") == "ready");
    ready.map(|node| text(node, pointer).to_owned()).collect()
}

fn members(site: &Site) -> Vec<Value> {
    list(&site.run("cluster status -o json").json(), "/members").to_vec()
}

#[test]
fn the_debian_package_names_the_files_of_the_tarball_that_override_it() {
    let home = Home::new();
    for name in ["systemd-sysusers", "systemctl"] {
        let file = home.write(name, "#!/bin/sh\n");
        fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let files = [
        "usr/local/bin/palisade",
        "usr/local/lib/systemd/system/palisade.service",
        "usr/local/lib/systemd/system/palisade-agent.service",
    ];
    for file in files {
        fs::create_dir_all(home.path().join(file).parent().unwrap()).unwrap();
        home.write(file, "");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/packaging/debian/postinst");
    let mut postinst = Command::new("/bin/sh");
    postinst.args([script, "configure"]).env("PATH", home.path()).env("DPKG_ROOT", home.path());
    finish(&mut postinst).ok().says(&files);
}

fn bad_input_changes_nothing(site: &Site) {
    site.run("cluster install 10.79.0.1 10.79.0.2").ends(2).says(&["specify 1, 3 or 5"]);
    install(site, "--package ssh").ends(2).says(&["is not a package"]);
    install(site, "--backups nowhere").ends(2);
    install(site, "--node 10.79.0.9").ends(6).says(&["10.79.0.9", "Connection refused"]);

    fs::create_dir(site.path("10.79.0.2/lib/palisade")).unwrap();
    let other = site.home.write("10.79.0.2/lib/palisade/precious", "x");
    install(site, "--node public-4=10.79.0.44").ends(4).says(&[
        "root@10.79.0.2: /var/lib/palisade holds other data",
        "public-4: it cannot listen on 10.79.0.44",
    ]);
    fs::remove_file(other).unwrap();

    install(site, "--dry-run").ok().says(&["root@10.79.0.3: install docker.io", "start a replica"]);
    assert!(!site.has("palisade-default") && !site.has("10.79.0.1/lib/palisade"));
    assert!(!site.has("commands"));
}

fn the_printed_commands_open_a_closed_port(site: &Site) {
    let chain =
        "chain input { type filter hook input priority 0; tcp dport 7411 reject with tcp reset; }";
    site.on(2, &format!("nft 'table inet filter {{ {chain}; }}'"));
    let refused =
        install(site, "").ends(6).says(&["10.79.0.3 cannot reach 10.79.0.2 on port 7411/tcp"]);
    assert!(!site.has("palisade-default"));

    for command in refused.stderr.lines().filter(|line| line.trim().starts_with("nft ")) {
        site.on(2, command);
    }
}

fn an_upgrade_halts_and_continues(site: &Site) {
    let upgrade =
        |more: &str| site.run(&format!("cluster upgrade --apply --package next.tar.gz {more}"));
    let pack = |script: &str| {
        fs::create_dir_all(site.path("next/bin")).unwrap();
        site.write_script("next/bin/palisade", script);
        site.shell("tar -czf next.tar.gz next");
    };
    // This workstation has no list of the machines.
    fs::remove_dir_all(site.path("clusters")).unwrap();
    site.take_commands();

    pack("echo 'Illegal instruction' >&2; exit 1");
    upgrade("").ends(1).says(&["Illegal instruction"]);
    assert_eq!(site.take_commands(), "");

    pack(&format!(
        "[ \"$1\" != --version ] || exec echo palisade {NEXT_RELEASE}\n\
         export PALISADE_REHEARSED_BUILD={NEXT_RELEASE}/6; exec '{BINARY}' \"$@\""
    ));
    let broken = site.home.write("10.79.0.3/broken-palisade", "");
    upgrade("").ends(1).says(&["Job for palisade failed", "run the same command again"]);
    site.shell(&format!("test -s clusters/*/before-{NEXT_RELEASE}.backup"));
    fs::remove_file(broken).unwrap();

    upgrade("").ends(4).says(&["are not known: host-4"]);
    upgrade("public-4").ok();
    let each_once = ["restart palisade\n".repeat(3), "restart palisade-agent\n".repeat(4)].concat();
    assert_eq!(site.take_commands(), each_once);
    assert_eq!(of_nodes(site, "/agentVersion"), [NEXT_RELEASE; 4]);
    for member in members(site) {
        assert!(member["version"] == NEXT_RELEASE && member["drained"] == false, "{member}");
    }
}

/// The response of a machine's ingress to a request for `web.test`.
fn request_page(machine: u8) -> String {
    let mut stream = TcpStream::connect(format!("10.79.0.{machine}:80")).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web.test\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Runs a story while a client requests a page through the ingress.
fn without_a_failed_request(site: &Site, story: fn(&Site)) {
    let spec = json!({
        "name": "web",
        "task": {"command": [BINARY, "hello", "--host", "0.0.0.0"]},
        "ports": [{"name": "http"}],
        "health": {"http": {"port": "http", "path": "/healthz"}},
        "routes": [{"host": "web.test", "tls": false}],
    });
    site.home.write("web.json", spec.to_string());
    site.run("workload apply -f web.json").ok();

    thread::scope(|scope| {
        let running = scope.spawn(|| story(site));
        while !running.is_finished() {
            let response = request_page(2);
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            // This paces the load.
            thread::sleep(Duration::from_millis(50));
        }
    });
    site.run("workload rm web").ok();
}

#[test]
fn a_cluster_is_installed_and_upgraded_and_an_interrupted_run_continues() {
    with_site(|site| {
        bad_input_changes_nothing(site);
        the_printed_commands_open_a_closed_port(site);

        let broken = site.home.write("10.79.0.2/broken-palisade", "");
        install(site, "").ends(1).says(&["Job for palisade failed", "run the same command again"]);
        fs::remove_file(broken).unwrap();
        let result = install(site, "-o json").json();
        let key = |path: &str| fs::read(site.path(path)).unwrap();
        assert_eq!(key(text(&result, "/backupKey")), key("10.79.0.3/lib/palisade/pki/backup.key"));
        assert_eq!(text(&site.run("network show -o json").json(), "/range"), "10.208.0.0/12");

        install(site, &format!("--node public-4=10.79.0.4 {ACME}"))
            .ok()
            .says(&["tcp dport 443 accept"]);
        assert_eq!(of_nodes(site, "/name"), ["host-1", "host-2", "host-3", "host-4"]);
        let commands = site.take_commands();
        assert_eq!(commands.matches("--no-upgrade docker.io").count(), 4, "{commands}");
        assert_eq!(commands.matches("enable docker").count(), 4, "{commands}");
        site.run("cluster install 10.79.0.1 --dry-run").ok().says(&["found cluster"]);
        site.run("cluster install 10.79.0.1 10.79.0.2 10.79.0.4")
            .ends(4)
            .says(&["replica 3", "is not listed"]);

        without_a_failed_request(site, an_upgrade_halts_and_continues);

        // INSTALL-1
        fs::rename(site.path("10.79.0.3/lib/palisade"), site.path("10.79.0.3/lost")).unwrap();
        site.on(3, r#"kill -KILL "$(cat "$MACHINE/palisade.pid")" || true"#);
        let plan = until("replica 3 to be silent", || {
            Some(install(site, "--dry-run")).filter(|out| !out.stderr.contains("still responds"))
        });
        plan.ok().says(&["remove replica 3"]);
    });
}

fn a_second_run_changes_the_agents_permissions(site: &Site) {
    let again = |flags: &str| site.run(&format!("cluster install root@10.79.0.1 {flags}"));
    let file = site.path("10.79.0.1/lib/palisade-agent/config.json");
    let config = || serde_json::from_slice::<Value>(&fs::read(&file).unwrap()).unwrap();

    // An agent that knows the replica by a host name has the address that faces it, not the machine's first.
    let mut by_name = config();
    assert_eq!(by_name["allowRun"], true);
    by_name["servers"] = json!(["control.test:7401"]);
    fs::write(&file, by_name.to_string()).unwrap();

    site.take_commands();
    again("--allow-run=off").ok();
    assert!(site.take_commands().contains("restart palisade-agent"));
    assert_eq!(of_nodes(site, "/status/address"), ["10.79.0.1"]);
    let working = config();
    assert_eq!(working["allowRun"], false);

    again("--driver-option dokcer.allowHostNetwork=true")
        .ends(1)
        .says(&["no driver of that name", "previous settings"]);
    assert_eq!(config(), working);
}

#[test]
fn a_bare_server_gets_this_program_and_backups_and_grows_to_three() {
    with_site(|site| {
        site.on(1, "rm /usr/local/bin/palisade");
        let store = site.path("store");
        fs::create_dir(&store).unwrap();
        let line = format!(
            "cluster install root@10.79.0.1 --allow-run -o json --backups {}",
            store.display()
        );
        let result = site.run(&line).json();
        assert!(site.has(text(&result, "/recoveryFile")) && result["recoveryFile"].is_string());
        let unit = site.on(1, "cat /usr/local/lib/systemd/system/palisade.service").stdout;
        assert_eq!(unit, include_str!("../../deploy/palisade.service"));

        a_second_run_changes_the_agents_permissions(site);

        site.take_commands();
        // A teammate has neither the context nor the directory.
        let teammate =
            format!("--context-file teammate.toml --dir teammate --backups {}", store.display());
        install(site, &format!("{teammate} --dry-run")).ok();
        assert!(!site.has("teammate.toml"));
        install(site, &teammate)
            .ok()
            .says(&["created the cluster-admin token", "already backs up"]);
        assert!(!site.take_commands().contains("restart"));
        assert_eq!(members(site).iter().filter(|member| member["voter"] == true).count(), 3);
        assert_eq!(of_nodes(site, "/name"), ["host-1", "host-2", "host-3"]);

        // `cluster status` has told the first context about the new replicas.
        assert_eq!(list(&site.run("context show -o json").json(), "/addrs").len(), 3);
        let audit = site.run("audit ls -o json").json();
        let join = list(&audit, "").iter().rfind(|record| record["method"] == "joinTokens.create");
        assert!(join.unwrap()["tokenName"].is_string(), "{audit}");
    });
}
