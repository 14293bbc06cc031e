//! What nodes and instances use: now, and over the last week.

mod merge;
pub(crate) mod now;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, future::BoxFuture, stream};
use palisade_contract::{
    Check, Code, Context, Error, InstanceId, Method, MethodContext, NodeId, Resource, Result,
    node::Node, time::rfc3339,
};
use palisade_history_wire::{
    Question,
    usage::{NODE, Query, RETENTION_MS, Series},
};
use palisade_state::View;
use palisade_workloads::{
    known::{self, Known, Selector},
    routing::Routing,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api;

pub(crate) const ACTION: &str = "compute:usage:read";

/// Nodes that one call may ask.
pub(crate) const NODES_MAX: usize = 1000;
/// Nodes that are asked at once.
pub(crate) const ASKS_MAX: usize = 128;
const DEFAULT_SINCE_MS: u64 = 3_600_000;

/// Whose usage to return, by name or id.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// The present and removed instances of a workload.
    Workload(&'a str),
    /// One instance.
    Instance(&'a str),
    /// The present and removed instances of an app.
    App(&'a str),
    /// A machine, and its present and removed instances.
    Node(&'a str),
}

/// Usage over time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsageHistory {
    /// The start of the first step.
    pub since: String,
    /// The end of the period.
    pub until: String,
    /// The length of a step. It grows with the period, its age and the number of instances.
    pub step_seconds: u64,
    /// The sum over all instances. Steps without samples are left out.
    pub total: Vec<UsagePoint>,
    /// The instances that have samples in the period.
    pub instances: Vec<InstanceHistory>,
    /// The whole machine, if a node was selected. A tenant gets it only for its own nodes.
    pub node: Option<NodeHistory>,
    /// The nodes whose part is missing.
    pub missing: Vec<MissingUsage>,
}

/// The usage of one instance over time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "InstanceUsageHistory")]
pub struct InstanceHistory {
    /// Its id.
    pub id: InstanceId,
    /// Its name.
    pub name: String,
    /// Its workload's name.
    pub workload: String,
    /// Its tenant.
    pub tenant: String,
    /// Its node's name.
    pub node_name: String,
    /// The steps that have samples, oldest first.
    pub points: Vec<UsagePoint>,
}

/// The usage of a whole machine over time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "NodeUsageHistory")]
pub struct NodeHistory {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Its CPU threads, in thousandths.
    pub cpu_total_milli: u64,
    /// Its memory.
    pub memory_total_bytes: u64,
    /// The steps that have samples, oldest first. Requests are those that its ingress sent to any instance.
    pub points: Vec<UsagePoint>,
}

/// Usage during one step. A field is absent if it was not measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsagePoint {
    /// The start of the step in Unix milliseconds, by the node's clock.
    pub at_ms: u64,
    /// The average, in thousandths of a CPU thread.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_milli: Option<u64>,
    /// The average memory in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The most memory in use. In a total, the sum of the instances' peaks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_peak_bytes: Option<u64>,
    /// Received from the network. A process shares the node's network, and has no figure of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received_bytes_per_second: Option<u64>,
    /// Sent to the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_bytes_per_second: Option<u64>,
    /// How often a process was restarted.
    pub restarts: u64,
    /// Requests through the ingress. A TCP connection counts as one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<f64>,
}

/// A node whose part is missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MissingUsage {
    /// The node's name.
    pub node: String,
    /// Why, and what is missing.
    pub reason: String,
}

/// Input of `usage.history`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GetUsageHistory {
    /// A workload's present and removed instances. Set exactly one of `workload`, `instance`, `app` and `node`.
    #[serde(default)]
    pub workload: Option<String>,
    /// One instance, by name or id.
    #[serde(default)]
    pub instance: Option<String>,
    /// An app's present and removed instances.
    #[serde(default)]
    pub app: Option<String>,
    /// A machine and its instances, by name or id.
    #[serde(default)]
    pub node: Option<String>,
    /// The start: an age such as `30m`, or an RFC 3339 time. Default: an hour before `until`.
    #[serde(default)]
    pub since: Option<String>,
    /// The end, in the same form. Default: now.
    #[serde(default)]
    pub until: Option<String>,
    /// Only this tenant's instances and its own nodes.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for GetUsageHistory {}

impl GetUsageHistory {
    fn subject(&self) -> Result<Subject<'_>> {
        let given = [
            self.workload.as_deref().map(Subject::Workload),
            self.instance.as_deref().map(Subject::Instance),
            self.app.as_deref().map(Subject::App),
            self.node.as_deref().map(Subject::Node),
        ];
        match given.into_iter().flatten().collect::<Vec<_>>()[..] {
            [only] => Ok(only),
            _ => Err(Error::new(
                Code::InvalidInput,
                "set exactly one of workload, instance, app and node",
            )),
        }
    }

    fn period(&self, now_ms: u64) -> Result<(u64, u64)> {
        let read = |name: &str, text: &Option<String>| {
            text.as_deref().map(|text| crate::time::parse(name, text, now_ms)).transpose()
        };
        let (since, until) = (read("since", &self.since)?, read("until", &self.until)?);
        let until = until.unwrap_or(now_ms);
        let since = since.unwrap_or(until.saturating_sub(DEFAULT_SINCE_MS));
        if since > until {
            let detail = "since must be before until, and not in the future";
            return Err(Error::new(Code::InvalidInput, detail));
        }
        Ok((since, until))
    }
}

