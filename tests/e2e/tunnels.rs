//! `instance exec`, `instance port-forward` and `top`, on one cluster.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    process::{Child, Command, Stdio},
};

use palisade_test_support::{has_programs, has_root};
use serde_json::{Value, json};

use crate::{
    support::{
        BINARY, Dev, Out, finish,
        http::{BASE, plain_get},
        list, number, procs, text, until,
    },
    terminal::Terminal,
};

#[test]
fn commands_ports_and_usage_reach_instances_through_any_replica() {
    let dev = Dev::start();
    fs::set_permissions(dev.home.path(), fs::Permissions::from_mode(0o711)).unwrap();
    dev.palisade(&["tenant", "create", "acme"]).ok();
    if !has_root() {
        dev.palisade(&["tenant", "set-isolation", "acme", "off"]).ok();
    }
    let web =
        json!({"name": "web", "task": {"command": [BINARY, "hello"]}, "ports": [{"name": "http"}]});
    let job = json!({
        "name": "job", "tenant": "acme", "ports": [{"name": "unused"}],
        "task": {"command": ["sleep", "600"], "env": {"COLOR": "red"}},
    });
    for mut spec in [web, job] {
        spec["update"] = json!({"minHealthy": "0s"});
        let file = dev.home.write("spec.json", spec.to_string());
        dev.palisade(&["workload", "apply", "-f", file.to_str().unwrap()]).ok();
    }
    for replica in &dev.api().addrs {
        pipes_carry_binary_data_and_the_exit_code(&dev, replica);
        a_port_is_forwarded(&dev, replica);
    }
    a_command_has_the_instances_rights(&dev);
    other_ports_of_the_node_are_refused(&dev);
    a_blocked_tunnel_delays_nothing_and_ends_with_its_client(&dev);
    permissions_are_checked_and_audited(&dev);
    tunnels_end_with_the_credential(&dev);
    a_browser_authenticates_with_a_subprotocol(&dev);
    if has_programs(&["tmux"]) {
        a_terminal_gets_its_size_its_keys_and_its_settings_back(&dev);
    }
    top_shows_what_the_caller_may_see(&dev);
    a_command_ends_with_its_instance(&dev);
    top_names_a_node_that_does_not_respond(&dev);
}

fn exec(dev: &Dev, flags: &[&str], script: &str) -> Command {
    dev.home.command(&[&["instance", "exec"], flags, &["--", "sh", "-c", script]].concat())
}

fn run(dev: &Dev, flags: &[&str], script: &str) -> Out {
    finish(&mut exec(dev, flags, script))
}

/// Starts a command, and returns it with its first line.
fn started(command: &mut Command) -> (Child, String) {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    (child, line.trim().to_owned())
}

/// Its exit code and standard error.
fn ended(mut child: Child) -> (Option<i32>, String) {
    let status = until("the command's end", || child.try_wait().unwrap());
    (status.code(), std::io::read_to_string(child.stderr.take().unwrap()).unwrap())
}

fn until_gone(pid: &str) {
    let pid = pid.parse().unwrap();
    until("the end of the remote command", || (!procs::alive(pid)).then_some(()));
}

fn token(dev: &Dev, name: &str, flags: &[&str]) -> String {
    let file = dev.home.path().join(name).to_str().unwrap().to_owned();
    dev.palisade(&[&["api-token", "create", name, "--out", &file], flags].concat()).ok();
    file
}

fn pipes_carry_binary_data_and_the_exit_code(dev: &Dev, replica: &str) {
    let data: Vec<u8> = (0..=255).cycle().take(1_000_003).collect();
    let input = File::open(dev.home.write("input", &data)).unwrap();
    let mut command = exec(dev, &["--addr", replica, "-i", "web-1"], "cat; echo oh >&2; exit 42");
    let out = command.stdin(input).output().unwrap();
    assert_eq!((out.status.code(), &*String::from_utf8_lossy(&out.stderr)), (Some(42), "oh\n"));
    assert!(out.stdout == data, "{} bytes came back", out.stdout.len());
}

fn a_port_is_forwarded(dev: &Dev, replica: &str) {
    let args = ["instance", "port-forward", "--addr", replica, "web-1", ":http"];
    let (child, line) = started(&mut dev.home.command(&args));
    let local = line.split(' ').nth(1).unwrap();
    for _ in 0..2 {
        assert!(plain_get(local, "/").unwrap().body.contains("web-1"));
    }
    procs::terminate(child.id().into());
    assert_eq!(ended(child), (Some(0), String::new()));
}

