//! Tells plugins of nodes that join, change and leave, and records what they report.

use futures::future::join_all;
use palisade_contract::{ReconcileContext, Result, node::Node, node_spec};
use palisade_inventory::NodeQuestions;
use palisade_scheduler::{
    placement::topology::Change,
    resources::{Calls, Ledger},
};
use palisade_state::View;
use serde_json::{Value, json};

use super::RETRY_MS;
use crate::{
    Engine,
    ledger::{NodeResources, PluginState, RESOURCES},
    lock,
    request::DOCUMENT_BYTES_MAX,
};

/// Nodes that one run attends to.
const NODES_MAX: usize = 32;

/// Returns whether all nodes of the pool that are due have had their turn.
pub(super) async fn run(cx: &ReconcileContext, engine: &Engine, pool: &str) -> Result<bool> {
    let (view, due) = {
        // The view is taken under the lock, so that it has every change for which a node was marked.
        let mut mirror = engine.mirror(&cx.view())?;
        let (view, state) = (cx.view(), mirror.pool(pool));
        let is_due =
            |node: &&String| state.failed.get(*node).is_none_or(|at| *at <= view.clock().now_ms);
        let due: Vec<String> =
            state.unsynced.iter().filter(is_due).take(NODES_MAX).cloned().collect();
        due.iter().for_each(|node| _ = state.unsynced.remove(node));
        (view, due)
    };
    let results = join_all(due.iter().map(|node| attend(cx, engine, &view, node))).await;
    let mut mirror = lock(&engine.mirror);
    let state = mirror.pool(pool);
    for (node, result) in due.iter().zip(&results) {
        state.failed.remove(node);
        if !matches!(result, Ok(true)) {
            state.unsynced.insert(node.clone());
            state.failed.insert(node.clone(), view.clock().now_ms + RETRY_MS);
        }
    }
    results.into_iter().try_for_each(|result| result.map(drop))?;
    Ok(due.len() < NODES_MAX)
}

/// Returns whether every plugin responded.
async fn attend(cx: &ReconcileContext, engine: &Engine, view: &View, id: &String) -> Result<bool> {
    let Some(node) = engine.nodes.find(view, id)?.filter(Node::is_member) else {
        return remove(cx, engine, view, id).await;
    };
    let before = NodeResources::of(view, &node)?;
    let ledgers = super::ledgers(view, id, &before)?;
    let calls = engine.manager.plugins().iter().map(|(name, plugin)| {
        let (known, ledger) =
            (before.plugins.get(name).cloned().unwrap_or_default(), ledgers.get(name));
        let node = &node;
        async move {
            let refreshed = refresh(engine, plugin, node, &known, ledger).await;
            (name.clone(), refreshed.unwrap_or_else(|error| PluginState { error, ..known }))
        }
    });
    let mut states = join_all(calls).await;
    let is_fine = states.iter().all(|(_, state)| state.error.is_empty());
    states.retain(|(name, state)| before.plugins.get(name) != Some(state));
    if states.is_empty() {
        return Ok(is_fine);
    }
    let committed = cx.commit(|tx| {
        let mut row = NodeResources::read(tx, &node)?;
        // A plugin whose capacity was set meanwhile gets another turn.
        for (name, state) in states
            .iter()
            .filter(|(name, _)| {
                let capacity =
                    |row: &NodeResources| row.plugins.get(name).map(|one| one.capacity.clone());
                capacity(&before) == capacity(&row)
            })
            .collect::<Vec<_>>()
        {
            if row.plugins.insert(name.clone(), state.clone()).unwrap_or_default().remapped
                != state.remapped
            {
                node_spec::invalidate(tx, &node.id)?;
            }
        }
        Ok(tx.put(&RESOURCES, id, &row)?)
    });
    committed.await.map(|_| is_fine)
}

