//! What the workloads module calls.

use std::net::Ipv4Addr;

use palisade_contract::{Context, InstanceId, NodeId, Result};
use palisade_state::{Tx, View};
use palisade_workloads::{
    network::{Network, NetworkFault},
    spec::WorkloadSpec,
};

use crate::{
    node,
    records::{MEMBERS, NODES, REPORTS, SERVICES, SETTINGS, get, member_key, scoped},
    service,
};

pub(crate) struct Hooks;

impl Network for Hooks {
    fn is_enabled(&self, view: &View) -> bool {
        view.count(SETTINGS.name()) > 0
    }

    fn address(&self, view: &View, node: &NodeId, id: &InstanceId) -> Result<Option<Ipv4Addr>> {
        let member = get(&MEMBERS, view, &member_key(node, id.as_str()))?;
        Ok(member.filter(|member| member.ended_ms.is_none()).and_then(|member| member.address))
    }

    fn has_service(&self, view: &View, tenant: &str, name: &str) -> Result<bool> {
        let row = get(&SERVICES, view, &scoped(tenant, name))?;
        Ok(row.is_some_and(|row| row.live_address().is_some()))
    }

    fn fault(
        &self,
        cx: &Context,
        view: &View,
        spec: &WorkloadSpec,
    ) -> Result<Option<NetworkFault>> {
        crate::fault::of(cx, view, spec)
    }

    fn workload_changed(&self, tx: &mut Tx, spec: &WorkloadSpec, is_removed: bool) -> Result<()> {
        let (key, view) = (scoped(&spec.tenant, &spec.name), tx.view());
        let wanted = (spec.is_on_network() && !is_removed).then(|| service::definition(spec));
        let stored = get(&SERVICES, view, &key)?.filter(|row| !row.is_leaving);
        // A run that is under way may have read an earlier spec.
        if stored.map(|row| row.definition) != wanted || view.work(service::KIND, &key).is_some() {
            tx.enqueue(service::KIND, &key)?;
        }
        Ok(())
    }

    fn instance_changed(&self, tx: &mut Tx, node: &NodeId, id: &InstanceId) -> Result<()> {
        let view = tx.view();
        // A run that is under way may be about to create the member.
        if view.row(MEMBERS.name(), member_key(node, id.as_str()).as_bytes()).is_some()
            || view.work(node::KIND, node.as_str()).is_some()
        {
            tx.enqueue(node::KIND, node.as_str())?;
        }
        Ok(())
    }

    fn node_changed(&self, tx: &mut Tx, node: &NodeId, needs_rules: bool) -> Result<()> {
        let view = tx.view();
        if needs_rules
            || self.is_enabled(view)
            || view.count(MEMBERS.name()) > 0
            || view.row(NODES.name(), node.as_str().as_bytes()).is_some()
            || view.row(REPORTS.name(), node.as_str().as_bytes()).is_some()
        {
            tx.enqueue(node::KIND, node.as_str())?;
        }
        Ok(())
    }
}
