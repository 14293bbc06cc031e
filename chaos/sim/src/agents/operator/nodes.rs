//! The task that drains and rebalances nodes, and preempts the tenants' instances.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use palisade_contract::Code;
use serde_json::json;

use super::{
    super::{
        Fleet,
        checks::RELEASE,
        machine::{Machine, Tenure},
        network::has_rented_peer,
        programs::SERVE,
        rows::text,
    },
    Activity, Session, Task,
    setup::provider_pool,
    specs::{CLOUD, CPU_MILLI, resources},
};

/// The workload of high priority.
pub(crate) const URGENT: &str = "urgent";
/// The workload that needs a rented machine for a while.
const VISITOR: &str = "visitor";

struct Nodes {
    session: Session,
    /// The machines that are not rented.
    machines: Vec<Arc<Machine>>,
}

pub(super) fn start(session: Session) {
    session.operator.clone().start(Nodes { machines: session.fleet.own_machines(), session });
}

impl Task for Nodes {
    async fn work(&mut self, is_restored: bool) {
        let operator = self.session.operator.clone();
        if is_restored && operator.has(Activity::Drains) {
            self.undo_restored().await;
        }
        while operator.has(Activity::Drains) {
            self.session.pause(5_000).await;
            let Some(machine) = self.choose() else { break };
            match self.session.random.below(9) {
                _ if self.session.is_over() => break,
                0..=4 => self.drain(&machine).await,
                5 | 6 => self.preempt(&machine).await,
                7 if operator.has(Activity::Cloud) => self.remove_provider().await,
                _ => self.rebalance().await,
            }
        }

        let are_ready = |fleet: &Fleet| {
            let snapshot = fleet.checks().snapshot.clone();
            let node = |machine: &Machine| snapshot.nodes.get(&machine.node_id()?);
            self.machines.iter().all(|one| node(one).is_some_and(|node| node.phase == "ready"))
        };
        self.session.wait(Duration::MAX, |_| self.session.is_over()).await;
        self.session.expect("quiet", "all nodes to be ready", are_ready).await;
        operator.are_nodes_open.store(true, Ordering::Relaxed);
    }
}

/// `MESH-3`: keeps a rented machine until it is a peer of another, and then lets the pool return it.
struct Visitor(Session);

pub(super) fn start_visitor(setup: &Session) {
    let session = setup.operator.session("visitor", setup.client.principal.clone());
    setup.operator.start(Visitor(session));
}

impl Task for Visitor {
    async fn work(&mut self, _: bool) {
        let session = &mut self.0;
        let spec = json!({
            "workload": VISITOR,
            "name": VISITOR,
            "pool": CLOUD,
            "task": { "command": [SERVE], "env": { RELEASE: "1" } },
            "resources": resources(CPU_MILLI),
            "stopGrace": "1s",
        });
        if session.call("workloads.apply", spec).await.is_ok() {
            session.wait(Duration::MAX, |fleet| has_rented_peer(fleet) || session.is_over()).await;
            session.require("workloads.remove", json!({ "workload": VISITOR })).await;
        }
    }
}

impl Nodes {
    /// A restore cancels drains, but leaves their nodes cordoned.
    async fn undo_restored(&mut self) {
        for machine in self.machines.clone() {
            self.uncordon(&machine).await;
        }
        let _ = self.session.call("workloads.remove", json!({ "workload": URGENT })).await;
        if self.session.operator.has(Activity::Cloud) {
            self.session.require("providerPools.apply", provider_pool()).await;
        }
    }

    /// The machine may have no node at the moment, while it joins again.
    async fn uncordon(&mut self, machine: &Machine) {
        let response = self.session.call("nodes.uncordon", json!({ "node": machine.name })).await;
        let refusal = response.err().filter(|error| error.code != Code::NotFound);
        self.session.fleet.eyes.verify("operator", refusal.is_none(), || {
            format!("{} cannot be uncordoned: {refusal:?}", machine.name)
        });
    }

    /// Any machine, but more often one with a mount, which blocks a drain.
    fn choose(&mut self) -> Option<Arc<Machine>> {
        let (processes, mut machines) = (self.session.fleet.processes(), self.machines.clone());
        self.session.random.shuffle(&mut machines);
        if self.session.random.coin() {
            let mounting = || processes.iter().filter(|one| !one.spec.mounts.is_empty());
            machines.sort_by_key(|machine| mounting().any(|one| one.machine == machine.name));
        }
        machines.pop()
    }

