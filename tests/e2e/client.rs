//! The client build, which is what a Mac has, against a cluster of the full build.

use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
};

use palisade_test_engine::Image;
use serde_json::json;

use crate::support::{Dev, Home, Out, finish, http::plain_get, procs, until};

const COMPOSE: &str = "
name: shop
services:
  web:
    build: app
    command: [sh, -c, 'trap exit TERM; sleep 600 & wait']
    volumes: ['./data:/data']
    x-palisade: {update: {minHealthy: 0s}}
";

fn binary() -> String {
    std::env::var("PALISADE_CLIENT")
        .expect("set PALISADE_CLIENT to a binary from `cargo build --features client`")
}

/// The client in this home, taking files as it does on macOS.
fn client(binary: &str, home: &Home, line: &str) -> Command {
    let (model, mut command) = (home.command(&[""]), Command::new(binary));
    for (name, value) in model.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command.args(shlex::split(line).unwrap()).current_dir(home.path()).stdin(Stdio::null());
    command.env("PALISADE_TEST_MACOS_FILES", "1").env_remove("DOCKER_HOST");
    command.env("DOCKER_CONFIG", home.path().join(".docker"));
    command
}

#[test]
#[ignore = "needs the client build in PALISADE_CLIENT; the nightly run has it"]
fn the_client_has_every_command_and_says_which_need_linux() {
    let binary = binary();
    let home = Home::new();
    let run = |line| finish(&mut client(&binary, &home, line));
    assert_eq!(run("help --all").ok().stdout, home.palisade(&["help", "--all"]).ok().stdout);
    run("cluster install --help").ok();
    for line in ["dev", "dev stop", "serve --dir d", "agent run", "agent join --server a:1"] {
        let out = run(line).ends(2).says(&["needs Linux"]);
        assert_eq!(out.stderr.lines().count(), 1, "{out:?}");
    }
}

#[test]
#[ignore = "needs the client build in PALISADE_CLIENT; the nightly run has it"]
fn the_client_deploys_and_reaches_an_app() {
    let binary = binary();
    let Some(engine) = palisade_test_engine::docker() else { return };
    engine.import("client-base", &Image::busybox());
    let dev = Dev::with_engine(&engine.socket());
    let home = &dev.home;
    ["app", "data"].into_iter().for_each(|dir| fs::create_dir(home.path().join(dir)).unwrap());
    home.write("compose.yaml", COMPOSE);
    home.write("app/Dockerfile", "FROM client-base\nCOPY Dockerfile /\n");
    for name in ["orders", ".DS_Store", "._orders"] {
        home.write(&format!("data/{name}"), "one\n");
    }
    // Docker Desktop, Colima and OrbStack are each found through a context.
    let host = format!("host=unix://{}", engine.socket().display());
    for args in [&["create", "laptop", "--docker", &host][..], &["use", "laptop"]] {
        let mut docker = Command::new("docker");
        docker.env("DOCKER_CONFIG", home.path().join(".docker")).env_remove("DOCKER_HOST");
        finish(docker.arg("context").args(args)).ok();
    }
    let run = |line: &str| finish(&mut client(&binary, home, line)).ok();
    run("up");
    assert_eq!(run("exec web -- ls -A /data").stdout, "orders\n");
    home.write("data/._more", "two\n");
    assert!(!run("up").stderr.contains("sent"));

    run("volume cp ./data copy.data: --node node-1");
    run("volume cp copy.data: out");
    let names = fs::read_dir(home.path().join("out")).unwrap().map(|one| one.unwrap().file_name());
    assert_eq!(Vec::from_iter(names), ["orders"]);
    forwards_a_port(&binary, &dev);
    builds_for_the_nodes(&dev, |variables| {
        finish(client(&binary, home, "diff").envs(variables.iter().copied()))
    });

    let table = run("upload ls").stdout;
    let digest = table.split_whitespace().find(|word| word.starts_with("sha256:")).unwrap();
    run(&format!("upload rm {digest} --force --dry-run"));
    let table = run("pki ls").stdout;
    let node = table.lines().find(|line| line.starts_with("node")).unwrap();
    run(&format!("pki revoke --dry-run --key {}", node.split_whitespace().last().unwrap()));
    run("down");
}

fn forwards_a_port(binary: &str, dev: &Dev) {
    let spec = json!({"name": "hello", "task": {"command": ["palisade", "hello"]}, "ports": [{"name": "http"}]});
    let file = dev.home.write("hello.json", spec.to_string());
    dev.palisade(&["workload", "apply", "-f", file.to_str().unwrap()]).ok();
    let mut command = client(binary, &dev.home, "instance port-forward hello-1 :http");
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let local = line.split(' ').nth(1).unwrap();
    until("a response", || plain_get(local, "/").ok().filter(|one| one.body.contains("hello-1")));
    procs::terminate(child.id().into());
    assert!(child.wait().unwrap().success());
}

/// With an engine whose own architecture is not the nodes'.
fn builds_for_the_nodes(dev: &Dev, diff: impl Fn(&[(&str, &str)]) -> Out) {
    let script = r#"#!/bin/sh
case "$*" in
build*--platform=*) echo "$*" >asked ;;
image\ inspect*) [ -e asked ] || { docker "$@" | awk '{ $3 = "s390x"; print }'; exit; } ;;
esac
exec docker "$@"
"#;
    let builder = dev.home.write("builder", script);
    fs::set_permissions(&builder, fs::Permissions::from_mode(0o755)).unwrap();
    diff(&[("PALISADE_BUILDER", builder.to_str().unwrap())]).ok().says(&["the nodes' platform"]);
    let own = palisade_node_config::uploads::image_architecture(std::env::consts::ARCH);
    let asked = fs::read_to_string(dev.home.path().join("asked")).unwrap();
    assert!(asked.contains(&format!("--platform=linux/{own} ")), "{asked}");
}
