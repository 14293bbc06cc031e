//! The inventory's findings for `doctor`.

use std::collections::BTreeMap;

use palisade_contract::{
    Context, Finding, Result, Severity,
    node::{Node, NodePhase},
};
use palisade_state::View;

use crate::{
    NodeQuestions, clones, failures,
    identity::ProductUuid,
    problems,
    records::{JOIN_TOKENS, NODES, NodeRow, TokenRow},
    restored, token,
};

/// Wall-clock milliseconds after which a node that never connected is reported.
const JOINING_MS_MAX: u64 = 10 * 60 * 1000;
/// An unused token is reported this many logical milliseconds before it expires.
const EXPIRING_MS: u64 = 15 * 60 * 1000;
/// Maximum number of names in a message.
pub(crate) const NAMED_MAX: usize = 10;

/// All findings, worst first within each kind.
pub(crate) fn findings(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    let nodes: Vec<NodeRow> = NODES
        .all(view)?
        .into_iter()
        .map(|(_, found)| found.value)
        .filter(|row| row.node.is_member())
        .collect();
    let tokens: Vec<TokenRow> =
        JOIN_TOKENS.all(view)?.into_iter().map(|(_, found)| found.value).collect();
    let mut found = vec![];
    found.extend(lost(view, &nodes));
    found.extend(nodes.iter().filter_map(|row| failures::finding_of(view, row)).take(NAMED_MAX));
    found.extend(crate::too_old::findings(view, &nodes, &tokens));
    found.extend(away_too_long(cx, view, &nodes));
    found.extend(disconnected(&nodes));
    found.extend(not_applying(&nodes));
    found.extend(crate::warnings::findings(&nodes));
    found.extend(quarantined(&nodes, view));
    found.extend(crate::refused::findings(view)?);
    found.extend(awaited(&nodes, view));
    found.extend(clones(&nodes));
    found.extend(replays(&tokens, &nodes));
    found.extend(duplicates(&nodes));
    found.extend(never_connected(&nodes, view));
    found.extend(expiring(&tokens, view));
    Ok(found)
}

pub(crate) fn finding(
    check: &str,
    severity: Severity,
    message: String,
    fix: impl Into<String>,
    count: usize,
) -> Finding {
    let count = u64::try_from(count).ok();
    Finding { check: check.to_owned(), severity, message, fix: fix.into(), count }
}

pub(crate) fn names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let all: Vec<&str> = names.collect();
    let shown = all.iter().take(NAMED_MAX).copied().collect::<Vec<_>>().join(", ");
    match all.len().saturating_sub(NAMED_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

fn some<'a>(
    nodes: impl IntoIterator<Item = &'a NodeRow>,
    which: impl Fn(&Node) -> bool,
) -> Option<(String, usize)> {
    let found: Vec<&str> = nodes
        .into_iter()
        .filter(|row| which(&row.node))
        .map(|row| row.node.name.as_str())
        .collect();
    (!found.is_empty()).then(|| (names(found.iter().copied()), found.len()))
}

fn lost(view: &View, nodes: &[NodeRow]) -> Option<Finding> {
    let unexplained = nodes.iter().filter(|row| failures::current(view, row).is_none());
    let (who, count) = some(unexplained, |node| !node.is_presumed_running())?;
    Some(finding(
        "nodes.lost",
        Severity::Error,
        format!(
            "nodes are lost, because their machines do not answer or their agents have been disconnected for too long: {who}"
        ),
        "check their power and network, and restart their agents, with `palisade agent run --server HOST:PORT` if all replicas have new \
         addresses; if a machine is gone for good, run `palisade node rm <node>`",
        count,
    ))
}

fn away_too_long(cx: &Context, view: &View, nodes: &[NodeRow]) -> Option<Finding> {
    let away = nodes.iter().filter(|row| crate::absence::is_over_limit(cx, view, row));
    let who: Vec<&str> = away.map(|row| row.node.name.as_str()).collect();
    (!who.is_empty()).then(|| {
        let message = format!(
            "nodes have been away for longer than `nodeAbsenceMax`, so they cannot replace an expired \
             certificate: {}",
            names(who.iter().copied())
        );
        let fix = "if you still trust the machine, run `palisade node readmit <node>`";
        finding("nodes.away-too-long", Severity::Warning, message, fix, who.len())
    })
}

fn disconnected(nodes: &[NodeRow]) -> Option<Finding> {
    let away = nodes.iter().filter(|row| row.agent_left && row.node.phase == NodePhase::Unhealthy);
    let who: Vec<&str> = away.map(|row| row.node.name.as_str()).collect();
    (!who.is_empty()).then(|| {
        let message = format!("agents have disconnected: {}", names(who.iter().copied()));
        let fix =
            "check that they run and can reach a replica, or their instances will be replaced";
        finding("nodes.disconnected", Severity::Warning, message, fix, who.len())
    })
}

/// One finding for each kind of problem, with the first node's details.
fn not_applying(nodes: &[NodeRow]) -> impl Iterator<Item = Finding> {
    let mut by_code = BTreeMap::new();
    for row in nodes {
        if let Some(problem) = problems::current(row) {
            let (_, who) = by_code.entry(&problem.code).or_insert((problem, vec![]));
            who.push(row.node.name.as_str());
        }
    }
    by_code.into_values().map(|(problem, who)| {
        let message = format!(
            "nodes cannot start or stop instances, and get no new ones: {}; {}: {}",
            names(who.iter().copied()),
            who[0],
            problems::cause(problem)
        );
        let fix = problems::fix(problem);
        finding("nodes.spec-not-applied", Severity::Error, message, fix, who.len())
    })
}