    async fn submit_drain(&mut self, machine: &Machine, force: bool) -> Option<String> {
        let seconds = if force { self.session.random.below(3) } else { 3_600 };
        let mut input = json!({ "node": machine.name, "force": force, "deadlineSeconds": seconds });
        input["moveVolumes"] = self.session.one_in(3).into();
        // If the leader dies at once, the checks see the new instances before they see the drain.
        let fleet = &self.session.fleet;
        for one in fleet.processes().iter().filter(|one| one.machine == machine.name) {
            fleet.checks().quotas.surge(&one.key());
        }
        self.session.submit("nodes.drain", input).await
    }

    /// Drains a node: plainly, by force, or first plainly and then by force. Cancels what is left, and uncordons it.
    async fn drain(&mut self, machine: &Machine) {
        let (is_plain, is_forced) = match self.session.random.below(5) {
            0 => (false, true),
            1 | 2 => (true, true),
            _ => (true, false),
        };
        let (node, mut jobs) = (machine.node_id().unwrap_or_default(), vec![]);
        if is_plain {
            jobs.extend(self.submit_drain(machine, false).await);
            self.session.pause(4_000).await;
        }
        if is_forced && let Some(job) = self.submit_drain(machine, true).await {
            // `SAFE-5`
            let has_begun = |fleet: &Fleet| {
                let read = fleet.read("jobs.get", json!({ "job": job })).and_then(Result::ok);
                read.is_some_and(|job| job["state"] != "queued")
            };
            self.session.expect("SAFE-5", "a forced drain to take over", has_begun).await;
            jobs.push(job);
        }
        let Some(last) = jobs.last() else { return };
        if !self.session.one_in(4) && self.session.succeeds(last).await {
            let processes = self.session.fleet.processes();
            let left = processes.iter().find(|one| one.node == node && !one.is_abandoned);
            self.session.fleet.eyes.verify("SAFE-8", left.is_none(), || {
                let left = left.map(ToString::to_string).unwrap_or_default();
                format!("drain {last} is done, but {left} runs")
            });
        }
        for job in &jobs {
            let has_ended = |fleet: &Fleet| fleet.checks().tasks.outcome(job).is_some();
            if !has_ended(&self.session.fleet) {
                self.session.cancel(job).await;
                self.session.expect("quiet", "a cancelled drain to end", has_ended).await;
            }
        }
        self.uncordon(machine).await;
    }

    /// Runs a workload for a while that needs nearly all of one node.
    async fn preempt(&mut self, machine: &Machine) {
        let cpu_milli = machine.cpu_milli - CPU_MILLI * self.session.random.below(3);
        let spec = json!({
            "workload": URGENT,
            "name": URGENT,
            "priority": 100,
            "task": { "command": [SERVE], "env": { RELEASE: "1" } },
            "resources": resources(cpu_milli),
            "placement": { "includes": [machine.name] },
            "stopGrace": "1s",
        });
        if self.session.call("workloads.apply", spec).await.is_ok() {
            self.session.wait(Duration::from_secs(3), |_| false).await;
            self.session.pause(4_000).await;
            self.session.require("workloads.remove", json!({ "workload": URGENT })).await;
        }
    }

    async fn rebalance(&mut self) {
        let fleet = self.session.fleet.clone();
        fleet.checks().moves.is_rebalancing = true;
        let plan = self.session.call("rebalance.run", json!({ "pool": "default" })).await;
        let (snapshot, plan) = (fleet.observe(), plan.unwrap_or_default());
        let moves = &mut fleet.checks().moves;
        moves.is_rebalancing = false;
        for planned in plan["moves"].as_array().into_iter().flatten() {
            moves.requested(&snapshot, text(planned, "/id"));
        }
    }

    /// `SAFE-7`: an account with a pool cannot be removed, nor its key, nor a pool with machines.
    async fn remove_provider(&mut self) {
        let fleet = self.session.fleet.clone();
        let (method, input) = match self.session.random.below(3) {
            0 => ("providerAccounts.remove", json!({ "name": CLOUD })),
            1 => ("secrets.remove", json!({ "secret": "ssh" })),
            _ => ("providerPools.remove", json!({ "name": CLOUD })),
        };
        let is_refused = self.session.call(method, input).await.is_err();
        let is_unused = method == "providerPools.remove"
            && fleet
                .machines()
                .all(|one| one.state().tenure == Tenure::Owned || fleet.is_orphan(one));
        fleet.eyes.verify("SAFE-7", is_refused || is_unused, || {
            format!("{method} succeeded, although rented machines need what it removed")
        });
        if !is_refused {
            self.session.require("providerPools.apply", provider_pool()).await;
        }
    }
}
