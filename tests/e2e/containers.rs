//! Containers from `workload apply` to a real engine and registry.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use palisade_test_engine::{BUSYBOX, CREDENTIALS, Engine, Image, PRIVATE_REGISTRY, REGISTRY};
use palisade_test_support::has_programs;
use serde_json::{Value, json};

use crate::support::{Dev, Out, example, list, number, procs, text, until};

fn apply(dev: &Dev, spec: &Value, flags: &[&str]) -> Out {
    let file = dev.home.write("spec.json", spec.to_string());
    dev.palisade(&[&["workload", "apply", "-f", file.to_str().unwrap()], flags].concat())
}

fn read_example(name: &str) -> Value {
    serde_yaml_ng::from_str(&fs::read_to_string(example(name)).unwrap()).unwrap()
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
    if !has_programs(&["redis-server", "nginx"]) {
        return;
    }
    let image = Image::busybox().program("redis-server").program("nginx").change("USER nobody");
    engine.push(&format!("{REGISTRY}/redis:7"), &image);
    let mut spec = read_example("redis.yaml");
    spec["update"] = json!({"minHealthy": "0s"});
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

    let exec = dev.palisade(&["instance", "exec", "redis-1", "--", "sh", "-c", "echo in; exit 3"]);
    assert_eq!(exec.ends(3).stdout, "in\n");
    assert!(number(&dev.json(&["top", "instances"]), "/0/usage/memoryBytes") > 0);

    let agent = text(&first, "/nodeName").replace("node", "agent");
    let old = dev.pid(&agent).unwrap();
    procs::kill(old);
    dev.replaced(&agent, old);
    engine.stop();
    // It still passes its TCP check.
    until_status(&dev, "redis-1", "healthy", "ENGINE_UNAVAILABLE");
    until("doctor to name the engine", || {
        let doctor = dev.palisade(&["doctor"]);
        (doctor.code == 1 && doctor.stdout.contains("nodes.engine-unavailable")).then_some(())
    });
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
    nginx_serves_its_port_and_a_secret(&dev);
    bad_specs_say_what_is_wrong(&dev);
    redis_keeps_its_data(&dev, &engine, spec, &later);
    let nginx = text(&instance(&dev, "nginx-1"), "/id").to_owned();
    let has_secret_file = || {
        let entries = ["/run", "/dev/shm"].into_iter().flat_map(fs::read_dir).flatten().flatten();
        entries.into_iter().any(|entry| entry.file_name().to_string_lossy().ends_with(&nginx))
    };
    assert!(has_secret_file());
    drop(dev);
    assert!(!has_secret_file(), "`dev stop` removes the files that hold secrets");
    assert_eq!(engine.run(&["ps", "-aq"]), "", "`dev stop` removes the containers");
    // Other tests expect live restore.
    engine.stop();
    engine.start(true);
}

/// Through an update, and through an engine restart that ends its container.
fn redis_keeps_its_data(dev: &Dev, engine: &Engine, mut spec: Value, before: &Value) {
    spec["task"]["env"] = json!({"VERSION": "2"});
    apply(dev, &spec, &[]).ok();
    let updated = until_status(dev, "redis-1", "healthy", "");
    assert!(
        updated["id"] == before["id"] && number(&updated, "/version") == 2,
        "it is updated in place"
    );
    assert_eq!(redis(&updated, "INCR visits"), ":3");
    engine.stop();
    engine.start(false);
    until("a new container", || {
        let now = instance(dev, "redis-1");
        let is_new = now["status"]["pid"] != updated["status"]["pid"];
        (is_new && text(&now, "/status/phase") == "healthy").then_some(())
    });
    assert_eq!(redis(&updated, "INCR visits"), ":4");
}