fn a_command_has_the_instances_rights(dev: &Dev) {
    let pid = dev.instances().into_iter().find(|one| one.name == "job-1").unwrap().pid;
    let script = |process: &str| {
        let fields = "^(Uid|Gid|Groups|NoNewPrivs|CapEff):";
        format!(
            "cd -P /proc/{process}/cwd; pwd; grep -E '{fields}' /proc/{process}/status; cat /proc/{process}/cgroup"
        )
    };
    let expected = finish(Command::new("sh").args(["-c", &script(&pid.to_string())])).ok().stdout;
    assert_eq!(run(dev, &["job-1"], &script("$$")).ok().stdout, expected);
    // Without `-i` the input is empty.
    assert_eq!(run(dev, &["job-1"], "cat; echo $COLOR > /dev/stdout").ok().stdout, "red\n");
    let descriptors = finish(Command::new("ls").arg(format!("/proc/{pid}/fd"))).ok().stdout;
    assert_eq!(run(dev, &["job-1"], "ls /proc/$$/fd; :").ok().stdout, descriptors);
    run(dev, &["job-1"], "kill -9 $$").ends(137);
    let missing = dev.palisade(&["instance", "exec", "job-1", "--", "no-such-program"]);
    missing.ends(127).says(&["no-such-program", "not found"]);
}

fn other_ports_of_the_node_are_refused(dev: &Dev) {
    let forward = |port: &str| dev.palisade(&["instance", "port-forward", "job-1", port]);
    let job = dev.json(&["instance", "show", "job-1"]);
    // The port is in the instance's spec, but another program has it.
    let declared = format!("127.0.0.1:{}", number(&job, "/ports/unused"));
    let _other = TcpListener::bind(declared).unwrap();
    forward(":unused").ends(3).says(&["no process of the instance listens"]);
    let web = number(&dev.json(&["instance", "show", "web-1"]), "/ports/http");
    forward(&format!(":{web}")).ends(3).says(&["no process of the instance listens"]);
    forward(":http").ends(3).says(&["no port \"http\"", "unused"]);
}

fn a_blocked_tunnel_delays_nothing_and_ends_with_its_client(dev: &Dev) {
    let (mut unread, pid) = started(&mut exec(dev, &["web-1"], "echo $$; exec yes"));
    let written = || fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
    until("back-pressure on the command, while another one runs", || {
        let before = written();
        assert_eq!(run(dev, &["web-1"], "echo free").ok().stdout, "free\n");
        (written() == before).then_some(())
    });
    // This travels on the session.
    dev.palisade(&["instance", "signal", "web-1", "WINCH"]).ok();
    unread.kill().unwrap();
    unread.wait().unwrap();
    until_gone(&pid);
}

fn permissions_are_checked_and_audited(dev: &Dev) {
    let viewer = token(dev, "viewer", &["--role", "viewer"]);
    run(dev, &["--api-token-file", &viewer, "web-1"], "true").ends(5).says(&["tunnels:exec"]);
    let forward = ["instance", "port-forward", "--api-token-file", &viewer, "web-1", ":http"];
    dev.palisade(&forward).ends(5).says(&["tunnels:forward"]);
    let member = token(dev, "member", &["--role", "operator", "--tenant", "acme"]);
    run(dev, &["--api-token-file", &member, "job-1"], "true").ok();
    run(dev, &["--api-token-file", &member, "web-1"], "true").ends(3);
    run(dev, &["--api-token-file", &member, "--tenant", "", "web-1"], "true").ends(5);
    dev.palisade(&["tenant", "suspend", "acme", "--reason", "test"]).ok();
    run(dev, &["--api-token-file", &member, "job-1"], "true").ends(4).says(&["suspended"]);
    dev.palisade(&["tenant", "resume", "acme"]).ok();
    let records = dev.api().list(0, "/audit");
    for method in ["tunnels.exec", "tunnels.forward"] {
        for outcome in ["ok", "ACCESS_DENIED"] {
            let found = records.iter().any(|one| {
                ["/method", "/resource", "/outcome"].map(|field| text(one, field))
                    == [method, "instance/web-1", outcome]
            });
            assert!(found, "no {method} with {outcome} in {records:#?}");
        }
    }
}

fn tunnels_end_with_the_credential(dev: &Dev) {
    let file = token(dev, "brief", &["--role", "operator"]);
    let flags = ["--api-token-file", &file, "web-1"];
    let (command, pid) = started(&mut exec(dev, &flags, "echo $$; exec sleep 600"));
    let args = [&["instance", "port-forward"], &flags[..], &[":http"]].concat();
    let (forward, _) = started(&mut dev.home.command(&args));
    let tokens = dev.json(&["api-token", "ls"]);
    let brief = list(&tokens, "").iter().find(|one| text(one, "/name") == "brief").unwrap();
    dev.palisade(&["api-token", "revoke", text(brief, "/id")]).ok();
    for child in [command, forward] {
        let (code, said) = ended(child);
        assert!(code == Some(5) && said.contains("revoked"), "TUN-1: {code:?} {said}");
    }
    until_gone(&pid);
}

