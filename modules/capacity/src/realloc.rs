//! Changes what an allocation has of resource plugins, on its node.
//!
//! The owner [`request`]s a change, and the plugins calculate it. While the process is stopped, the owner can [`switch`]
//! to it, and back. It then has the side that is not in use [`release`]d.
//!
//! # Invariants
//! - `REALLOC-1` Until it is released, an allocation holds both sides. So it can always go back, and a release gives
//!   back exactly what it does not use.

use std::collections::BTreeMap;

use palisade_contract::{InstanceId, NodeId, Result, node_spec, ports::Demand};
use palisade_scheduler::resources::{Documents, figures};
use palisade_state::{Index, Table, Tx, View, packed};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    PLACER_KIND, PLUGINS_KIND,
    ledger::{DEMANDS, Grant, Ledger, RESOURCES},
    request::{for_plugins, others},
};

/// The side of an allocation that is not in use.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    pub id: InstanceId,
    pub node: NodeId,
    pub pool: String,
    pub requests: Documents,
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

/// Whether changes can be requested. An older replica would give away what they hold.
#[must_use]
pub fn is_available(view: &View) -> bool {
    view.format() >= packed::FORMAT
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
    let rows = REALLOCATIONS.with_prefix(view, format!("{group}/").as_bytes())?;
    let entry = |row: Row| (row.id.clone(), (row.requests == others(wanted)).then(|| row.state()));
    Ok(rows.into_iter().map(|(_, row)| entry(row.value)).collect())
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
    tx.enqueue(PLUGINS_KIND, &pool)?;
    Ok(tx.put(
        &REALLOCATIONS,
        &key,
        &Row { id, node, pool, requests, grants: None, refusal: None, misfit: None },
    )?)
}

/// Has an allocation use the plugin resources of `demand`. Returns whether it does: they must be one of its sides.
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
    let mut ledger = Ledger::read(tx, other.node.as_str())?;
    ledger.strike(&held);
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
    tx.put(&REALLOCATIONS, &key, &Row { requests: before, grants, ..other })?;
    Ok(true)
}

/// Gives back the side that an allocation does not use.
///
/// # Errors
/// A record cannot be read.
pub fn release(tx: &mut Tx, group: &str, id: &InstanceId) -> Result<()> {
    let Some(row) = tx.get(&REALLOCATIONS, &key_of(group, id))? else { return Ok(()) };
    tx.delete(&REALLOCATIONS, &key_of(group, id))?;
    row.grants.as_ref().map_or(Ok(()), |_| holdings_changed(tx, &row))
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
    use serde_json::json;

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
