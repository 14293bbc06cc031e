//! Finished jobs stay in the history for a day, and must not add to the cost of other work.

use std::time::Duration;

use palisade_contract::{node::NodeStatus, node_spec};
use palisade_jobs::UnfinishedJob;
use palisade_state::{Tx, table::decoded_rows};
use serde_json::json;

use crate::world::{Lab, admin};

#[test]
fn listing_the_unfinished_jobs_decodes_no_finished_one() {
    let lab = Lab::new();
    lab.call("tenants.setIsolation", json!({"enabled": false}));
    lab.0.done(&admin(), "tenants.create", &json!({"name": "lab2"}));
    lab.0.done(&admin(), "tenants.setIsolation", &json!({"tenant": "lab2", "enabled": false}));
    // No node has so much memory, so each job waits until it is cancelled.
    let resources = json!({"cpumem": {"memory-request": "64GiB"}});
    let step = json!({"name": "s", "task": {"command": ["true"]}, "resources": resources});
    let submit = |tenant: &str| {
        let pipeline = json!({"name": "one", "tenant": tenant, "steps": [step]});
        lab.0.done(&admin(), "jobs.run", &pipeline)["id"].as_str().unwrap().to_owned()
    };

    for _ in 0..20 {
        let job = submit("lab");
        lab.call("jobs.cancel", json!({"job": job}));
    }
    let own = submit("lab");
    let other = submit("lab2");

    let unfinished = |tenant: Option<&str>| {
        let before = decoded_rows();
        let jobs = UnfinishedJob::all(&mut Tx::new(lab.0.view()), tenant).unwrap();
        (Vec::from_iter(jobs.into_iter().map(|job| job.id)), decoded_rows() - before)
    };
    assert_eq!(unfinished(Some("lab")), (vec![own.clone()], 1));
    assert_eq!(unfinished(Some("")), (vec![], 0));
    let mut both = vec![own, other];
    both.sort();
    assert_eq!(unfinished(None), (both, 2));
}

#[test]
fn one_check_takes_a_burst_of_finished_tasks_out_of_the_nodes_spec() {
    const TASKS: usize = 450;
    let lab = Lab::new();
    lab.call("tenants.setIsolation", json!({"enabled": false}));
    let step = |number: usize| json!({"name": format!("s{number}"), "task": {"command": ["true"]}});
    let steps = Vec::from_iter((0..TASKS).map(step));
    let job = lab.call("jobs.run", json!({"name": "burst", "steps": steps}));
    let node = lab.0.nodes().remove(0);
    let sent = || node_spec::read(&lab.0.view(), node.as_str()).unwrap().unwrap();

    // A report ends only so many tasks.
    for _ in 0..10 {
        let sent = sent();
        let mut status = NodeStatus { generation: sent.generation, ..NodeStatus::default() };
        for task in sent.spec.instances.values() {
            let seen = json!({
                "id": task.id, "phase": "exited", "startedAtMs": 1, "specVersion": task.spec_version,
            });
            status.instances.push(serde_json::from_value(seen).unwrap());
        }
        lab.0.report(&node, &status);
        lab.0.settle();
    }
    assert_eq!(lab.call("jobs.get", json!({"job": job["id"]}))["state"], "done");
    assert_eq!(sent().spec.instances.len(), TASKS);

    lab.0.pass(Duration::from_secs(6));
    lab.0.settle();
    assert_eq!(sent().spec.instances.len(), 32);
}
