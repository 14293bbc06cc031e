//! Resolves the relations of the workloads on one node.

use std::collections::BTreeMap;

use palisade_contract::Result;
use palisade_node_config::{Consumer, Link, Plan};
use palisade_workloads::{
    apps::access::is_in_isolated_app,
    directory::ResidentGroup,
    network,
    spec::{Requirement, WorkloadSpec},
};

use crate::{
    documents,
    reader::Reader,
    records::{BINDINGS, BY_PROVISION, Binding, Provider, SERVICES, scoped},
};

/// The workloads' share of a node's plan, and how it came about.
#[derive(Default)]
pub(crate) struct Consumers {
    pub plan: Plan,
    pub bindings: BTreeMap<String, Binding>,
    /// The rows without a node, which remember each workload's sole provider.
    pub defaults: BTreeMap<String, Binding>,
}

pub(crate) fn resolve(reader: &mut Reader, residents: &[ResidentGroup]) -> Result<Consumers> {
    let mut all = Consumers::default();
    for resident in residents.iter().filter(|one| one.spec.is_related()) {
        let (spec, own) = (&resident.spec, Provider::workload(&resident.spec.name));
        let own_key = all.add_service(reader, &spec.tenant, &spec.name, &own)?;
        if !spec.has_relations() {
            continue;
        }
        let mut consumer = Consumer { tenant: spec.tenant.clone(), ..Consumer::default() };
        if let Some(app) = &spec.app {
            // Among local addresses, a node's address would lead to whatever publishes that port there.
            let local = spec.requirements().iter().any(|one| one.local);
            consumer.links.insert(app.service.clone(), Link { service: own_key.clone(), local });
        }
        consumer.links.insert(spec.name.clone(), Link { service: own_key, local: false });
        for requirement in spec.requirements() {
            all.link(reader, spec, &requirement, &mut consumer)?;
        }
        for (provision, path) in &spec.receives {
            let received = reader.contributions(&spec.tenant, provision, &own)?;
            consumer.files.files.insert(path.clone(), documents::contributions(received));
        }
        if let Some(reload) = &spec.reload {
            consumer.files.reload_command.clone_from(&reload.command);
            consumer.files.reload_signal.clone_from(&reload.signal);
        }
        all.plan.instances.extend(resident.instances.iter().map(|id| (id.key(), consumer.clone())));
    }
    Ok(all)
}

/// Whether a requirement needs a local address. Only the node's router crosses between the cluster network and node ports
/// for an instance that cannot itself.
fn is_local(
    reader: &mut Reader,
    spec: &WorkloadSpec,
    requirement: &Requirement,
    provider: Option<&Provider>,
) -> Result<bool> {
    let workload = provider.filter(|provider| provider.node.is_none());
    let row = workload.map(|one| reader.service(&spec.tenant, &one.name)).transpose()?.flatten();
    Ok(match (spec.is_on_network(), row.is_some_and(|row| row.cluster_network)) {
        (true, true) => false,
        (false, true) => true,
        (false, false) => requirement.local,
        (true, false) => {
            requirement.local
                || spec.is_internal()
                || network::is_isolated(reader.cx, reader.view, &spec.tenant)?
                || is_in_isolated_app(reader.cx, reader.view, spec)?
        }
    })
}

/// The services of an app start one after another, so it is no fault that a later one is missing. It is worth a word only
/// if the consumer cannot start without it, or if it was there before.
fn excuse_undeployed(reader: &Reader, spec: &WorkloadSpec, binding: &mut Binding) -> Result<()> {
    let Some(app) = spec.app.as_ref().filter(|_| !binding.refusal.is_empty()) else {
        return Ok(());
    };
    let provision = &binding.provision;
    if !app.links.values().any(|own| own == provision)
        || !SERVICES
            .by_index(reader.view, BY_PROVISION, &scoped(&spec.tenant, provision))?
            .is_empty()
    {
        return Ok(());
    }

    let needs_credential = spec.credential_requirements().any(|entry| entry.name == *provision);
    binding.refusal = if needs_credential || binding.provider.is_some() {
        format!("{provision} is not deployed; `palisade up` deploys it")
    } else {
        String::new()
    };
    Ok(())
}

