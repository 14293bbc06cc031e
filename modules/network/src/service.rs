//! The reconciler that gives a workload its virtual address and its names.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use palisade_contract::{Context, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_state::{Tx, View};
use palisade_workloads::{
    directory::endpoints_changed,
    network,
    spec::{NetworkId, WorkloadSpec},
};

use crate::{
    reclaim::{self, Holders},
    records::{
        self, BY_ADDRESS, BY_TOPIC, Definition, NETWORK, ONLY, SERVICE, SERVICES, SETTINGS,
        ServiceRow, is_free, split_key,
    },
    topics::{self, counterparts_of},
};

/// Its keys are `<tenant>/<workload>`.
pub(crate) const KIND: &str = "network.services";

/// The topic of a network of a spec's tenant.
pub(crate) fn network_topic(spec: &WorkloadSpec, network: &NetworkId) -> String {
    format!("{NETWORK}{}/{}/{}", spec.tenant, network.app, network.key)
}

/// What Compose calls the network of a topic, in lower case.
pub(crate) fn network_name(topic: &str) -> String {
    let (_tenant, own) = split_key(topic);
    let (app, key) = split_key(own);
    NetworkId { app: app.to_owned(), key: key.to_owned() }.to_string().to_ascii_lowercase()
}

/// The topics of the networks that a spec is on only by their `name`.
pub(crate) fn joined_topics(spec: &WorkloadSpec) -> BTreeSet<String> {
    let own = spec.memberships().keys().map(|key| spec.own_network(key)).collect();
    spec.network_ids().difference(&own).map(|network| network_topic(spec, network)).collect()
}

pub(crate) fn definition(spec: &WorkloadSpec) -> Definition {
    let own = spec.app.as_ref().map_or(&spec.name, |app| &app.service);
    let mut names: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (key, entry) in spec.memberships() {
        let shared = if entry.unlisted { Vec::new() } else { NetworkId::named(&entry.name) };
        for network in shared.into_iter().chain([spec.own_network(&key)]) {
            let known = entry.aliases.iter().chain([own]).map(|name| name.to_ascii_lowercase());
            names.entry(network_topic(spec, &network)).or_default().extend(known);
        }
    }
    Definition {
        names,
        joined: joined_topics(spec),
        internal: spec.is_internal(),
        routed: spec.routes.iter().map(|route| spec.port_of(route).to_owned()).collect(),
        contributes: spec.contributes.keys().cloned().collect(),
        // A Compose service is reachable as soon as it has started.
        serves_unhealthy: spec.app.is_some() || spec.discovery.include_unhealthy,
    }
}

/// The topics of the members that may know a service.
fn audience(key: &str, row: &ServiceRow) -> BTreeSet<String> {
    counterparts_of(row.topics().iter().chain([&format!("{SERVICE}{key}")]))
}

/// Returns when to check again, if it waits for something.
fn converge(cx: &Context, tx: &mut Tx, key: &String) -> Result<Option<u64>> {
    let (view, (tenant, name)) = (tx.view().clone(), split_key(key));
    let settings = tx.get(&SETTINGS, &ONLY.to_owned())?;
    let spec = network::newest_spec(&view, tenant, name)?.filter(WorkloadSpec::is_on_network);
    let (before, now_ms) = (tx.get(&SERVICES, key)?, view.clock().now_ms);
    let mut row = before.clone().unwrap_or_default();
    match spec {
        Some(spec) => {
            (row.definition, row.is_leaving, row.ended_ms) = (definition(&spec), false, None);
            row.address = row.address.or_else(|| {
                let mut all = settings.as_ref()?.layout.virtual_addresses(key);
                all.find(|address| is_free(tx, &SERVICES, BY_ADDRESS, &address.to_string()))
            });
        }
        None if before.is_none() => return Ok(None),
        None => {
            let has_members =
                !topics::nodes_in(&view, BY_TOPIC, &format!("{SERVICE}{key}")).is_empty();
            row.is_leaving = true;
            row.ended_ms = (!has_members).then(|| row.ended_ms.unwrap_or(now_ms));
        }
    }
    if let Some(ended_ms) = row.ended_ms
        && Holders::new(cx, &view).have_forgotten(&audience(key, &row), 0, ended_ms)?
    {
        tx.delete(&SERVICES, key)?;
        return Ok(None);
    }
    let waits = row.is_leaving || row.address.is_none();
    let next_ms = waits.then(|| reclaim::delay_ms(now_ms, row.ended_ms.unwrap_or(now_ms)));
    if before.as_ref() == Some(&row) {
        return Ok(next_ms);
    }
    tx.put(&SERVICES, key, &row)?;
    if before.as_ref().and_then(ServiceRow::live_address) != row.live_address() {
        endpoints_changed(cx, tx, tenant, name)?;
    }
    for topic in before.iter().chain([&row]).flat_map(|row| audience(key, row)) {
        topics::wake_members(tx, &topic)?;
    }
    Ok(next_ms)
}

pub(crate) struct Services;

impl Reconciler for Services {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(records::keys(view, SERVICES.name()))
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        Ok(converge(cx, &mut trial, &key.to_owned())?.is_none() && trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(reclaim::run_until_done(cx, |tx| converge(&cx.context, tx, &key.to_owned())))
    }
}