/// The empty ledger of a node that is new to the cluster's record of a plugin. A capacity that the plugin already has for
/// it is kept.
pub(crate) async fn add(plugin: &Calls, node: &Node) -> Result<Ledger, String> {
    let info = match plugin.add_node(&node.name, &node.facts).await {
        Ok(info) => info,
        Err(error) => {
            let known =
                plugin.fix(&node.name, &[]).await.ok().filter(|info| info.capacity.is_object());
            known.ok_or(error)?
        }
    };
    let object = |value: Value| if value.is_object() { value } else { json!({}) };
    Ok(Ledger { capacity: object(info.capacity), idle: object(info.usage), ..Ledger::default() })
}

/// The capacity that a plugin makes of an agent's offer. As for `node set`, it may be less than what is in use.
async fn offered_capacity(
    plugin: &Calls,
    node: &Node,
    ledger: &Ledger,
    offer: &str,
) -> Result<Value, String> {
    let request: Value = serde_json::from_str(offer).map_err(|error| error.to_string())?;
    if !request.is_object() || offer.len() > DOCUMENT_BYTES_MAX {
        return Err(format!("must be an object of at most {DOCUMENT_BYTES_MAX} bytes"));
    }

    plugin.set_node_info(&node.name, &ledger.capacity, &ledger.idle).await?;
    Ok(plugin.set_capacity(&node.name, &request, Change::Set).await?.after)
}

async fn refresh(
    engine: &Engine,
    plugin: &Calls,
    node: &Node,
    known: &PluginState,
    ledger: Option<&Ledger>,
) -> Result<PluginState, String> {
    let mut ledger = match ledger {
        Some(ledger) => ledger.clone(),
        None => add(plugin, node).await?,
    };

    // Each offer is applied once, so that `node set` can override it.
    let mut offer = node.capabilities().resource_offers().remove(plugin.name());
    let mut error = String::new();
    if let Some(text) = offer
        && offer != known.offer.as_deref()
    {
        engine.distrust(&node.name, plugin.name());
        let offered = offered_capacity(plugin, node, &ledger, text).await;
        match offered {
            Ok(capacity) => ledger.capacity = capacity,
            Err(reason) => {
                error = format!("its agent's --offer-resource: {reason}");
                offer = known.offer.as_deref();
            }
        }
    }

    let usage = engine.sync(plugin, &node.name, &ledger).await?;
    let remapped = match ledger.held.is_empty() {
        true => Default::default(),
        false => plugin.calculate_remap(&node.name, &ledger.held).await?,
    };
    if let Err(error) = sample(engine, plugin, node).await {
        tracing::warn!(node = node.name, error, "cannot read the metrics of a resource plugin");
    }
    Ok(PluginState {
        capacity: ledger.capacity,
        idle: ledger.idle,
        usage,
        remapped,
        offer: offer.map(str::to_owned),
        error,
    })
}

async fn sample(engine: &Engine, plugin: &Calls, node: &Node) -> Result<(), String> {
    let name = plugin.name().to_owned();
    if !lock(&engine.ledgers).descriptions.contains_key(&name) {
        let descriptions = plugin.describe_metrics().await?;
        lock(&engine.ledgers).descriptions.insert(name.clone(), descriptions);
    }
    let samples = plugin.metrics(&node.pool, &node.name).await?;
    lock(&engine.ledgers).samples.insert((node.name.clone(), name), samples);
    Ok(())
}

async fn remove(cx: &ReconcileContext, engine: &Engine, view: &View, id: &String) -> Result<bool> {
    let Some(row) = RESOURCES.get(view, id)?.map(|row| row.value) else { return Ok(true) };
    // A node that has joined since may have the name by now.
    if engine.nodes.find(view, &row.name)?.is_none() {
        for (name, plugin) in
            engine.manager.plugins().iter().filter(|one| row.plugins.contains_key(one.0))
        {
            engine.distrust(&row.name, name);
            lock(&engine.ledgers).samples.remove(&(row.name.clone(), name.clone()));
            // What stays in the plugin's ledger is harmless: it is overwritten if the name is used again.
            if let Err(error) = plugin.remove_node(&row.name).await {
                tracing::warn!(node = row.name, error, "a resource plugin did not remove a node");
            }
        }
    }
    cx.commit(|tx| Ok(tx.delete(&RESOURCES, id)?)).await.map(|_| true)
}
