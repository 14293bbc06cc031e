//! The plan in force, indexed for lookups.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
};

use palisade_history_wire::TENANT_LABEL;
use palisade_node_config::{Consumer, Files, Plan, Service};
use palisade_proto::agent::{InstanceSpec, NodeSpec};

use super::hash;

/// An instance that has an entry in the plan.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) consumer: Consumer,
    pub(super) name: String,
    pub(super) workload: String,
    pub(super) driver: String,
    pub(super) is_container: bool,
    /// Its tenant's own user, if the tenant is isolated.
    pub(super) user: Option<u32>,
    /// It has a network of its own.
    pub(super) is_bridged: bool,
    /// The address of each local link. If it is bridged, only the last byte counts.
    pub(super) addresses: BTreeMap<String, Ipv4Addr>,
}

#[derive(Debug, Default)]
pub(super) struct View {
    /// False until the first plan.
    pub(super) is_known: bool,
    pub(super) services: BTreeMap<String, Arc<Service>>,
    /// The keys of `services` by tenant and workload.
    pub(super) names: BTreeMap<String, BTreeMap<String, String>>,
    pub(super) members: BTreeMap<String, Arc<Member>>,
    pub(super) bundles: BTreeMap<String, Files>,
    /// The instances that are wanted or still on the node.
    pub(super) present: BTreeSet<String>,
    /// The ports that the node's instances listen on, and the tenants that each instance may belong to.
    pub(super) ports: BTreeMap<u32, BTreeSet<String>>,
    /// The resolvers of the containers that have their own, by instance id.
    pub(super) upstreams: BTreeMap<String, Vec<SocketAddr>>,
    /// The users of isolated tenants' processes, by instance id.
    pub(super) isolated_users: BTreeMap<String, u32>,
    /// The tenants of the instances in the node's own network, by instance id.
    pub(super) tenants_on_node: BTreeMap<String, String>,
}

impl View {
    pub(super) fn new(
        mut plan: Plan,
        spec: &NodeSpec,
        present: BTreeSet<String>,
        old: &Self,
        data_dir: &Path,
    ) -> Self {
        let mut view = Self { is_known: true, bundles: plan.bundles, present, ..Self::default() };
        for (key, service) in plan.services {
            // What a bundle provides has a longer key, and is found only through links.
            if let [workload] | [workload, _] = key.split('.').collect::<Vec<_>>()[..] {
                let of_tenant = view.names.entry(service.tenant.clone()).or_default();
                of_tenant.insert(workload.to_owned(), key.clone());
            }
            view.services.insert(key, Arc::new(service));
        }
        let mut leaving = view.present.clone();
        for instance in &spec.instances {
            leaving.remove(&instance.id);
            view.upstreams.extend(upstreams_of(instance).map(|all| (instance.id.clone(), all)));
            let user = crate::driver::isolated_uid(&instance.user)
                .filter(|_| instance.container.is_none());
            view.isolated_users.extend(user.map(|user| (instance.id.clone(), user)));
            if let Some(tenant) = instance.labels.get(TENANT_LABEL)
                && instance.container.as_ref().is_none_or(|container| container.host_network)
            {
                view.tenants_on_node.insert(instance.id.clone(), tenant.clone());
            }
            for port in &instance.ports {
                let known = plan.instances.get(&instance.id).map(|one| [one.tenant.clone()].into());
                let tenants = known.unwrap_or_else(|| view.tenants_of(instance, port.port));
                view.ports.insert(port.port, tenants);
            }
            if let Some(consumer) = plan.instances.remove(&instance.id) {
                let member = Member::new(consumer, instance, data_dir);
                view.members.insert(instance.id.clone(), Arc::new(member));
            }
        }
        let stopping = old.isolated_users.iter().filter(|(id, _)| leaving.contains(*id));
        view.isolated_users.extend(stopping.map(|(id, user)| (id.clone(), *user)));
        let stopping = old.tenants_on_node.iter().filter(|(id, _)| leaving.contains(*id));
        view.tenants_on_node.extend(stopping.map(|(id, tenant)| (id.clone(), tenant.clone())));
        // An instance that is stopping keeps its links, to finish its work.
        for (id, member) in old.members.iter().filter(|(id, _)| leaving.contains(*id)) {
            for link in member.consumer.links.values() {
                if let Some(service) = old.services.get(&link.service) {
                    view.services.entry(link.service.clone()).or_insert_with(|| service.clone());
                }
            }
            view.members.insert(id.clone(), member.clone());
        }
        view
    }

