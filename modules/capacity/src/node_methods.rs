//! The methods that show, set and repair the resources of a node.

use std::collections::BTreeMap;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, NodeId, Problems, Result, Verb,
    input::pointer_segment,
    node::Node,
    ports::{Capacity, NodeCapacity},
};
use palisade_inventory::NodeQuestions;
use palisade_scheduler::{
    placement::{
        counted::{self, Offer, Offers},
        cpumem,
        topology::Change,
    },
    resources::{self, Calls},
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Engine, NODES_KIND, PLACER_KIND,
    ledger::{Ledger, NodeResources, PluginState, RESOURCES, on_node},
    plugins, pools, request,
};

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "NodeResourcesSelector")]
struct OneNode {
    /// The ID or name.
    node: String,
    /// The tenant that the node must belong to.
    #[serde(default)]
    tenant: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetCapacity {
    /// The ID or name.
    node: String,
    /// The tenant that the node must belong to.
    #[serde(default)]
    tenant: Option<String>,
    /// The capacity by plugin. `cpumem` takes `cpu`, `share`, `memory`, `numa-cpu` and `numa-memory`. A counted
    /// resource takes a count, or a list of devices.
    #[serde(default)]
    resources: BTreeMap<String, Value>,
    /// Whether the values are set, added or subtracted. Default: `set`.
    #[serde(default)]
    change: Change,
    /// First return `cpumem` and the counted resources to what the agent reports.
    #[serde(default)]
    reset: bool,
    /// How many builds and pulls for updates the node runs at a time, from 1 to 64. A new node has 1.
    #[serde(default)]
    build_slots: Option<u32>,
}

const BUILD_SLOTS_MAX: u32 = 64;

impl Check for OneNode {}

impl Check for SetCapacity {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.build_slots.is_some_and(|slots| !(1..=BUILD_SLOTS_MAX).contains(&slots)) {
            problems.add(format!("{at}/buildSlots"), format!("must be 1 to {BUILD_SLOTS_MAX}"));
        }
    }
}

/// The resources of a node.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct NodeResourcesRecord {
    /// The node's ID.
    id: NodeId,
    /// The node's name.
    name: String,
    /// Total capacity, by resource plugin.
    capacity: BTreeMap<String, Value>,
    /// Allocated resources, by resource plugin.
    used: BTreeMap<String, Value>,
    /// How many builds and pulls for updates it runs at a time.
    build_slots: u32,
    /// How the ledgers differ from the node's instances. After a fix, what was repaired.
    differences: Vec<String>,
}

pub(crate) fn all() -> Vec<Method> {
    let (write, own) = ("compute:capacity:write", pools::of_tenant("node", "node"));
    vec![
        Method::read("nodes", "resources", "compute:capacity:read", |cx, view, input| {
            Box::pin(inspect(cx, view, input, false))
        })
        .summary("Get a node's resources, and how each plugin's ledger differs from its instances.")
        .rest(Verb::Get, "/nodes/{node}/resources")
        .on(own),
        Method::action("nodes", "setCapacity", write, |cx, input| Box::pin(set(cx, input)))
            .summary("Set, raise or lower a node's capacity. Instances are never evicted.")
            .rest(Verb::Post, "/nodes/{node}/capacity")
            .on(own),
        Method::action("nodes", "fix", write, |cx, input| Box::pin(fix(cx, input)))
            .summary("Rewrite a node's ledgers from its instances.")
            .rest(Verb::Post, "/nodes/{node}/fix")
            .on(own),
    ]
}

fn find(engine: &Engine, view: &View, name: &str, tenant: Option<&String>) -> Result<Node> {
    let node = engine.nodes.find(view, name)?.filter(Node::is_member);
    let node = node.filter(|node| tenant.is_none_or(|tenant| *tenant == node.tenant));
    node.ok_or_else(|| Error::not_found("node", name).hint("run `palisade node ls` to list nodes"))
}

fn record(
    engine: &Engine,
    view: &View,
    node: Node,
    differences: Vec<String>,
) -> Result<NodeResourcesRecord> {
    let NodeCapacity { capacity, used, .. } = engine.node(view, &node.id)?;
    let build_slots = crate::service::build_slots(view, &node.id)?;
    Ok(NodeResourcesRecord {
        id: node.id,
        name: node.name,
        capacity,
        used,
        build_slots,
        differences,
    })
}

fn wake(tx: &mut Tx, node: &Node) -> Result<()> {
    tx.enqueue(NODES_KIND, node.id.as_str())?;
    Ok(tx.enqueue(PLACER_KIND, &node.pool)?)
}