pub(crate) fn methods() -> Vec<Method> {
    let on = |input: &Value| {
        Resource::of_tenant("usage", "", input["tenant"].as_str().unwrap_or_default())
    };
    vec![
        api::GET_USAGE
            .read(ACTION, now::get)
            .summary("Asks agents what nodes and instances use now.")
            .on(on),
        api::GET_USAGE_HISTORY
            .read(ACTION, history)
            .summary("Returns the usage of a workload, instance, app or node over the last week.")
            .on(on),
    ]
}

fn history(
    cx: MethodContext,
    view: View,
    input: GetUsageHistory,
) -> BoxFuture<'static, Result<UsageHistory>> {
    Box::pin(async move {
        let period = input.period(cx.context.rt.wall_ms())?;
        series(&cx.context, &view, input.subject()?, input.tenant.as_ref(), period).await
    })
}

/// Asks nodes for the usage between two times, given in Unix milliseconds. With a tenant, only what it may see.
///
/// # Errors
/// `NOT_FOUND` or `CONFLICT` for the subject, and `TOO_LARGE` if it spans too many nodes. A node that cannot be asked is
/// no error: it is in [`UsageHistory::missing`].
pub async fn series(
    cx: &Context,
    view: &View,
    subject: Subject<'_>,
    tenant: Option<&String>,
    (since_ms, until_ms): (u64, u64),
) -> Result<UsageHistory> {
    let now_ms = cx.rt.wall_ms();
    let until_ms = until_ms.min(now_ms);
    let since_ms = since_ms.max(now_ms.saturating_sub(RETENTION_MS)).min(until_ms);
    let (mut instances, machine) = select(cx, view, subject, tenant)?;
    instances.retain(|one| ran_between(one, since_ms, until_ms));
    let mut query = Query {
        step_ms: merge::step_ms(now_ms - since_ms, until_ms - since_ms, instances.len()),
        ..Default::default()
    };
    (query.since_ms, query.until_ms) = (since_ms - since_ms % query.step_ms, until_ms);
    let asks = asks(cx, view, &instances, machine.as_ref())?;
    let (mut steps, missing) = ask(cx, asks, &query).await;
    let node = machine.map(|node| NodeHistory {
        cpu_total_milli: u64::from(node.facts.threads) * 1000,
        memory_total_bytes: node.facts.memory_bytes,
        points: merge::points(&steps.remove(NODE).unwrap_or_default()),
        id: node.id,
        name: node.name,
    });
    let total = merge::total(steps.values().flatten());
    let of_instance = |one: Known| {
        Some(InstanceHistory {
            points: merge::points(steps.get(one.id.as_str())?),
            id: one.id,
            name: one.name,
            workload: one.workload,
            tenant: one.tenant,
            node_name: one.node_name,
        })
    };
    Ok(UsageHistory {
        since: rfc3339(query.since_ms),
        until: rfc3339(until_ms),
        step_seconds: query.step_ms / 1000,
        total,
        instances: instances.into_iter().filter_map(of_instance).collect(),
        node,
        missing,
    })
}

