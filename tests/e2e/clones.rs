//! Two agents from one cloned disk.

use std::process::Command;

use crate::support::{Replicas, agents::Agent, procs, until};

#[test]
fn the_second_agent_with_one_identity_is_quarantined_and_a_restarted_one_is_not() {
    let replicas = Replicas::start(1);
    let agent = Agent::start(&replicas);
    Agent::comes_back(&replicas);
    drop(agent);
    let mut copy = Command::new("cp");
    copy.args(["-a", "node", "copy"]).current_dir(replicas.home.path());
    assert!(copy.status().unwrap().success());
    let first = Agent::run(&replicas, "node", &[]);
    Agent::sleeper(&replicas);
    assert!(!replicas.home.palisade(&["doctor"]).stdout.contains("quarantined"));

    let second = Agent::run(&replicas, "copy", &[]);
    until("the quarantine", || second.log().contains("is quarantined").then_some(()));
    let doctor = replicas.home.palisade(&["doctor"]).ends(1);
    assert!(doctor.stdout.contains("nodes.quarantined"), "{doctor:#?}");
    assert!(!first.log().contains("is quarantined"));
    let instances = replicas.home.path().join("copy/instances");
    until("the end of the copy's instances", || {
        std::fs::read_dir(&instances).map_or(0, Iterator::count).eq(&0).then_some(())
    });
    until("the first agent's instance", || {
        let pids = Agent::pids(&replicas.home);
        (pids.len() == 1 && procs::alive(pids[0].1)).then_some(())
    });
    replicas.home.palisade(&["workload", "rm", "sleep"]).ok();
}
