//! The state of the network, as `network status` and `network check` show it.

use std::collections::BTreeMap;

use palisade_contract::{
    Context, Result,
    node::{Capability, Node},
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::network::{DEFAULT_PORT, Probe, ProbeState};
use palisade_state::View;
use schemars::JsonSchema;
use serde::Serialize;

use crate::{
    plan,
    records::{
        BY_TOPIC, INGRESS, Member, NODES, NodeRow, REPORTS, ROUTED, ReportRow, SERVICES, Settings,
        get, members_of, scoped,
    },
};

/// The most nodes, pairs and problems in a response. Those with a problem come first.
const NODES_MAX: usize = 200;
const PAIRS_MAX: usize = 200;
const PROBLEMS_MAX: usize = 50;

/// The cluster network: its settings, its nodes, and the results of their probes.
#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NetworkRecord {
    /// Whether the cluster has a network.
    pub enabled: bool,
    /// Its addresses. Empty if it is not enabled.
    pub range: String,
    /// The part of the range that holds the virtual addresses of services.
    pub virtual_range: String,
    /// The UDP port of WireGuard.
    pub port: u16,
    /// While the nodes test a new port, the one that they return to if it fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_port: Option<u16>,
    /// Why the last change of the port was undone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port_failure: Option<String>,
    /// The MTU. Absent if each node chooses its own.
    pub mtu: Option<u16>,
    /// The number of subnets that no node has.
    pub free_subnets: usize,
    /// At most 200 nodes. Those with a problem come first.
    pub nodes: Vec<NetworkNode>,
    /// At most 200 pairs of nodes whose instances may talk. Those with a problem come first.
    pub pairs: Vec<NetworkPair>,
    /// The number of connected nodes that have not finished the latest check.
    pub checking: usize,
    /// At most 50 things that keep instances from starting or from reaching each other.
    pub problems: Vec<String>,
    /// The revision of the settings.
    pub revision: u64,
}

/// A node's part in the cluster network.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NetworkNode {
    /// Its name.
    pub name: String,
    /// Its own address on the network. Empty until it needs one.
    pub address: String,
    /// Its subnets.
    pub subnets: Vec<String>,
    /// The number of its instances that have an address.
    pub instances: usize,
    /// Its WireGuard: `kernel` or `userspace`. Empty while it has no tunnel.
    pub wireguard: String,
    /// The MTU of its tunnel, or 0.
    pub mtu: u16,
    /// Whether its agent is connected.
    pub connected: bool,
    /// Whether its agent has reported its routes and problems.
    pub reported: bool,
    /// Whether it can run instances on the network.
    pub usable: bool,
    /// What is wrong with it.
    pub problems: Vec<String>,
}

/// The result of one node's probe of another.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NetworkPair {
    /// The node that probed.
    pub from: String,
    /// Its peer.
    pub to: String,
    /// `ok`, `smallMtu`, `noHandshake`, `noReply` or `pending`.
    pub state: String,
    /// Where the peer is reached.
    pub endpoint: String,
    /// Whether the peer is behind NAT.
    pub nat: bool,
    /// The largest packet that passed, or 0.
    pub mtu: u16,
    /// What is wrong, and what to do. Empty if all is well.
    pub message: String,
}

struct NodeNetworkState {
    node: Node,
    row: NodeRow,
    reported: Option<ReportRow>,
}

impl NodeNetworkState {
    fn is_capable(&self) -> bool {
        self.node.supports(Capability::Network)
    }

    /// Whether it can keep ports private, and its problems are about the network, such as a missing container engine.
    fn lacks_only_the_network(&self) -> bool {
        self.node.supports(Capability::PrivatePorts) && !self.is_capable()
    }

    fn problems(&self, settings: Option<&Settings>, members: &[Member]) -> Vec<String> {
        if !self.node.is_presumed_running() {
            return vec!["it is lost".to_owned()];
        }
        let Some(ReportRow { report, .. }) = &self.reported else {
            return vec![NOT_REPORTED.to_owned()];
        };
        let mut problems = report.problems.clone();
        if problems.is_empty() && !self.is_capable() {
            problems.push("its agent has no container engine that can use the network".to_owned());
        }
        if settings.is_some() && !self.row.host.is_empty() && !self.row.subnets.is_empty() {
            if report.public_key != self.row.public_key && self.row.public_key.is_empty() {
                problems.push(SHARED_KEY.to_owned());
            }
            if !self.node.can_be_asked() {
                problems.push("its agent is not connected, so it keeps its last rules".to_owned());
            }
        }
        problems.extend(members.iter().any(Member::is_waiting).then(|| plan::refusal(settings)));
        problems
    }
}

/// The problem of a node whose first report has not arrived.
const NOT_REPORTED: &str = "its agent has not reported yet";
const SHARED_KEY: &str = "its WireGuard key is another node's, probably from a copied data directory; \
                          remove the node, stop its agent, and run `palisade agent join` with a new token";

/// Whether a member needs its node to be on the network.
fn needs_network(view: &View, member: &Member) -> bool {
    let policy = &member.policy;
    let exists = |name: &String| {
        view.row(SERVICES.name(), scoped(&policy.tenant, name).as_bytes()).is_some()
    };
    policy.on_network
        || policy.requires.values().any(exists)
        || (member.topics().contains(INGRESS)
            && SERVICES.by_index_behind(view, BY_TOPIC, ROUTED, "").next().is_some())
}

