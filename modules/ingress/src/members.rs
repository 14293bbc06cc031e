//! Which nodes are ingress nodes, how they listen, and what they have reported.

use palisade_contract::{Context, NodeId, Result, node::Node, node_spec::invalidate};
use palisade_inventory::NodeQuestions;
use palisade_node_config::ingress::Settings;
use palisade_state::{Tx, View};

use crate::{
    records::{ISSUERS, REPORTS, SettingsRow, get},
    reports::{self, Reported},
};

/// Ingress nodes get every tenant's keys, so a tenant's own node is never one.
pub(crate) fn selects(settings: &SettingsRow, node: &Node) -> bool {
    settings.enabled
        && node.is_member()
        && node.tenant.is_empty()
        && (is_chosen(settings, node) || settings.leaving.contains(node.id.as_str()))
}

pub(crate) fn is_chosen(settings: &SettingsRow, node: &Node) -> bool {
    (settings.node_names.is_empty() || settings.node_names.contains(&node.name))
        && settings.selector.iter().all(|(key, value)| node.labels.get(key) == Some(value))
}

/// All ingress nodes. This reads every node of the cluster.
pub(crate) fn selected(cx: &Context, view: &View, settings: &SettingsRow) -> Result<Vec<Node>> {
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| selects(settings, node));
    Ok(nodes)
}

/// The ingress nodes that have reported and are not lost, which are those that may be sending requests.
pub(crate) fn active(cx: &Context, view: &View) -> Result<Vec<Reported>> {
    let (settings, mut active) = (SettingsRow::read(view)?, reports::all(cx, view)?);
    active.retain(|(node, _)| selects(&settings, node) && node.is_presumed_running());
    Ok(active)
}

/// What is wrong with an ingress node.
pub(crate) fn problems(view: &View, row: &SettingsRow, node: &Node) -> Result<Vec<Problem>> {
    let only = |text: &str| Ok(vec![Problem::Other(text.to_owned())]);
    if !node.is_presumed_running() {
        return only("it is lost; bring it back, or take its address out of your DNS records");
    }
    if !node.can_be_asked() {
        return only("its agent is not connected, so it gets no new routes and may be down");
    }

    let report = get(&REPORTS, view, node.id.as_str())?.unwrap_or_default();
    let is_current = settings_of(view, row, node)?.as_ref() == Some(&report.settings);
    let has_no_router = report.settings == Settings::default() && !report.problems.is_empty();
    if !is_current && !has_no_router {
        return Ok(vec![Problem::Starting]);
    }
    Ok(report.problems.into_iter().map(Problem::Other).collect())
}

/// What is wrong with an ingress node, or what it waits for.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Problem {
    /// It has just become an ingress node, or has just got new settings. That passes by itself.
    Starting,
    /// Anything else, as the text explains.
    Other(String),
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Starting => "it has not applied the settings yet",
            Self::Other(text) => text,
        })
    }
}

/// The thumbprint with which ingress nodes should answer challenges.
pub(crate) fn thumbprint(view: &View, settings: &SettingsRow) -> Result<String> {
    Ok(get(&ISSUERS, view, &settings.issuer)?.unwrap_or_default().thumbprint)
}

/// The settings in a node's spec, if it is an ingress node.
pub(crate) fn settings_of(view: &View, row: &SettingsRow, node: &Node) -> Result<Option<Settings>> {
    if !selects(row, node) {
        return Ok(None);
    }

    let mut settings = Settings::default();
    settings.acme_thumbprint = thumbprint(view, row)?;
    settings.address = match row.listen.as_str() {
        "all" => String::new(),
        "node" => node.facts.address.clone(),
        address => address.to_owned(),
    };
    settings.http_port = row.http_port;
    settings.https_port = row.https_port;
    settings.trusted_proxies = row.trusted_proxies.clone();
    settings.trusted_headers.clone_from(&row.trusted_headers);
    settings.access_log = row.access_log;
    settings.default_certificate.clone_from(&row.default_certificate);
    settings.proxy_protocol.clone_from(&row.proxy_protocol);
    for address in crate::addresses::all(view)? {
        settings.addresses.extend(address.on_node(&node.id));
    }
    Ok(Some(settings))
}

/// Has the spec of a node merged again, and forgets the report of one that is no longer an ingress node.
pub(crate) fn refresh(
    tx: &mut Tx,
    settings: &SettingsRow,
    id: &NodeId,
    node: Option<&Node>,
) -> Result<()> {
    if !node.is_some_and(|node| selects(settings, node)) {
        tx.delete(&REPORTS, &id.key())?;
    }
    invalidate(tx, id)
}
