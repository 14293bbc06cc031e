//! The methods `nodes.*`.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use palisade_contract::{
    Check, Code, Error, Method, MethodContext, NodeId, Open, Resource, Result, Verb, Watched,
    changes::{Changes, Subject},
    method::Records,
    node::{HostFacts, Node, NodePhase},
    ports::NodeCapacity,
    volumes::NodeVolumes,
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    DrainJobs, EndedDrain, NodeDrain, NodeQuestions, absence, api, clones, labels, lifecycle,
    problems,
    records::{self, NODES, NodeRow, rfc3339},
    restored,
};

/// Input of `nodes.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListNodes {
    /// Return only nodes in this pool.
    #[serde(default)]
    pub pool: Option<String>,
    /// Return only this tenant's nodes.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Return only nodes in this phase. Default: all except retired nodes.
    #[serde(default)]
    pub phase: Option<NodePhase>,
}

impl Check for ListNodes {}

/// Identifies a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "NodeSelector")]
pub struct OneNode {
    /// The ID or name.
    pub node: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for OneNode {}

/// Input of `nodes.remove`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RemoveNode {
    /// The ID or name.
    pub node: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Remove the node even if its agent is connected and it has instances. They keep running,
    /// unmanaged. The last ingress node needs it too, and so does a node with volumes.
    #[serde(default)]
    pub force: bool,
}

impl Check for RemoveNode {}

/// A node: a machine that runs an agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeRecord {
    /// The unique ID.
    pub id: NodeId,
    /// The node name, unique among nodes that are not retired.
    pub name: String,
    /// The node pool.
    pub pool: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The labels.
    pub labels: BTreeMap<String, String>,
    /// Whether new instances can be placed on the node.
    pub schedulable: bool,
    /// The agent version.
    pub agent_version: String,
    /// When the node joined.
    pub joined_at: String,
    /// Hardware and system information.
    pub facts: HostFacts,
    /// Total capacity, by resource plugin.
    pub capacity: BTreeMap<String, Value>,
    /// Allocated resources, by resource plugin.
    pub used: BTreeMap<String, Value>,
    /// Number of instances placed on the node.
    pub allocations: u64,
    /// The current status.
    pub status: NodeCondition,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// A node: a machine that runs an agent.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NodeRecord")]
pub struct NodeResponse {
    /// What every response about a node has.
    #[serde(flatten)]
    pub node: NodeRecord,
    /// The drain that is emptying the node. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<NodeDrain>,
    /// How the last drain has ended. Absent while one runs, and if there was none since the node was cordoned.
    #[serde(rename = "lastDrain", skip_serializing_if = "Option::is_none")]
    pub last_drain: Option<EndedDrain>,
    /// The volumes whose data stays on the machine. Only in the response to a removal, and absent if there are none.
    #[serde(rename = "volumesLeft", skip_serializing_if = "Option::is_none")]
    pub volumes_left: Option<Vec<String>>,
    /// The file systems that it uses. Absent unless its agent is connected.
    #[serde(rename = "fileSystems", skip_serializing_if = "Option::is_none")]
    pub file_systems: Option<Vec<palisade_contract::node::FileSystem>>,
    /// `true` while its agent cannot reach its container engine, and absent otherwise.
    #[serde(rename = "engineDown", skip_serializing_if = "Option::is_none")]
    pub engine_down: Option<bool>,
}

impl NodeResponse {
    /// What clients show after its phase, such as `cordoned`.
    #[must_use]
    pub fn conditions(&self) -> Vec<&'static str> {
        let all = [
            ("disk-low", self.file_systems.iter().flatten().any(|disk| disk.low)),
            ("engine-down", self.engine_down == Some(true)),
            ("cordoned", !self.node.schedulable),
            ("draining", self.drain.is_some()),
        ];
        all.into_iter().filter(|(_, holds)| *holds).map(|(name, _)| name).collect()
    }

    /// What its drain waits for, or else how the last one has ended.
    #[must_use]
    pub fn drain_message(&self) -> Option<&str> {
        let running = self.drain.as_ref().map(|drain| drain.message.as_str());
        running.or(self.last_drain.as_ref().map(|drain| drain.message.as_str()))
    }
}

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeCondition {
    /// The current state.
    pub phase: Open<NodePhase>,
    /// The replica that holds the agent's session.
    pub replica: Option<u64>,
    /// The address at which the node's instances are reachable.
    pub address: String,
    /// Details about the phase. Empty if there are none.
    pub message: String,
}

