//! What the workloads module calls.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{NodeId, Result, SecretRef};
use palisade_state::{Tx, View};
use palisade_workloads::{
    directory::Discovery,
    spec::{RequiresEntry, WorkloadSpec},
};

use crate::{
    NODES_KIND,
    credentials::{secret_of, workloads},
    publish,
    records::{
        ASSIGNMENTS, BINDINGS, BY_PROVISION, DECLARATIONS, PINS, SERVICES, bindings_of,
        is_involved, scoped,
    },
    some_of, wake,
};

/// Refusals in one workload's status.
const REFUSALS_MAX: usize = 8;

pub(crate) struct Hooks;

impl Discovery for Hooks {
    fn workload_changed(&self, tx: &mut Tx, tenant: &str, name: &str, related: bool) -> Result<()> {
        let (key, view) = (scoped(tenant, name), tx.view());
        if related
            || view.row(SERVICES.name(), key.as_bytes()).is_some()
            || wake::has_interest(view, &key)
        {
            tx.enqueue(publish::KIND, &key)?;
        }
        if workloads::is_party(tx.view(), &key) {
            tx.enqueue(workloads::KIND, &key)?;
        }
        Ok(())
    }

    fn node_changed(&self, tx: &mut Tx, node: &NodeId, related: bool) -> Result<()> {
        let view = tx.view();
        if related
            || is_involved(view, node)
            || view.count(ASSIGNMENTS.name()) + view.count(PINS.name()) > 0
        {
            tx.enqueue(NODES_KIND, node.as_str())?;
        }
        Ok(())
    }

    fn unresolved(&self, view: &View, tenant: &str, name: &str) -> Result<Vec<String>> {
        let rows = BINDINGS.with_prefix(view, bindings_of(tenant, name).as_bytes())?;
        let mut refusals = BTreeSet::new();
        let mut providers: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for binding in rows.into_iter().map(|row| row.1.value).filter(|one| one.node.is_some()) {
            refusals.insert(match binding.credential && binding.provider.is_none() {
                true => format!("waiting for a credential: {}", binding.refusal),
                false => binding.refusal,
            });
            let provider = binding.provider.map(|provider| provider.to_string());
            providers.entry(binding.provision).or_default().extend(provider);
        }
        let split = providers.into_iter().filter(|(_, all)| all.len() > 1).map(|(name, all)| {
            let all = some_of(&Vec::from_iter(all), ", ");
            format!(
                "its instances use different providers of {name} ({all}), because pins apply to one node; \
                 choose one for all with `requires: [{{name: {name}, from: WORKLOAD}}]`"
            )
        });
        let all = split.chain(workloads::awaited(view, tenant, name)?).chain(refusals);
        Ok(all.filter(|text| !text.is_empty()).take(REFUSALS_MAX).collect())
    }

    fn provider(
        &self,
        view: &View,
        node: &NodeId,
        spec: &WorkloadSpec,
        requirement: &str,
    ) -> Result<Option<String>> {
        let key = format!("{}{requirement}/{node}", bindings_of(&spec.tenant, &spec.name));
        if let Some(provider) = BINDINGS.get(view, &key)?.and_then(|row| row.value.provider) {
            return Ok(provider.node.is_none().then_some(provider.name));
        }
        // An instance has no binding just before it starts, and while it stops.
        let mut all = SERVICES.by_index(view, BY_PROVISION, &scoped(&spec.tenant, requirement))?;
        Ok(all.pop().filter(|_| all.is_empty()).map(|(_, row)| row.value.name))
    }

    fn credential(
        &self,
        view: &View,
        spec: &WorkloadSpec,
        requirement: &RequiresEntry,
    ) -> Result<Option<(String, SecretRef)>> {
        let id = workloads::usable(view, &spec.tenant, &spec.name, requirement)?;
        Ok(id.map(|id| (id.clone(), SecretRef { secret: secret_of(&id) })))
    }

    fn reserved_bytes(&self, view: &View, node: &NodeId) -> usize {
        view.row(DECLARATIONS.name(), node.as_str().as_bytes()).map_or(0, |row| row.value().len())
    }
}
