//! Who may route which host or TCP port, and who has which route.
//!
//! # Invariants
//! - `ING-2` A route is served only for the owner of its host or port, and no two workloads have the same route.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Code, Error, Result};
use palisade_state::{Tx, View};
use palisade_workloads::{
    routing,
    spec::{RouteEntry, WorkloadSpec},
};

use crate::{
    backends, certificates,
    records::{
        BACKENDS, BY_HOST, BY_WORKLOAD, GRANTS, GrantRow, ONLY, ROUTES, RouteRow, SETTINGS, scoped,
        subject, wildcard_of,
    },
};

/// A host and the domains above it, or a TCP port alone.
pub(crate) fn domains_of(subject: &str) -> impl Iterator<Item = &str> {
    let host = subject.strip_prefix("*.").unwrap_or(subject);
    std::iter::successors(Some(host), |name| Some(name.split_once('.')?.1))
}

/// The tenant that was granted a host or port. Empty: it is the cluster's.
pub(crate) fn owner(tx: &mut Tx, subject: &str) -> Result<String> {
    for domain in domains_of(subject) {
        if let Some(GrantRow { tenant }) = tx.get(&GRANTS, &domain.to_owned())? {
            return Ok(tenant);
        }
    }
    Ok(String::new())
}

/// Why a tenant may not use a host or port. It does not say which other tenant may.
pub(crate) fn denial(tx: &mut Tx, tenant: &str, subject: &str) -> Result<Option<Error>> {
    let owner = owner(tx, subject)?;
    if owner == tenant {
        return Ok(None);
    }

    let error = if tenant.is_empty() {
        Error::new(Code::Conflict, format!("{subject} belongs to tenant {owner}"))
            .hint("`palisade ingress domains` lists what tenants were granted")
    } else {
        let domain = subject.trim_start_matches("*.");
        Error::new(Code::AccessDenied, format!("tenant {tenant} was not granted {subject}"))
            .hint(format!("ask an admin to run `palisade ingress grant {domain} --to {tenant}`"))
    };
    Ok(Some(error))
}

/// How a workload stands to a route that it lists.
enum Claim {
    /// It has the route, or nobody does.
    Own(Option<RouteRow>),
    /// It may take it over.
    Awaited(RouteRow),
    /// It has passed it on.
    Moved,
    Refused(Error),
}

fn claim(tx: &mut Tx, spec: &WorkloadSpec, route: &RouteEntry) -> Result<Claim> {
    if let Some(denial) = denial(tx, &spec.tenant, &subject(route))? {
        return Ok(Claim::Refused(denial));
    }
    if let Some(port) = route.tcp {
        let settings = tx.get(&SETTINGS, &ONLY.to_owned())?.unwrap_or_default();
        if [settings.http_port, settings.https_port].contains(&port) {
            let detail = format!("the ingress uses port {port} for HTTP or HTTPS");
            return Ok(Claim::Refused(
                Error::new(Code::Conflict, detail).hint("choose another `tcp` port"),
            ));
        }
    }

    let (address, name) = (route.address(), &spec.name);
    let Some(row) = tx.get(&ROUTES, &address)? else { return Ok(Claim::Own(None)) };
    let refused = |holder: &str, hint: &str| {
        let detail = format!("{holder} already has the route {address}");
        Claim::Refused(Error::new(Code::Conflict, detail).hint(hint))
    };
    let is_offered = [&row.route.move_to, &row.successor].contains(&name)
        || (row.is_leaving && row.successor.is_empty());

    Ok(if row.tenant != spec.tenant {
        refused("another tenant's workload", "choose another host or path")
    } else if row.workload == *name {
        Claim::Own(Some(row))
    } else if row.workload == route.move_to {
        Claim::Moved
    } else if is_offered && route.move_to.is_empty() {
        Claim::Awaited(row)
    } else {
        let hint = format!(
            "to move it, first add `moveTo: {name}` to the route of that workload; or choose another host or path"
        );
        refused(&format!("workload {}", row.workload), &hint)
    })
}