    /// An instance's spec has no tenant. So it is that of the service that lists the instance, or else one of those
    /// that have a service of this name.
    fn tenants_of(&self, instance: &InstanceSpec, port: u32) -> BTreeSet<String> {
        let keys = self.names.values().filter_map(|names| names.get(&instance.workload));
        let lists_it = |service: &&Arc<Service>| {
            let mut named = service.endpoints.iter().filter(|one| one.instance == instance.name);
            named.any(|one| one.ports.values().any(|number| u32::from(*number) == port))
        };
        let (listing, others): (Vec<_>, Vec<_>) =
            keys.filter_map(|key| self.services.get(key)).partition(lists_it);
        let found = if listing.is_empty() { others } else { listing };
        found.into_iter().map(|service| service.tenant.clone()).collect()
    }

    /// The service behind a member's link.
    pub(super) fn linked(&self, member: &Member, link: &str) -> Option<&Arc<Service>> {
        self.services.get(&member.consumer.links.get(link)?.service)
    }
}

/// The router asks from the node, so it must not do that for an isolated tenant, or at the container's loopback address.
fn upstreams_of(spec: &InstanceSpec) -> Option<Vec<SocketAddr>> {
    let servers =
        crate::driver::settings::of(spec).host.dns.into_iter().filter(|one| !one.is_loopback());
    let servers: Vec<_> = servers.map(|server| SocketAddr::new(server, 53)).collect();
    Some(servers).filter(|all| !all.is_empty() && crate::driver::isolated_uid(&spec.user).is_none())
}

impl Member {
    fn new(consumer: Consumer, spec: &InstanceSpec, data_dir: &Path) -> Self {
        let is_bridged = spec.container.as_ref().is_some_and(|container| !container.host_network);
        let mut addresses = BTreeMap::new();
        let mut used = BTreeSet::new();
        for name in consumer.links.iter().filter(|(_, link)| link.local).map(|(name, _)| name) {
            // Derived from names alone, so it survives restarts and a change of provider.
            let parts: [&str; 4] =
                [data_dir.to_str().unwrap_or_default(), &consumer.tenant, &spec.workload, name];
            let [a, b, c, ..] = hash(&parts).to_be_bytes();
            let mut hosts = (2..=254).cycle().skip(c.into()).take(253);
            if let Some(host) = hosts.find(|host| used.insert(*host)) {
                addresses.insert(name.clone(), Ipv4Addr::new(127, 64 + a % 191, b, host));
            }
        }
        Self {
            consumer,
            name: spec.name.clone(),
            workload: spec.workload.clone(),
            driver: crate::driver::settings::driver_name(spec),
            is_container: spec.container.is_some(),
            user: crate::driver::isolated_uid(&spec.user),
            is_bridged,
            addresses,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_belongs_to_the_tenant_that_lists_its_instance() {
        let plan = r#"{"services": {"web.lab": {"tenant": "lab"}, "db.shop": {"tenant": "shop"},
            "db.lab": {"tenant": "lab", "endpoints": [{"instance": "db-1", "ports": {"sql": 1}}]}}}"#;
        let instance = |workload: &str, name: &str, port| InstanceSpec {
            workload: workload.into(),
            name: name.into(),
            ports: vec![palisade_proto::agent::Port { port, ..Default::default() }],
            ..InstanceSpec::default()
        };
        let instances =
            vec![instance("db", "db-1", 1), instance("db", "db-2", 2), instance("web", "web-1", 3)];
        let (plan, spec) =
            (Plan::parse(plan.as_bytes()).unwrap(), NodeSpec { instances, ..NodeSpec::default() });
        let view = View::new(plan, &spec, BTreeSet::new(), &View::default(), Path::new("/agent"));
        assert_eq!(format!("{:?}", view.ports), r#"{1: {"lab"}, 2: {"lab", "shop"}, 3: {"lab"}}"#);
    }

    #[test]
    fn an_instance_that_is_stopping_keeps_its_links() {
        let plan = r#"{"services": {"db.": {}}, "instances": {"a": {"links": {"db": {"service": "db."}}}}}"#;
        let (dir, present) = (Path::new("/agent"), || BTreeSet::from(["a".to_owned()]));
        let instances = vec![InstanceSpec { id: "a".into(), ..InstanceSpec::default() }];
        let spec = NodeSpec { instances, ..NodeSpec::default() };
        let plan = Plan::parse(plan.as_bytes()).unwrap();
        let running = View::new(plan, &spec, present(), &View::default(), dir);
        let empty =
            |present, old| View::new(Plan::default(), &NodeSpec::default(), present, old, dir);
        let stopping = empty(present(), &running);
        assert!(
            stopping.linked(&stopping.members["a"], "db").is_some() && stopping.names.is_empty()
        );
        let gone = empty(BTreeSet::new(), &stopping);
        assert!(gone.members.is_empty() && gone.services.is_empty());
    }
}
