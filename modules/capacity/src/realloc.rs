//! Changes what an allocation has of resource plugins, on its node. Its CPU and memory can change with that.
//!
//! The owner [`request`]s a change, and the plugins calculate it. While the process is stopped, the owner can [`switch`]
//! to it, and back. It then has the side that is not in use [`release`]d.
//!
//! # Invariants
//! - `REALLOC-1` Until it is released, an allocation holds both sides. So it can always go back, and a release gives
//!   back exactly what it does not use.

use std::collections::BTreeMap;

use palisade_contract::{
    InstanceId, NodeId, Problems, Result, node::InstanceResources, node_spec, ports::Demand,
};
use palisade_scheduler::{
    placement::cpumem,
    resources::{Documents, figures},
};
use palisade_state::{Index, Table, Tx, View, packed};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Engine, PLACER_KIND, PLUGINS_KIND,
    ledger::{DEMANDS, Grant, Ledger, RESOURCES},
    pools::effective_limits,
    request::{for_plugins, others},
    resize,
};

/// The side of an allocation that is not in use.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    pub id: InstanceId,
    pub node: NodeId,
    pub pool: String,
    pub requests: Documents,
    /// Its request to `cpumem`. Rows from before 0.5.0 lack it, and then both sides have the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Value>,
    /// Absent until the plugins have granted the requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<BTreeMap<String, Grant>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// After a refusal: why a new allocation would not fit in its place either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misfit: Option<String>,
}

/// The index of the rows that the plugins have yet to be asked about, by pool.
pub(crate) const ASKED: &str = "asked";
pub(crate) const NODE: &str = "node";

/// By `<group>/<allocation>`.
pub(crate) const REALLOCATIONS: Table<String, Row> = Table::new(
    "capacity_reallocations",
    &[
        Index {
            name: ASKED,
            keys: |row: &Row| {
                Vec::from_iter((row.state() == State::Asked).then(|| row.pool.clone()))
            },
        },
        Index { name: NODE, keys: |row: &Row| vec![row.node.key()] },
    ],
);

/// How far a change is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// The plugins have not responded yet.
    Asked,
    /// The allocation can switch to it.
    Granted,
    /// It cannot be made on this node.
    Refused,
}

impl Row {
    fn state(&self) -> State {
        match (&self.grants, &self.refusal) {
            (Some(_), _) => State::Granted,
            (None, Some(_)) => State::Refused,
            (None, None) => State::Asked,
        }
    }
}

/// Whether changes can be requested. They need a format that a cluster activates once its replicas have reported.
#[must_use]
pub fn is_available(view: &View) -> bool {
    view.format() >= packed::FORMAT
}

/// The meaning of a request to `cpumem`.
#[derive(PartialEq)]
struct Size {
    amounts: cpumem::Request,
    is_pinned: bool,
}

impl Size {
    fn parse(document: &Value) -> Self {
        // The resources were checked when they were applied.
        let amounts = cpumem::parse(document, "", &mut Problems::default());
        let alone = BTreeMap::from([(cpumem::NAME.to_owned(), document.clone())]);
        Self { amounts, is_pinned: cpumem::is_pinned(&alone) }
    }
}

fn size_in(resources: &Documents) -> Value {
    resources.get(cpumem::NAME).cloned().unwrap_or_else(|| json!({}))
}

/// The unreleased changes in a group. One that is about other resources than `wanted` has no state.
///
/// # Errors
/// A record cannot be read.
pub fn of_group(
    view: &View,
    group: &str,
    wanted: &Documents,
) -> Result<BTreeMap<InstanceId, Option<State>>> {
    let mut states = BTreeMap::new();
    for (_, stored) in REALLOCATIONS.with_prefix(view, format!("{group}/").as_bytes())? {
        let row = stored.value;
        let has_size = row
            .size
            .as_ref()
            .is_some_and(|size| Size::parse(size) == Size::parse(&size_in(wanted)));
        let is_wanted = has_size && row.requests == others(wanted);
        states.insert(row.id.clone(), is_wanted.then(|| row.state()));
    }
    Ok(states)
}

/// Why the node could not take a refused change even if the allocation were released first.
///
/// # Errors
/// A record cannot be read.
pub fn misfit(view: &View, group: &str, id: &InstanceId) -> Result<Option<String>> {
    Ok(REALLOCATIONS.get(view, &key_of(group, id))?.and_then(|row| row.value.misfit))
}

