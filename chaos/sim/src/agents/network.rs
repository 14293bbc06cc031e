//! The cluster network: what simulated agents report, and the checks of the plans that they hold.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Context, NodeId, Result, feed::NetworkReports};
use palisade_node_config::{
    network::{KEY, Plan},
    wire,
};
use palisade_proto::agent::InstanceSpec;
use palisade_state::View;
use serde_json::{Value, json};

use super::{
    super::Breach,
    Fleet,
    machine::{Machine, Tenure},
    rows::{all, text},
};

const MEMBERS: &str = "network_members";

/// Stores the report of a machine that has just joined.
pub(super) async fn report(cx: &Context, node: &NodeId, machine: u64) -> Result<()> {
    let (reports, report) = (
        cx.service::<dyn NetworkReports>()?,
        json!({ "publicKey": format!("{machine:043}="), "implementation": "kernel" }),
    );
    cx.commit(|tx| reports.report(cx, tx, node, None, report.to_string().as_bytes())).await?;
    Ok(())
}

pub(super) fn is_attached(task: &InstanceSpec) -> bool {
    wire::settings(&task.driver, |key| task.labels.get(key)).is_ok_and(|one| one.cluster_network)
}

/// The plan on a machine's disk, and the generation of its spec.
fn plan_of(machine: &Machine) -> Option<(u64, Plan)> {
    let state = machine.state();
    let spec = state.spec.as_ref()?;
    let sections: Value = serde_json::from_slice(&spec.sections).ok()?;
    Some((spec.generation, serde_json::from_value(sections["hostConfig"][KEY].clone()).ok()?))
}

/// Whether a rented machine is in the plan of one that stays.
pub(super) fn has_rented_peer(fleet: &Fleet) -> bool {
    let (owned, rented): (Vec<_>, Vec<_>) =
        fleet.machines().partition(|one| one.state().tenure == Tenure::Owned);
    let mut plans = owned.into_iter().filter_map(|one| plan_of(one));
    plans.any(|(_, plan)| rented.iter().any(|one| plan.peers.contains_key(&one.name)))
}

/// Observations from earlier checks.
#[derive(Default)]
pub(super) struct Addresses {
    /// The address of each instance, by machine. After a restore, one id can run on a second machine.
    given: BTreeMap<String, BTreeMap<String, String>>,
    /// For each machine, the generation of its plan, and whom each address in it belonged to when the plan arrived.
    known: BTreeMap<String, (u64, BTreeMap<String, String>)>,
}

impl Addresses {
    /// `MESH-1` and `MESH-2`. `view` is the newest.
    pub(super) fn check(&mut self, fleet: &Fleet, view: &View) {
        let members = all(view, MEMBERS);
        let held: BTreeSet<(&str, &str)> =
            members.iter().map(|(key, row)| (text(row, "/address"), key.as_str())).collect();
        let owners: BTreeMap<&str, &str> = held.iter().copied().collect();
        let mut running: BTreeMap<String, String> = BTreeMap::new();
        for machine in fleet.machines() {
            let name = &machine.name;
            // A restored cluster cannot know the addresses in a plan that is newer than its backup.
            let is_current = machine.state().epoch() == fleet.epoch();
            let Some((generation, plan)) = plan_of(machine).filter(|_| is_current) else {
                self.known.remove(name);
                continue;
            };
            let given = self.given.entry(name.clone()).or_default();
            given.extend(
                plan.instances.iter().map(|(id, one)| (id.clone(), one.address.to_string())),
            );
            for (id, _) in machine.state().procs.iter().filter(|(_, proc)| proc.runs()) {
                let Some(address) = given.get(id) else { continue };
                let other = running.insert(address.clone(), id.clone());
                let message = || format!("{id} and {other:?} both run with {address}");
                fleet.eyes.verify("MESH-1", other.is_none(), message);
            }
            let known = self.known.entry(name.clone()).or_default();
            if known.0 != generation {
                let own = plan.instances.values().map(|one| &one.address);
                let addresses = plan.groups.values().flatten().chain(own).map(ToString::to_string);
                let owner = |one: String| Some((one.clone(), (*owners.get(&*one)?).to_owned()));
                *known = (generation, addresses.filter_map(owner).collect());
            }
            for (address, owner) in &known.1 {
                fleet.eyes.verify(
                    "MESH-2",
                    held.contains(&(address.as_str(), owner.as_str())),
                    || {
                        format!(
                            "{address} of {owner} is free, although {name} still has rules for it"
                        )
                    },
                );
            }
        }
    }
}

/// `MESH-3`, when everything is quiet: each peer is a machine of the cluster, which has this one as a peer too. And each
/// instance on the network has its address.
pub(super) fn unsettled(fleet: &Fleet) -> Vec<Breach> {
    let plan = |machine: &Machine| plan_of(machine).unwrap_or_default().1;
    let plans: BTreeMap<&String, Plan> =
        fleet.machines().map(|one| (&one.name, plan(one))).collect();
    let mut breaches = Vec::new();
    for (name, plan) in &plans {
        for peer in plan.peers.keys() {
            let message = match plans.get(peer) {
                None => format!("{name} has the peer {peer}, which was removed"),
                Some(other) if other.peers.contains_key(*name) => continue,
                Some(_) => format!("{name} has the peer {peer}, but not the other way round"),
            };
            breaches.push(Breach { check: "MESH-3", message });
        }
    }
    for machine in fleet.machines() {
        for (id, proc) in machine.state().procs.iter().filter(|(_, proc)| proc.runs()) {
            if is_attached(&proc.spec)
                && !plans.get(&machine.name).is_some_and(|plan| plan.instances.contains_key(id))
            {
                breaches.push(Breach { check: "MESH-1", message: format!("{id} has no address") });
            }
        }
    }
    breaches
}
