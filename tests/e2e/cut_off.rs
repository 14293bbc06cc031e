//! Instances with `disconnect.stopAfter`, when the control plane is gone and when their agent is too.

use crate::{
    support::{Replicas, agents::Agent, procs, until},
    tokens::{create, join},
};

const SPEC: &str = r#"
name: leader
count: 2
task:
  command: [sh, -c, "trap 'echo asked to stop; exit 0' TERM; sleep 300 & wait"]
stopGrace: 1s
disconnect: {exclusive: true, stopAfter: 10s}
"#;

#[test]
fn a_cut_off_instance_is_stopped_by_its_agent_or_else_by_its_watchdog() {
    let mut replicas = Replicas::start(1);
    let start = |dir: &str| {
        let token = create(&replicas, &format!("{dir}-token"), &[]);
        join(&replicas, dir, &token.file, &token.pin).ok();
        Agent::run(&replicas, dir, &[])
    };
    let (_stays, ends) = (start("node"), start("other"));
    until("two ready nodes", || {
        (replicas.home.palisade(&["node", "ls"]).stdout.matches(" ready ").count() == 2)
            .then_some(())
    });
    let spec = replicas.home.write("leader.yaml", SPEC);
    replicas.home.palisade(&["workload", "apply", "-f", spec.to_str().unwrap()]).ok();
    let before = Agent::pids(&replicas.home);
    assert_eq!(before.len(), 2);

    drop(ends);
    replicas.kill(0);
    assert!(before.iter().all(|(_, pid)| procs::alive(*pid)));
    until("both instances' end", || {
        before.iter().all(|(_, pid)| !procs::alive(*pid)).then_some(())
    });

    replicas.spawn(0);
    replicas.ready(0);
    let _back = Agent::run(&replicas, "other", &[]);
    until("two new processes", || {
        let pids = Agent::pids(&replicas.home);
        (pids.iter().filter(|(_, pid)| procs::alive(*pid)).count() == 2).then_some(())
    });
    let logs = replicas.home.palisade(&["workload", "logs", "leader"]).stdout;
    assert_eq!(logs.matches("asked to stop").count(), 1, "a watchdog only kills: {logs}");
    replicas.home.palisade(&["workload", "rm", "leader"]).ok();
    until("the watchdogs' end", || {
        let dirs = ["node", "other"].map(|dir| replicas.home.path().join(dir).join("watchdogs"));
        dirs.iter().all(|dir| procs::naming(dir).is_empty()).then_some(())
    });
}
