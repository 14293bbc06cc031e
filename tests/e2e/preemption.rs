//! Preemption that needs more instances than a disruption budget lets it evict at once.

use serde_json::json;

use crate::support::{Dev, Out, list, text};

fn apply(dev: &Dev, name: &str, count: u32, priority: i32, cpu: f64, nodes: &[&str]) -> Out {
    let spec = json!({
        "name": name, "count": count, "priority": priority, "task": {"command": ["sleep", "3000"]},
        "placement": {"includes": nodes}, "resources": {"cpumem": {"cpu-request": cpu}},
    });
    let file = dev.home.write("spec.json", spec.to_string());
    dev.palisade(&["workload", "apply", "-f", file.to_str().unwrap()])
}

#[test]
fn it_names_the_budget_until_the_instances_can_move() {
    let dev = Dev::small();
    for node in ["node-1", "node-2"] {
        dev.palisade(&["node", "set", node, "--cpu", "1"]).ok();
    }
    dev.palisade(&["node", "cordon", "node-2"]).ok();
    apply(&dev, "filler", 2, 0, 0.45, &["node-1", "node-2"]).ok();

    let why = "preemption on node-1 is blocked by the disruption budget of filler";
    apply(&dev, "urgent", 1, 1000, 0.9, &["node-1"]).says(&["cannot place", why]);
    for command in [&["instance", "ls"][..], &["pool", "pending", "default"]] {
        let table = dev.palisade(command).ok().stdout;
        assert!(table.contains(why), "SAFE-8: {table}");
    }

    dev.palisade(&["node", "uncordon", "node-2"]).ok();
    apply(&dev, "urgent", 1, 1000, 0.9, &["node-1"]).ok();
    let fillers = dev.json(&["instance", "ls", "--workload", "filler"]);
    let place = |one| (text(one, "/nodeName"), text(one, "/status/phase"));
    assert_eq!(
        list(&fillers, "").iter().map(place).collect::<Vec<_>>(),
        [("node-2", "healthy"); 2]
    );
}
