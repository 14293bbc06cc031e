//! `routes.list`.

use palisade_contract::{Method, MethodContext, Result, Verb, Watched, method::Records};
use palisade_state::View;
use palisade_workloads::routing::RouteStatus;
use schemars::JsonSchema;
use serde::Serialize;

use super::{OfTenant, ROUTES_READ, of_tenant};
use crate::{
    records::{ROUTES, RouteRow},
    status::Reader,
};

/// A route of a workload.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RouteRecord {
    /// Its host and path, or `tcp:<port>`.
    id: String,
    /// Its workload's tenant; empty for the cluster's own.
    tenant: String,
    /// Its workload's name.
    workload: String,
    /// The name of the port that it leads to.
    port: String,
    /// Its state.
    #[serde(flatten)]
    status: RouteStatus,
}

pub(crate) fn all() -> Vec<Method> {
    vec![
        Method::listing("routes", "list", ROUTES_READ, list)
            .summary("Lists routes, with their targets, certificates and problems.")
            .rest(Verb::Get, "/routes")
            .watched(Watched::Records)
            .on(of_tenant("route", "route")),
    ]
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: OfTenant,
    after: &str,
) -> Result<Records<'a, RouteRecord>> {
    let reader = Reader::new(&cx.context, view)?;
    let record = move |id, RouteRow { tenant, workload, route, .. }| {
        let status = reader.route(&tenant, &workload, &route)?;
        Ok(RouteRecord { id, tenant, workload, port: route.port, status })
    };
    Ok(Box::new(ROUTES.behind(view, after).filter_map(move |found| match found {
        Ok((id, row)) => input.has(&row.value.tenant).then(|| record(id, row.value)),
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}
