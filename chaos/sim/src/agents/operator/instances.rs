//! `instance stop`, `start` and `restart`. `SAFE-8`: such a job succeeds only if it has reached its goal.

use std::time::Duration;

use serde_json::json;

use super::{super::Fleet, FOLLOW, specs::Kind, workloads::Owner};
use crate::nodes::lock;

impl Owner {
    /// The ids of the workload's instances that are in one of these phases, in random order.
    fn instances_in(&mut self, phases: &[&str]) -> Vec<String> {
        let snapshot = self.session.fleet.observe();
        let listed = snapshot.instances_of(&self.key).into_iter();
        let listed = listed.filter(|one| phases.contains(&one.phase.as_str()));
        let mut ids: Vec<String> = listed.map(|one| one.id.clone()).collect();
        self.session.random.shuffle(&mut ids);
        ids
    }

    /// Submits a job on instances, and returns its id if it succeeds soon.
    async fn operate(&mut self, method: &'static str, ids: &[String]) -> Option<String> {
        let input = json!({ "instances": ids, "tenant": self.tenant.name });
        let job = self.session.submit(method, input).await?;
        self.session.succeeds(&job).await.then_some(job)
    }

    /// Stops one instance or all, and often updates the workload afterwards.
    pub(super) async fn stop_instances(&mut self) {
        let mut ids = self.instances_in(&["healthy", "starting", "unhealthy", "failed", "pending"]);
        if self.session.random.coin() {
            ids.truncate(1);
        }
        if ids.is_empty() {
            return;
        }
        let Some(job) = self.operate("instances.stop", &ids).await else { return };
        let processes = self.session.fleet.processes();
        let left = processes.iter().find(|one| ids.contains(&one.spec.id) && !one.is_abandoned);
        self.session.fleet.eyes.verify("SAFE-8", left.is_none(), || {
            let left = left.map(ToString::to_string).unwrap_or_default();
            format!("job {job} reports a stop as done, but {left} runs")
        });
        if self.wish.as_ref().is_some_and(|wish| wish.is_up) && self.template.kind != Kind::PerNode
        {
            self.hold_stopped(Some(&ids)).await;
        }
        if self.session.random.coin() {
            self.update(false).await;
        }
    }

    /// Starts the check `SAFE-4` for these instances, or for all, once the workload has exactly its count and they are
    /// listed as stopped. Before that, a new instance need not be the successor of any.
    pub(super) async fn hold_stopped(&mut self, ids: Option<&[String]>) {
        let stopped_at = lock(&self.session.fleet.book).index;
        let allowed = |fleet: &Fleet| {
            let snapshot = fleet.checks().snapshot.clone();
            // An older snapshot may show an earlier stop.
            if snapshot.index < stopped_at {
                return None;
            }
            let (count, listed) =
                (snapshot.workloads.get(&self.key)?.count, snapshot.instances_of(&self.key));
            let stopped = listed.iter().filter(|one| one.phase == "stopped");
            let stopped = stopped.filter(|one| ids.is_none_or(|ids| ids.contains(&one.id))).count();
            let is_steady = listed.len() == count
                && listed.iter().all(|one| matches!(one.phase.as_str(), "healthy" | "stopped"));
            (is_steady && stopped == ids.map_or(count, <[String]>::len)).then(|| count - stopped)
        };
        if let Some(allowed) = self.session.poll(Duration::from_secs(3), allowed).await {
            let mut checks = self.session.fleet.checks();
            let entry = checks.stops.allowed.entry(self.key.clone()).or_insert(allowed);
            *entry = allowed.min(*entry);
        }
    }

    /// Starts an instance that is down, or restarts one that runs.
    pub(super) async fn start_instance(&mut self) {
        let (method, id) = match self.instances_in(&["stopped", "failed"]).pop() {
            Some(id) => ("instances.start", id),
            None => match self.instances_in(&["healthy"]).pop() {
                Some(id) => ("instances.restart", id),
                None => return,
            },
        };
        if !self.wish.as_ref().is_some_and(|wish| wish.is_up) {
            return;
        }
        self.allow_starts();
        let fleet = self.session.fleet.clone();
        let runs = fleet.processes().iter().any(|one| one.spec.id == id);
        let starts = fleet.checks().status.starts(&self.key);
        let Some(job) = self.operate(method, std::slice::from_ref(&id)).await else { return };
        let has_started = fleet.checks().status.starts(&self.key) > starts;
        fleet.eyes.verify("SAFE-8", has_started || (runs && method == "instances.start"), || {
            format!("job {job} reports {method} of {id} as done, but no process has started")
        });
    }

    /// Crashes a process, and starts its instance once that is listed as failed.
    pub(super) async fn start_crashed_instance(&mut self) {
        let Some(id) = self.instances_in(&["healthy"]).pop() else { return };
        for machine in self.session.fleet.machines() {
            let run = machine.state().procs.get(&id).map(|proc| proc.run);
            run.into_iter().for_each(|run| machine.end(&id, run, 11));
        }
        let has_failed = |fleet: &Fleet| {
            fleet
                .checks()
                .snapshot
                .instances
                .iter()
                .any(|one| one.id == id && one.phase == "failed")
        };
        if self.session.wait(FOLLOW, has_failed).await {
            self.start_instance().await;
        }
    }
}
