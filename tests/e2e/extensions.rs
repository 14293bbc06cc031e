//! The extensions that Palisade ships, build slots, and the usage report.

use std::{fs, process::Command};

use palisade_test_engine::Image;
use serde_json::{Value, json};

use crate::support::{Dev, Out, finish, list, text, until};

fn run(dev: &Dev, line: &str) -> Out {
    dev.palisade(&Vec::from_iter(line.split(' ')))
}

fn apply(dev: &Dev, spec: &Value, flags: &str) {
    dev.home.write("spec.json", spec.to_string());
    run(dev, &format!("workload apply -f spec.json{flags}")).ok();
}

#[test]
fn events_go_to_a_file_usage_is_reported_and_a_node_builds_twice_at_once() {
    let dev = Dev::small();
    assert_eq!(
        text(&dev.json(&["profile", "show", "default-worker"]), "/module"),
        "default-profile"
    );
    run(&dev, "subscription create archive --sink file@builtin --type tenant").ok();
    run(&dev, "tenant create mar-1").ok();
    run(&dev, "subscription create own --sink file@builtin --tenant mar-1").ends(2);
    let file = dev.dir().join("replica-1/events/events.jsonl");
    let line =
        until("the event", || fs::read_to_string(&file).ok().filter(|all| all.ends_with('\n')));
    let event: Value = serde_json::from_str(line.lines().next().unwrap()).unwrap();
    assert_eq!(text(&event, "/subject"), "tenant/mar-1");

    let (task, cpu) =
        (json!({"command": ["sleep", "600"]}), json!({"cpumem": {"cpu-request": 0.5}}));
    apply(
        &dev,
        &json!({"name": "web", "tenant": "mar-1", "task": task, "resources": cpu}),
        " --no-wait",
    );
    let day = until("usage", || list(&dev.json(&["usage", "ls"]), "").first().cloned());
    assert!(day["cpuHours"].as_f64() > Some(0.0), "{day}");
    let csv = run(&dev, &format!("usage csv --tenant mar-1 --from {}", &text(&day, "/day")[..7]))
        .ok()
        .stdout;
    assert!(csv.starts_with("day,owner,cpu_hours,") && csv.contains(",tenant/mar-1,0."), "{csv}");
    run(&dev, "tenant rm mar-1 --force").ok();
    let kept = dev.json(&["usage", "ls", "--tenant", "mar-1"]);
    assert!(kept[0]["cpuHours"].as_f64() >= day["cpuHours"].as_f64(), "{kept}");
    run(&dev, "usage csv --from November").ends(2);
    run(&dev, "usage ls --tenant nobody").ends(3);

    // Each build ends only once both have begun.
    run(&dev, "node set node-1 --build-slots 0").ends(2);
    run(&dev, "node set node-1 --build-slots 2").ok();
    let meeting = dev.home.path().join("meeting");
    fs::create_dir(&meeting).unwrap();
    crate::support::share_with_processes(&meeting);
    let script = format!(
        "cd {}; mktemp -p .; until [ $(ls | wc -l) = 2 ]; do sleep 0.1; done",
        meeting.display()
    );
    let task = json!({"command": ["sleep", "600"], "build": {"command": ["sh", "-c", script], "timeout": "50s"}});
    apply(
        &dev,
        &json!({"name": "built", "count": 2, "task": task, "placement": {"includes": ["node-1"]}}),
        "",
    );
}

#[test]
fn a_node_that_has_the_image_is_preferred_but_replicas_still_spread() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    engine.import("locality", &Image::busybox());
    let dev = Dev::with_engine(&engine.socket());
    let host = format!("unix://{}", engine.socket().display());
    let image =
        finish(dev.home.command(&["upload", "image", "locality"]).env("DOCKER_HOST", &host))
            .ok()
            .stdout;
    finish(Command::new("docker").args(["--host", &host, "rmi", "locality"])).ok();
    let task =
        json!({"image": image.trim(), "command": ["sh", "-c", "trap exit TERM; sleep 600 & wait"]});
    let nodes = |name: &str| {
        let all = dev.instances().into_iter().filter(|one| one.name.starts_with(name));
        Vec::from_iter(all.map(|one| one.node).collect::<std::collections::BTreeSet<_>>())
    };
    apply(&dev, &json!({"name": "first", "task": task, "placement": {"includes": ["node-2"]}}), "");
    apply(&dev, &json!({"name": "second", "task": task}), "");
    assert_eq!(nodes("second"), ["node-2"]);
    apply(&dev, &json!({"name": "second", "count": 2, "task": task}), "");
    assert_eq!(nodes("second"), ["node-1", "node-2"]);
    run(&dev, "workload rm first second").ok();
}
