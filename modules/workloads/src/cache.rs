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
use palisade_state::{
    Record, View,
    key::{KeyBytes, after_prefix},
};

use crate::records::{BY_NODE, BY_WORKLOAD, Entry, INSTANCES, Rows};

/// Fewer nodes than this are decoded each time.
const NODES_MIN: usize = 32;
/// So many instances can change at the same time without being decoded twice. The cache holds up to twice as many.
const ROWS_MAX: usize = 24_000;
/// A cache with more rows than this drops those that were not used for [`UNUSED_MS`].
const ROWS_KEPT: usize = 4000;
const UNUSED_MS: u64 = 5000;

/// Decoded instances by id, so that a workload and a node share them.
#[derive(Default)]
struct Instances {
    recent: BTreeMap<KeyBytes, Arc<Entry>>,
    /// What `recent` had at the last eviction, and has not been used since.
    older: BTreeMap<KeyBytes, Arc<Entry>>,
    /// Logical milliseconds at which `recent` was empty.
    since_ms: u64,
}

impl Instances {
    fn evict(&mut self, most: usize, now_ms: u64) {
        let is_large = self.recent.len() + self.older.len() > ROWS_KEPT;
        if self.recent.len() > most || (is_large && now_ms >= self.since_ms + UNUSED_MS) {
            self.older = std::mem::take(&mut self.recent);
            self.since_ms = now_ms;
        }
    }

    fn get(&mut self, id: &[u8], record: &Record) -> Option<Arc<Entry>> {
        let entry = match self.recent.get(id) {
            Some(entry) => entry,
            None => {
                let (id, entry) = self.older.remove_entry(id)?;
                self.recent.entry(id).or_insert(entry)
            }
        };
        (entry.record.as_ref() == Some(record)).then(|| entry.clone())
    }
}

/// A list of nodes, and what it is valid for.
type Listed<K> = Mutex<Option<(K, Arc<Vec<Node>>)>>;

/// The cache of one replica.
#[derive(Default)]
pub(crate) struct Cache {
    instances: Mutex<Instances>,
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
        let prefix = [key.as_bytes(), &[0]].concat();
        let table = format!("{}#{index}", INSTANCES.name());
        let end = after_prefix(&prefix);
        let ids = view.rows(&table, &prefix, end.as_deref()).map(|(row, _)| &row[prefix.len()..]);

        let mut rows = Rows::default();
        for id in ids {
            let Some(record) = view.row(INSTANCES.name(), id) else { continue };
            let known = lock(&self.instances).get(id, record);
            rows.0.push(known.map_or_else(|| self.decode(id, record), Ok)?);
        }

        // The second limit drops deleted instances from the cache of a small cluster.
        let most = ROWS_MAX.min(2 * view.count(INSTANCES.name()));
        lock(&self.instances).evict(most, view.clock().now_ms);
        Ok(rows)
    }

    fn decode(&self, id: &[u8], record: &Record) -> Result<Arc<Entry>> {
        self.decoded.fetch_add(1, Relaxed);
        let entry = Entry::new(Some(record.clone()), INSTANCES.read_value(id, record.value())?);
        lock(&self.instances).recent.insert(KeyBytes::from_slice(id), entry.clone());
        Ok(entry)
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
