//! Drains that are blocked, queued, forced and withdrawn.

use serde_json::{Value, json};

use crate::support::{Dev, Out, list, text, until};

fn run(dev: &Dev, line: &str) -> Out {
    dev.palisade(&line.split(' ').collect::<Vec<_>>())
}

fn apply(dev: &Dev, mut spec: Value) {
    spec["task"]["command"] = json!(["sleep", "3000"]);
    let file = dev.home.write("spec.json", spec.to_string());
    dev.palisade(&["workload", "apply", "-f", file.to_str().unwrap()]).ok();
}

fn submit(dev: &Dev) -> String {
    text(&run(dev, "-o json node drain node-2 --no-wait").json(), "/id").to_owned()
}

fn node(dev: &Dev) -> Value {
    dev.json(&["node", "show", "node-2"])
}

fn blocked(dev: &Dev) -> Value {
    until("the drain is blocked", || {
        let node = node(dev);
        node["drain"]["message"].as_str()?.contains("store-1: it holds volume").then_some(node)
    })
}

#[test]
fn a_blocked_drain_is_visible_and_yields_to_later_wishes() {
    let dev = Dev::small();
    let here = json!({"includes": ["node-2"]});
    apply(
        &dev,
        json!({"name": "store", "task": {"mounts": [{"volume": "d", "path": "d"}]}, "placement": here}),
    );
    previews(&dev);
    shows_what_it_waits_for(&dev);
    ends_with_an_uncordon(&dev);
    yields_to_a_forced_drain(&dev);
}

fn previews(dev: &Dev) {
    apply(dev, json!({"name": "logs", "mode": "perNode"}));
    apply(dev, json!({"name": "tied", "placement": {"includes": ["node-2"]}}));
    run(dev, "node cordon node-1").ok();
    apply(dev, json!({"name": "web", "placement": {"includes": ["node-1", "node-2"]}}));
    let task = json!({"command": ["sleep", "3000"]});
    let steps = json!([{"name": "long", "task": task, "placement": {"includes": ["node-2"]}}]);
    let file = dev.home.write("job.json", json!({"name": "p", "steps": steps}).to_string());
    dev.palisade(&["job", "run", "--no-wait", "-f", file.to_str().unwrap()]).ok();
    let actions = |flags: &str| -> Vec<String> {
        let job = run(dev, &format!("-o json node drain node-2 --dry-run{flags}")).json();
        list(&job, "/plan/items").iter().map(|item| text(item, "/action").to_owned()).collect()
    };
    until("the task runs", || (actions("").len() == 5).then_some(()));
    run(dev, "node uncordon node-1").ok();
    assert_eq!(actions(""), ["stop", "block", "block", "move", "wait"]);
    assert_eq!(actions(" --force"), ["stop", "force", "force", "move", "force"]);
    let table = run(dev, "node drain node-2 --dry-run").ok().stdout;
    for (name, part) in [
        ("store-1", "volume"),
        ("tied-1", "fits on no node"),
        ("web-1", "node-1"),
        ("p.long", "task"),
    ] {
        assert!(table.lines().any(|line| line.starts_with(name) && line.contains(part)), "{table}");
    }
    assert_eq!(node(dev)["schedulable"], true);
}

fn shows_what_it_waits_for(dev: &Dev) {
    let job = submit(dev);
    assert_eq!(text(&blocked(dev), "/drain/job"), job, "SAFE-8");
    let table = run(dev, "node ls").ok().stdout;
    assert!(
        table.contains("ready,cordoned,draining") && table.contains("store-1: it holds"),
        "{table}"
    );
    run(dev, &format!("job cancel {job}")).ok();
    assert_eq!((&node(dev)["drain"], &node(dev)["schedulable"]), (&Value::Null, &json!(false)));
}

fn ends_with_an_uncordon(dev: &Dev) {
    for is_cordoned_again in [false, true] {
        let jobs = [submit(dev), submit(dev)];
        blocked(dev);
        run(dev, "node uncordon node-2").ok();
        if is_cordoned_again {
            run(dev, "node cordon node-2").ok();
        }
        for job in jobs {
            run(dev, &format!("job watch {job}")).ends(1);
        }
        assert_eq!(node(dev)["schedulable"], !is_cordoned_again, "SAFE-5");
    }
}

fn yields_to_a_forced_drain(dev: &Dev) {
    let earlier = [submit(dev), submit(dev)];
    blocked(dev);
    assert!(run(dev, "node drain node-2 --force --dry-run").ok().stdout.contains("take over"));
    let forced = run(dev, "-o json node drain node-2 --force --deadline 1s").json();
    for job in earlier {
        run(dev, &format!("job watch {job}"))
            .ends(1)
            .says(&["cancelled by job", text(&forced, "/id")]);
    }
    assert_eq!(node(dev)["allocations"], 0, "SAFE-5");
}