/// As the image's unprivileged user, which alone may read the file.
fn nginx_serves_its_port_and_a_secret(dev: &Dev) {
    const TOKEN: &str = "canary-token-83";
    let file = dev.home.write("token", TOKEN);
    dev.palisade(&["secret", "set", "site-token", "--from-file", file.to_str().unwrap()]).ok();
    fs::remove_file(file).unwrap();
    let mut spec = read_example("nginx.yaml");
    spec["task"]["image"] = format!("{REGISTRY}/redis:7").into();
    // Debian's nginx expects these directories.
    spec["task"]["mounts"] = json!([{"volume": "lib", "path": "/var/lib/nginx"}]);
    apply(dev, &spec, &[]).ok();
    let port = u16::try_from(number(&instance(dev, "nginx-1"), "/ports/http")).unwrap();
    for (token, body) in [(TOKEN, "hello from nginx-1\n"), ("guess", "wrong token\n")] {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        write!(stream, "GET / HTTP/1.0\r\nX-Token: {token}\r\n\r\n").unwrap();
        assert!(std::io::read_to_string(stream).unwrap().ends_with(body));
    }
    assert!(crate::secrets::holding(dev.home.path(), TOKEN).is_empty(), "SEC-15");

    let command = ["sh", "-c", "grep token /etc/nginx/site.conf; exit 1"];
    spec["name"] = "checked".into();
    spec["stopSignal"] = "SIGKILL".into();
    spec["health"] = json!({
        "exec": {"command": command}, "interval": "100ms", "startPeriod": "1ms", "restartAfter": "1s",
    });
    apply(dev, &spec, &["--no-wait"]).ok();
    until("a restart, and the check's output without the secret", || {
        let status = instance(dev, "checked-1")["status"].clone();
        let has_output = text(&status, "/message").contains(r#"!= "***")"#);
        (has_output && status["restarts"].as_u64() > Some(0)).then_some(())
    });
    dev.palisade(&["workload", "rm", "checked"]).ok();
}

fn bad_specs_say_what_is_wrong(dev: &Dev) {
    let missing = json!({"name": "missing", "task": {"image": format!("{REGISTRY}/missing:1")}});
    apply(dev, &missing, &[]).ends(1).says(&["IMAGE_NOT_FOUND", "missing:1"]);
    let task = json!({"image": BUSYBOX, "command": ["true"], "container": {"privileged": true}});
    apply(dev, &json!({"name": "root", "task": task}), &[])
        .ends(1)
        .says(&["docker.allowPrivileged"]);
    let mounts = json!([{"hostPath": dev.home.path(), "path": "/host"}]);
    let host = json!({"image": BUSYBOX, "command": ["true"], "mounts": mounts});
    apply(dev, &json!({"name": "host", "task": host}), &[]).ends(1).says(&["--allow-host-path"]);
    dev.palisade(&["tenant", "create", "acme"]).ok();
    let refused = apply(dev, &json!({"name": "host", "tenant": "acme", "task": host}), &[]);
    refused.ends(2).says(&["hostPath", "tenant acme is isolated"]);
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

#[test]
fn a_container_is_pinned_and_resized_as_it_runs() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let dev = Dev::with_engine(&engine.socket());
    let sized = |cpus: f64, memory: &str| {
        let cpumem = json!({"cpu-request": cpus, "cpu-bind": true, "memory-limit": memory});
        let task = json!({"image": BUSYBOX, "command": ["sleep", "600"]});
        let spec = json!({"name": "pin", "task": task, "resources": {"cpumem": cpumem}, "stopGrace": "0s"});
        apply(&dev, &spec, &[]).ok();
    };
    sized(0.5, "32M");
    let name = format!("palisade-pin-1-{}", text(&instance(&dev, "pin-1"), "/id"));
    let inspect = |format: &str| engine.run(&["inspect", "--format", format, &name]);
    let limits = || inspect("{{with .HostConfig}}{{.CpuShares}} {{.CpuQuota}} {{.Memory}}{{end}}");
    let pid = inspect("{{.State.Pid}}");
    assert_eq!(limits().trim(), "512 0 33554432");
    assert!(inspect("{{.HostConfig.CpusetCpus}}").trim().parse::<u32>().is_ok());
    sized(0.7, "64M");
    until("the new limits", || (limits().trim() == "717 0 67108864").then_some(()));
    assert_eq!(inspect("{{.State.Pid}}"), pid);
}
