//! Usage is sampled, drives the autoscaler, and outlives the agent and the instance.

use serde_json::json;

use crate::support::{Dev, list, number, procs, text, until};

#[test]
fn a_busy_workload_grows_and_its_usage_is_kept_after_it_is_gone() {
    let dev = Dev::small();
    let spec = json!({
        "name": "busy",
        "task": {"command": ["sh", "-c", "while :; do sleep 0.02; done"]},
        "resources": {"cpumem": {"cpu-request": "10m"}},
        "autoscale": {"max": 2, "cpu": 1},
    });
    let file = dev.home.write("busy.json", spec.to_string());
    let apply = || dev.palisade(&["workload", "apply", "-f", file.to_str().unwrap()]).ok();
    let show = || dev.json(&["workload", "show", "busy"]);
    apply();
    until("a second instance", || (number(&show(), "/count") == 2).then_some(()));
    apply();
    let grown = show();
    assert_eq!((number(&grown, "/count"), number(&grown, "/version")), (2, 1));
    assert!(text(&grown, "/autoscale/lastChange").starts_with("scaled from 1 to 2: CPU is at"));

    dev.palisade(&["workload", "rm", "busy"]).ok();
    for name in ["agent-1", "agent-2"] {
        let agent = dev.pid(name).unwrap();
        procs::kill(agent);
        dev.replaced(name, agent);
    }
    let history = until("both nodes", || {
        let history = dev.json(&["top", "--since", "1h", "--workload", "busy"]);
        list(&history, "/missing").is_empty().then_some(history)
    });
    assert_eq!(text(&history, "/instances/0/name"), "busy-1");
    assert!(list(&history, "/total").iter().any(|point| point["cpuMilli"].as_u64() > Some(0)));
    assert!(number(&history, "/total/0/memoryPeakBytes") > 0, "{history}");
}
