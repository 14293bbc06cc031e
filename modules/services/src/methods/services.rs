//! `services.list`, `services.get` and `services.prometheus`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Resource, Result, Verb, Watched, method::Records,
};
use palisade_state::{Versioned, View};
use palisade_workloads::directory::WorkloadDirectory;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    api, publish,
    records::{BY_PROVISION, Listed, SERVICES, ServiceRow, scoped},
    some_of,
};

/// A workload's ports, and the instances that serve them.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceRecord {
    /// `<tenant>/<name>`.
    pub id: String,
    /// The workload's name.
    pub name: String,
    /// Its tenant; empty for the cluster's own.
    pub tenant: String,
    /// The names under which it can be required.
    pub provides: BTreeSet<String>,
    /// Its ports, each with its `containerPort` or fixed `port` if it has one.
    pub ports: BTreeMap<String, Option<u16>>,
    /// How many instances are listed.
    pub listed: usize,
    /// The first 1,000 of them.
    pub endpoints: Vec<Listed>,
    /// The revision of its record.
    pub revision: u64,
}

/// A group of targets in Prometheus HTTP service discovery.
#[derive(Serialize, JsonSchema)]
struct TargetGroup {
    /// `host:port`.
    targets: Vec<String>,
    /// Labels that begin with `__meta_palisade_`.
    labels: BTreeMap<String, String>,
}

/// Input of `services.list`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListServices {
    /// Only services of this tenant.
    #[serde(default)]
    pub tenant: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct OneService {
    /// The workload's name, or a name that only it provides.
    service: String,
    /// Its tenant. Default: the caller's, or the cluster.
    #[serde(default)]
    tenant: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ListTargets {
    /// Only services of this tenant.
    #[serde(default)]
    tenant: Option<String>,
    /// Only this service.
    #[serde(default)]
    service: Option<String>,
    /// Only ports of this name, such as `metrics`.
    #[serde(default)]
    port: Option<String>,
}

impl Check for ListServices {}
impl Check for OneService {}
impl Check for ListTargets {}

pub(crate) fn all() -> Vec<Method> {
    const READ: &str = "compute:services:read";
    let on = |input: &Value| {
        let text = |field: &str| input[field].as_str().unwrap_or_default();
        Resource::of_tenant("service", text("service"), text("tenant"))
    };
    vec![
        api::LIST_SERVICES
            .listing(READ, list)
            .summary("Lists services.")
            .watched(Watched::Records)
            .on(on),
        Method::query("services", "get", READ, get)
            .summary("Shows a service and its endpoints.")
            .rest(Verb::Get, "/services/{service}")
            .on(on),
        Method::query("services", "prometheus", READ, prometheus)
            .summary("Lists endpoints in the format of Prometheus HTTP service discovery.")
            .rest(Verb::Get, "/discovery/prometheus")
            .on(on),
    ]
}

fn record(id: String, Versioned { value: row, stamp }: Versioned<ServiceRow>) -> ServiceRecord {
    let ports = row.ports.into_iter().map(|(name, n)| (name, (n > 0).then_some(n))).collect();
    let ServiceRow { name, tenant, provides, listed, endpoints, .. } = row;
    let revision = stamp.modified_rev;
    ServiceRecord { id, name, tenant, provides, ports, listed, endpoints, revision }
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: ListServices,
    after: &str,
) -> Result<Records<'a, ServiceRecord>> {
    let wanted = move |row: &ServiceRow| input.tenant.as_ref().is_none_or(|t| *t == row.tenant);
    Ok(Box::new(SERVICES.behind(view, after).filter_map(move |row| match row {
        Ok((id, row)) => wanted(&row.value).then(|| Ok(record(id, row))),
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

fn get(_: &MethodContext, view: &View, input: OneService) -> Result<ServiceRecord> {
    let id = scoped(&input.tenant.unwrap_or_default(), &input.service);
    if let Some(row) = SERVICES.get(view, &id)? {
        return Ok(record(id, row));
    }
    let mut providers = SERVICES.by_index(view, BY_PROVISION, &id)?;
    if providers.len() > 1 {
        let names: Vec<&str> = providers.iter().map(|(_, row)| &*row.value.name).collect();
        let detail = format!("{} has several providers: {}", input.service, some_of(&names, ", "));
        return Err(Error::new(Code::Conflict, detail).hint("name one of them"));
    }
    providers.pop().map(|(id, row)| record(id, row)).ok_or_else(|| {
        Error::not_found("service", &input.service)
            .hint("`palisade service ls` lists the services, and `palisade bundle ls` what bundles provide")
    })
}

fn prometheus(cx: &MethodContext, view: &View, input: ListTargets) -> Result<Vec<TargetGroup>> {
    let is_wanted = |filter: &Option<String>, text: &str| filter.as_ref().is_none_or(|f| f == text);
    let prefix = input.tenant.as_ref().map(|tenant| scoped(tenant, "")).unwrap_or_default();
    let (directory, mut groups) = (cx.context.service::<dyn WorkloadDirectory>()?, Vec::new());
    for (_, row) in SERVICES.with_prefix(view, prefix.as_bytes())? {
        let ServiceRow { tenant, name, mut endpoints, listed, .. } = row.value;
        if !is_wanted(&input.service, &name) {
            continue;
        }
        if listed > endpoints.len()
            && let Some(workload) = directory.workload(view, &tenant, &name)?
        {
            endpoints = publish::endpoints(&cx.context, view, &workload)?;
        }
        for Listed { instance, address, ports, node, .. } in endpoints {
            let is_v6 = address.parse::<Ipv6Addr>().is_ok();
            let host = if is_v6 { format!("[{address}]") } else { address };
            for (port, number) in ports.iter().filter(|(port, _)| is_wanted(&input.port, port)) {
                let labels = [
                    ("tenant", tenant.as_str()),
                    ("service", &name),
                    ("instance", &instance),
                    ("node", node.as_str()),
                    ("port", port),
                ];
                let labels = labels.map(|(k, v)| (format!("__meta_palisade_{k}"), v.to_owned()));
                let targets = vec![format!("{host}:{number}")];
                groups.push(TargetGroup { targets, labels: labels.into() });
            }
        }
    }
    Ok(groups)
}