fn a_browser_authenticates_with_a_subprotocol(dev: &Dev) {
    let (api, path) = (dev.api(), format!("{BASE}/instances/web-1/exec"));
    assert_eq!(api.get(0, &path).unwrap().code(), "INVALID_INPUT");
    let mut stream = api.connect(0).unwrap();
    // The key and its response are the example of RFC 6455.
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nOrigin: https://localhost\r\nConnection: Upgrade\r\n\
         Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         Sec-WebSocket-Protocol: palisade.tunnel.v1, bearer.{}\r\n\r\n",
        api.token
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut received = Vec::new();
    BufReader::new(stream.take(4096)).read_until(b'}', &mut received).unwrap();
    let received = String::from_utf8_lossy(&received);
    let accept = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";
    for part in ["HTTP/1.1 101", accept, "protocol: palisade.tunnel.v1\r\n", r#"{"type":"ready"}"#]
    {
        assert!(received.contains(part), "no {part} in {received}");
    }
}

fn a_terminal_gets_its_size_its_keys_and_its_settings_back(dev: &Dev) {
    let script = format!(
        "before=$(stty -g); '{BINARY}' instance exec -it job-1 -- env PS1=remote: sh; code=$?; \
         test $before = $(stty -g) && echo restored after $code.; exec sleep 600"
    );
    let terminal = Terminal::of_script(&dev.home, "70", &script);
    terminal.shows("remote:");
    terminal.types(&["stty size", "Enter"]);
    terminal.shows("24 70");
    finish(&mut terminal.tmux(&["resize-window", "-x", "90", "-y", "30"])).ok();
    let wait = "until [ \"$(stty size)\" = '30 90' ]; do :; done; echo $COLOR-size; exec cat";
    terminal.types(&["(", wait, ")", "Enter"]);
    terminal.shows("red-size");
    // Ctrl-C ends `cat`, and neither the shell nor the client.
    terminal.types(&["C-c"]);
    terminal.shows("^C\nremote:");
    terminal.types(&["exit 7", "Enter"]);
    terminal.shows("restored after 7.");
}

fn names(usage: &Value, part: &str) -> Vec<String> {
    list(usage, part).iter().map(|one| text(one, "/name").to_owned()).collect()
}

fn top_shows_what_the_caller_may_see(dev: &Dev) {
    let (mut busy, pid) = started(&mut exec(dev, &["job-1"], "echo $$; while :; do :; done"));
    for replica in &dev.api().addrs {
        let usage = dev.json(&["top", "--addr", replica]);
        assert_eq!(names(&usage, "/instances"), ["job-1", "web-1"]);
        assert_eq!(names(&usage, "/nodes").len(), 2);
        for one in list(&usage, "/instances").iter().chain(list(&usage, "/nodes")) {
            assert!(number(one, "/usage/memoryBytes") > 0, "{one}");
        }
        assert!(list(&usage, "/nodes").iter().all(|node| number(node, "/usage/cpuMilli") > 0));
    }
    busy.kill().unwrap();
    busy.wait().unwrap();
    until_gone(&pid);
    let member = dev.home.path().join("member");
    let usage = dev.json(&["top", "--api-token-file", member.to_str().unwrap()]);
    assert_eq!(
        (names(&usage, "/instances"), names(&usage, "/nodes").len()),
        (vec!["job-1".into()], 0)
    );
}

fn a_command_ends_with_its_instance(dev: &Dev) {
    let (command, pid) = started(&mut exec(dev, &["job-1"], "trap '' TERM; echo $$; sleep 600"));
    dev.palisade(&["workload", "stop", "job"]).ok();
    assert_eq!(ended(command).0, Some(137));
    until_gone(&pid);
    run(dev, &["job-1"], "true").ends(4).says(&["not running"]);
}

fn top_names_a_node_that_does_not_respond(dev: &Dev) {
    let agent = dev.pid("agent-1").unwrap();
    procs::freeze(agent);
    let out = dev.palisade(&["top"]);
    procs::kill(agent);
    dev.replaced("agent-1", agent);
    let out = out.ok().says(&["node node-1 did not respond"]);
    let row = |name| out.stdout.lines().find(|line| line.starts_with(name)).unwrap();
    assert!(row("node-1").ends_with("no response") && row("node-2").contains('%'), "{out:#?}");
}