/// Why a route of a spec is not reserved for it.
pub(crate) fn explain(
    view: &View,
    spec: &WorkloadSpec,
    route: &RouteEntry,
) -> Result<Option<String>> {
    Ok(match claim(&mut Tx::new(view.clone()), spec, route)? {
        Claim::Own(_) => None,
        Claim::Awaited(row) => Some(format!(
            "workload {} serves it until every ingress node has reached all instances of this one",
            row.workload
        )),
        Claim::Moved => Some(format!("it has moved to workload {}", route.move_to)),
        Claim::Refused(error) => Some(error.detail),
    })
}

/// Warns of each host that these specs take from a wildcard without routing its `/`. Another tenant's wildcard is not
/// revealed.
pub(crate) fn wildcard_warnings(view: &View, specs: &[&WorkloadSpec]) -> Result<Vec<String>> {
    let mut roots: BTreeMap<(&str, String), bool> = BTreeMap::new();
    for spec in specs {
        for route in spec.routes.iter().filter(|route| route.tcp.is_none()) {
            *roots.entry((spec.tenant.as_str(), route.host())).or_default() |= route.path() == "/";
        }
    }

    let mut warnings = Vec::new();
    for ((tenant, host), has_root) in roots {
        let Some(wildcard) = wildcard_of(&host) else { continue };
        let mut rows = ROUTES.by_index(view, BY_HOST, &wildcard)?;
        rows.retain(|(_, row)| row.value.tenant == tenant);
        if rows.is_empty() || !ROUTES.by_index(view, BY_HOST, &host)?.is_empty() {
            continue;
        }

        if !has_root {
            warnings.push(format!(
                "the other paths of {host} will return 404, because a host with a route of its own does not use \
                 {wildcard}; to keep them, copy the routes of {wildcard}, with their protections, to `host: {host}`"
            ));
        }
    }
    Ok(warnings)
}

/// The row of a route, if this workload has it.
pub(crate) fn held(tx: &mut Tx, spec: &WorkloadSpec, address: &str) -> Result<Option<RouteRow>> {
    let row = tx.get(&ROUTES, &address.to_owned())?;
    Ok(row.filter(|row| (&row.tenant, &row.workload) == (&spec.tenant, &spec.name)))
}

/// Changes a route's row, and wakes its certificate and the other workloads that have a part in it.
pub(crate) fn write(tx: &mut Tx, old: Option<&RouteRow>, new: Option<&RouteRow>) -> Result<()> {
    if old == new {
        return Ok(());
    }
    let Some(row) = new.or(old) else { return Ok(()) };

    match new {
        Some(new) => tx.put(&ROUTES, &row.route.address(), new)?,
        None => tx.delete(&ROUTES, &row.route.address())?,
    }
    for version in old.into_iter().chain(new) {
        for name in version.partners() {
            tx.enqueue(backends::KIND, &scoped(&row.tenant, name))?;
        }
    }
    certificates::wake_for(tx, &row.route)
}

/// [`RouteRow::earlier`] for a route that passes to the workload `to`. It forgets workloads that have no routes.
fn earlier_holders(view: &View, old: &RouteRow, to: &str) -> Vec<String> {
    let has_routes =
        |name: &str| view.row(BACKENDS.name(), scoped(&old.tenant, name).as_bytes()).is_some();
    let holders = std::iter::once(&old.predecessor).chain(&old.earlier);
    holders.filter(|name| name.as_str() != to && has_routes(name.as_str())).cloned().collect()
}

/// Gives a route to another workload of its tenant if it has been released, and returns whether it has.
pub(crate) fn pass_on(tx: &mut Tx, old: &RouteRow, to: &str) -> Result<bool> {
    if tx.get(&ROUTES, &old.route.address())?.is_some() {
        return Ok(false);
    }

    let (workload, predecessor) = (to.to_owned(), old.workload.clone());
    let earlier = earlier_holders(tx.view(), old, to);
    let new = RouteRow { workload, predecessor, earlier, successor: String::new(), ..old.clone() };
    write(tx, None, Some(&new))?;
    Ok(true)
}

