//! What the workloads module calls.

use palisade_contract::{Context, InstanceId, NodeId, Result, node::Node};
use palisade_state::{Tx, View};
use palisade_workloads::{
    routing::{Reachability, RouteStatus, Routing},
    spec::WorkloadSpec,
};

use crate::{
    backends,
    holding::{self, Drain},
    members, owners, reach,
    records::{BACKENDS, BY_NODE, REPORTS, RouteRow, SettingsRow, get, scoped},
    status::Reader,
};

pub(crate) struct Hooks;

/// Whether an address or network is IPv6 or loopback, from which no container on the cluster network connects.
fn excludes_containers(proxy: &str) -> bool {
    let (address, prefix) = proxy.split_once('/').unwrap_or((proxy, "32"));
    address.contains(':')
        || address.starts_with("127.") && prefix.parse().is_ok_and(|bits: u8| bits >= 8)
}

impl Routing for Hooks {
    fn admit(&self, cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
        crate::shares::admit_routes(cx, tx, spec)?;
        crate::rules::admit(cx, tx, spec)?;
        tx.enqueue(backends::KIND, &scoped(&spec.tenant, &spec.name))?;
        owners::admit(tx, spec)
    }

    fn admit_removal(
        &self,
        cx: &Context,
        tx: &mut Tx,
        before: &[&WorkloadSpec],
        after: &[&WorkloadSpec],
    ) -> Result<()> {
        palisade_workloads::harms::rehearse(cx, tx.view(), before, after)
    }

    fn request_protections(
        &self,
        tx: &mut Tx,
        before: Option<&WorkloadSpec>,
        after: Option<&WorkloadSpec>,
    ) -> Result<()> {
        crate::protections::request(tx, before, after)
    }

    fn keep_protections(
        &self,
        tx: &mut Tx,
        newest: &[WorkloadSpec],
        earlier: &mut [WorkloadSpec],
    ) -> Result<()> {
        crate::protections::earlier::keep(tx, newest, earlier)
    }

    fn warnings(&self, view: &View, specs: &[&WorkloadSpec]) -> Result<Vec<String>> {
        owners::wildcard_warnings(view, specs)
    }

    fn reachability(
        &self,
        cx: &Context,
        view: &View,
        spec: &WorkloadSpec,
    ) -> Result<Option<Reachability>> {
        reach::of_workload(cx, view, spec)
    }

    fn holds(&self, tx: &mut Tx, spec: &WorkloadSpec, address: &str) -> Result<bool> {
        Ok(owners::held(tx, spec, address)?.is_some())
    }

    fn offer(&self, tx: &mut Tx, spec: &WorkloadSpec, address: &str, to: &str) -> Result<()> {
        let Some(old) = owners::held(tx, spec, address)? else { return Ok(()) };
        owners::write(tx, Some(&old), Some(&RouteRow { successor: to.to_owned(), ..old.clone() }))
    }

    fn interrupt(
        &self,
        cx: &Context,
        tx: &mut Tx,
        spec: &WorkloadSpec,
        version: u64,
    ) -> Result<bool> {
        Ok(match holding::interrupt(tx, spec, version)? {
            Drain::Requested => false,
            Drain::Published => !self.is_draining(cx, tx.view(), spec)?,
            Drain::Over => true,
        })
    }

    fn end_interruption(&self, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
        holding::end_interruption(tx, spec)
    }

    fn is_draining(&self, cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<bool> {
        let key = scoped(&spec.tenant, &spec.name);
        let draining = get(&BACKENDS, view, &key)?.unwrap_or_default().backend.draining;
        Ok(!draining.is_empty()
            && members::active(cx, view)?.iter().any(|(_, report)| {
                report.listening
                    && !report.drained.get(&key).is_some_and(|drained| draining.is_subset(drained))
            }))
    }

    fn workload_changed(
        &self,
        tx: &mut Tx,
        tenant: &str,
        name: &str,
        has_routes: bool,
    ) -> Result<()> {
        let (key, view) = (scoped(tenant, name), tx.view());
        // Routes may be reserved before the workload has a row.
        let is_known = view.row(BACKENDS.name(), key.as_bytes()).is_some()
            || view.work(backends::KIND, &key).is_some();
        if has_routes || is_known {
            tx.enqueue(backends::KIND, &key)?;
        }
        Ok(())
    }

    fn node_changed(&self, cx: &Context, tx: &mut Tx, id: &NodeId) -> Result<()> {
        let view = tx.view().clone();
        if view.count(BACKENDS.name()) + view.count(REPORTS.name()) == 0 {
            return Ok(());
        }

        let node = cx.ports.nodes.get()?.find(&view, id.as_str())?;
        let settings = SettingsRow::read(&view)?;
        if let Some(report) = get(&REPORTS, &view, id.as_str())? {
            // It may have stopped being an ingress node, or its address may have changed.
            let wanted = match &node {
                Some(node) => members::settings_of(&view, &settings, node)?,
                None => None,
            };
            if wanted != Some(report.settings) {
                members::refresh(tx, &settings, id, node.as_ref())?;
            }
            crate::addresses::wake(tx)?;
        }

        let Some(node) = node else { return Ok(()) };
        for (key, row) in BACKENDS.by_index(&view, BY_NODE, id.as_str())? {
            if row.value.addresses.get(id) != Some(&node.facts.address) {
                tx.enqueue(backends::KIND, &key)?;
            }
        }
        Ok(())
    }

    fn is_ingress(&self, view: &View, node: &Node) -> Result<bool> {
        Ok(members::selects(&SettingsRow::read(view)?, node))
    }

    fn listener(&self, view: &View, node: &Node) -> Result<Option<(String, [u16; 2])>> {
        let settings = members::settings_of(view, &SettingsRow::read(view)?, node)?;
        // This opens the ingress to isolated containers. NAT decides which address they arrive from, so it stays closed
        // while that could be a trusted proxy's.
        let settings = settings.filter(|settings| {
            let mut trusted = settings.trusted_proxies.iter().chain(&settings.proxy_protocol);
            trusted.all(|proxy| excludes_containers(proxy))
        });
        Ok(settings.map(|settings| (settings.address, [settings.http_port, settings.https_port])))
    }

    fn active_nodes(&self, cx: &Context, view: &View) -> Result<Vec<Node>> {
        Ok(members::active(cx, view)?.into_iter().map(|(node, _)| Node::clone(&node)).collect())
    }

    fn is_drained(
        &self,
        cx: &Context,
        view: &View,
        spec: &WorkloadSpec,
        id: &InstanceId,
    ) -> Result<bool> {
        let key = scoped(&spec.tenant, &spec.name);
        Ok(members::active(cx, view)?.iter().all(|(_, report)| {
            report.drained.get(&key).is_some_and(|drained| drained.contains(id.as_str()))
        }))
    }

    fn status(&self, cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<Vec<RouteStatus>> {
        let reader = Reader::new(cx, view)?;
        let status = |route| {
            let mut status = reader.route(&spec.tenant, &spec.name, route)?;
            if let Some(why) = owners::explain(view, spec, route)? {
                status = RouteStatus::default();
                status.url = reader.url(route);
                status.problem = why;
            }
            Ok(status)
        };
        spec.routes.iter().map(status).collect()
    }
}
