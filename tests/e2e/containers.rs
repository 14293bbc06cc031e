//! Containers from `workload apply` to a real engine and registry.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use palisade_test_engine::{BUSYBOX, CREDENTIALS, Image, PRIVATE_REGISTRY, REGISTRY, which};
use serde_json::{Value, json};

use crate::support::{Dev, Out, example, lacks_tool, list, number, procs, skipped, text, until};

fn apply(dev: &Dev, spec: &Value, flags: &[&str]) -> Out {
    let file = dev.home.write("spec.json", spec.to_string());
    dev.palisade(&[&["workload", "apply", "-f", file.to_str().unwrap()], flags].concat())
}

fn instance(dev: &Dev, name: &str) -> Value {
    let all = dev.json(&["instance", "ls"]);
    list(&all, "").iter().find(|one| text(one, "/name") == name).cloned().unwrap_or_default()
}

fn until_status(dev: &Dev, name: &str, phase: &str, code: &str) -> Value {
    until(&format!("{name} is {phase} with the code {code:?}"), || {
        let one = instance(dev, name);
        ((text(&one, "/status/phase"), text(&one, "/status/code")) == (phase, code)).then_some(one)
    })
}

fn redis(instance: &Value, command: &str) -> String {
    let port = u16::try_from(number(instance, "/ports/redis")).unwrap();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    write!(stream, "{command}\r\n").unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap()
}

#[test]
fn redis_runs_from_a_private_registry_and_outlives_its_agent_and_its_engine() {
    let Some(engine) = palisade_test_engine::docker_alone() else { return };
    if which("redis-server").is_none() {
        lacks_tool("redis-server");
        return skipped("it needs redis-server");
    }
    engine.push(&format!("{REGISTRY}/redis:7"), &Image::busybox().program("redis-server"));
    let mut spec: Value =
        serde_yaml_ng::from_str(&fs::read_to_string(example("redis.yaml")).unwrap()).unwrap();
    spec["task"]["image"] = format!("{PRIVATE_REGISTRY}/redis:7").into();
    spec["task"]["container"] = json!({"pullSecret": {"secret": "login"}});

    engine.stop();
    let dev = Dev::with_engine(&engine.socket());
    let login = dev.home.write("login", CREDENTIALS);
    dev.palisade(&["secret", "set", "login", "--from-file", login.to_str().unwrap()]).ok();
    assert_ne!(apply(&dev, &spec, &[]).says(&["no Docker or Podman engine"]).code, 0);
    engine.start(true);
    let first = until_status(&dev, "redis-1", "healthy", "");
    assert!(text(&first, "/status/imageDigest").contains("/redis@sha256:"), "{first}");
    assert_eq!(redis(&first, "INCR visits"), ":1");
    assert!(dev.palisade(&["instance", "logs", "redis-1"]).ok().stdout.contains("Ready to accept"));

    let agent = text(&first, "/nodeName").replace("node", "agent");
    let old = dev.pid(&agent).unwrap();
    procs::kill(old);
    dev.replaced(&agent, old);
    engine.stop();
    until_status(&dev, "redis-1", "healthy", "ENGINE_UNAVAILABLE");
    engine.start(true);
    let later = until_status(&dev, "redis-1", "healthy", "");
    assert_eq!(later["status"], first["status"]);
    assert_eq!(redis(&later, "INCR visits"), ":2");

    until("the engine on both nodes", || {
        let nodes = dev.json(&["node", "ls"]);
        list(&nodes, "")
            .iter()
            .all(|node| node.to_string().contains("docker.secrets"))
            .then_some(())
    });
    bad_specs_say_what_is_wrong(&dev);
    drop(dev);
    assert_eq!(engine.run(&["ps", "-aq"]), "", "`dev stop` removes the containers");
}

fn bad_specs_say_what_is_wrong(dev: &Dev) {
    let missing = json!({"name": "missing", "task": {"image": format!("{REGISTRY}/missing:1")}});
    apply(dev, &missing, &[]).ends(1).says(&["IMAGE_NOT_FOUND", "missing:1"]);
    let task = json!({"image": BUSYBOX, "command": ["true"], "container": {"privileged": true}});
    apply(dev, &json!({"name": "root", "task": task}), &[])
        .ends(1)
        .says(&["docker.allowPrivileged"]);
    dev.palisade(&["tenant", "create", "acme"]).ok();
    let refused = apply(dev, &json!({"name": "root", "tenant": "acme", "task": task}), &[]);
    assert_ne!(refused.says(&["privileged", "tenant acme is isolated"]).code, 0);

    let _silent = std::net::TcpListener::bind(palisade_test_engine::SPARE_REGISTRY).unwrap();
    let image = format!("{}/slow:1", palisade_test_engine::SPARE_REGISTRY);
    let slow = json!({"name": "slow", "task": {"image": image}});
    apply(dev, &slow, &["--no-wait"]).ok();
    until_status(dev, "slow-1", "pending", "IMAGE_PULLING");
    apply(dev, &slow, &["--timeout", "1s"]).ends(7).says(&[&format!("pulling {image}")]);
    dev.palisade(&["workload", "rm", "slow"]).ok();
}
