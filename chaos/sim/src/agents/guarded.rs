//! Two workloads that only the control plane acts on, and what must hold for them under any faults.
//!
//! * `WL-4`: the instances of `once` exit with success, and are never replaced after that.
//! * `ROLL-3`, `ROLL-4`: `guarded` is updated to a version that crashes after two seconds, which costs no healthy instance.

use std::{collections::BTreeSet, time::Duration};

use palisade_proto::agent::InstanceSpec;
use palisade_state::View;
use serde_json::{Value, json};

use super::{
    super::Breach,
    rows::{all, number, text},
    users::spec,
};

const INSTANCES: &str = "workload_instances";
const ONCE: &str = "once";
const GUARDED: &str = "guarded";

fn ending(name: &str, program: &str) -> Value {
    let mut spec = spec(name, 2, 0, 1 << 20, 0);
    spec["task"] = json!({ "command": [program] });
    spec["restart"] = json!({ "mode": "never" });
    spec["update"] = json!({ "minHealthy": "30s" });
    spec
}

/// The specs that a run begins with.
pub(super) fn first_specs() -> [Value; 3] {
    [ending(ONCE, "/bin/finish"), spec(GUARDED, 2, 0, 1 << 20, 0), super::exclusive::first_spec()]
}

/// The bad update, once the good version serves.
pub(super) fn bad_update(view: &View) -> Option<Value> {
    let serves = |(_, row): &(String, Value)| {
        text(row, "/workloadName") == GUARDED && text(row, "/seen/phase") == "healthy"
    };
    all(view, INSTANCES).iter().any(serves).then(|| ending(GUARDED, "/bin/crash"))
}

/// After how long and with which signal a process ends by itself.
pub(super) fn own_end(spec: &InstanceSpec) -> Option<(Duration, i32)> {
    match spec.command.first()?.as_str() {
        "/bin/finish" => Some((Duration::from_millis(500), 0)),
        "/bin/crash" => Some((Duration::from_secs(2), 11)),
        _ => None,
    }
}

/// What earlier views have shown.
#[derive(Default)]
pub(super) struct Guarded {
    finished: BTreeSet<String>,
}

impl Guarded {
    pub(super) fn check(&mut self, view: &View) -> Vec<Breach> {
        let mut breaches = vec![];
        let mut missing = self.finished.clone();
        for (id, row) in all(view, INSTANCES) {
            let name = text(&row, "/workloadName");
            if name == ONCE && row["finished"] == true && text(&row, "/life/is") == "live" {
                missing.remove(&id);
                self.finished.insert(id);
            } else if name == GUARDED
                && number(&row, "/version") == 1
                && text(&row, "/seen/phase") == "healthy"
                && text(&row, "/life/why") == "removed"
            {
                let message = format!("{id} is healthy and was removed for a version that crashes");
                breaches.push(Breach { check: "ROLL-4", message });
            }
        }
        for id in missing {
            self.finished.remove(&id);
            breaches.push(Breach {
                check: "WL-4",
                message: format!("{id} had finished and is replaced"),
            });
        }
        breaches
    }
}
