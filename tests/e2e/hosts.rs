//! Host configuration and the join allowlist. Each agent has its own IPC and mount namespaces, so the sysctl, the units
//! and the machine id are the test's.

use std::{
    fs,
    process::{Child, Command, Stdio},
};

use palisade_test_support::has_root;

use crate::{
    support::{BINARY, Out, Replicas, finish, list, procs, text, until},
    tokens::{create, join},
};

/// Runs in the new namespaces, with the node's name as `$0`.
const ENTER: &str = r#"set -e
mkdir -p "$0-etc" "$0-units" "$0-bin"
cp systemctl "$0-bin"; chmod +x "$0-bin/systemctl"
mount --bind "$0-bin" /usr/local/sbin
mount -t tmpfs none /etc/systemd; mkdir /etc/systemd/system; mount --bind "$0-units" /etc/systemd/system
mount --bind "$0-etc" /etc/opt
exec "$@"
"#;
const SYSTEMCTL: &str = r#"#!/bin/sh
cd /etc/systemd/system
case $1 in
show) [ ! -e started ] || printf 'ActiveState=active\nUnitFileState=enabled\n' ;;
*start) : >started ;;
disable) rm started ;;
esac
"#;
const CONFIG: &str = "pool: default
pauseSeconds: 0
sysctls: {kernel.msgmax: 12345}
files:
  /etc/opt/motd: {content: hello, mode: 0640}
units:
  greeter.service: {content: '[Service]'}
";

struct Node(Child);

impl Node {
    fn start(cluster: &Replicas, name: &str, kinds: &str) -> Self {
        let log = fs::File::create(cluster.home.path().join(format!("{name}.log"))).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--ipc", "--mount", "sh", "-c", ENTER, name, BINARY, "agent", "run"]);
        command
            .args(["--data-dir", name, "--allow-host-config", kinds])
            .args(["--driver-option", "process.allowRoot=true"])
            .current_dir(cluster.home.path());
        command
            .env("PALISADE_DOCKER_SOCKET", "off")
            .env("PALISADE_NETWORK", "off")
            .stdin(Stdio::null());
        let node = Self(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        until("the agent", || {
            (cluster.home.palisade(&["node", "ping", name]).code == 0).then_some(())
        });
        node
    }

    fn shell(&self, script: &str) -> String {
        let target = format!("--target={}", self.0.id());
        finish(Command::new("nsenter").args([&target, "--ipc", "sh", "-c", script])).ok().stdout
    }

    fn sysctl(&self) -> String {
        self.shell("cat /proc/sys/kernel/msgmax")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        procs::terminate(self.0.id().into());
        let _ = self.0.wait();
    }
}

fn run(cluster: &Replicas, line: &str) -> Out {
    cluster.home.palisade(&Vec::from_iter(line.split(' ')))
}

#[test]
fn a_pool_configures_its_hosts_in_waves_and_puts_everything_back() {
    if !has_root() {
        return;
    }
    // The mount points must exist.
    ["/etc/systemd", "/etc/opt", "/usr/local/sbin"]
        .iter()
        .for_each(|dir| assert!(fs::exists(dir).unwrap(), "{dir}"));
    let cluster = Replicas::start(1);
    let (home, token) = (&cluster.home, create(&cluster, "token", &["--uses", "2"]));
    home.write("systemctl", SYSTEMCTL);
    home.write("hosts.yaml", CONFIG);
    for name in ["n1", "n2"] {
        join(&cluster, name, &token.file, &token.pin).ok();
    }
    let all = "sysctls,files,units";
    let (first, second) =
        (Node::start(&cluster, "n1", "sysctls"), Node::start(&cluster, "n2", all));
    let read = |path: &str| fs::read_to_string(home.path().join(path)).ok();
    let before = second.sysctl();
    home.write("n2-etc/motd", "theirs");

    run(&cluster, "host-config apply -f hosts.yaml")
        .ends(1)
        .says(&["n1", "--allow-host-config files,units"]);
    assert_eq!((first.sysctl(), read("n1-etc/motd")), ("12345\n".to_owned(), None), "HOST-1");
    assert_eq!(second.sysctl(), before, "HOST-5");
    assert!(run(&cluster, "doctor").ends(1).stdout.contains("host-config retry"));

    // New namespaces are a reboot, as far as the sysctl goes.
    drop(first);
    let first = Node::start(&cluster, "n1", all);
    run(&cluster, "host-config retry default").ok();
    let spec = "{name: look, steps: [{name: a, task: {command: [cat, /proc/sys/kernel/msgmax, /etc/opt/motd], user: root}}]}";
    home.write("job.yaml", spec);
    let job = run(&cluster, "-o json job submit -f job.yaml").json();
    assert!(
        run(&cluster, &format!("job logs {}", text(&job, "/id")))
            .ok()
            .stdout
            .contains("12345\nhello")
    );
    assert_eq!(read("n2-units/greeter.service").as_deref(), Some("[Service]"));
    assert!(read("n2-units/started").is_some());
    assert_eq!(second.shell(&format!("stat -c %a {}/n2-etc/motd", home.path().display())), "640\n");

    first.shell("echo 999 >/proc/sys/kernel/msgmax");
    until("the drift", || {
        run(&cluster, "doctor").stdout.contains("kernel.msgmax is 999, not 12345").then_some(())
    });
    run(&cluster, "host-config rm default --dry-run").ok().says(&["remove sysctl kernel.msgmax"]);
    run(&cluster, "host-config rm default").ok();
    assert_eq!((first.sysctl(), second.sysctl()), (before.clone(), before), "HOST-2");
    assert_eq!((read("n1-etc/motd"), read("n2-etc/motd").as_deref()), (None, Some("theirs")));
    assert_eq!((read("n2-units/greeter.service"), read("n2-units/started")), (None, None));
    until("no record", || {
        list(&run(&cluster, "-o json host-config ls").json(), "").is_empty().then_some(())
    });
}

#[test]
fn only_a_listed_machine_joins() {
    if !has_root() {
        return;
    }
    let cluster = Replicas::start(1);
    let token = create(&cluster, "token", &[]);
    let join = || {
        let script =
            "mount -t tmpfs none /etc && echo 0123abcd >/etc/machine-id && exec \"$0\" \"$@\"";
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "sh",
            "-c",
            script,
            BINARY,
            "agent",
            "join",
            "--data-dir",
            "node",
        ]);
        command.args([
            "--server",
            &cluster.api.addrs[0],
            "--pin",
            &token.pin,
            "--token-file",
            &token.file,
        ]);
        finish(command.current_dir(cluster.home.path()))
    };
    for id in ["AB1,AB2", "Default string", "03000200-0400-0500-0006-000700080009"] {
        cluster.home.palisade(&["join-allowlist", "add", id]).ends(2);
    }
    run(&cluster, "join-allowlist add OTHER-SERIAL --note rack-7").ok();
    join().ends(5).says(&["allowlist", "0123abcd", "join-allowlist add"]);
    run(&cluster, "join-allowlist add 0123ABCD").ok();
    join().ok();
    run(&cluster, "join-allowlist rm other-serial").ok();
    run(&cluster, "join-allowlist rm 0123abcd").ends(4).says(&["--force"]);
}
