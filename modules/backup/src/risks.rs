//! `cluster.risks`: what the loss of each machine would cost.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Result, Severity,
    doctor::CHECKS,
    node::Node,
    risks::{MachineLoss, RiskReport},
    time::rfc3339,
};
use palisade_inventory::NodeQuestions;
use palisade_state::View;
use palisade_volumes::NodeData;
use palisade_workloads::{apps::Apps, risks::Forecast};

use super::{
    schedule,
    servers::{self, Down, Replica},
    setting::Status,
};

/// Each node costs a trial placement of its instances.
const NODES_MAX: usize = 100;

/// A machine, with what its loss does to the control plane. Replicas that are down already do not help.
fn machine(name: &str, replicas: &[Replica], is_here: impl Fn(&Replica) -> bool) -> MachineLoss {
    let (lost, left): (Vec<&Replica>, Vec<&Replica>) =
        replicas.iter().filter(|replica| replica.is_up).partition(|replica| is_here(replica));
    let voters = replicas.iter().filter(|replica| replica.is_voter).count();
    let voters_left = left.iter().filter(|replica| replica.is_voter).count();

    let mut loss = MachineLoss::default();
    loss.name = name.to_owned();
    loss.replicas = lost.iter().map(|replica| replica.id).collect();
    loss.loses_quorum = !lost.is_empty() && voters_left * 2 <= voters;
    loss.loses_state = !lost.is_empty() && left.is_empty();
    loss
}

/// `has_schedule` says whether this replica's configuration has `[backup]`.
pub(super) fn report(cx: &Context, view: &View, has_schedule: bool) -> Result<RiskReport> {
    let (all_nodes, replicas) = (servers::nodes(cx, view)?, Replica::all(cx, view));
    let down = Down::among(&all_nodes, &replicas);
    let is_down = |node: &&Node| down.nodes.iter().any(|other| other.id == node.id);
    let nodes = Vec::from_iter(all_nodes.iter().filter(|node| !is_down(node)));
    let mut ingress = palisade_ingress::serving_nodes(cx, view)?;
    ingress.retain(|node| node.is_presumed_running());
    let data = NodeData::read(cx, view)?;

    let mut report = RiskReport::default();
    report.findings = data.findings();
    if let Some(apps) = cx.optional_service::<dyn Apps>() {
        report.findings.extend(apps.undo_findings(view)?);
    }
    let scheduled = palisade_builtin::scheduled_tasks(view)?;
    report.findings.extend(palisade_workloads::exemptions::finding(cx, view, scheduled)?);
    report.strict_checks =
        CHECKS.iter().filter(|check| check.is_strict).map(|check| check.name.to_owned()).collect();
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

    let has_node = |replica: &Replica| nodes.iter().any(|node| replica.runs_on(&node.facts));
    let dedicated = replicas.iter().filter(|replica| replica.is_up && !has_node(replica));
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
    fn a_replica_that_is_down_does_not_count_toward_the_quorum() {
        let mut replicas = [1, 2, 3].map(|id| Replica::new(id, "host:7411", true));
        replicas[2].is_up = false;
        let loss = machine("a", &replicas, |replica| replica.id == 1);
        assert_eq!((loss.loses_quorum, loss.loses_state), (true, false));
    }
}
