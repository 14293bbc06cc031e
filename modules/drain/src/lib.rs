//! The drain module: a job that cordons a node and moves its instances away within their disruption budgets.
//!
//! # Invariants
//! - `DRAIN-1` A drain succeeds only when the node has no instance, task or allocation left. Each of them is kept until
//!   the node's agent has confirmed that it is gone. Only a reboot in place names instances that may stay.
//! - `DRAIN-2` An operator's drain succeeds only when no unfinished pipeline needs a volume on the node, unless it is forced.
//! - `SAFE-5` A drain cordons its node only when it is submitted, and `nodes.uncordon` cancels it, so it never undoes a
//!   later uncordon. A forced drain cancels the earlier drains of its node.

pub mod api;
mod open;
mod plan;
mod shutdown;
mod steps;
mod stored;
mod ties;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::{BoxFuture, ready};
use palisade_capacity::moves::Mover;
use palisade_contract::{
    Catalog, Check, Context, Error, InstanceId, Method, MethodContext, Module, Resource, Result,
    node::Node,
    volumes::{NodeVolumes, Shutdowns, Switches},
};
pub use palisade_inventory::Cordon;
use palisade_inventory::{DrainJobs, NodeQuestions};
use palisade_jobs::{Edge, JobRecord, JobRequest, Jobs, StepSpec};
use palisade_state::{Tx, View, planted};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The step of the volumes module that moves a node's volumes until a deadline.
const EVACUATE: &str = "volume.evacuate";
/// The step that only switches volumes to their standbys.
const HAND_OVER: &str = "volume.handOver";

/// How to drain a node. Start from `default()` and set the fields that you need.
#[derive(Clone, Debug)]
pub struct DrainOptions {
    /// How long it may take. Default: one hour.
    pub deadline: Duration,
    /// Take over from the earlier drains of the node. At the deadline, stop what is left instead of failing.
    pub force: bool,
    /// Move the node's volumes to other nodes, one instance's at a time.
    pub move_volumes: bool,
    /// The instances to leave on the node. If there are any, those of `mode: perNode` stay too.
    pub staying: BTreeSet<InstanceId>,
    /// The principal that asks for it; empty for a reconciler.
    pub created_by: String,
    /// The reconciler and key to wake when it ends.
    pub wake: Option<(String, String)>,
}

impl Default for DrainOptions {
    fn default() -> Self {
        let deadline = Duration::from_hours(1);
        Self {
            deadline,
            force: false,
            move_volumes: false,
            staying: BTreeSet::new(),
            created_by: String::new(),
            wake: None,
        }
    }
}

/// Drains nodes: `cx.service::<Drains>()`.
#[derive(Debug)]
pub struct Drains;

impl Drains {
    /// Cordons a node and submits a drain. Follow it with [`Jobs::get`] and cancel it with [`Jobs::cancel`]. The node is empty once the job's
    /// state is `done`. It stays cordoned however the job ends.
    ///
    /// # Errors
    /// Those of [`Jobs::submit`].
    pub fn start(
        &self,
        cx: &Context,
        tx: &mut Tx,
        node: &Node,
        options: DrainOptions,
    ) -> Result<JobRecord> {
        submit(cx, tx, node, options, false)
    }

    /// The names of the instances that a drain could not move now, or that are [tied to the node's
    /// address](Self::tied_to_address), by id. It omits those whose volumes have a standby.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn immovable(
        &self,
        cx: &Context,
        view: &View,
        node: &Node,
    ) -> Result<BTreeMap<InstanceId, String>> {
        let switches = switches(cx, view, node)?;
        let tied = self.tied_to_address(cx, view, node)?;
        let mut immovable = plan::of(cx, view, node, (false, false))?.into_immovable(&tied);
        immovable.retain(|id, _| !switches.contains_key(id));
        Ok(immovable)
    }

    /// The instances that publish a fixed port outside the cluster. Their clients would not find them on another node.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn tied_to_address(
        &self,
        cx: &Context,
        view: &View,
        node: &Node,
    ) -> Result<BTreeSet<InstanceId>> {
        Ok(ties::published_ports(cx, view, &node.id)?.into_keys().collect())
    }

    /// A warning for each such instance that even a reboot in place moves, because its volumes have a standby.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn moving_ports(&self, cx: &Context, view: &View, node: &Node) -> Result<Vec<String>> {
        let switches = switches(cx, view, node)?;
        let published = ties::published_ports(cx, view, &node.id)?;
        let mut warnings = Vec::new();
        for occupant in cx.service::<dyn Mover>()?.occupants(view, &node.id)? {
            if let Some(ports) = published.get(&occupant.id)
                && switches.contains_key(&occupant.id)
            {
                warnings.push(ties::port_warning(&occupant.name, ports, &node.name));
            }
        }
        Ok(warnings)
    }
}

/// The instances of a node whose volumes have a standby.
fn switches(cx: &Context, view: &View, node: &Node) -> Result<Switches> {
    match cx.optional_service::<dyn NodeVolumes>() {
        Some(volumes) => volumes.switches(cx, view, &node.id),
        None => Ok(Switches::new()),
    }
}

