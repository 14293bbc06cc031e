//! Which ingress nodes can hold an address, and which of them should.

use std::{net::IpAddr, sync::Arc};

use palisade_contract::{Context, Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_node_config::ingress::{AddressReport, Report};
use palisade_state::View;

use super::{AddressRow, Delivery};
use crate::{members, moving, records::SettingsRow, reports};

/// The label with the addresses that DNS gets for a node.
const LABEL: &str = "public-address";

/// An ingress node, as the holder of one address.
pub(crate) struct Candidate {
    pub node: Arc<Node>,
    /// Why it cannot hold the address.
    pub obstacle: Option<String>,
    /// It is cordoned, or on the wrong side of a move of the ingress.
    pub is_avoided: bool,
    /// Whether it could take the address now. A holder need not be ready: its agent or router may be restarting.
    pub is_ready: bool,
    /// Whether it has the address, if it has reported on what it is asked now.
    pub is_held: Option<bool>,
    /// The values of a DNS name's records.
    pub records: Vec<IpAddr>,
}

pub(crate) fn candidates(cx: &Context, view: &View, row: &AddressRow) -> Result<Vec<Candidate>> {
    let settings = SettingsRow::read(view)?;
    let is_move_blocked = moving::obstacle(cx, view, &settings)?.is_some();

    let mut candidates = Vec::new();
    for (node, report) in reports::all(cx, view)? {
        if !members::selects(&settings, &node) {
            continue;
        }
        let asked = row.on_node(&node.id);
        let ip = asked.map(|asked| asked.ip);
        let state = report.addresses.iter().find(|state| Some(state.address.ip) == ip);
        let is_wrong_side = if is_move_blocked {
            !settings.leaving.contains(node.id.as_str())
        } else {
            !members::is_chosen(&settings, &node)
        };

        candidates.push(Candidate {
            obstacle: obstacle(row, &node, &report, state),
            is_avoided: !node.schedulable || is_wrong_side,
            is_ready: node.has_current_reports() && (ip.is_none() || state.is_some()),
            is_held: state.filter(|state| Some(state.address) == asked).map(|state| state.is_held),
            records: if ip.is_none() { records_of(&node) } else { Vec::new() },
            node,
        });
    }
    Ok(candidates)
}

fn obstacle(
    row: &AddressRow,
    node: &Node,
    report: &Report,
    state: Option<&AddressReport>,
) -> Option<String> {
    if !node.is_presumed_running() {
        return Some("it is lost".to_owned());
    }
    if !report.listening {
        return Some("its ingress does not listen".to_owned());
    }
    if row.delivery() == Delivery::Dns {
        return records_of(node).is_empty().then(|| {
            format!(
                "its public IP address is unknown; run `palisade node set {} --label {LABEL}=IP`",
                node.name
            )
        });
    }
    state?.problem.clone()
}

/// The node that should hold the address. It stays where it is unless another node is better.
pub(crate) fn best<'a>(row: &AddressRow, candidates: &'a [Candidate]) -> Option<&'a Candidate> {
    let able = candidates.iter().filter(|candidate| {
        candidate.obstacle.is_none() && (candidate.is_ready || row.is_chosen(&candidate.node.id))
    });
    able.min_by_key(|candidate| {
        let node = &candidate.node;
        let last_failure = row.failed.iter().position(|id| *id == node.id);
        let is_unhealthy = !node.applies_its_spec();
        (
            candidate.is_avoided,
            last_failure,
            !row.is_chosen(&node.id),
            is_unhealthy,
            node.name.clone(),
        )
    })
}

/// A node's own IP addresses, starting with its address in the cluster.
pub fn addresses_of(node: &Node) -> Vec<IpAddr> {
    let others = node.facts.interfaces.iter().flat_map(|interface| &interface.addresses);
    std::iter::once(&node.facts.address).chain(others).filter_map(|ip| ip.parse().ok()).collect()
}

/// A private address is never guessed: behind NAT it would take the site off the internet.
fn records_of(node: &Node) -> Vec<IpAddr> {
    if let Some(label) = node.labels.get(LABEL) {
        let parsed: Option<Vec<IpAddr>> =
            label.split(',').map(|ip| ip.trim().parse().ok()).collect();
        return parsed.unwrap_or_default();
    }
    Vec::from_iter(addresses_of(node).into_iter().find(is_public_ipv4))
}

fn is_public_ipv4(ip: &IpAddr) -> bool {
    let IpAddr::V4(ip) = ip else { return false };
    let is_shared = matches!(ip.octets(), [100, 64..128, ..]);
    !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared)
}
