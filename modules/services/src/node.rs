//! The reconciler that resolves one node and stores the outcome.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy, node::Node,
    node_spec::invalidate,
};
use palisade_inventory::NodeQuestions;
use palisade_state::{Table, Tx, View};
use palisade_workloads::directory::{ResidentGroup, WorkloadDirectory};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    NODES_KIND,
    bundle::{self, Preview},
    consumers, credentials, publish,
    reader::Reader,
    records::{
        ASSIGNMENTS, BINDINGS, BY_NODE, Binding, DECLARATIONS, Declaration, INTERESTS, Interest,
        NodeState, OFFERS, Offer, PINS, SERVICES, STATES, scoped,
    },
    size, wake,
};

/// What one transaction changes in one table at most. The next run does the rest.
const BATCH_ROWS: usize = 100;
const BATCH_BYTES: usize = 32 * 1024;

pub(crate) struct Resolve;

impl Reconciler for Resolve {
    fn name(&self) -> &'static str {
        NODES_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Node
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let nodes = INTERESTS.all(view)?.into_iter().map(|(_, row)| row.value.node.key());
        Ok(nodes.collect::<BTreeSet<_>>().into_iter().collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        resolve(cx, &mut trial, key)?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            cx.finish(|tx| resolve(&cx.context, tx, key)).await?;
            Ok(Run::Done)
        })
    }
}

fn resolve(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    let Some(id) = NodeId::parse(key) else { return Ok(()) };
    let node = cx.ports.nodes.get()?.find(tx.view(), key)?;
    match node.filter(Node::is_member) {
        Some(node) => converge(cx, tx, &node),
        None => forget(cx, tx, &id),
    }
}

fn converge(cx: &Context, tx: &mut Tx, node: &Node) -> Result<()> {
    let (view, id) = (tx.view().clone(), &node.id);
    let mut reader = Reader::new(cx, &view, node);
    let residents = cx.service::<dyn WorkloadDirectory>()?.on_node(&view, id)?;
    let workloads = consumers::resolve(&mut reader, &residents)?;
    republish(tx, &mut reader, &residents)?;
    let bundles = bundle::resolve(&mut reader, &Preview::default())?;
    if let Some(offers) = &reader.own_offers {
        set_offers(tx, id, offers)?;
    }
    let mut bindings = workloads.bindings;
    match &bundles.outcome {
        Ok(resolved) => {
            set_declaration(tx, id, &resolved.declaration)?;
            credentials::converge(tx, id, &resolved.credentials)?;
            bindings.extend(resolved.bindings.iter().map(|row| (row.key(), row.clone())));
        }
        // `SVC-2`
        Err(_) => {
            let stored = BINDINGS.by_index(&view, BY_NODE, id.as_str())?.into_iter();
            let stored = stored.map(|(key, row)| (key, row.value));
            bindings.extend(stored.filter(|(_, row)| row.is_bundle()));
        }
    }
    set_refusal(tx, id, bundles.outcome.err().unwrap_or_default())?;
    set_bindings(cx, tx, id, &bindings)?;
    set_defaults(tx, id, workloads.defaults)?;
    set_interests(tx, id, &reader.topics)
}

/// Removes everything about a node that was removed. Other nodes' pins to it stay, so that their consumers do not move
/// to another provider (`SVC-1`).
fn forget(cx: &Context, tx: &mut Tx, id: &NodeId) -> Result<()> {
    let pins = tx.scan(&PINS, format!("{id}/").as_bytes())?;
    for (key, _) in pins.iter().take(BATCH_ROWS) {
        tx.delete(&PINS, key)?;
    }
    if !pins.is_empty() {
        return Ok(tx.enqueue(NODES_KIND, id.as_str())?);
    }
    sync(tx, &ASSIGNMENTS, id, &BTreeMap::new())?;
    set_offers(tx, id, &BTreeMap::new())?;
    set_declaration(tx, id, &Declaration::default())?;
    set_bindings(cx, tx, id, &BTreeMap::new())?;
    set_interests(tx, id, &BTreeMap::new())?;
    credentials::converge(tx, id, &BTreeMap::new())?;
    credentials::provider_changed(tx, id)?;
    set_state(tx, id, |state| *state = NodeState::default())
}

fn unversioned<V>((key, row): (String, palisade_state::Versioned<V>)) -> (String, V) {
    (key, row.value)
}

/// Makes a node's rows of a table equal to `wanted`. Returns the rows that changed, before and after, with their keys.
fn sync<V: Clone + PartialEq + Serialize + DeserializeOwned + 'static>(
    tx: &mut Tx,
    table: &Table<String, V>,
    node: &NodeId,
    wanted: &BTreeMap<String, V>,
) -> Result<Vec<(String, V)>> {
    let stored = table.by_index(tx.view(), BY_NODE, node.as_str())?;
    let stored: BTreeMap<String, V> = stored.into_iter().map(unversioned).collect();
    let keys: BTreeSet<&String> = stored.keys().chain(wanted.keys()).collect();
    let (mut changed, mut bytes) = (Vec::new(), 0);
    let differing = keys.into_iter().filter(|key| stored.get(*key) != wanted.get(*key));
    for (position, key) in differing.enumerate() {
        if position >= BATCH_ROWS || bytes > BATCH_BYTES {
            tx.enqueue(NODES_KIND, node.as_str())?;
            break;
        }
        match wanted.get(key) {
            Some(row) => {
                bytes += size(row)?;
                tx.put(table, key, row)?;
            }
            None => tx.delete(table, key)?,
        }
        let sides = stored.get(key).into_iter().chain(wanted.get(key));
        changed.extend(sides.map(|row| (key.clone(), row.clone())));
    }
    Ok(changed)
}

