//! Decoded records that are kept between runs, so that a run decodes only what has changed since the last one.
//!
//! An entry is used only if the view has the same record, so the cache is right for any view and decides nothing.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use palisade_contract::{
    Context, InstanceId, NodeId, Result, WorkloadId, node::Node, ports::Allocation,
};
use palisade_state::{View, key::after_prefix};

use crate::records::{BY_NODE, BY_WORKLOAD, Entry, INSTANCES, Rows};

/// Fewer nodes than this are decoded each time.
const NODES_MIN: usize = 32;
/// Rows that are kept at most. The groups that were used longest ago go first.
const ROWS_MAX: usize = 30_000;

#[derive(Default)]
struct Groups {
    /// By index key, with the number of their last use.
    by_key: BTreeMap<String, (u64, Rows)>,
    /// The same keys by that number.
    by_use: BTreeMap<u64, String>,
    uses: u64,
    rows: usize,
}

impl Groups {
    fn forget(&mut self, key: &str) {
        if let Some((used, rows)) = self.by_key.remove(key) {
            self.by_use.remove(&used);
            self.rows -= rows.0.len();
        }
    }

    fn keep(&mut self, key: &str, rows: &Rows) {
        self.forget(key);
        if rows.is_empty() {
            return;
        }
        while self.rows + rows.0.len() > ROWS_MAX
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.forget(&oldest);
        }
        self.uses += 1;
        self.rows += rows.0.len();
        self.by_use.insert(self.uses, key.to_owned());
        self.by_key.insert(key.to_owned(), (self.uses, rows.clone()));
    }
}

/// A list of nodes, and what it is valid for.
type Listed<K> = Mutex<Option<(K, Arc<Vec<Node>>)>>;

/// The cache of one replica.
#[derive(Default)]
pub(crate) struct Cache {
    groups: Mutex<Groups>,
    nodes: Listed<(u64, usize)>,
    disconnected: Listed<u64>,
    /// Instances and allocations that it has decoded.
    pub decoded: AtomicUsize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn listed<K: PartialEq>(
    slot: &Listed<K>,
    key: Option<K>,
    list: impl FnOnce() -> Result<Vec<Node>>,
) -> Result<Arc<Vec<Node>>> {
    if let Some((_, nodes)) = lock(slot).as_ref().filter(|(kept, _)| Some(kept) == key.as_ref()) {
        return Ok(nodes.clone());
    }
    let nodes = Arc::new(list()?);
    *lock(slot) = key.filter(|_| nodes.len() >= NODES_MIN).map(|key| (key, nodes.clone()));
    Ok(nodes)
}

impl Cache {
    pub fn of(cx: &Context) -> Arc<Self> {
        cx.optional_service().unwrap_or_default()
    }

    /// The instances of a workload.
    pub fn of_workload(&self, view: &View, workload: &WorkloadId) -> Result<Rows> {
        self.group(view, BY_WORKLOAD, workload.as_str())
    }

    /// The instances on a node.
    pub fn on_node(&self, view: &View, node: &NodeId) -> Result<Rows> {
        self.group(view, BY_NODE, node.as_str())
    }

    fn group(&self, view: &View, index: &str, key: &str) -> Result<Rows> {
        let before = lock(&self.groups).by_key.get(key).map(|(_, rows)| rows.clone());
        let mut before = before.unwrap_or_default().0.into_iter().peekable();
        let prefix = [key.as_bytes(), &[0]].concat();
        let (table, end) = (format!("{}#{index}", INSTANCES.name()), after_prefix(&prefix));
        let mut rows = Rows::default();
        for (index_row, _) in view.rows(&table, &prefix, end.as_deref()) {
            let id = &index_row[prefix.len()..];
            let Some(record) = view.row(INSTANCES.name(), id) else { continue };
            while before.next_if(|entry| entry.row.id.as_str().as_bytes() < id).is_some() {}
            rows.0.push(match before.next_if(|entry| entry.record.as_ref() == Some(record)) {
                Some(entry) => entry,
                None => {
                    self.decoded.fetch_add(1, Relaxed);
                    Entry::new(Some(record.clone()), INSTANCES.read_value(id, record.value())?)
                }
            });
        }
        lock(&self.groups).keep(key, &rows);
        Ok(rows)
    }

    /// The allocation of one of these instances. Nothing if it was pending at the last call and has not changed.
    pub fn allocation(
        &self,
        cx: &Context,
        view: &View,
        rows: &Rows,
        id: &InstanceId,
    ) -> Result<Option<Allocation>> {
        let Some(Entry { pending_at, .. }) = rows.entry(id) else { return Ok(None) };
        let revision = palisade_capacity::allocation_revision(view, id);
        if revision == Some(pending_at.load(Relaxed)) {
            return Ok(None);
        }
        self.decoded.fetch_add(1, Relaxed);
        let allocation = cx.ports.capacity.get()?.allocation(view, id)?;
        if !matches!(allocation, Some(Allocation::Placed { .. })) {
            pending_at.store(revision.unwrap_or(0), Relaxed);
        }
        Ok(allocation)
    }

    /// All nodes.
    pub fn nodes(&self, cx: &Context, view: &View) -> Result<Arc<Vec<Node>>> {
        let nodes = cx.ports.nodes.get()?;
        listed(&self.nodes, nodes.revision(view), || nodes.list(view))
    }

    /// The disconnected nodes. Unlike the rest, a long list may be up to a second old.
    pub fn disconnected(&self, cx: &Context, view: &View) -> Result<Arc<Vec<Node>>> {
        let nodes = cx.ports.nodes.get()?;
        listed(&self.disconnected, Some(view.clock().now_ms / 1000), || nodes.disconnected(view))
    }
}