/// The methods, in the order of their documentation.
pub(crate) fn methods() -> Vec<Method> {
    let one = |value: &Value| {
        let text = |field| value.get(field).and_then(Value::as_str).unwrap_or_default();
        Resource::of_tenant("node", text("node"), text("tenant"))
    };
    vec![
        api::LIST_NODES
            .listing("compute:nodes:read", list)
            .summary("List nodes.")
            .past()
            .watched(Watched::Records)
            .on(one),
        api::GET_NODE.query("compute:nodes:read", get).summary("Get a node.").past().on(one),
        Method::read("nodes", "history", "compute:nodes:read", history)
            .summary("Get a node's change history: what changed, when, and who requested it.")
            .rest(Verb::Get, "/nodes/{node}/history")
            .on(one),
        Method::mutation("nodes", "cordon", "compute:nodes:write", |cx, tx, input: OneNode| {
            set_schedulable(cx, tx, &input, false)
        })
        .summary("Cordon a node, so that it gets no new instances. Existing instances stay.")
        .rest(Verb::Post, "/nodes/{node}/cordon")
        .on(one),
        Method::mutation("nodes", "uncordon", "compute:nodes:write", |cx, tx, input: OneNode| {
            set_schedulable(cx, tx, &input, true)
        })
        .summary("Uncordon a node, so that it can get new instances again. This ends its drains.")
        .rest(Verb::Post, "/nodes/{node}/uncordon")
        .on(one),
        Method::mutation("nodes", "setLabels", "compute:nodes:write", set_labels)
            .summary("Set or remove labels of a node. They outlast restarts of its agent.")
            .rest(Verb::Post, "/nodes/{node}/labels")
            .on(one),
        // It lets a machine into the cluster, as a join token does.
        Method::mutation("nodes", "readmit", "compute:join-tokens:write", readmit)
            .summary(
                "Let a node that was away for longer than the limit return within the next day.",
            )
            .rest(Verb::Post, "/nodes/{node}/readmit")
            .on(one),
        Method::mutation("nodes", "remove", "compute:nodes:remove", remove)
            .summary(
                "Permanently remove a node and reject its certificates. A connected node that has \
                 instances requires force.",
            )
            .rest(Verb::Delete, "/nodes/{node}")
            .destructive()
            .on(one),
    ]
}

