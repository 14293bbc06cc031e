//! Finds the host names that are not an app's.

use std::collections::BTreeSet;

use palisade_contract::Result;
use palisade_state::View;

use crate::{records::WORKLOADS, spec::RouteEntry};

/// The hosts in the routes of a tenant's workloads that do not belong to this app.
pub fn hosts_outside(view: &View, tenant: &str, app: &str) -> Result<BTreeSet<String>> {
    let mut hosts = BTreeSet::new();
    for (_, row) in WORKLOADS.all(view)? {
        let spec = &row.value.spec;
        if spec.tenant == tenant && spec.app.as_ref().is_none_or(|owner| owner.name != app) {
            let routes = spec.routes.iter().filter(|route| route.tcp.is_none());
            hosts.extend(routes.map(RouteEntry::host));
        }
    }
    Ok(hosts)
}
