//! `usage.get`: what nodes, instances and batch tasks use, asked of their agents for each call.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use palisade_contract::{
    Check, Code, Error, InstanceId, MethodContext, NodeId, Result,
    access::{ResourceUsage, UsageReport, UsageReports, UsageSource},
    node::Node,
};
use palisade_inventory::NodeQuestions;
use palisade_jobs::process::{self, RunningTask};
use palisade_state::View;
use palisade_workloads::placed::{self, Placed};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Nodes that one call may ask.
const NODES_MAX: usize = 1000;

/// Input of `usage.get`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GetUsage {
    /// Only this workload's instances, and their nodes.
    #[serde(default)]
    pub workload: Option<String>,
    /// Only this node, by name or id, and its instances.
    #[serde(default)]
    pub node: Option<String>,
    /// Only this pool's nodes, and their instances.
    #[serde(default)]
    pub pool: Option<String>,
    /// Only this tenant's instances and its own nodes.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for GetUsage {}

/// What nodes and instances use now.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct Usage {
    /// The usage of each node.
    pub nodes: Vec<NodeUsage>,
    /// The usage of each instance.
    pub instances: Vec<InstanceUsage>,
}

/// What a whole machine uses.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeUsage {
    /// The node's ID.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// The machine's CPU threads, in thousandths.
    pub cpu_total_milli: u64,
    /// Its memory.
    pub memory_total_bytes: u64,
    /// Null if the node did not respond.
    pub usage: Option<ResourceUsage>,
    /// Why the node did not respond.
    pub error: Option<String>,
}

/// What an instance or a running batch task uses.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstanceUsage {
    /// The instance's ID.
    pub id: InstanceId,
    /// Its name.
    pub name: String,
    /// Empty for a batch task.
    pub workload: String,
    /// The ID of a batch task's job. Absent for an instance of a workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// The owning tenant.
    pub tenant: String,
    /// The name of its node.
    pub node_name: String,
    /// Null without a limit.
    pub cpu_limit_milli: Option<u64>,
    /// Null without a limit.
    pub memory_limit_bytes: Option<u64>,
    /// Null if the instance is not running, or its node did not respond.
    pub usage: Option<ResourceUsage>,
    /// Why its node did not respond.
    pub error: Option<String>,
}

/// An instance or a batch task to measure.
struct Measured {
    placed: Placed,
    job: Option<String>,
}

impl From<RunningTask> for Measured {
    fn from(task: RunningTask) -> Self {
        let RunningTask { id, job, tenant, name, node, node_name, resources, .. } = task;
        let (workload, ports) = (String::new(), BTreeMap::new());
        let placed = Placed { id, name, workload, tenant, node, node_name, ports, resources };
        Self { placed, job: Some(job) }
    }
}

pub(crate) fn get(
    cx: MethodContext,
    view: View,
    input: GetUsage,
) -> BoxFuture<'static, Result<Usage>> {
    Box::pin(async move {
        let (nodes, instances) = select(&cx, &view, &input)?;
        let hosts = instances.iter().map(|instance| &instance.placed.node);
        let asked: BTreeSet<&NodeId> = nodes.iter().map(|node| &node.id).chain(hosts).collect();
        if asked.len() > NODES_MAX {
            let detail = format!("this would ask {} nodes; the limit is {NODES_MAX}", asked.len());
            return Err(Error::new(Code::TooLarge, detail).hint("select a workload, pool or node"));
        }
        let source = cx.context.service::<dyn UsageSource>()?;
        let reports = source.usage(view, asked.into_iter().cloned().collect()).await;
        Ok(Usage {
            nodes: nodes.into_iter().map(|node| of_node(node, &reports)).collect(),
            instances: instances.into_iter().map(|one| of_instance(one, &reports)).collect(),
        })
    })
}

/// The nodes and instances to show. A tenant sees the totals of its own nodes only: a shared node's include others.
fn select(cx: &MethodContext, view: &View, input: &GetUsage) -> Result<(Vec<Node>, Vec<Measured>)> {
    let tenant = input.tenant.as_ref();
    let placed = placed::list(view, input.workload.as_deref(), tenant)?.into_iter();
    let mut instances = Vec::from_iter(placed.map(|placed| Measured { placed, job: None }));
    if input.workload.is_none() {
        let mut tasks = process::running(view)?;
        tasks.retain(|task| tenant.is_none_or(|tenant| *tenant == task.tenant));
        instances.extend(tasks.into_iter().map(Measured::from));
    }

    let hosts = BTreeSet::from_iter(instances.iter().map(|instance| instance.placed.node.clone()));
    let is_own = |node: &Node| tenant.is_none_or(|tenant| *tenant == node.tenant);
    let mut nodes = cx.context.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| node.is_member() && (is_own(node) || hosts.contains(&node.id)));
    if let Some(name) = &input.node {
        nodes.retain(|node| node.name == *name || node.id.as_str() == name);
        if nodes.is_empty() {
            return Err(Error::not_found("node", name).hint("`palisade node ls` shows all nodes"));
        }
    }
    nodes.retain(|node| input.pool.as_ref().is_none_or(|pool| *pool == node.pool));
    let selected: BTreeSet<&NodeId> = nodes.iter().map(|node| &node.id).collect();
    instances.retain(|instance| selected.contains(&instance.placed.node));
    nodes.retain(|node| is_own(node) && (input.workload.is_none() || hosts.contains(&node.id)));
    Ok((nodes, instances))
}

fn report<'a>(reports: &'a UsageReports, node: &NodeId) -> Result<&'a UsageReport, String> {
    let found = reports.get(node).ok_or("its replica returned nothing for it")?;
    found.as_ref().map_err(Clone::clone)
}

fn of_node(node: Node, reports: &UsageReports) -> NodeUsage {
    let report = report(reports, &node.id);
    NodeUsage {
        id: node.id,
        name: node.name,
        cpu_total_milli: u64::from(node.facts.threads) * 1000,
        memory_total_bytes: node.facts.memory_bytes,
        usage: report.as_ref().ok().map(|report| report.node),
        error: report.err(),
    }
}

fn of_instance(measured: Measured, reports: &UsageReports) -> InstanceUsage {
    let Measured { placed: instance, job } = measured;
    let report = report(reports, &instance.node);
    let usage = report.as_ref().ok().and_then(|report| report.instances.get(instance.id.as_str()));
    let limit = |amount: u64| (amount > 0).then_some(amount);
    InstanceUsage {
        usage: usage.copied(),
        error: report.err(),
        id: instance.id,
        name: instance.name,
        workload: instance.workload,
        job,
        tenant: instance.tenant,
        node_name: instance.node_name,
        cpu_limit_milli: limit(instance.resources.cpu_limit_milli),
        memory_limit_bytes: limit(instance.resources.memory_limit_bytes),
    }
}