async fn fix(cx: MethodContext, input: OneNode) -> Result<NodeResourcesRecord> {
    let (view, repairs) = (cx.context.store.linearizable().await?, !cx.dry_run);
    inspect(cx, view, input, repairs).await
}

async fn inspect(
    cx: MethodContext,
    mut view: View,
    input: OneNode,
    repairs: bool,
) -> Result<NodeResourcesRecord> {
    let engine = Engine::of(&cx.context)?;
    let node = find(&engine, &view, &input.node, input.tenant.as_ref())?;
    let id = node.id.as_str();
    let own = Ledger::of(&view, id)?.differences(&Ledger::sum(&on_node(&view, id)?, 0));
    let mut differences: Vec<String> =
        own.iter().map(|line| format!("{}: {line}", cpumem::NAME)).collect();
    for (name, ledger) in plugins::ledgers(&view, id, &NodeResources::of(&view, &node)?)? {
        let Some(plugin) = engine.manager.whitelisted(&name) else { continue };
        match compare(&engine, plugin, &node.name, &ledger, repairs).await {
            Ok(lines) => {
                differences.extend(lines.iter().take(100).map(|line| format!("{name}: {line}")))
            }
            Err(reason) if repairs => return Err(Error::new(Code::Unavailable, reason)),
            Err(reason) => differences.push(reason),
        }
    }
    if repairs && !differences.is_empty() {
        let committed = cx.context.commit(|tx| {
            Ledger::read(tx, id)?.recount(tx.view(), id)?.write(tx, id)?;
            // A write of this row has the placer ask the plugins again.
            let row = NodeResources::read(tx, &node)?;
            tx.put(&RESOURCES, &node.id.key(), &row)?;
            wake(tx, &node)
        });
        view = cx.context.store.at_revision(committed.await?.revision).await?;
    }
    record(&engine, &view, node, differences)
}

async fn compare(
    engine: &Engine,
    plugin: &Calls,
    node: &str,
    ledger: &resources::Ledger,
    repairs: bool,
) -> Result<Vec<String>, String> {
    engine.sync(plugin, node, ledger).await?;
    let held: Vec<&Value> = ledger.held.values().collect();
    let info = plugin.node_info(node, &held).await?;
    let mut lines = info.diffs.unwrap_or_default();
    if resources::figures(&info.capacity) != resources::figures(&ledger.capacity) {
        lines.push(format!(
            "the plugin's capacity is {}, but {} was set",
            info.capacity, ledger.capacity
        ));
    }
    if repairs && !lines.is_empty() {
        plugin.set_node_info(node, &ledger.capacity, &ledger.idle).await?;
        plugin.fix(node, &held).await?;
    }
    Ok(lines)
}

/// The new capacity, calculated on an empty ledger so that it may fall below what is in use.
async fn calculate(
    plugin: &Calls,
    node: &Node,
    known: Option<&resources::Ledger>,
    (request, how): (&Value, Change),
) -> Result<PluginState, String> {
    let ledger = match known {
        Some(ledger) => ledger.clone(),
        None => plugins::upkeep::add(plugin, node).await?,
    };
    plugin.set_node_info(&node.name, &ledger.capacity, &ledger.idle).await?;
    let changed = plugin.set_capacity(&node.name, request, how).await;
    // Nothing is committed yet. If this fails, the placer's next turn writes the ledger.
    if let Err(error) = plugin.restore(&node.name, &ledger).await {
        tracing::warn!(node = node.name, error, "cannot restore the ledger of a resource plugin");
    }
    Ok(PluginState {
        capacity: changed?.after,
        usage: ledger.idle.clone(),
        idle: ledger.idle,
        ..PluginState::default()
    })
}

/// A node's offer of a counted resource after a change.
fn changed_offer(now: &Offers, name: &str, given: &Value, how: Change) -> Result<Offer, String> {
    counted::check_name(name)?;
    let changed = match (how, now.get(name), Offer::parse(given)?) {
        (Change::Set, _, given) | (Change::Add, None, given) => return Ok(given),
        (Change::Subtract, None, _) => return Err("the node offers none".to_owned()),
        (_, Some(Offer::Count(count)), Offer::Count(by)) => {
            json!(how.apply(*count, by).ok_or_else(|| format!("the node offers only {count}"))?)
        }
        (_, Some(Offer::Named(_)), Offer::Count(_)) => {
            return Err("the node offers named devices, so list them, such as [1]".to_owned());
        }
        (Change::Add, Some(now), Offer::Named(more)) => json!([now.units(), more].concat()),
        (Change::Subtract, Some(now), Offer::Named(fewer)) => {
            let mut units = now.units();
            if let Some(unknown) = fewer.iter().find(|unit| !units.contains(unit)) {
                return Err(format!("the node does not offer the device {unknown}"));
            }
            units.retain(|unit| !fewer.contains(unit));
            json!(units)
        }
    };
    Offer::parse(&changed)
}