/// What a workload got of its routes.
#[derive(Default)]
pub(crate) struct Reserved {
    /// The addresses of those that it has.
    pub held: BTreeSet<String>,
    /// Those of them that it has taken over.
    pub inherited: BTreeSet<String>,
    pub refusals: Vec<Error>,
    /// It is to take one over.
    pub is_waiting: bool,
}

/// Reserves the routes of a spec that is being applied. Its instances may still need those that it had before.
pub(crate) fn admit(tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    crate::plain::admit_redirects(tx, spec)?;
    let before = tx.by_index(&ROUTES, BY_WORKLOAD, &scoped(&spec.tenant, &spec.name))?;
    let reserved = reserve(tx, spec, before.iter().map(|(_, row)| &row.route), |_| false)?;
    match reserved.refusals.into_iter().next() {
        Some(refusal) => Err(refusal),
        None => Ok(()),
    }
}

/// Gives a workload those routes of its spec and of its `earlier` versions that it may have, and releases its others. It
/// takes a route over only if it `can_take` its address.
pub(crate) fn reserve<'a>(
    tx: &mut Tx,
    spec: &WorkloadSpec,
    earlier: impl Iterator<Item = &'a RouteEntry>,
    can_take: impl Fn(&str) -> bool,
) -> Result<Reserved> {
    let mut wanted: BTreeMap<String, (RouteEntry, bool)> = BTreeMap::new();
    let newest = routing::with_ports(spec).into_iter().map(|route| (route, false));
    for (mut route, is_leaving) in earlier.map(|route| (route.clone(), true)).chain(newest) {
        // Its certificate is renewed while any version is served over HTTPS.
        if wanted.get(&route.address()).is_some_and(|(known, _)| known.has_tls()) {
            route.tls = route.tls.filter(|is_on| *is_on);
        }
        wanted.insert(route.address(), (route, is_leaving));
    }

    let mut reserved = Reserved::default();
    for (address, (route, is_leaving)) in wanted {
        let (tenant, workload) = (spec.tenant.clone(), spec.name.clone());
        let mut new = RouteRow { tenant, workload, route, is_leaving, ..RouteRow::default() };
        let old = match claim(tx, spec, &new.route)? {
            Claim::Own(None) => None,
            Claim::Own(Some(old)) => {
                new.predecessor.clone_from(&old.predecessor);
                new.earlier.clone_from(&old.earlier);
                if old.is_leaving == is_leaving {
                    new.successor.clone_from(&old.successor);
                }
                Some(old)
            }
            _ if is_leaving => continue,
            Claim::Moved => continue,
            Claim::Awaited(old) if can_take(&address) => {
                new.predecessor.clone_from(&old.workload);
                new.earlier = earlier_holders(tx.view(), &old, &spec.name);
                Some(old)
            }
            Claim::Awaited(old) => {
                if old.is_leaving && old.successor.is_empty() {
                    let promised = RouteRow { successor: new.workload, ..old.clone() };
                    write(tx, Some(&old), Some(&promised))?;
                }
                reserved.is_waiting = true;
                continue;
            }
            Claim::Refused(error) => {
                reserved.refusals.push(error);
                continue;
            }
        };

        write(tx, old.as_ref(), Some(&new))?;
        if !new.predecessor.is_empty() {
            reserved.inherited.insert(address.clone());
        }
        reserved.held.insert(address);
    }

    release(tx, &scoped(&spec.tenant, &spec.name), &reserved.held)?;
    Ok(reserved)
}

/// Releases the routes of a workload, except those at the addresses in `kept`.
pub(crate) fn release(tx: &mut Tx, workload: &str, kept: &BTreeSet<String>) -> Result<()> {
    for (address, row) in tx.by_index(&ROUTES, BY_WORKLOAD, workload)? {
        if !kept.contains(&address) {
            write(tx, Some(&row), None)?;
        }
    }
    Ok(())
}
