//! The reports of the ingress nodes: what is stored of them, and their decoded copies.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use palisade_contract::{Context, Result, node::Node};
use palisade_node_config::ingress::{Report, Unreachable};
use palisade_state::{Record, View};

use crate::records::REPORTS;

/// The key in a stored report's `unreachable` for the listeners of other nodes, whichever backends asked about them.
pub(crate) const LISTENERS: &str = "nodes";
/// The entries of a report that are stored, which keeps its row within its size. The others follow as these leave.
const REACHED_MAX: usize = 1500;
const UNREACHABLE_MAX: usize = 300;
const FAILING_MAX: usize = 100;
const LISTENERS_MAX: usize = 2000;
const REASON_CHARS_MAX: usize = 300;

/// Cuts a report down to what is stored.
pub(crate) fn limit(report: &mut Report) {
    let is_instance = |name: &String| name.contains('/');
    let mut listeners = BTreeMap::new();
    for (name, failure) in report.unreachable.values_mut().flatten() {
        failure.reason = failure.reason.chars().take(REASON_CHARS_MAX).collect();
        if !is_instance(name) && listeners.len() < LISTENERS_MAX {
            listeners.insert(name.clone(), Unreachable::default());
        }
    }

    for names in report.reached.values_mut() {
        names.retain(is_instance);
    }
    for failures in report.unreachable.values_mut() {
        failures.retain(|name, _| is_instance(name));
    }
    share(&mut report.reached, REACHED_MAX);
    share(&mut report.unreachable, UNREACHABLE_MAX);
    share(&mut report.failing, FAILING_MAX);

    if !listeners.is_empty() {
        report.unreachable.insert(LISTENERS.to_owned(), listeners);
    }
}

/// Keeps `most` entries. The tenants take turns, and so do the backends of each.
fn share<T, C: Default + IntoIterator<Item = T> + Extend<T>>(
    backends: &mut BTreeMap<String, C>,
    most: usize,
) {
    let mut entries = Vec::new();
    for (key, own) in std::mem::take(backends) {
        entries.extend(own.into_iter().enumerate().map(|(turn, entry)| (turn, key.clone(), entry)));
    }
    entries.sort_by_key(|(turn, ..)| *turn);

    let mut turns = BTreeMap::new();
    for (turn, key, _) in &mut entries {
        let taken = turns.entry(key.split('/').next()).or_insert(0);
        *taken += 1;
        *turn = *taken;
    }
    entries.sort_by_key(|(turn, ..)| *turn);

    for (_, key, entry) in entries.into_iter().take(most) {
        backends.entry(key).or_default().extend([entry]);
    }
}

pub(crate) type Reported = (Arc<Node>, Arc<Report>);

/// An entry is used only if the view has the same record, so the cache is right for any view.
#[derive(Default)]
pub(crate) struct Cache(Mutex<Decoded>);

#[derive(Default)]
struct Decoded {
    nodes_revision: Option<(u64, usize)>,
    /// In the order of the table.
    rows: Vec<(Record, Reported)>,
}

/// The nodes that have reported. Only what has changed since the last call is decoded.
pub(crate) fn all(cx: &Context, view: &View) -> Result<Vec<Reported>> {
    if view.count(REPORTS.name()) == 0 {
        return Ok(Vec::new());
    }

    let cache = cx.optional_service::<Cache>().unwrap_or_default();
    let nodes = cx.ports.nodes.get()?;
    let revision = nodes.revision(view);
    let mut kept = cache.0.lock().unwrap_or_else(PoisonError::into_inner);
    let same_nodes =
        std::mem::replace(&mut kept.nodes_revision, revision) == revision && revision.is_some();

    let mut before = std::mem::take(&mut kept.rows).into_iter().peekable();
    for (key, record) in view.rows(REPORTS.name(), &[], None) {
        let id = &*String::from_utf8_lossy(key);
        while before.next_if(|(_, (node, _))| node.id.as_str() < id).is_some() {}
        let known = before.next_if(|(_, (node, _))| node.id.as_str() == id);

        let node = match &known {
            Some((_, (node, _))) if same_nodes => Some(node.clone()),
            _ => nodes.find(view, id)?.map(Arc::new),
        };
        let report = match known {
            Some((old, (_, report))) if old == *record => report,
            _ => Arc::new(REPORTS.read_value(key, record.value())?),
        };
        if let Some(node) = node {
            kept.rows.push((record.clone(), (node, report)));
        }
    }
    Ok(kept.rows.iter().map(|(_, reported)| reported.clone()).collect())
}
