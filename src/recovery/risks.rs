//! `cluster.risks`: what the loss of each machine would cost.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Result, Severity,
    host::{host_of, names_machine},
    node::HostFacts,
    risks::{MachineLoss, RiskReport},
    time::rfc3339,
};
use palisade_inventory::NodeQuestions;
use palisade_state::View;
use palisade_volumes::NodeData;
use palisade_workloads::{apps::Apps, risks::Forecast};

use super::{schedule, setting::Status};

/// Each node costs a trial placement of its instances.
const NODES_MAX: usize = 100;

/// Their warnings mean that backups are not made, or could not be restored.
const STRICT_CHECKS: [&str; 9] = [
    "backup.key",
    "backup.recovery-file",
    "backup.scheduled",
    "backup.state",
    "backup.test-failed",
    "backup.uploads",
    "volumes.backup-failed",
    "volumes.backup-late",
    "volumes.store-check",
];

struct Replica {
    id: u64,
    host: String,
    is_voter: bool,
}

impl Replica {
    fn new(id: u64, address: &str, is_voter: bool) -> Self {
        Self { id, host: host_of(address).to_owned(), is_voter }
    }

    fn runs_on(&self, machine: &HostFacts) -> bool {
        names_machine(&self.host, machine)
    }
}

/// A machine, with what its loss does to the control plane.
fn machine(name: &str, replicas: &[Replica], is_here: impl Fn(&Replica) -> bool) -> MachineLoss {
    let (lost, left): (Vec<&Replica>, Vec<&Replica>) =
        replicas.iter().partition(|replica| is_here(replica));
    let voters = |group: &[&Replica]| group.iter().filter(|replica| replica.is_voter).count();

    let mut loss = MachineLoss::default();
    loss.name = name.to_owned();
    loss.replicas = lost.iter().map(|replica| replica.id).collect();
    loss.loses_quorum = !lost.is_empty() && voters(&left) <= voters(&lost);
    loss.loses_state = !lost.is_empty() && left.is_empty();
    loss
}

/// `has_schedule` says whether this replica's configuration has `[backup]`.
pub(super) fn report(cx: &Context, view: &View, has_schedule: bool) -> Result<RiskReport> {
    let members = cx.store.status().members;
    let replicas = Vec::from_iter(
        members.iter().map(|member| Replica::new(member.id.0, &member.peer_addr, member.voter)),
    );
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(NodeQuestions::is_member);
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let ingress = palisade_ingress::serving_nodes(cx, view)?;
    let data = NodeData::read(cx, view)?;

    let mut report = RiskReport::default();
    report.findings = data.findings();
    if let Some(apps) = cx.optional_service::<dyn Apps>() {
        report.findings.extend(apps.undo_findings(view)?);
    }
    report.strict_checks = STRICT_CHECKS.map(str::to_owned).into();
    report.omitted_nodes = nodes.len().saturating_sub(NODES_MAX);
    if !has_schedule && Status::read(view)?.is_none() {
        report.findings.push(schedule::missing(Severity::Error));
    }
    let attempts = schedule::SCHEDULED.all(view)?.into_iter().map(|(_, row)| row.value);
    let good = attempts.filter(|row| row.good_ms.is_some());
    report.state_backup_at = good.map(|row| row.good_at_ms).max().map(rfc3339);

    let mut forecast = Forecast::default();
    for node in nodes.iter().take(NODES_MAX) {
        let mut loss = machine(&node.name, &replicas, |replica| replica.runs_on(&node.facts));
        loss.instances = forecast.instances(cx, view, node)?;
        loss.data = data.on(&node.id);
        if ingress.iter().any(|member| member.id == node.id) {
            loss.other_ingress_nodes = Some(ingress.len() - 1);
        }
        report.machines.push(loss);
    }

    let dedicated =
        replicas.iter().filter(|replica| !nodes.iter().any(|node| replica.runs_on(&node.facts)));
    for host in BTreeSet::from_iter(dedicated.map(|replica| replica.host.as_str())) {
        report.machines.push(machine(host, &replicas, |replica| replica.host == host));
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quorum_needs_three_replicas_and_the_state_two() {
        let replicas = [1, 2, 3].map(|id| Replica::new(id, "host:7411", true));
        for (count, wanted) in [(1, (true, true)), (2, (true, false)), (3, (false, false))] {
            let loss = machine("a", &replicas[..count], |replica| replica.id == 1);
            assert_eq!((loss.loses_quorum, loss.loses_state), wanted, "{count}");
        }
    }

    #[test]
    fn a_replica_is_on_the_node_with_its_address_or_host_name() {
        let facts =
            HostFacts { hostname: "a".into(), address: "fd00::1".into(), ..HostFacts::default() };
        for (address, wanted) in
            [("[fd00::1]:1", true), ("a.test:1", true), ("ab.test:1", false), ("10.0.0.1:1", false)]
        {
            assert_eq!(Replica::new(1, address, true).runs_on(&facts), wanted, "{address}");
        }
    }
}