async fn set(cx: MethodContext, input: SetCapacity) -> Result<NodeResourcesRecord> {
    let (engine, view) = (Engine::of(&cx.context)?, cx.context.store.linearizable().await?);
    let node = find(&engine, &view, &input.node, input.tenant.as_ref())?;
    let (before, mut problems) = (NodeResources::of(&view, &node)?, Problems::default());
    let (mut after, policy) = (before.clone(), pools::policy(&view, &node.pool)?);
    let ledgers = plugins::ledgers(&view, node.id.as_str(), &before)?;
    if input.reset {
        (after.cpumem, after.counted) = Default::default();
    }
    after.build_slots = input.build_slots.or(after.build_slots);
    for (name, request) in &input.resources {
        let at = format!("/resources/{}", pointer_segment(name));
        if name == cpumem::NAME {
            let (offered, topology) = after.capacity(&node, &policy);
            after.cpumem.change((offered, &topology), (request, input.change), &at, &mut problems);
            continue;
        }
        if !request.is_object() {
            match changed_offer(&after.offers(&node), name, request, input.change) {
                Ok(offer) => _ = after.counted.insert(name.clone(), offer),
                Err(reason) => problems.add(at, reason),
            }
            continue;
        }
        let mut own = Problems::default();
        request::check_other(&engine.manager, (name, request), at.clone(), &mut own);
        own.into_result()?;
        let Some(plugin) = engine.manager.plugins().get(name) else { continue };
        engine.distrust(&node.name, name);
        let calculated = calculate(plugin, &node, ledgers.get(name), (request, input.change)).await;
        // The placer may have written the ledger meanwhile, and the calculation has overwritten that.
        engine.distrust(&node.name, name);
        match calculated {
            Ok(state) => _ = after.plugins.insert(name.clone(), state),
            Err(reason) => problems.add(at, reason),
        }
    }
    problems.into_result()?;
    if !cx.dry_run && after != before {
        cx.context.commit(|tx| store(tx, &node, &before, &after)).await?;
    }
    let offered = cpumem::shown(after.capacity(&node, &policy).0);
    let offers = after.offers(&node);
    let mut shown = record(&engine, &view, node, Vec::new())?;
    shown.capacity.retain(|_, capacity| capacity.is_object());
    shown.build_slots = after.build_slots.unwrap_or(shown.build_slots);
    shown.capacity.extend(after.plugins.into_iter().map(|(name, state)| (name, state.capacity)));
    shown.capacity.insert(cpumem::NAME.to_owned(), offered);
    shown.capacity.extend(offers.into_iter().map(|(name, offer)| (name, json!(offer))));
    Ok(shown)
}

/// Writes the capacities that differ between `before` and `after`, unless another call has changed them.
fn store(tx: &mut Tx, node: &Node, before: &NodeResources, after: &NodeResources) -> Result<()> {
    let mut row = NodeResources::read(tx, node)?;
    let capacity = |row: &NodeResources, name: &str| {
        row.plugins.get(name).map(|state| state.capacity.clone()).filter(Value::is_object)
    };
    let mut is_overtaken = row.cpumem != before.cpumem || row.counted != before.counted;
    row.cpumem.clone_from(&after.cpumem);
    row.counted.clone_from(&after.counted);
    if after.build_slots != before.build_slots {
        row.build_slots = after.build_slots;
    }
    for (name, state) in
        after.plugins.iter().filter(|one| capacity(before, one.0) != capacity(after, one.0))
    {
        is_overtaken |= capacity(before, name).is_some_and(|old| capacity(&row, name) != Some(old));
        let known = row.plugins.entry(name.clone()).or_insert_with(|| state.clone());
        (known.capacity, known.idle) = (state.capacity.clone(), state.idle.clone());
    }
    if is_overtaken {
        return Err(Error::new(Code::Conflict, "the node's capacity was changed meanwhile")
            .hint("try again"));
    }
    tx.put(&RESOURCES, &node.id.key(), &row)?;
    let data = json!({ "node": node.id, "name": node.name, "pool": node.pool });
    tx.publish("node.capacity.changed", &node.tenant, format!("node/{}", node.id), &data);
    wake(tx, node)
}
