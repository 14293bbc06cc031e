//! Keeps one tenant from taking what others need: the cluster's store of certificates, and a port that is being granted.

use std::collections::BTreeSet;

use palisade_capacity::reserved::Source;
use palisade_contract::{Code, Context, Error, Result, node_spec, removal::Loss, scope};
use palisade_state::{Tx, View};
use palisade_tenancy::Limits;
use palisade_workloads::{
    directory::WorkloadDirectory,
    spec::{Protocol, WorkloadSpec},
};

use crate::{
    certificates, members, owners,
    records::{CERTIFICATES, CertificateRow, ROUTES, SettingsRow},
};

/// Within this many names of its quota, a tenant is counted in the transaction. That is exact, but conflicts with every
/// other change of a route or a certificate.
const MARGIN: usize = 200;

/// Refuses a spec whose new hosts exceed its tenant's quota.
pub(crate) fn admit_routes(cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    let mut hosts = Vec::new();
    for route in spec.routes.iter().filter(|route| route.tcp.is_none()) {
        if owners::owner(tx, &route.host())? == spec.tenant {
            hosts.push(route.host());
        }
    }
    admit_hosts(cx, tx, &spec.tenant, &hosts)
}

/// Refuses new host names beyond a tenant's quota. Automatic certificates that have no route are deleted to make space.
pub(crate) fn admit_hosts(cx: &Context, tx: &mut Tx, tenant: &str, hosts: &[String]) -> Result<()> {
    let view = tx.view().clone();
    let quota = usize::try_from(Limits::of(&view, tenant)?.host_quota()).unwrap_or(usize::MAX);
    let is_far = |names: usize| names + hosts.len() + MARGIN <= quota;
    if tenant.is_empty()
        || hosts.is_empty()
        || is_far(view.count(ROUTES.name()) + view.count(CERTIFICATES.name()))
        || is_far(Names::of(&mut Tx::new(view), tenant)?.count())
    {
        return Ok(());
    }

    let mut names = Names::of(tx, tenant)?;
    let before = names.used.len();
    names.used.extend(hosts.iter().cloned());
    names.idle.retain(|(name, _)| !hosts.contains(name));
    let added = names.used.len() - before;
    if added > 0 && names.used.len() > quota {
        let detail = format!(
            "tenant {tenant} uses {before} of its quota of {quota} host names, and cannot add {added}"
        );
        return Err(Error::new(Code::QuotaExceeded, detail).hint(format!(
            "remove routes or uploaded certificates first, or ask an admin to run \
             `palisade tenant set-limits {tenant} --host-quota COUNT`"
        )));
    }

    let excess = names.count().saturating_sub(quota).min(added);
    for (name, _) in names.idle.iter().take(excess) {
        certificates::remove(cx, tx, name)?;
    }
    Ok(())
}

/// A tenant's host names.
struct Names {
    /// Those with a route or an uploaded certificate.
    used: BTreeSet<String>,
    /// Its other certificates, in the order in which they expire.
    idle: Vec<(String, CertificateRow)>,
}

impl Names {
    fn of(tx: &mut Tx, tenant: &str) -> Result<Self> {
        let mut routes = tx.scan(&ROUTES, b"")?;
        routes.retain(|(_, row)| row.tenant == tenant && row.route.tcp.is_none());
        let mut used = BTreeSet::from_iter(routes.iter().map(|(_, row)| row.route.host()));

        let mut idle = tx.scan(&CERTIFICATES, b"")?;
        idle.retain(|(_, row)| row.tenant == tenant);
        used.extend(idle.iter().filter(|(_, row)| row.is_uploaded()).map(|(name, _)| name.clone()));
        idle.retain(|(name, _)| !used.contains(name));
        idle.sort_by_key(|(_, row)| row.issued.as_ref().map(|issued| issued.not_after_ms));
        Ok(Self { used, idle })
    }

    fn count(&self) -> usize {
        self.used.len() + self.idle.len()
    }
}

/// Refuses to grant a port at which another owner's instance would get the tenant's clients.
pub(crate) fn require_free_port(cx: &Context, view: &View, tenant: &str, port: u16) -> Result<()> {
    let directory = cx.service::<dyn WorkloadDirectory>()?;
    let mut holders = BTreeSet::new();
    let reserved_on = crate::ports::Ports.read(view)?;

    for node in members::selected(cx, view, &SettingsRow::read(view)?)? {
        // Placement lets workloads without a tenant share the ports of an ingress that has its own address.
        let is_separate = reserved_on(&node).is_separate;
        let instances = node_spec::read(view, node.id.as_str())?.unwrap_or_default().spec.instances;
        for group in directory.on_node(view, &node.id)? {
            let is_assigned = |name: &String| {
                let mut own = group.instances.iter().filter_map(|id| instances.get(id));
                own.any(|instance| instance.ports.get(name) == Some(&port))
            };
            let mut tcp =
                group.spec.ports.iter().filter(|declared| declared.protocol == Protocol::Tcp);
            if group.spec.tenant != tenant
                && !(is_separate && group.spec.tenant.is_empty())
                && tcp.any(|declared| declared.port == Some(port) || is_assigned(&declared.name))
            {
                holders.insert(format!("{}/{}", scope::label(&group.spec.tenant), group.spec.name));
            }
        }
    }

    let Some(holders) = Loss::of("workload", holders) else { return Ok(()) };
    let detail = format!("port {port} is in use on ingress nodes, by {holders}");
    Err(Error::new(Code::Conflict, detail)
        .hint("grant another port, or first give those workloads another port or other nodes"))
}
