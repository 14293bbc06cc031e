//! `SAFE-8`: what the cluster reports is what its machines do, and whatever waits says on what.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde_json::json;

use super::{
    super::{
        super::{Breach, observer::Observer},
        Fleet,
        machine::Tenure,
        programs::variable,
        rows::text,
    },
    Key, Process, RELEASE, Snapshot,
    snapshot::Instance,
};

/// How long beyond a node's grace period a report may be out of date, in logical time. It covers the loss of a worker.
const STALE: Duration = Duration::from_secs(24);

pub(crate) struct Status {
    eyes: Arc<Observer>,
    /// Since when each instance has had a status that is false or says nothing.
    suspect_ms: BTreeMap<String, u64>,
    /// The term in which they have.
    term: u64,
    /// How many processes each workload has started.
    starts: BTreeMap<Key, u64>,
}

impl Status {
    pub(super) fn new(eyes: Arc<Observer>) -> Self {
        Self { eyes, suspect_ms: BTreeMap::new(), term: 0, starts: BTreeMap::new() }
    }

    pub(super) fn begun(&mut self, new: &Process) {
        *self.starts.entry(new.key()).or_default() += 1;
    }

    pub(crate) fn starts(&self, key: &Key) -> u64 {
        self.starts.get(key).copied().unwrap_or(0)
    }

    pub(super) fn rewind(&mut self) {
        self.suspect_ms.clear();
    }

    /// `unaware` are the nodes that have not reached a restored cluster yet. It waits ten minutes for their reports.
    pub(super) fn observe(
        &mut self,
        snapshot: &Snapshot,
        running: &[Process],
        grace_period: Duration,
        unaware: &BTreeSet<String>,
    ) {
        // A new leader extends the sessions of dead workers, so their work waits for as long as leaders keep changing.
        if std::mem::replace(&mut self.term, snapshot.term) != snapshot.term {
            self.suspect_ms.clear();
        }
        let before = std::mem::take(&mut self.suspect_ms);
        for one in snapshot.instances.iter().filter(|one| !unaware.contains(&one.node)) {
            let runs = running.iter().any(|process| process.spec.id == one.id);
            let fault = match one.phase.as_str() {
                "healthy" if !runs => "does not run",
                "stopped" if runs => "runs",
                "pending" if one.node.is_empty() && one.reason.is_empty() => "gives no reason",
                _ => continue,
            };
            let since_ms = before.get(&one.id).copied().unwrap_or(snapshot.now_ms);
            self.suspect_ms.insert(one.id.clone(), since_ms);
            let age = Duration::from_millis(snapshot.now_ms.saturating_sub(since_ms));
            self.eyes.verify("SAFE-8", age <= grace_period + STALE, || {
                let (tenant, name, phase) = (&one.key.0, &one.name, &one.phase);
                format!("{tenant}/{name} ({}) has long been listed as {phase}, but {fault}", one.id)
            });
        }
    }
}

/// Whether an instance says that it waits for the node with its volume, and that is one of the `full` machines.
pub(super) fn lacks_room(instance: &Instance, full: &[String]) -> bool {
    let is_named = |name: &String| instance.reason.contains(&format!(" {name}: holds volume "));
    instance.node.is_empty() && full.iter().any(is_named)
}

/// At the end every workload has its instances, exactly the healthy ones run, and no job or spare machine is left. Only
/// an instance whose volume is on one of the `full` machines may still wait.
pub(super) fn unsettled(
    fleet: &Fleet,
    snapshot: &Snapshot,
    running: &[Process],
    full: &[String],
) -> Vec<Breach> {
    let waiting =
        Vec::from_iter(snapshot.instances.iter().filter(|instance| lacks_room(instance, full)));
    let mut found = machines(fleet, snapshot);
    let mut add = |check, message| found.push(Breach { check, message });
    for job in fleet.list("jobs.list", json!({ "active": true })).unwrap_or_default() {
        let [id, template, subject, message] =
            ["/id", "/template", "/subject", "/message"].map(|field| text(&job, field));
        add("quiet", format!("job {id}, {template} of {subject}, has not ended: {message}"));
    }
    for (key @ (tenant, name), workload) in &snapshot.workloads {
        let (listed, count) = (snapshot.instances_of(key).len(), workload.count);
        let is_rolling = workload.is_up && workload.rollout == "progressing";
        let is_blocked = waiting.iter().any(|instance| instance.key == *key);
        if (listed != count || is_rolling) && !is_blocked || workload.phase == "removing" {
            let state = format!("{} {}: {}", workload.phase, workload.rollout, workload.message);
            add("quiet", format!("{tenant}/{name} has {listed} of {count} instances: {state}"));
        }
    }
    for one in &snapshot.instances {
        let process = running.iter().find(|run| run.spec.id == one.id && run.node == one.node);
        let name = format!("{}/{} ({}) is {}", one.key.0, one.name, one.id, one.phase);
        let complete = snapshot.workloads.get(&one.key).filter(|one| one.rollout.is_empty());
        match (one.phase.as_str(), process) {
            ("healthy", Some(process)) => {
                let release = variable(&process.spec, RELEASE);
                if complete.is_some_and(|workload| workload.release != release) {
                    add("SAFE-8", format!("{name} on release {release} after a complete rollout"));
                }
            }
            ("stopped" | "failed", None) => {}
            ("pending", None) if lacks_room(one, full) => {}
            ("healthy", None) => add("SAFE-8", format!("{name}, but does not run")),
            ("stopped" | "failed", Some(_)) => add("SAFE-8", format!("{name}, but runs")),
            _ => add("quiet", format!("{name}: {}", one.reason)),
        }
    }
    for process in running {
        if snapshot.instances.iter().all(|one| one.id != process.spec.id) {
            add("A1", format!("{process} runs, but is not listed"));
        }
    }
    found
}

fn machines(fleet: &Fleet, snapshot: &Snapshot) -> Vec<Breach> {
    let mut found = vec![];
    for machine in fleet.machines() {
        let (name, id) = (&machine.name, machine.node_id().unwrap_or_default());
        let phase = snapshot.nodes.get(&id).map_or("not a node", |node| &node.phase);
        let is_rented = machine.state().tenure != Tenure::Owned;
        let is_used =
            snapshot.instances.iter().any(|one| one.node == id) || fleet.checks().data.is_on(name);
        if phase != "ready" {
            found.push(format!("{name} is {phase}"));
        } else if is_rented && !is_used {
            found.push(format!("{name} is empty, and is still rented"));
        }
    }
    found.into_iter().map(|message| Breach { check: "quiet", message }).collect()
}