/// With `by_operator`, no other module uncordons the node afterwards.
fn submit(
    cx: &Context,
    tx: &mut Tx,
    node: &Node,
    options: DrainOptions,
    by_operator: bool,
) -> Result<JobRecord> {
    let limit_ms = u64::try_from(options.deadline.as_millis()).unwrap_or(u64::MAX);
    let deadline_ms = tx.view().clock().now_ms.saturating_add(limit_ms);
    let evict = |id, per_node: bool| {
        let mut input =
            json!({ "deadlineMs": deadline_ms, "force": options.force, "perNode": per_node });
        if !options.staying.is_empty() {
            input["staying"] = json!(options.staying);
        }
        // Other modules uncordon their nodes again, and pipelines then continue.
        if by_operator && !per_node {
            input["awaitsPipelines"] = true.into();
        }
        StepSpec::new(id, steps::EVICT).on(node.id.as_str()).leased().input(input)
    };
    // Instances of `mode: perNode` go last, because the others may need them.
    let (mut first, mut steps) = (evict("move", false), Vec::new());
    if options.move_volumes {
        if let Some(volumes) = cx.optional_service::<dyn NodeVolumes>() {
            volumes.announce_moves(cx, tx.view(), &node.id, None)?;
        }
        steps.push(
            StepSpec::new("volumes", EVACUATE)
                .on(node.id.as_str())
                .leased()
                .input(deadline_ms.into()),
        );
        first = first.after("volumes", if options.force { Edge::AfterAny } else { Edge::AfterOk });
    } else if !switches(cx, tx.view(), node)?.is_empty() {
        let input = json!([deadline_ms, options.force]);
        steps.push(StepSpec::new("volumes", HAND_OVER).on(node.id.as_str()).leased().input(input));
        first = first.after("volumes", Edge::AfterOk);
    }
    steps.push(first);
    if options.staying.is_empty() {
        steps.push(evict("empty", true).after("move", Edge::AfterOk));
    }

    let mut request = JobRequest::new(open::TEMPLATE, &node.name, steps)?;
    (request.tenant, request.created_by) = (node.tenant.clone(), options.created_by);
    request.wake.extend(options.wake);
    let (jobs, cordon) = (cx.service::<Jobs>()?, cx.service::<dyn Cordon>()?);
    let recorded = cordon.drains(tx, &node.id)?;
    let earlier = open::drains(cx, tx.view(), &node.id, &recorded)?;
    let job = jobs.submit(cx, tx, request)?;
    let mut all: Vec<String> = earlier.into_iter().map(|earlier| earlier.id).collect();
    if options.force && !planted::named("forced-drain-queues") {
        for earlier in all.drain(..) {
            jobs.cancel(tx, &earlier, &format!("job {}", job.id))?;
        }
    }
    all.push(job.id.clone());
    cordon.cordon_for_drains(tx, &node.id, all, by_operator)?;
    Ok(job)
}

/// Input of `nodes.drain`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DrainNode {
    /// The ID or name.
    pub node: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// How long the drain may take, up to 30 days. Default: 3600.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2_592_000))]
    pub deadline_seconds: Option<u64>,
    /// At the deadline, stop the remaining instances and tasks, whatever blocks them. Otherwise the drain fails then.
    /// A forced drain also cancels the earlier drains of the node.
    #[serde(default)]
    pub force: bool,
    /// First move the node's volumes to other nodes. Otherwise those without a standby block the drain.
    #[serde(default)]
    pub move_volumes: bool,
}

impl Check for DrainNode {}

/// The node that a caller named, unless it was removed or belongs to another tenant.
fn named(found: Option<Node>, name: &str, tenant: Option<&String>) -> Result<Node> {
    let is_meant =
        |node: &Node| node.is_member() && tenant.is_none_or(|tenant| *tenant == node.tenant);
    found
        .filter(is_meant)
        .ok_or_else(|| Error::not_found("node", name).hint("run `palisade node ls` to list nodes"))
}

fn drain(cx: &MethodContext, tx: &mut Tx, input: DrainNode) -> Result<JobRecord> {
    let found = cx.context.ports.nodes.get()?.find_in(tx, &input.node)?;
    let node = named(found, &input.node, input.tenant.as_ref())?;
    let defaults = DrainOptions::default();
    let options = DrainOptions {
        deadline: input.deadline_seconds.map_or(defaults.deadline, Duration::from_secs),
        force: input.force,
        move_volumes: input.move_volumes,
        created_by: cx.principal.name.clone(),
        ..defaults
    };
    submit(&cx.context, tx, &node, options, true)
}

/// The module.
#[derive(Debug, Default)]
pub struct DrainModule;

impl Module for DrainModule {
    fn name(&self) -> &'static str {
        "drain"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "jobs", "workloads"]
    }

    fn methods(&self) -> Vec<Method> {
        let on = |value: &serde_json::Value| {
            let text = |field| value[field].as_str().unwrap_or_default();
            Resource::of_tenant("node", text("node"), text("tenant"))
        };
        vec![
            api::DRAIN_NODE.mutation("compute:nodes:drain", drain)
                .summary("Cordon a node, and start a job that moves its instances to other nodes.")
                .on(on),
            api::PLAN_DRAIN.query("compute:nodes:drain", |cx, view, input: plan::DrainPlanRequest| {
                let found = cx.context.ports.nodes.get()?.find(view, &input.node)?;
                let node = named(found, &input.node, input.tenant.as_ref())?;
                plan::of(&cx.context, view, &node, (input.force, input.move_volumes))
            })
                .summary("Show what a drain would do with each instance and task of a node. Nothing is changed.")
                .on(on),
        ]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec!["compute:nodes:drain"], resource_types: vec![] }
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(cx.service::<Jobs>().and_then(|jobs| {
            jobs.register(stored::CORDON, stored::cordon);
            jobs.register(steps::EVICT, steps::evict);
            cx.provide::<dyn DrainJobs>(Arc::new(open::Service))?;
            cx.provide::<dyn Shutdowns>(Arc::new(Drains))?;
            cx.provide(Arc::new(Drains))
        })))
    }
}
