//! What a spec uses beyond its own containers, and which app a workload or an instance belongs to.

use std::collections::BTreeSet;

use palisade_capacity::service::Pools;
use palisade_contract::{Code, Context, Result};
use palisade_node_config::reach::Kind;
use palisade_scheduler::placement::cpumem;
use palisade_state::View;

use crate::{
    lookup,
    membership::Apps,
    records::WORKLOADS,
    spec::{NetworkId, WorkloadSpec},
    versions,
};

/// Something that a spec uses, and that need not be its app's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// A secret.
    Secret(String),
    /// A shared volume, by its full name.
    Volume(String),
    /// Write access to a shared volume.
    WritableVolume(String),
    /// A name under which others find it.
    Name(String),
    /// A service that it connects to.
    Service(String),
    /// An HTTP route.
    Route {
        /// In lower case. It can be a wildcard.
        host: String,
        /// The path below which it gets requests.
        path: String,
    },
    /// The host of the route that authenticates its requests.
    AuthHost(String),
    /// A fixed port of a node or of the ingress.
    Port(u16),
    /// The engine's own network, in place of the cluster's.
    NodeNetwork,
    /// A DNS server, which its node asks for it.
    Resolver(std::net::IpAddr),
    /// A priority with which it can displace others.
    Priority(i64),
    /// What a resource plugin gives, which can be a device or a path of the node.
    Resource {
        /// The plugin's name.
        plugin: String,
        /// The request as JSON. Only the plugin knows what another one would give.
        request: String,
    },
    /// A label of a container, on which programs of the node may act.
    Label {
        /// Its key.
        key: String,
        /// Its value.
        value: String,
    },
    /// A named network.
    Network(NetworkId),
}

/// A spec, and one for each of its init tasks and sidecars.
fn with_companions(spec: &WorkloadSpec) -> Vec<WorkloadSpec> {
    std::iter::once(spec.clone()).chain(spec.companion_specs()).collect()
}

/// The first setting with which a spec could reach its node.
#[must_use]
pub fn node_access(spec: &WorkloadSpec) -> Option<&'static str> {
    // It may choose any user and group in its own container, and each label is a need.
    let mut all = spec.reach().into_iter();
    all.find(|one| !matches!(one.kind, Kind::OtherUser | Kind::Labels)).map(|one| one.setting)
}

/// Whether a tenant's containers may have labels in a pool.
pub fn allows_labels(cx: &Context, view: &View, tenant: &str, pool: &str) -> Result<bool> {
    if tenant.is_empty() {
        return Ok(true);
    }
    let pool = cx.service::<dyn Pools>()?.pool(view, pool)?;
    let rights = pool.map(|pool| pool.policy.tenants).unwrap_or_default();
    Ok(rights.run_as_root && crate::tenancy::isolated_user(cx, view, tenant)?.is_none())
}

/// All that a spec needs, except [`node_access`].
#[must_use]
pub fn needs(spec: &WorkloadSpec) -> BTreeSet<Need> {
    let mut needs = BTreeSet::new();
    needs.extend(spec.all_secrets().into_iter().map(|(_, secret)| Need::Secret(secret.secret)));
    needs.extend(spec.route_secrets().map(|(_, name)| Need::Secret(name.to_owned())));

    for alone in with_companions(spec) {
        for (key, value) in &alone.task.container.labels {
            needs.insert(Need::Label { key: key.clone(), value: value.clone() });
        }
        for mount in alone.task.mounts.iter().filter(|mount| mount.shared) {
            let Some(volume) = alone.volume_of(mount) else { continue };
            if !mount.read_only || mount.seed.is_some() {
                needs.insert(Need::WritableVolume(volume.clone()));
            }
            needs.insert(Need::Volume(volume));
        }
    }

    needs.extend(spec.provides.iter().chain(spec.receives.keys()).cloned().map(Need::Name));
    // Its tokens carry its name, which in a schedule has no prefix.
    if spec.has_identity() {
        needs.insert(Need::Name(spec.name.trim_end_matches(".run").to_owned()));
    }
    for requirement in spec.requirements() {
        needs.extend(requirement.from.map(Need::Service));
        needs.insert(Need::Service(requirement.name));
    }

    for route in &spec.routes {
        needs.insert(match route.tcp {
            Some(port) => Need::Port(port),
            None => Need::Route { host: route.host(), path: route.path().to_owned() },
        });
        if let Some(auth) = &route.forward_auth {
            let host = auth.route.split('/').next().unwrap_or_default();
            needs.insert(Need::AuthHost(host.to_ascii_lowercase()));
        }
    }

    needs.extend(spec.ports.iter().filter_map(|port| port.port).map(Need::Port));
    needs.extend(spec.network_ids().into_iter().map(Need::Network));
    needs.extend(spec.task.container.dns.iter().copied().map(Need::Resolver));
    // The build of an update in place runs outside the cluster network.
    let leaves_network = !spec.is_on_network() || spec.task.build.is_some();
    if leaves_network && !spec.task.container.no_network {
        needs.insert(Need::NodeNetwork);
    }
    if spec.priority > 0 {
        needs.insert(Need::Priority(spec.priority));
    }
    for (plugin, request) in &spec.resources {
        if plugin != cpumem::NAME {
            needs.insert(Need::Resource { plugin: plugin.clone(), request: request.to_string() });
        }
    }
    needs
}

/// Whether a spec belongs to an app whose containers may not connect to nodes.
pub fn is_in_isolated_app(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<bool> {
    match (cx.optional_service::<dyn Apps>(), &spec.app) {
        (Some(apps), Some(app)) => apps.is_isolated(view, &spec.tenant, &app.name),
        _ => Ok(false),
    }
}

/// The newest spec of each of a tenant's workloads.
pub fn newest_specs(view: &View, tenant: &str) -> Result<Vec<WorkloadSpec>> {
    let specs = WORKLOADS.all(view)?.into_iter().map(|(_, row)| row.value.spec);
    Ok(specs.filter(|spec| spec.tenant == tenant).collect())
}

/// The newest spec of a workload, and the earlier ones that still have instances. None if it does not exist.
pub fn live_specs(view: &View, tenant: &str, name: &str) -> Result<Vec<WorkloadSpec>> {
    let workload = match lookup::workload(view, name, Some(&tenant.to_owned())) {
        Err(error) if error.code == Code::NotFound => return Ok(Vec::new()),
        found => found?.value,
    };
    let instances = lookup::instances_of(view, &workload.id)?;
    let mut earlier = BTreeSet::from_iter(instances.iter().map(|row| row.version));
    earlier.remove(&workload.version);

    let mut specs = Vec::new();
    for version in earlier {
        specs.extend(versions::get(view, &workload.id, version)?.map(|row| row.spec));
    }
    specs.push(workload.spec);
    Ok(specs)
}

/// The app of a workload, or the empty string. It fails with `NOT_FOUND` if there is no such workload.
pub fn app_of_workload(view: &View, tenant: &str, id_or_name: &str) -> Result<String> {
    let workload = lookup::workload(view, id_or_name, Some(&tenant.to_owned()))?.value;
    Ok(workload.spec.app.map(|app| app.name).unwrap_or_default())
}

/// As [`app_of_workload`], for an instance.
pub fn app_of_instance(view: &View, tenant: &str, id_or_name: &str) -> Result<String> {
    let instance = lookup::instance(view, id_or_name, Some(&tenant.to_owned()))?.value;
    app_of_workload(view, tenant, instance.workload.as_str())
}
