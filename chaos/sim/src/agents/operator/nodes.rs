//! The task that drains and rebalances nodes, and preempts the tenants' instances.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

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
    Session,
    setup::provider_pool,
    specs::{CLOUD, CPU_MILLI, resources},
};

/// The workload of high priority.
const URGENT: &str = "urgent";
/// The workload that needs a rented machine for a while.
const VISITOR: &str = "visitor";

struct Nodes {
    session: Session,
    /// The machines that are not rented.
    machines: Vec<Arc<Machine>>,
}

pub(super) async fn run(session: Session, has_cloud: bool) {
    let owned = session.fleet.machines().filter(|one| one.state().tenure == Tenure::Owned);
    let mut nodes = Nodes { machines: owned.cloned().collect(), session };
    loop {
        nodes.session.pause(5_000).await;
        let Some(machine) = nodes.choose() else { break };
        match nodes.session.random.below(9) {
            _ if nodes.session.is_over() => break,
            0..=4 => nodes.drain(&machine).await,
            5 | 6 => nodes.preempt(&machine).await,
            7 if has_cloud => nodes.remove_provider().await,
            _ => nodes.rebalance().await,
        }
    }
    let are_ready = |fleet: &Fleet| {
        let snapshot = fleet.checks().snapshot.clone();
        let node = |machine: &Machine| snapshot.nodes.get(&machine.node_id()?);
        nodes.machines.iter().all(|one| node(one).is_some_and(|node| node.phase == "ready"))
    };
    nodes.session.expect("quiet", "all nodes to be ready", are_ready).await;
    nodes.session.operator.are_nodes_open.store(true, Ordering::Relaxed);
}

/// `MESH-3`: keeps a rented machine until it is a peer of another, and then lets the pool return it.
pub(super) async fn visit(mut session: Session) {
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

impl Nodes {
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
        let mut jobs = vec![];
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
            let left =
                processes.iter().find(|one| one.machine == machine.name && !one.is_abandoned);
            self.session.fleet.eyes.verify("SAFE-8", left.is_none(), || {
                let left = left.map(ToString::to_string).unwrap_or_default();
                format!("drain {last} is done, but {left} runs")
            });
        }
        for job in &jobs {
            let has_ended = |fleet: &Fleet| fleet.checks().tasks.outcome(job).is_some();
            if !has_ended(&self.session.fleet) {
                let _ = self.session.call("jobs.cancel", json!({ "job": job })).await;
                self.session.expect("quiet", "a cancelled drain to end", has_ended).await;
            }
        }
        self.session.require("nodes.uncordon", json!({ "node": machine.name })).await;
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
            && fleet.machines().all(|one| one.state().tenure == Tenure::Owned);
        fleet.eyes.verify("SAFE-7", is_refused || is_unused, || {
            format!("{method} succeeded, although rented machines need what it removed")
        });
        if !is_refused {
            self.session.require("providerPools.apply", provider_pool()).await;
        }
    }
}
