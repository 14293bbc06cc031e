//! Whether the network is known to be broken between the nodes of a workload, or of its app.

use std::collections::BTreeMap;

use palisade_contract::{Context, Result};
use palisade_inventory::NodeQuestions;
use palisade_node_config::network::{ProbeState, Report};
use palisade_state::View;
use palisade_workloads::{
    network::{NetworkFault, Standing},
    spec::WorkloadSpec,
};

use crate::{
    records::{BY_TOPIC, MEMBERS, REPORTS, SERVICE, get, index_entries, scoped, split_key},
    service::network_topic,
};

/// How long a node with a new instance has to say whether its tunnel works. It reports a failure after two seconds.
const JOIN_MS_MAX: u64 = 10_000;

/// A connected node that runs some of the instances.
struct Host {
    report: Report,
    has_new_instance: bool,
}

/// The hosts by name. A node without its agent is left out: its report is old, and its instances say that it is gone.
fn hosts(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<BTreeMap<String, Host>> {
    // The topics of all networks of an app begin alike.
    let prefix = match spec.app {
        Some(_) => network_topic(spec, &spec.own_network("")),
        None => format!("{SERVICE}{}\0", scoped(&spec.tenant, &spec.name)),
    };
    let mut newest_ms: BTreeMap<String, u64> = BTreeMap::new();
    for (_, key) in index_entries(view, MEMBERS.name(), BY_TOPIC, &prefix) {
        if let Some(member) = get(&MEMBERS, view, &key)?
            && member.standing != Standing::Unlisted
        {
            let newest = newest_ms.entry(split_key(&key).0.to_owned()).or_default();
            *newest = member.since_ms.max(*newest);
        }
    }

    let mut hosts = BTreeMap::new();
    for (id, since_ms) in newest_ms {
        if let Some(node) = cx.ports.nodes.get()?.find(view, &id)?
            && node.has_current_reports()
        {
            let report = get(&REPORTS, view, &id)?.unwrap_or_default().report;
            let has_new_instance = view.clock().now_ms < since_ms + JOIN_MS_MAX;
            hosts.insert(node.name, Host { report, has_new_instance });
        }
    }
    Ok(hosts)
}

pub(crate) fn of(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<Option<NetworkFault>> {
    let hosts = hosts(cx, view, spec)?;
    if hosts.len() < 2 {
        return Ok(None);
    }

    // A missing tunnel comes first, because it is the cause of the failed probes of other nodes.
    let mut pending = None;
    for (name, host) in hosts.iter().filter(|(_, host)| host.report.implementation.is_empty()) {
        if !host.report.problems.is_empty() {
            let problems = host.report.problems.join("; ");
            let why = format!("the cluster network does not work on {name}: {problems}");
            return Ok(Some(NetworkFault::Broken(why)));
        }
        if host.has_new_instance {
            let why = format!("waiting for {name} to join the cluster network");
            pending = Some(NetworkFault::Pending(why));
        }
    }
    Ok(pending.or_else(|| failed_probe(&hosts).map(NetworkFault::Broken)))
}

fn failed_probe(hosts: &BTreeMap<String, Host>) -> Option<String> {
    for (from, host) in hosts {
        for (to, probe) in &host.report.peers {
            let Some(peer) = hosts.get(to) else { continue };
            // A probe is a round trip. If the opposite one has passed, this one may be from before the peer was ready.
            let opposite = peer.report.peers.get(from).map(|probe| probe.state);
            if matches!(probe.state, ProbeState::NoHandshake | ProbeState::NoReply)
                && !matches!(opposite, Some(ProbeState::Ok | ProbeState::SmallMtu))
            {
                return Some(format!(
                    "{from} cannot reach {to} on the cluster network: {}",
                    probe.message
                ));
            }
        }
    }
    None
}
