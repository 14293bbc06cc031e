//! An agent dies; its instances do not.

use palisade_test_support::{Need, skip};

use crate::support::{Dev, Replicas, agents::Agent, probe::Probe, procs, until};

#[test]
fn a_killed_agent_ends_no_instance_and_its_next_life_adopts_them() {
    let dev = Dev::small();
    let instances = dev.hello(3);
    let probe = Probe::start(&instances);
    for agent in ["agent-1", "agent-2"] {
        let pid = dev.pid(agent).expect("it runs");
        procs::kill(pid);
        let seen = probe.answers();
        until("answers while the agent is away", || (probe.answers() > seen + 6).then_some(()));
        dev.replaced(agent, pid);
    }
    // Logs come from the agents: when all can be had, both have a session again.
    until("both agents at work", || {
        let tails = instances.iter().map(|one| dev.palisade(&["instance", "logs", &one.name]));
        tails.into_iter().all(|out| out.code == 0 && out.stdout.contains("listening")).then_some(())
    });
    dev.nodes_ready();
    assert_eq!(dev.instances(), instances, "same processes, no restarts, healthy");
    // And they are the agents' own again: they can be stopped.
    dev.palisade(&["workload", "scale", "hello", "5"]).ok();
    for instance in &instances {
        assert!(dev.instances().contains(instance), "{instance:?}");
    }
    probe.end();
    dev.palisade(&["workload", "rm", "hello"]).ok();
    for instance in &instances {
        assert!(!procs::alive(instance.pid), "{instance:?}");
    }
}

#[test]
fn a_hangup_stops_the_agent_in_order_and_no_instance() {
    let survives = std::process::Command::new("sh").args(["-c", "kill -HUP $$"]).status().unwrap();
    if survives.success() {
        return skip(Need::Machine("SIGHUP, which nohup makes the tests ignore"));
    }
    let cluster = Replicas::start(1);
    let agent = Agent::start(&cluster);
    Agent::comes_back(&cluster);
    let pid = Agent::sleeper(&cluster);
    let (status, log) = agent.hang_up();
    let survived = procs::alive(pid);
    procs::kill(pid);
    assert!(status.success() && log.contains("agent stopping"), "{status}: {log}");
    assert!(survived);
}

#[test]
fn an_agent_refuses_the_directory_of_a_replica_and_leaves_it_alone() {
    let all = Replicas::start(1);
    let dir = all.dir(0);
    let (path, files) = (dir.to_str().unwrap(), || std::fs::read_dir(&dir).unwrap().count());
    let before = files();
    let join = ["join", "--server", "127.0.0.1:1", "--pin", "x", "--token-file", "x"];
    for command in [&["run"][..], &["plan"], &join] {
        let args = [&["agent"], command, &["--data-dir", path]].concat();
        all.home.palisade(&args).ends(2).says(&[path, "is a replica's directory"]);
    }
    assert_eq!(files(), before);
}
