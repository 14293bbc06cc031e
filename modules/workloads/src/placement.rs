//! What the placer and a workload need to know of each other: groups, and the policy of the pool.

use palisade_capacity::{
    pools::TenantRights,
    service::{Groups, PerNode, Pools},
};
use palisade_contract::{Context, InstanceId, Problems, Result};
use palisade_node_config::reach;
use palisade_state::View;

use crate::{
    cache::Cache,
    plan::demand::demand,
    records::{BY_NAME, PER_NODE, WORKLOADS},
    spec::WorkloadSpec,
    tenancy,
};

/// Linux lets only root listen on lower ports, but a container engine publishes them for any user.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// Finds workloads for affinity rules and for the list of pending requests.
pub(crate) struct Named;

impl Groups for Named {
    fn find(&self, view: &View, tenant: &str, workload: &str) -> Result<Option<String>> {
        let mut named = WORKLOADS.by_index(view, BY_NAME, workload)?.into_iter();
        Ok(named.find(|(_, row)| row.value.spec.tenant == tenant).map(|(id, _)| id))
    }

    fn name(&self, view: &View, group: &str) -> Result<Option<String>> {
        Ok(WORKLOADS.get(view, &group.to_owned())?.map(|row| row.value.spec.name))
    }

    fn per_node(&self, cx: &Context, view: &View, pool: &str) -> Result<Vec<PerNode>> {
        let mut services = Vec::new();
        for (_, row) in WORKLOADS.by_index(view, PER_NODE, pool)? {
            let workload = row.value;
            if workload.removing {
                continue;
            }
            let rows = Cache::of(cx).of_workload(view, &workload.id)?;
            let staying = rows.values().filter(|row| row.is_live() || row.state.is_assigned());
            let nodes = staying.filter_map(|row| {
                row.bound_to.clone().or(row.place.as_ref().map(|place| place.node_name.clone()))
            });
            let demand = demand(&workload, InstanceId::mint(&*cx.rt), false);
            services.push(PerNode { demand, nodes: nodes.collect() });
        }
        Ok(services)
    }
}

/// Refuses a spec without the limits that its tenant requires, and what the policy of its pool does not allow tenants.
pub(crate) fn check_policy(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<()> {
    crate::tenant_limits::require(view, spec)?;
    if let Some(backup) = spec.backup.as_ref().filter(|backup| backup.is_enabled()) {
        let setting = crate::backup_setting::read(view)?;
        let store = backup.store.clone().or(setting.map(|setting| setting.store));
        cx.service::<dyn palisade_instances::upkeep::VolumeJobs>()?
            .check_store(view, store.as_deref())?;
    }

    palisade_capacity::admit_counted(cx, view, &spec.pool, &spec.resources)?;
    crate::network::admit(cx, view, spec)?;
    if spec.has_identity() {
        cx.service::<dyn palisade_contract::identity::TokenIssuer>()?.admit(view)?;
    }

    let mut problems = Problems::default();
    spec.check_sidecar_limits(&mut problems);
    if !spec.tenant.is_empty() {
        check_rights(cx, view, spec, &mut problems)?;
    }
    problems.into_result()
}

fn check_rights(
    cx: &Context,
    view: &View,
    spec: &WorkloadSpec,
    problems: &mut Problems,
) -> Result<()> {
    let pool = cx.service::<dyn Pools>()?.pool(view, &spec.pool)?;
    let rights = pool.map(|pool| pool.policy.tenants).unwrap_or_default();
    let TenantRights { run_as_root, host_paths, privileged_ports, max_priority, .. } = rights;

    if tenancy::has_foreign_user(cx, view, spec)? {
        problems
            .add("/task/user", "has an ID that is reserved for other tenants; name another user");
    }
    // A server or a plugin trusts the node, and cannot tell its tenants apart.
    if let Some(position) = spec.task.mounts.iter().position(|mount| mount.remote.is_some()) {
        let message =
            "is not allowed in a tenant, because it can name anybody's data; use a volume";
        problems.add(format!("/task/mounts/{position}/remote"), message);
    }

    let mut refuse = |at: String, what: &str| {
        problems.add(at, format!("pool {} does not allow tenants {what}", spec.pool));
    };
    if !rights.allows_driver(&spec.driver) {
        let fix = match spec.driver.as_str() {
            "process" => "set task.image",
            _ => "a cluster-admin can list it in tenants.drivers of the pool's policy",
        };
        refuse("/driver".to_owned(), &format!("the {} driver; {fix}", spec.driver));
    }

    let host_mount = spec.task.mounts.iter().position(|mount| mount.host_path.is_some());
    if !run_as_root {
        let user = tenancy::user(cx, view, spec)?;
        let user = user.strip_prefix(palisade_node_config::user::CHECKED_PREFIX).unwrap_or(&user);
        let name = user.split(':').next().unwrap_or_default();
        if name.is_empty() || reach::is_root(name) {
            refuse("/task/user".to_owned(), "to run as root; name another user");
        } else if host_mount.is_some() && !user.split(':').all(|id| id.parse::<u32>().is_ok()) {
            // The image decides which id a name has, so it could be root's or another tenant's.
            refuse(
                "/task/user".to_owned(),
                "to mount paths of the node as a named user; give a numeric ID",
            );
        }
        for field in spec.privileges() {
            refuse(format!("/task/container/{field}"), "privileges of the node");
        }
    }

    for (position, port) in spec.ports.iter().enumerate() {
        if !privileged_ports && port.port.is_some_and(|number| number < UNPRIVILEGED_PORT_MIN) {
            let what = format!(
                "ports below {UNPRIVILEGED_PORT_MIN}; use a higher port, or ask a cluster-admin to set \
                 tenants.privilegedPorts in the pool's policy"
            );
            refuse(format!("/ports/{position}/port"), &what);
        }
    }

    if !host_paths && let Some(position) = host_mount {
        refuse(format!("/task/mounts/{position}/hostPath"), "paths of the node; use a volume");
    }
    if let Some(most) = max_priority.filter(|most| spec.priority > *most) {
        refuse("/priority".to_owned(), &format!("a priority above {most}"));
    }
    spec.check_each_companion("", problems, |alone, found| check_rights(cx, view, alone, found))
}
