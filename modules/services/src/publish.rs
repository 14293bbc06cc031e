//! The reconciler that keeps a workload's service row current.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use palisade_contract::{Context, NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_inventory::NodeQuestions;
use palisade_state::{Tx, View};
use palisade_workloads::{
    directory::{PublishedWorkload, WorkloadDirectory},
    network,
};

use crate::{
    digest,
    records::{BINDINGS, Listed, SERVICES, ServiceRow, bindings_of, scoped},
    size, wake,
};

/// Its keys are `<tenant>/<workload>`.
pub(crate) const KIND: &str = "services.publish";

/// Endpoints in a service's row at most, by count and by size.
const ENDPOINTS_MAX: usize = 1000;
const ENDPOINT_BYTES_MAX: usize = 256 * 1024;

/// Every listed instance of a workload, by name.
pub(crate) fn endpoints(
    cx: &Context,
    view: &View,
    workload: &PublishedWorkload,
) -> Result<Vec<Listed>> {
    Ok(first_endpoints(cx, view, workload, usize::MAX)?.0)
}

/// The first `most` listed instances by name, and how many there are in all. Only their nodes are read.
fn first_endpoints(
    cx: &Context,
    view: &View,
    workload: &PublishedWorkload,
    most: usize,
) -> Result<(Vec<Listed>, usize)> {
    let nodes = cx.ports.nodes.get()?;
    let mut members: Vec<_> = workload.members.iter().filter(|member| member.is_listed).collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let mut members = members.into_iter();
    let mut addresses: BTreeMap<&NodeId, String> = BTreeMap::new();
    let mut listed = Vec::new();
    while listed.len() < most
        && let Some(member) = members.next()
    {
        if !addresses.contains_key(&member.node) {
            let node = nodes.find(view, member.node.as_str())?;
            let node = node.filter(NodeQuestions::is_presumed_running);
            addresses.insert(&member.node, node.map(|one| one.facts.address).unwrap_or_default());
        }
        let mut address = addresses.get(&member.node).filter(|text| !text.is_empty()).cloned();
        if address.is_some() && member.network_ports.is_some() {
            address =
                network::address(cx, view, &member.node, &member.id)?.map(|ip| ip.to_string());
        }
        listed.extend(address.map(|address| Listed {
            instance: member.name.clone(),
            node: member.node.clone(),
            address,
            cluster_network: member.network_ports.is_some(),
            ports: member.network_ports.as_ref().unwrap_or(&member.ports).clone(),
        }));
    }
    let all = listed.len() + members.len();
    Ok((listed, all))
}

fn nodes_of(workload: &PublishedWorkload) -> Vec<NodeId> {
    let nodes: BTreeSet<&NodeId> = workload.members.iter().map(|member| &member.node).collect();
    nodes.into_iter().cloned().collect()
}

fn row(cx: &Context, view: &View, workload: &PublishedWorkload) -> Result<ServiceRow> {
    let spec = &workload.spec;
    let (mut endpoints, listed) = first_endpoints(cx, view, workload, ENDPOINTS_MAX)?;
    while size(&endpoints)? > ENDPOINT_BYTES_MAX {
        endpoints.truncate(endpoints.len() / 2);
    }
    let usual = |port: &palisade_workloads::spec::PortEntry| port.container_port.or(port.port);
    Ok(ServiceRow {
        tenant: spec.tenant.clone(),
        name: spec.name.clone(),
        provides: spec.provisions(),
        contributes: spec.contributes.clone(),
        ports: (spec.ports.iter().filter(|one| one.protocol.is_tcp() && !one.is_on_loopback()))
            .map(|one| (one.name.clone(), usual(one).unwrap_or(0)))
            .collect(),
        endpoints,
        listed,
        placement: digest(&nodes_of(workload))?,
        cluster_network: network::has_service(cx, view, &spec.tenant, &spec.name)?,
    })
}

/// The workload of a key, if it has ports or relations or is required.
fn wanted(cx: &Context, view: &View, key: &str) -> Result<Option<PublishedWorkload>> {
    let (tenant, name) = key.split_once('/').unwrap_or_default();
    let found = cx.service::<dyn WorkloadDirectory>()?.workload(view, tenant, name)?;
    Ok(found.filter(|one| one.spec.is_related() || wake::has_interest(view, key)))
}

fn converge(cx: &Context, tx: &mut Tx, key: &String) -> Result<()> {
    let view = tx.view().clone();
    let before = tx.get(&SERVICES, key)?;
    let workload = wanted(cx, &view, key)?;
    if workload.as_ref().is_some_and(|one| one.spec.credential_requirements().next().is_some()) {
        tx.enqueue(crate::credentials::workloads::KIND, key)?;
    }
    let after = workload.map(|one| row(cx, &view, &one)).transpose()?;
    if after.is_none() {
        // Each node removes its own bindings.
        let (tenant, name) = key.split_once('/').unwrap_or_default();
        for (key, row) in BINDINGS.with_prefix(&view, bindings_of(tenant, name).as_bytes())? {
            if row.value.node.is_none() {
                tx.delete(&BINDINGS, &key)?;
            }
        }
    }
    if before == after {
        return Ok(());
    }
    match &after {
        Some(row) => tx.put(&SERVICES, key, row)?,
        None => tx.delete(&SERVICES, key)?,
    }
    let mut topics = BTreeSet::new();
    for row in before.iter().chain(&after) {
        topics.extend(row.provides.iter().map(|name| scoped(&row.tenant, name)));
        let contributed = row.contributes.keys();
        topics.extend(contributed.map(|name| wake::contributions_topic(&row.tenant, name)));
    }
    let only_endpoints = before.zip(after).is_some_and(|(before, after)| {
        before.provides == after.provides && before.contributes == after.contributes
    });
    wake::now(tx, &Vec::from_iter(topics), only_endpoints)
}

pub(crate) struct Publish;

impl Reconciler for Publish {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let rows = view.rows(SERVICES.name(), &[], None);
        Ok(rows.map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let (view, key) = (cx.view(), key.to_owned());
            // Running instances may just have become a service, and their nodes do not follow it yet.
            if view.row(SERVICES.name(), key.as_bytes()).is_none()
                && let Some(workload) = wanted(&cx.context, &view, &key)?
                && workload.spec.is_related()
            {
                wake::all(cx, &nodes_of(&workload)).await?;
            }
            cx.finish(|tx| converge(&cx.context, tx, &key)).await?;
            Ok(Run::Done)
        })
    }
}
