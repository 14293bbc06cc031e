//! `routes.list`.

use palisade_contract::{Method, MethodContext, Result, Watched, method::Records};
use palisade_state::View;
use palisade_workloads::routing::RouteStatus;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{OfTenant, ROUTES_READ, of_tenant};
use crate::{
    api,
    records::{ROUTES, RouteRow},
    status::Reader,
};

/// A route of a workload.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RouteRecord {
    /// Its host and path, or `tcp:<port>`.
    pub id: String,
    /// Its workload's tenant; empty for the cluster's own.
    pub tenant: String,
    /// Its workload's name.
    pub workload: String,
    /// The name of the port that it leads to.
    pub port: String,
    /// Its state.
    #[serde(flatten)]
    pub status: RouteStatus,
}

pub(crate) fn all() -> Vec<Method> {
    vec![
        api::LIST_ROUTES
            .listing(ROUTES_READ, list)
            .summary("Lists routes, with their targets, certificates and problems.")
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
