//! Asks the plugins about [changes of allocations](crate::realloc). As for a new allocation, they calculate outside the
//! log, and the result is committed only if the node's ledger has not changed since.

use std::collections::BTreeMap;

use palisade_contract::{ReconcileContext, Result};
use palisade_scheduler::resources::{Ledger, difference, excess, figures};
use palisade_state::Tx;
use serde_json::{Value, json};

use crate::{
    Engine, PLUGINS_KIND,
    ledger::{DEMANDS, DemandRow, Grant, LEDGERS, RESOURCES},
    lock,
    realloc::{self, ASKED, REALLOCATIONS, Row},
    request,
};

/// Changes that one run attends to.
const BATCH_MAX: usize = 32;

pub(super) async fn run(cx: &ReconcileContext, engine: &Engine, pool: &str) -> Result<()> {
    let asked = REALLOCATIONS.by_index(&cx.view(), ASKED, pool)?;
    for (key, row) in asked.iter().take(BATCH_MAX) {
        decide(cx, engine, key, &row.value).await?;
    }
    if !asked.is_empty() {
        // For the rest, and for those that were overtaken.
        cx.commit(|tx| Ok(tx.enqueue(PLUGINS_KIND, pool)?)).await?;
    }
    Ok(())
}

async fn decide(cx: &ReconcileContext, engine: &Engine, key: &String, row: &Row) -> Result<()> {
    let (view, node) = (cx.view(), row.node.key());
    let resources = RESOURCES.get(&view, &node)?.map(|one| one.value).unwrap_or_default();
    let (ledgers, totals) = (super::ledgers(&view, &node, &resources)?, LEDGERS.get(&view, &node)?);
    let held = DEMANDS.get(&view, &row.id.key())?.map(|one| one.value);
    let grants = match &held {
        Some(held) => calculate(engine, &resources.name, ledgers.clone(), held, row).await,
        None => Err("the allocation was released".to_owned()),
    };
    let misfit = match &grants {
        Ok(_) => None,
        Err(_) => fits_instead(engine, &resources.name, ledgers.clone(), row).await.err(),
    };
    // Whatever is committed, the plugins get it as absolute values before they are asked again.
    lock(&engine.mirror).pool(&row.pool).unsynced.insert(node.clone());
    let write = |tx: &mut Tx| {
        let revision = tx.get_versioned(&LEDGERS, &node)?.map(|now| now.stamp.modified_rev);
        let now = tx.get(&RESOURCES, &node)?.unwrap_or_default();
        let is_same = |(name, ledger): (&String, &Ledger)| {
            now.plugins.get(name).is_some_and(|state| state.capacity == ledger.capacity)
        };
        let is_current = revision == totals.as_ref().map(|before| before.stamp.modified_rev)
            && ledgers.iter().all(is_same);
        if tx.get(&REALLOCATIONS, key)?.as_ref() != Some(row) || (grants.is_ok() && !is_current) {
            return Ok(());
        }

        let refusal = match &grants {
            Ok(_) => realloc::hold_size(engine, tx, row)?.map(str::to_owned),
            Err(reason) => Some(reason.clone()),
        };
        let grants = grants.clone().ok().filter(|_| refusal.is_none());
        if let Some(DemandRow { demand, .. }) = &held {
            tx.enqueue(&demand.wake.0, &demand.wake.1)?;
            if let Some(reason) = &refusal {
                let data = json!({ "instance": row.id, "node": resources.name, "reason": reason });
                let subject = format!("instance/{}", row.id);
                tx.publish("instance.reallocation.refused", &demand.tenant, subject, &data);
            }
        }
        if grants.is_some() {
            realloc::holdings_changed(tx, row)?;
        }
        Ok(tx.put(
            &REALLOCATIONS,
            key,
            &Row { grants, refusal, misfit: misfit.clone(), ..row.clone() },
        )?)
    };
    cx.commit(write).await.map(drop)
}

/// Checks that the new requests would fit on the node if the allocation were released first.
async fn fits_instead(
    engine: &Engine,
    node: &str,
    ledgers: BTreeMap<String, Ledger>,
    row: &Row,
) -> Result<(), String> {
    for (name, mut ledger) in ledgers {
        let plugin = engine.manager.plugins().get(&name);
        let Some(plugin) = plugin.filter(|_| row.requests.contains_key(&name)) else { continue };
        // Another allocation that holds both sides of its change will keep only one.
        let all = ledger.held.clone();
        ledger.held.retain(|id, _| id != row.id.as_str() && !all.contains_key(&format!("{id}+")));
        engine.sync(plugin, node, &ledger).await?;
    }
    let fits = engine.manager.fits(&[node.to_owned()], &row.requests).await?;
    fits.into_values().try_for_each(|fit| fit.map(drop))
}

/// What each plugin gives for the new requests, or why one does not.
async fn calculate(
    engine: &Engine,
    node: &str,
    mut ledgers: BTreeMap<String, Ledger>,
    held: &DemandRow,
    row: &Row,
) -> Result<BTreeMap<String, Grant>, String> {
    let (before, mut grants) = (request::for_plugins(&held.demand), BTreeMap::new());
    for (name, wanted) in &row.requests {
        let (old, own) = (before.get(name).unwrap_or(&Value::Null), held.grants.get(name));
        if let Some(own) = own.filter(|_| old == wanted) {
            grants.insert(name.clone(), own.clone());
            continue;
        }
        let plugin = engine.manager.plugins().get(name).zip(ledgers.remove(name));
        let (plugin, mut ledger) =
            plugin.ok_or_else(|| format!("plugin {name} does not know the node"))?;
        let more = difference(old, wanted)
            .ok_or_else(|| format!("the request to plugin {name} differs in more than amounts"))?;
        let usage = figures(&engine.sync(plugin, node, &ledger).await?);
        let resource = own.map_or_else(|| json!({}), |own| own.resource.clone());
        let changed = plugin.calculate_realloc(node, &resource, &more).await?;
        realloc::hold_both(&mut ledger.held, row.id.as_str(), changed.workload_resource.clone());
        let after = engine.sync(plugin, node, &ledger).await?;
        let has_grown = |path: &String| usage.get(path) < figures(&after).get(path);
        if let Some(path) = excess(&ledger.capacity, &after).into_iter().find(has_grown) {
            return Err(format!("plugin {name} would exceed the capacity of {path}"));
        }
        let grant = Grant { resource: changed.workload_resource, engine: changed.engine_params };
        grants.insert(name.clone(), grant);
    }
    Ok(grants)
}