fn key_of(group: &str, id: &InstanceId) -> String {
    format!("{group}/{id}")
}

/// Asks the plugins to give the allocation `demand.id` the resources of `demand`. The result enqueues its `wake`.
///
/// # Errors
/// A record cannot be read.
pub fn request(tx: &mut Tx, demand: &Demand) -> Result<()> {
    let (key, held) = (key_of(&demand.group, &demand.id), tx.get(&DEMANDS, &demand.id.key())?);
    let Some((node, held)) = held.and_then(|row| Some((row.node()?.clone(), row))) else {
        return Ok(());
    };
    if tx.get(&REALLOCATIONS, &key)?.is_some() {
        return Ok(());
    }
    let (id, pool, requests) = (demand.id.clone(), held.demand.pool, for_plugins(demand));
    let size = Some(size_in(&demand.resources));
    tx.enqueue(PLUGINS_KIND, &pool)?;
    Ok(tx.put(
        &REALLOCATIONS,
        &key,
        &Row { id, node, pool, requests, size, grants: None, refusal: None, misfit: None },
    )?)
}

/// Has an allocation hold the CPU and memory of a change too. Returns why it cannot.
pub(crate) fn hold_size(engine: &Engine, tx: &mut Tx, row: &Row) -> Result<Option<&'static str>> {
    let Some(size) = &row.size else { return Ok(None) };
    let Some(mut held) = tx.get(&DEMANDS, &row.id.key())? else {
        return Ok(Some("the allocation was released"));
    };
    let (before, wanted) = (Size::parse(&size_in(&held.demand.resources)), Size::parse(size));
    if before == wanted {
        return Ok(None);
    }
    if before.is_pinned || wanted.is_pinned {
        return Ok(Some(
            "with cpu-bind, CPU and memory cannot change together with other resources",
        ));
    }

    let Some(node) = engine.nodes.find(tx.view(), row.node.as_str())? else {
        return Ok(Some("the node was removed"));
    };
    let mut ledger = Ledger::read(tx, row.node.as_str())?;
    let need = wanted.amounts.need();
    if !resize::fits(tx.view(), &node, &ledger, &held, need)? {
        return Ok(Some("the node has too little free CPU or memory, or reservations limit it"));
    }

    ledger.strike(&held);
    held.other_side = Some(need);
    ledger.enter(&held);
    ledger.write(tx, row.node.as_str())?;
    tx.put(&DEMANDS, &row.id.key(), &held)?;
    Ok(None)
}

/// Has an allocation use the resources of `demand`. Returns whether it does: they must be one of its sides.
///
/// # Errors
/// A record cannot be read.
pub fn switch(tx: &mut Tx, demand: &Demand) -> Result<bool> {
    let Some(mut held) = tx.get(&DEMANDS, &demand.id.key())? else { return Ok(false) };
    let (before, wanted) = (for_plugins(&held.demand), for_plugins(demand));
    if before == wanted {
        return Ok(true);
    }
    let key = key_of(&held.demand.group, &demand.id);
    let other = tx.get(&REALLOCATIONS, &key)?.filter(|other| other.requests == wanted);
    let Some((grants, other)) = other.and_then(|mut other| Some((other.grants.take()?, other)))
    else {
        return Ok(false);
    };
    let (old_size, new_size) = (size_in(&held.demand.resources), size_in(&demand.resources));
    if Size::parse(other.size.as_ref().unwrap_or(&old_size)) != Size::parse(&new_size) {
        return Ok(false);
    }

    let mut ledger = Ledger::read(tx, other.node.as_str())?;
    ledger.strike(&held);
    if Size::parse(&old_size) != Size::parse(&new_size) {
        if held.other_side.is_none() {
            return Ok(false);
        }
        held.other_side = Some(held.requested());
        held.demand.resources.insert(cpumem::NAME.to_owned(), new_size);
        held.limits = effective_limits(tx.view(), &held.demand)?;
    }
    held.demand.resources.retain(|name, _| !before.contains_key(name));
    held.demand.resources.extend(wanted);
    let grants = Some(std::mem::replace(&mut held.grants, grants));
    ledger.enter(&held);
    ledger.write(tx, other.node.as_str())?;
    tx.put(&DEMANDS, &demand.id.key(), &held)?;
    if let Some(mut resources) = tx.get(&RESOURCES, &other.node.key())? {
        resources.plugins.values_mut().for_each(|one| _ = one.remapped.remove(demand.id.as_str()));
        tx.put(&RESOURCES, &other.node.key(), &resources)?;
    }
    node_spec::invalidate(tx, &other.node)?;
    tx.enqueue(PLACER_KIND, &other.pool)?;
    let size = other.size.is_some().then_some(old_size);
    tx.put(&REALLOCATIONS, &key, &Row { requests: before, size, grants, ..other })?;
    Ok(true)
}