impl Consumers {
    /// Adds a provider to the plan, and returns its key there.
    fn add_service(
        &mut self,
        reader: &mut Reader,
        tenant: &str,
        provision: &str,
        provider: &Provider,
    ) -> Result<String> {
        let key = match provider.node {
            // No workload can have this name.
            Some(_) => format!("{provision}@{}.", provider.node_name),
            None => format!("{}.{tenant}", provider.name),
        };
        if let Some(service) = reader.endpoints(tenant, provision, provider)? {
            self.plan.services.insert(key.clone(), service);
        }
        Ok(key)
    }

    fn link(
        &mut self,
        reader: &mut Reader,
        spec: &WorkloadSpec,
        requirement: &Requirement,
        consumer: &mut Consumer,
    ) -> Result<()> {
        let name = &requirement.name;
        let mut binding = self.bind(reader, spec, requirement)?;
        excuse_undeployed(reader, spec, &mut binding)?;
        let service = match &binding.provider {
            Some(provider) => self.add_service(reader, &spec.tenant, name, provider)?,
            None => String::new(),
        };
        let names = spec.link_names(name);
        if let Some((path, name)) = requirement.file.as_ref().zip(names.first()) {
            let endpoints = self.plan.services.get(&service).map(|one| one.endpoints.as_slice());
            let file = documents::endpoints(name, endpoints.unwrap_or_default());
            consumer.files.files.insert(path.clone(), file);
        }
        let local = is_local(reader, spec, requirement, binding.provider.as_ref())?;
        let link = Link { service, local };
        consumer.links.extend(names.into_iter().map(|name| (name.to_owned(), link.clone())));
        self.bindings.insert(binding.key(), binding);
        Ok(())
    }

    fn bind(
        &mut self,
        reader: &mut Reader,
        spec: &WorkloadSpec,
        wanted: &Requirement,
    ) -> Result<Binding> {
        let (tenant, name) = (&spec.tenant, &wanted.name);
        let mut default = Binding {
            tenant: tenant.clone(),
            consumer: format!("workload/{}", spec.name),
            provision: name.clone(),
            ..Binding::default()
        };
        let mut binding = Binding {
            node: Some(reader.node.id.clone()),
            node_name: reader.node.name.clone(),
            credential: spec
                .credential_requirements()
                .any(|one| one.name == *name && one.from.is_none()),
            contribution: spec.contributes.contains_key(name).then(Default::default),
            ..default.clone()
        };
        if let Some(from) = &wanted.from {
            reader.note(scoped(tenant, from));
            binding.pinned = true;
            match reader.service(tenant, from)?.filter(|row| row.provides.contains(name)) {
                Some(_) => binding.provider = Some(Provider::workload(from)),
                None => {
                    binding.refusal = format!(
                        "{name} is required from workload {from}, which does not provide it; \
                         apply it with `provides: [{name}]`, or change `from`"
                    );
                }
            }
            return Ok(binding);
        }
        let choice = reader.choice(tenant, name)?;
        binding.pinned = choice.pinned;
        match choice.provider {
            Ok(provider) => {
                binding.provider = Some(provider.clone());
                if !choice.pinned {
                    default.provider = Some(provider);
                    self.defaults.insert(default.key(), default);
                }
            }
            // `SVC-1`
            Err(refusal) => {
                let stored = |row: &Binding| -> Result<Option<Provider>> {
                    Ok(BINDINGS.get(reader.view, &row.key())?.and_then(|row| row.value.provider))
                };
                binding.provider = match stored(&binding)? {
                    None if !choice.pinned => stored(&default)?,
                    last => last,
                };
                binding.refusal = refusal;
            }
        }
        Ok(binding)
    }
}