fn history(cx: MethodContext, _: View, input: OneNode) -> BoxFuture<'static, Result<Changes>> {
    let subject = Subject::<NodeRow> {
        kind: "node",
        id: |row| row.node.id.key(),
        name: |row| row.node.name.clone(),
        tenant: |row| row.node.tenant.clone(),
    };
    Box::pin(async move { subject.changes(&cx, &NODES, &input.node, input.tenant).await })
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: ListNodes,
    after: &str,
) -> Result<Records<'a, NodeResponse>> {
    let wanted = move |node: &Node| {
        input.pool.as_ref().is_none_or(|pool| *pool == node.pool)
            && input.tenant.as_ref().is_none_or(|tenant| *tenant == node.tenant)
            && match input.phase {
                Some(phase) => phase == node.phase,
                None => node.is_member(),
            }
    };
    Ok(Box::new(NODES.behind(view, after).filter_map(move |row| match row {
        Ok((_, found)) if wanted(&found.value.node) => {
            Some(record(cx, view, found.value, found.stamp.modified_rev))
        }
        Ok(_) => None,
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

fn get(cx: &MethodContext, view: &View, input: OneNode) -> Result<NodeResponse> {
    let found = owned(records::find(view, &input.node)?, &input)?;
    record(cx, view, found.value, found.stamp.modified_rev)
}

fn set_schedulable(
    cx: &MethodContext,
    tx: &mut Tx,
    input: &OneNode,
    schedulable: bool,
) -> Result<NodeResponse> {
    let found = changeable(cx, tx, input)?;
    let row = &found.value;
    let after = if schedulable {
        if let Some(drains) = cx.context.optional_service::<dyn DrainJobs>() {
            drains.cancel(&cx.context, tx, &row.node.id, &row.drains, &cx.principal.name)?;
        }
        lifecycle::uncordon(tx, row)?
    } else {
        lifecycle::cordon(tx, row, row.drains.clone(), true)?
    };
    let revision = if after == found.value { found.stamp.modified_rev } else { 0 };
    record(cx, tx.view(), after, revision)
}

fn set_labels(cx: &MethodContext, tx: &mut Tx, input: labels::SetLabels) -> Result<NodeResponse> {
    let found =
        changeable(cx, tx, &OneNode { node: input.node.clone(), tenant: input.tenant.clone() })?;
    let after = labels::set(&cx.context, tx, &found.value, input)?;
    let revision = if after == found.value { found.stamp.modified_rev } else { 0 };
    record(cx, tx.view(), after, revision)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: RemoveNode) -> Result<NodeResponse> {
    let RemoveNode { node, tenant, force } = input;
    let found = changeable(cx, tx, &OneNode { node, tenant })?;
    let instances = held(cx, tx.view(), &found.value.node)?.allocations;
    let name = &found.value.node.name;
    if found.value.node.is_in_service() && instances > 0 && !force {
        let plural = if instances == 1 { "instance" } else { "instances" };
        return Err(Error::new(
            Code::InvalidState,
            format!("node {name} has {instances} {plural}, which would keep running unmanaged"),
        )
        .hint(
            "cordon it and scale or remove its workloads first, or remove it with --force, which \
             leaves its instances running unmanaged",
        ));
    }
    let after = lifecycle::retire(tx, &found.value, force, instances)?;
    let volumes = cx.context.optional_service::<dyn NodeVolumes>();
    let left = volumes.map(|volumes| volumes.names(tx.view(), &after.node)).transpose()?;
    let volumes_left = left.filter(|names| !names.is_empty());
    Ok(NodeResponse { volumes_left, ..record(cx, tx.view(), after, 0)? })
}

fn readmit(cx: &MethodContext, tx: &mut Tx, input: OneNode) -> Result<NodeResponse> {
    let found = changeable(cx, tx, &input)?;
    let after = absence::permit(tx, &found.value)?;
    let revision = if after == found.value { found.stamp.modified_rev } else { 0 };
    record(cx, tx.view(), after, revision)
}

/// A node's allocations. Empty if no module provides the allocation ledger.
fn held(cx: &MethodContext, view: &View, node: &Node) -> Result<NodeCapacity> {
    match cx.context.ports.capacity.get() {
        Ok(capacity) => capacity.of_node(view, node),
        Err(_) => Ok(NodeCapacity::default()),
    }
}

fn owned(found: Option<Versioned<NodeRow>>, input: &OneNode) -> Result<Versioned<NodeRow>> {
    found
        .filter(|found| {
            input.tenant.as_ref().is_none_or(|tenant| *tenant == found.value.node.tenant)
        })
        .ok_or_else(|| {
            Error::not_found("node", &input.node).hint("run `palisade node ls` to list nodes")
        })
}

/// A node that is not retired, at the revision that `If-Match` asks for.
fn changeable(cx: &MethodContext, tx: &mut Tx, input: &OneNode) -> Result<Versioned<NodeRow>> {
    let found = records::find_in(tx, &input.node)?.filter(|found| found.value.node.is_member());
    let found = owned(found, input)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    Ok(found)
}

fn record(cx: &MethodContext, view: &View, row: NodeRow, revision: u64) -> Result<NodeResponse> {
    let message = message(view, &row);
    let file_systems =
        Some(crate::file_systems::current(&row).to_vec()).filter(|all| !all.is_empty());
    let engine_down = crate::engines::down_since(&row).map(|_| true);
    let node = row.node;
    let held = held(cx, view, &node)?;
    let is_cordoned = !node.schedulable && node.is_member();
    let drains = cx.context.optional_service::<dyn DrainJobs>().filter(|_| is_cordoned);
    let drain = match &drains {
        Some(drains) => drains.current(&cx.context, view, &node.id, &row.drains)?,
        None => None,
    };
    let last_drain = match &drains {
        Some(drains) if drain.is_none() => drains.ended(&cx.context, view, &row.drains)?,
        _ => None,
    };
    let node = NodeRecord {
        status: NodeCondition {
            phase: node.phase.into(),
            replica: node.session.as_ref().map(|session| session.replica),
            address: node.facts.address.clone(),
            message,
        },
        id: node.id,
        name: node.name,
        pool: node.pool,
        tenant: node.tenant,
        labels: node.labels,
        schedulable: node.schedulable,
        agent_version: node.agent_version,
        joined_at: rfc3339(node.joined_at_ms),
        facts: node.facts,
        capacity: held.capacity,
        used: held.used,
        allocations: held.allocations,
        revision,
    };
    Ok(NodeResponse { node, drain, last_drain, volumes_left: None, file_systems, engine_down })
}

fn message(view: &View, row: &NodeRow) -> String {
    let now_ms = view.clock().now_ms;
    if let Some(reason) = crate::failures::current(view, row) {
        return format!("{reason}: see `palisade doctor`");
    }
    if let Some(problem) = problems::current(row) {
        return problems::explained(problem).message;
    }
    if let Some(left) = restored::seconds_left(row, now_ms) {
        return format!(
            "its agent has not connected since the restore; it will be marked lost in {left} s"
        );
    }
    if row.node.can_be_asked()
        && let Some(agents) = clones::describe(row, now_ms)
    {
        return format!("{agents}: see `palisade doctor`");
    }
    if row.clone.is_some() {
        return "another machine presented an old key of this node: see `palisade doctor`"
            .to_owned();
    }
    let away = row
        .node
        .disconnected_at_ms
        .map_or(0, |since_ms| view.clock().now_ms.saturating_sub(since_ms) / 1000);
    match row.node.phase {
        NodePhase::Joining => "joined, but its agent has not connected yet".to_owned(),
        NodePhase::Unhealthy => format!("its agent has been disconnected for {away} s"),
        NodePhase::Lost if row.machine_died => {
            format!(
                "its machine stopped answering, and its agent has been disconnected for {away} s"
            )
        }
        NodePhase::Lost => {
            format!("its agent has been disconnected for {away} s, longer than the grace period")
        }
        NodePhase::Draining => "its instances are being moved to other nodes".to_owned(),
        NodePhase::Retired => "was removed".to_owned(),
        NodePhase::Ready => crate::warnings::describe(row).unwrap_or_default(),
    }
}