fn pair(
    from: &NodeNetworkState,
    (name, probe): (&String, &Probe),
    to: Option<&NodeNetworkState>,
) -> NetworkPair {
    let is_behind_nat = |one: &NodeNetworkState| one.row.source.is_some();
    let message = match probe.state == ProbeState::NoHandshake {
        true if is_behind_nat(from) && to.is_some_and(is_behind_nat) => format!(
            "both nodes seem to be behind NAT, and one must be reachable: forward the UDP port to one of them. {}",
            probe.message
        ),
        _ => probe.message.clone(),
    };
    NetworkPair {
        from: from.node.name.clone(),
        to: name.clone(),
        state: serde_json::json!(probe.state).as_str().unwrap_or_default().to_owned(),
        endpoint: probe.endpoint.clone(),
        nat: probe.nat,
        mtu: probe.mtu,
        message,
    }
}

fn all_nodes(cx: &Context, view: &View) -> Result<BTreeMap<String, NodeNetworkState>> {
    let mut all = BTreeMap::new();
    for node in cx.ports.nodes.get()?.list(view)? {
        if node.is_member() {
            let row = get(&NODES, view, node.id.as_str())?.unwrap_or_default();
            let reported = get(&REPORTS, view, node.id.as_str())?;
            all.insert(node.name.clone(), NodeNetworkState { node, row, reported });
        }
    }
    Ok(all)
}

impl NetworkRecord {
    /// This reads every node and member.
    pub(crate) fn read(cx: &Context, view: &View, settings: Option<&Settings>) -> Result<Self> {
        let mut record = Self { port: DEFAULT_PORT, ..Self::default() };
        if let Some(Settings { layout, port, mtu, port_change, port_failure, .. }) = settings {
            record.previous_port = port_change.as_ref().map(|change| change.previous);
            record.port_failure.clone_from(port_failure);
            (record.enabled, record.port, record.mtu) = (true, *port, *mtu);
            record.range = layout.range.to_string();
            record.virtual_range = layout.virtual_range.to_string();
            record.free_subnets = layout.subnets("").count();
            record.problems.extend(crate::range::hidden_replicas(cx, layout.range));
        }
        let all = all_nodes(cx, view)?;
        for seen in all.values() {
            record.add_node(view, settings, seen)?;
            let probes = seen.reported.iter().flat_map(|row| &row.report.peers);
            for (name, probe) in probes.filter(|_| seen.node.has_current_reports()) {
                let pair = pair(seen, (name, probe), all.get(name));
                if matches!(probe.state, ProbeState::NoHandshake | ProbeState::NoReply) {
                    record.problems.push(format!("{} to {name}: {}", pair.from, pair.message));
                } else if all.get(name).is_some_and(|peer| !peer.node.is_presumed_running()) {
                    // The probe may be older than the loss.
                    continue;
                }
                record.pairs.push(pair);
            }
        }
        for (key, row) in SERVICES.all(view)? {
            if row.value.address.is_none() && record.enabled {
                let (name, range) = (key.trim_start_matches('/'), &record.virtual_range);
                record.problems.push(format!(
                    "workload {name} has no name, because {range} has no free virtual address; remove a workload"
                ));
            }
        }
        record.nodes.sort_by_key(|node| node.problems.is_empty());
        record.pairs.sort_by_key(|pair| pair.message.is_empty());
        record.nodes.truncate(NODES_MAX);
        record.pairs.truncate(PAIRS_MAX);
        record.problems.truncate(PROBLEMS_MAX);
        Ok(record)
    }

    fn add_node(
        &mut self,
        view: &View,
        settings: Option<&Settings>,
        seen: &NodeNetworkState,
    ) -> Result<()> {
        let mut members = Vec::from_iter(members_of(view, seen.node.id.as_str())?.into_values());
        members.retain(|member| member.ended_ms.is_none());
        let attached = settings.filter(|settings| plan::is_attached(settings, &seen.row));
        let row = attached.map(|_| seen.row.clone()).unwrap_or_default();
        let report = seen.reported.clone().unwrap_or_default().report;
        let (mut problems, connected) =
            (seen.problems(settings, &members), seen.node.can_be_asked());
        if members.iter().any(|member| needs_network(view, member)) {
            if problems.is_empty() && attached.is_none() {
                problems.push(plan::refusal(settings));
            }
            self.problems.extend(problems.iter().map(|one| format!("{}: {one}", seen.node.name)));
        } else if members.iter().any(|member| member.policy.has_private_port)
            && !seen.lacks_only_the_network()
        {
            let named = report.problems.iter().map(|one| format!("{}: {one}", seen.node.name));
            self.problems.extend(named);
        }
        let is_checking = attached.is_some_and(|settings| report.checked < settings.check);
        self.checking += usize::from(is_checking && connected && problems.is_empty());
        self.free_subnets = self.free_subnets.saturating_sub(row.subnets.len());
        problems.truncate(3);
        self.nodes.push(NetworkNode {
            name: seen.node.name.clone(),
            address: row.address.map(|address| address.to_string()).unwrap_or_default(),
            subnets: row.subnets.iter().map(ToString::to_string).collect(),
            instances: members.iter().filter(|member| member.address.is_some()).count(),
            wireguard: report.implementation,
            mtu: report.mtu,
            connected,
            reported: seen.reported.is_some(),
            usable: seen.node.is_presumed_running()
                && seen.is_capable()
                && report.problems.is_empty(),
            problems,
        });
        Ok(())
    }
}
