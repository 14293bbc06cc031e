//! Finished jobs stay in the history for a day, and must not slow down what needs only the others.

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