fn set_interests(tx: &mut Tx, id: &NodeId, topics: &BTreeMap<String, bool>) -> Result<()> {
    let row = |(topic, resolves): (&String, &bool)| {
        (format!("{topic}/{id}"), Interest { node: id.clone(), resolves: *resolves })
    };
    let wanted: BTreeMap<String, Interest> = topics.iter().map(row).collect();
    for (key, _) in sync(tx, &INTERESTS, id, &wanted)? {
        // What changed before the interest was stored has not woken this node.
        wake::node(tx, id)?;
        // A workload without ports and relations has a service only while it is required.
        let topic = key.rsplit_once('/').map_or("", |(topic, _)| topic);
        if !topic.contains(['+', '*']) {
            tx.enqueue(publish::KIND, topic)?;
        }
    }
    Ok(())
}

fn set_bindings(
    cx: &Context,
    tx: &mut Tx,
    id: &NodeId,
    wanted: &BTreeMap<String, Binding>,
) -> Result<()> {
    for (_, row) in sync(tx, &BINDINGS, id, wanted)? {
        invalidate(tx, id)?;
        palisade_workloads::network::node_changed(cx, tx, id)?;
        if row.credential {
            let consumer = scoped(&row.tenant, row.consumer.trim_start_matches("workload/"));
            tx.enqueue(credentials::workloads::KIND, &consumer)?;
        }
        if row.contribution.is_some() {
            wake::later(tx, &wake::contributions_topic(&row.tenant, &row.provision))?;
        }
    }
    Ok(())
}

fn set_defaults(tx: &mut Tx, id: &NodeId, wanted: BTreeMap<String, Binding>) -> Result<()> {
    let (view, mut written) = (tx.view().clone(), 0);
    for (key, row) in wanted {
        let service = scoped(&row.tenant, row.consumer.trim_start_matches("workload/"));
        // They are removed with the service, so none may be written after it.
        if BINDINGS.get(&view, &key)?.is_some_and(|stored| stored.value == row)
            || tx.get(&SERVICES, &service)?.is_none()
        {
            continue;
        }
        if written == BATCH_ROWS {
            return Ok(tx.enqueue(NODES_KIND, id.as_str())?);
        }
        tx.put(&BINDINGS, &key, &row)?;
        written += 1;
    }
    Ok(())
}

fn set_offers(tx: &mut Tx, id: &NodeId, wanted: &BTreeMap<String, Offer>) -> Result<()> {
    for (_, offer) in sync(tx, &OFFERS, id, wanted)? {
        wake::later(tx, &scoped("", &offer.provision))?;
        credentials::provider_changed(tx, id)?;
    }
    Ok(())
}

fn set_declaration(tx: &mut Tx, id: &NodeId, wanted: &Declaration) -> Result<()> {
    let key = id.key();
    if tx.get(&DECLARATIONS, &key)?.unwrap_or_default() == *wanted {
        return Ok(());
    }
    match *wanted == Declaration::default() {
        true => tx.delete(&DECLARATIONS, &key)?,
        false => tx.put(&DECLARATIONS, &key, wanted)?,
    }
    invalidate(tx, id)
}

fn set_refusal(tx: &mut Tx, id: &NodeId, refusal: String) -> Result<()> {
    set_state(tx, id, |state| state.refusal = refusal)
}

/// Changes a node's state. An empty state has no row.
pub(crate) fn set_state(
    tx: &mut Tx,
    id: &NodeId,
    change: impl FnOnce(&mut NodeState),
) -> Result<()> {
    let before = tx.get(&STATES, &id.key())?.unwrap_or_default();
    let mut after = before.clone();
    change(&mut after);
    match (after == before, after == NodeState::default()) {
        (true, _) => Ok(()),
        (false, true) => Ok(tx.delete(&STATES, &id.key())?),
        (false, false) => Ok(tx.put(&STATES, &id.key(), &after)?),
    }
}

/// Publishes the services again that list this node under an earlier address.
fn republish(tx: &mut Tx, reader: &mut Reader, residents: &[ResidentGroup]) -> Result<()> {
    let node = reader.node;
    for ResidentGroup { spec, .. } in residents {
        let Some(row) = reader.service(&spec.tenant, &spec.name)? else { continue };
        let mut here = row.endpoints.iter().filter(|one| one.node == node.id);
        if here.any(|one| !one.cluster_network && one.address != node.facts.address) {
            tx.enqueue(publish::KIND, &scoped(&spec.tenant, &spec.name))?;
        }
    }
    Ok(())
}