/// The limits for the next run of an allocation: those of the side in use, with the defaults that its pool has now.
///
/// # Errors
/// A record cannot be read.
pub fn renew_limits(tx: &mut Tx, id: &InstanceId) -> Result<Option<InstanceResources>> {
    let Some(mut held) = tx.get(&DEMANDS, &id.key())? else { return Ok(None) };
    let now = effective_limits(tx.view(), &held.demand)?;
    // The requests stay, so the ledger does too.
    let limits = InstanceResources {
        cpu_limit_milli: now.cpu_limit_milli,
        memory_limit_bytes: now.memory_limit_bytes,
        ..held.limits.clone()
    };
    if limits != held.limits {
        held.limits = limits;
        tx.put(&DEMANDS, &id.key(), &held)?;
    }
    Ok(Some(held.limits))
}

/// Gives back the side that an allocation does not use.
///
/// # Errors
/// A record cannot be read.
pub fn release(tx: &mut Tx, group: &str, id: &InstanceId) -> Result<()> {
    let Some(row) = tx.get(&REALLOCATIONS, &key_of(group, id))? else { return Ok(()) };
    tx.delete(&REALLOCATIONS, &key_of(group, id))?;
    if row.grants.is_none() {
        return Ok(());
    }

    if let Some(mut held) = tx.get(&DEMANDS, &id.key())?
        && held.other_side.is_some()
    {
        let mut ledger = Ledger::read(tx, row.node.as_str())?;
        let has_ledger = ledger.count() > 0;
        ledger.strike(&held);
        held.other_side = None;
        ledger.enter(&held);
        // A node that was removed has none.
        if has_ledger {
            ledger.write(tx, row.node.as_str())?;
        }
        tx.put(&DEMANDS, &id.key(), &held)?;
    }
    holdings_changed(tx, &row)
}

/// Voids the decisions that are under way for the node, and has its plugins' ledgers written again.
pub(crate) fn holdings_changed(tx: &mut Tx, row: &Row) -> Result<()> {
    if let Some(resources) = tx.get(&RESOURCES, &row.node.key())? {
        tx.put(&RESOURCES, &row.node.key(), &resources)?;
        Ledger::read(tx, row.node.as_str())?.write(tx, row.node.as_str())?;
    }
    Ok(tx.enqueue(PLACER_KIND, &row.pool)?)
}

/// Makes a plugin's holdings on a node cover the other side of an allocation too. A side that contains the other counts alone.
pub(crate) fn hold_both(held: &mut BTreeMap<String, Value>, id: &str, other: Value) {
    let covers = |outer: &Value, inner: &Value| {
        let outer = figures(outer);
        let has_lists = inner.as_object().is_some_and(|fields| {
            fields.values().any(|one| one.as_array().is_some_and(|list| !list.is_empty()))
        });
        !has_lists && figures(inner).iter().all(|(at, need)| outer.get(at) >= Some(need))
    };
    match held.get(id) {
        Some(own) if *own == other || covers(own, &other) => {}
        Some(own) if !covers(&other, own) => _ = held.insert(format!("{id}+"), other),
        _ => _ = held.insert(id.to_owned(), other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_are_held_and_what_they_share_is_counted_once() {
        let both = |own: &Value, other: &Value| {
            let mut held = BTreeMap::from([("a".to_owned(), own.clone())]);
            hold_both(&mut held, "a", other.clone());
            Vec::from_iter(held.into_values())
        };
        let (one, two) = (json!({"gpus": {"0": 1}}), json!({"gpus": {"0": 1, "1": 1}}));
        assert_eq!(both(&one, &two), std::slice::from_ref(&two));
        assert_eq!(both(&two, &one), [two]);
        let another = json!({"gpus": {"1": 1}});
        assert_eq!(both(&one, &another), [one, another], "REALLOC-1");
    }
}