fn quarantined(nodes: &[NodeRow], view: &View) -> impl Iterator<Item = Finding> {
    let now_ms = view.clock().now_ms;
    nodes.iter().filter_map(move |row| {
        let agents = clones::describe(row, now_ms)?;
        Some(finding(
            "nodes.quarantined",
            Severity::Error,
            format!("several agents run with the identity of node {}: {agents}", row.node.name),
            "stop the quarantined agent (a cloned disk), and run `palisade agent join --new-identity` \
             there with a new token and another --name; this finding ends within 3 min",
            1,
        ))
    })
}

fn awaited(nodes: &[NodeRow], view: &View) -> Option<Finding> {
    let left = |row: &NodeRow| restored::seconds_left(row, view.clock().now_ms);
    let who: Vec<&NodeRow> = nodes.iter().filter(|row| left(row).is_some()).collect();
    let seconds = who.iter().filter_map(|row| left(row)).min()?;
    Some(finding(
        "nodes.awaited",
        Severity::Warning,
        format!(
            "agents have not connected since the restore, and their nodes will be marked lost in \
             {seconds} s: {}",
            names(who.iter().map(|row| row.node.name.as_str()))
        ),
        "if the replicas have new addresses, restart each agent with `palisade agent run --server \
         HOST:PORT`; if the CA was rotated after the backup, run `palisade node readmit <node>` and join \
         the machine again; if a machine is gone: `palisade node rm --force <node>`",
        who.len(),
    ))
}

fn clones(nodes: &[NodeRow]) -> impl Iterator<Item = Finding> {
    nodes.iter().filter_map(|row| {
        let mark = row.clone.as_ref()?;
        let current = row.node.keys.first()?;
        let name = &row.node.name;
        Some(finding(
            "nodes.cloned",
            Severity::Error,
            format!(
                "two machines share the identity of node {name}: key {current} is current, and \
                 key {} tried to renew after it",
                mark.key
            ),
            format!(
                "find the clone (a copied or restored disk), stop its agent, and run `palisade agent \
                 join --new-identity` there with a new token and another --name; \
                 if you cannot tell which is the clone, run `palisade \
                 node rm {name}`"
            ),
            1,
        ))
    })
}

fn replays<'a>(tokens: &'a [TokenRow], nodes: &'a [NodeRow]) -> impl Iterator<Item = Finding> + 'a {
    tokens.iter().filter_map(|token| {
        let replay = token.replay.as_ref()?;
        let made = nodes
            .iter()
            .filter(|row| token.redemptions.iter().any(|used| used.node == row.node.id))
            .map(|row| row.node.name.as_str());
        let made = names(made);
        // The finding clears once the token's nodes are removed.
        (!made.is_empty()).then(|| {
            finding(
                "join-tokens.replayed",
                Severity::Error,
                format!(
                    "join token {} was presented again by {:?} after it created {made}, so \
                     somebody else has it",
                    token.id, replay.hostname
                ),
                format!(
                    "check that {made} is the machine that you intended, and otherwise remove it \
                     with `palisade node rm`; the token has been revoked"
                ),
                1,
            )
        })
    })
}

fn duplicates(nodes: &[NodeRow]) -> impl Iterator<Item = Finding> {
    let mut by_uuid: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for row in nodes {
        let uuid = ProductUuid::parse(&row.node.facts.product_uuid);
        if let Some(uuid) = uuid.filter(ProductUuid::identifies) {
            by_uuid.entry(uuid.canonical()).or_default().push(&row.node.name);
        }
    }
    let shared: Vec<(String, usize)> = by_uuid
        .into_values()
        .filter(|sharing| sharing.len() > 1)
        .map(|sharing| (names(sharing.iter().copied()), sharing.len()))
        .collect();
    shared.into_iter().map(|(who, count)| {
        finding(
            "nodes.duplicate-uuid",
            Severity::Warning,
            format!("nodes report the same product UUID: {who}"),
            "this is expected for several agents on one machine; otherwise a mainboard has no \
             unique UUID, or a virtual machine was cloned and needs a new UUID",
            count,
        )
    })
}

fn never_connected(nodes: &[NodeRow], view: &View) -> Option<Finding> {
    let now_ms = view.clock().wall_ms;
    let (who, count) = some(nodes, |node| {
        !node.has_known_agent() && now_ms.saturating_sub(node.joined_at_ms) > JOINING_MS_MAX
    })?;
    Some(finding(
        "nodes.never-connected",
        Severity::Warning,
        format!("nodes joined more than 10 min ago and have not connected: {who}"),
        "start `palisade agent run` on them and check its log, or remove them with `palisade node \
         rm <node>`",
        count,
    ))
}

fn expiring(tokens: &[TokenRow], view: &View) -> Option<Finding> {
    let now_ms = view.clock().now_ms;
    let soon: Vec<&str> = tokens
        .iter()
        .filter(|token| token.revoked.is_none() && !token::is_used_up(token))
        .filter(|token| token.expires_ms > now_ms && token.expires_ms - now_ms < EXPIRING_MS)
        .map(|token| token.id.as_str())
        .collect();
    (!soon.is_empty()).then(|| {
        finding(
            "join-tokens.expiring",
            Severity::Info,
            format!(
                "join tokens with remaining uses expire within 15 min: {}",
                names(soon.iter().copied())
            ),
            "use them, or create new ones with `palisade join-token create`",
            soon.len(),
        )
    })
}
