//! Undoes a change of the WireGuard port after which nodes no longer reach each other.

use futures::future::BoxFuture;
use palisade_contract::{Context, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_inventory::NodeQuestions;
use palisade_node_config::network::{Probe, ProbeState};
use palisade_state::{Tx, View};

use crate::{
    records::{ONLY, PortChange, REPORTS, SETTINGS, Settings, get},
    topics::{self, EVERY_NODE},
};

const KIND: &str = "network.port";
/// How long the nodes have to reach their peers again.
const LIMIT_MS: u64 = 30_000;
const POLL_MS: u64 = 1000;
/// This keeps the settings small. The nodes take turns, so that as many as possible have a pair.
const PAIRS_MAX: usize = 300;

fn is_reached(probe: &Probe) -> bool {
    matches!(probe.state, ProbeState::Ok | ProbeState::SmallMtu)
}

fn working_pairs(view: &View) -> Result<Vec<(String, String)>> {
    let mut all = Vec::new();
    for (id, row) in REPORTS.all(view)? {
        let peers = row.value.report.peers.into_iter().filter(|(_, probe)| is_reached(probe));
        all.extend(peers.enumerate().map(|(turn, (name, _))| (turn, (id.clone(), name))));
    }
    all.sort();
    Ok(all.into_iter().take(PAIRS_MAX).map(|(_, pair)| pair).collect())
}

/// Sets another port. During an earlier change, the way back stays that change's.
pub(crate) fn change(tx: &mut Tx, settings: &mut Settings, port: u16) -> Result<()> {
    let (previous, pairs) = match settings.port_change.take() {
        Some(earlier) => (earlier.previous, earlier.pairs),
        None => (settings.port, working_pairs(tx.view())?),
    };
    settings.port = port;
    if port != previous && !pairs.is_empty() {
        settings.start_check(tx.view());
        let (check, until_ms) = (settings.check, tx.view().clock().now_ms + LIMIT_MS);
        settings.port_change = Some(PortChange { previous, pairs, check, until_ms });
        tx.enqueue(KIND, ONLY)?;
    }
    Ok(())
}

/// Describes a pair that is not known to work again.
fn missing(cx: &Context, view: &View, change: &PortChange) -> Result<Option<String>> {
    for (id, peer) in &change.pairs {
        let node = cx.ports.nodes.get()?.find(view, id)?;
        let Some(node) = node else { continue };
        let Some(row) = get(&REPORTS, view, id)? else { continue };
        let (report, is_due) = (row.report, view.clock().now_ms >= change.until_ms);
        // An agent that stays away proves nothing; its peers report on its node.
        let is_excused = !node.has_current_reports() && is_due;
        let works = report.checked >= change.check
            && report.peers.get(peer).map_or(report.problems.is_empty(), is_reached);
        if !works && !is_excused {
            return Ok(Some(format!("{} did not reach {peer}", node.name)));
        }
    }
    Ok(None)
}

fn converge(cx: &Context, tx: &mut Tx) -> Result<()> {
    let Some(mut settings) = tx.get(&SETTINGS, &ONLY.to_owned())? else { return Ok(()) };
    let Some(change) = settings.port_change.take() else { return Ok(()) };
    if let Some(pair) = missing(cx, tx.view(), &change)? {
        if tx.view().clock().now_ms < change.until_ms {
            return Ok(());
        }
        settings.port_failure = Some(format!(
            "{pair} on UDP port {}, so the network is back on port {}; check that the port is \
             open and free on all nodes, and that their agents are connected",
            settings.port, change.previous
        ));
        settings.port = change.previous;
        settings.start_check(tx.view());
        topics::wake_members(tx, EVERY_NODE)?;
    }
    Ok(tx.put(&SETTINGS, &ONLY.to_owned(), &settings)?)
}

pub(crate) struct Port;

impl Reconciler for Port {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let change = get(&SETTINGS, view, ONLY)?.and_then(|settings| settings.port_change);
        Ok(Vec::from_iter(change.map(|_| ONLY.to_owned())))
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            if !self.keys(&cx.view())?.is_empty() {
                cx.go_on(POLL_MS, |tx| converge(&cx.context, tx)).await?;
            }
            Ok(Run::Done)
        })
    }
}
