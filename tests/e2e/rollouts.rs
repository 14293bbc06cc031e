//! Rollouts of real processes.

use serde_json::json;

use crate::support::{Dev, Out};

#[track_caller]
fn apply(dev: &Dev, script: &str, auto_revert: bool) -> Out {
    let spec = json!({
        "name": "web", "count": 2,
        "task": {"command": ["sh", "run.sh"], "files": {"run.sh": script}},
        "update": {"autoRevert": auto_revert},
    });
    let path = dev.home.write("web.json", spec.to_string());
    dev.palisade(&["workload", "apply", "-f", path.to_str().unwrap()])
}

#[test]
fn a_version_that_crashes_after_it_was_healthy_replaces_no_good_instance() {
    let dev = Dev::small();
    apply(&dev, "exec sleep 999\n", false).ok();
    let good = dev.instances();
    let crashing = "echo no database\nsleep 2\nexit 3\n";

    let halted = apply(&dev, crashing, false).ends(1).says(&[
        "the rollout of version 2 halted",
        "web-3 keeps crashing",
        "| no database",
        "palisade workload rollback web",
    ]);
    assert!(!halted.stderr.contains("workload rm"), "{halted:?}");
    assert_eq!(dev.instances()[..2], good);
    dev.palisade(&["workload", "rollback", "web"]).ok();
    assert_eq!(dev.instances(), good);

    let reverted = ["version 4 failed and was reverted to version 3", "| no database"];
    apply(&dev, crashing, true).ends(1).says(&reverted);
    assert_eq!(dev.instances(), good);
    for history in [["workload", "history", "web"], ["history", "workload", "web"]] {
        let page = dev.palisade(&history).ok().stdout;
        assert!(page.contains("-exec sleep 999\n    +echo no database\n"), "{page}");
    }
}