fn ran_between(instance: &Known, since_ms: u64, until_ms: u64) -> bool {
    instance.created_at_ms <= until_ms && instance.removed_at_ms.is_none_or(|at| at >= since_ms)
}

/// The instances, and the machine if its totals may be shown. Those of a shared node include other tenants.
fn select(
    cx: &Context,
    view: &View,
    subject: Subject<'_>,
    tenant: Option<&String>,
) -> Result<(Vec<Known>, Option<Node>)> {
    let name = match subject {
        Subject::Workload(name) => {
            return Ok((known::find(view, Selector::Workload(name), tenant)?, None));
        }
        Subject::Instance(name) => {
            return Ok((known::find(view, Selector::Instance(name), tenant)?, None));
        }
        Subject::App(name) => return Ok((known::find(view, Selector::App(name), tenant)?, None)),
        Subject::Node(name) => name,
    };
    let unknown = || Error::not_found("node", name).hint("`palisade node ls` shows all nodes");
    let node = cx.ports.nodes.get()?.find(view, name)?.ok_or_else(unknown)?;
    let instances = known::find(view, Selector::Node(&node.id), tenant)?;
    let is_own = tenant.is_none_or(|tenant| *tenant == node.tenant);
    if !is_own && instances.is_empty() {
        return Err(unknown());
    }
    Ok((instances, is_own.then_some(node)))
}

/// What one node is asked.
#[derive(Default)]
struct Ask {
    name: String,
    ids: BTreeSet<String>,
    is_host: bool,
}

/// Each node is asked for its own instances, and each ingress node for the requests of all.
fn asks(
    cx: &Context,
    view: &View,
    instances: &[Known],
    machine: Option<&Node>,
) -> Result<BTreeMap<NodeId, Ask>> {
    let mut asks = BTreeMap::<NodeId, Ask>::new();
    let hosted = instances.iter().map(|one| (&one.node, &one.node_name, one.id.as_str()));
    for (node, name, id) in hosted.chain(machine.map(|node| (&node.id, &node.name, NODE))) {
        let ask = asks.entry(node.clone()).or_default();
        (ask.name, ask.is_host) = (name.clone(), true);
        ask.ids.insert(id.to_owned());
    }
    let routing = cx.optional_service::<dyn Routing>().filter(|_| !instances.is_empty());
    for node in routing.map_or(Ok(Vec::new()), |routing| routing.active_nodes(cx, view))? {
        let ask = asks.entry(node.id).or_default();
        ask.name = node.name;
        ask.ids.extend(instances.iter().map(|one| one.id.to_string()));
    }
    if asks.len() > NODES_MAX {
        let detail = format!("this would ask {} nodes; the limit is {NODES_MAX}", asks.len());
        return Err(Error::new(Code::TooLarge, detail).hint("select an instance or a node"));
    }
    Ok(asks)
}

async fn ask(
    cx: &Context,
    asks: BTreeMap<NodeId, Ask>,
    query: &Query,
) -> (merge::Steps, Vec<MissingUsage>) {
    let mut calls = Vec::new();
    for (node, ask) in asks {
        let mut query = query.clone();
        query.ids = ask.ids.iter().cloned().collect();
        calls.push(async move {
            (crate::nodes::ask_all::<Series>(cx, &node, &Question::Usage(query)).await, ask)
        });
    }
    let mut responses = stream::iter(calls).buffer_unordered(ASKS_MAX);
    let (mut steps, mut missing) = (merge::Steps::new(), Vec::new());
    while let Some((response, ask)) = responses.next().await {
        match response {
            Ok(all) => {
                for series in all.into_iter().filter(|series| ask.ids.contains(&series.id)) {
                    steps.entry(series.id).or_default().extend(series.steps);
                }
            }
            Err(error) => {
                let part = if ask.is_host { "its usage is" } else { "its ingress's requests are" };
                let reason = format!("{}, so {part} missing", error.detail);
                missing.push(MissingUsage { node: ask.name, reason });
            }
        }
    }
    missing.sort_by(|a, b| a.node.cmp(&b.node));
    (steps, missing)
}
