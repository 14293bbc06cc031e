//! What a change of a workload will do, told beforehand.

use std::collections::BTreeSet;

use palisade_capacity::service::{Pools, Rules};
use palisade_contract::{
    InstanceId, MethodContext, Result,
    node::Wanted,
    ports::Misfit,
    released_text::{discards_files, plugin_not_asked, unmounts_volume},
    volumes::NodeVolumes,
};
use palisade_instances::volumes;
use palisade_scheduler::placement::counted;
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::warnings::{WarningCode, Warnings};
use crate::{
    adoption::Adoption,
    plan::{
        Cluster,
        adopt::{adoptable, allows},
        demand::{copies, demand, free_numbers, target},
        fits, hold, is_beyond_count, is_in_place,
        relocate::misplaced,
        slots::Slots,
    },
    records::{InstanceRow, RolloutRow, WorkloadRow},
    rollout,
    snapshot::Snapshot,
};

/// The most instances whose moves a plan explains.
const EXPLAINED_MAX: usize = 20;

/// The effect of a change on a workload's instances, listed by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadPlan {
    /// Instances that are unchanged.
    pub stay: Vec<String>,
    /// Instances that are restarted in place.
    pub restart: Vec<String>,
    /// Instances that get other CPU and memory while they run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resize: Vec<String>,
    /// Instances that are stopped and keep their allocations.
    pub halt: Vec<String>,
    /// Stopped instances that are started in place.
    pub resume: Vec<String>,
    /// Instances that are created, with their nodes.
    pub start: Vec<Start>,
    /// Instances that are replaced by new ones.
    pub replace: Vec<String>,
    /// Instances that are removed.
    pub stop: Vec<String>,
    /// Why other nodes cannot take the new instances. A dry run names every node; other calls sum up.
    pub misfits: Vec<Misfit>,
    /// What else the user should know.
    #[serde(flatten)]
    pub warnings: Warnings,
}

/// An instance that will be created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "PlannedInstance")]
pub struct Start {
    /// The name that it will have.
    pub instance: String,
    /// The node that it would be placed on now. Absent if it would have to wait, or is created
    /// later in the update.
    pub node: Option<String>,
}

fn names<'a>(rows: impl Iterator<Item = &'a InstanceRow>) -> Vec<String> {
    rows.map(|row| row.name.clone()).collect()
}

/// What `after` will do to the instances that `before` has.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn of(
    call: &MethodContext,
    view: &View,
    before: Option<&WorkloadRow>,
    (after, rollout): (&WorkloadRow, Option<&RolloutRow>),
    rows: &[InstanceRow],
) -> Result<WorkloadPlan> {
    let cluster = &Snapshot::new(&call.context, view);
    let adoptable = adoptable(cluster, (after, rollout), rows)?;
    let adopted: BTreeSet<_> = adoptable.iter().map(|instance| &instance.id).collect();
    let resized: BTreeSet<_> =
        adoptable.iter().filter(|instance| instance.resizes).map(|instance| &instance.id).collect();
    let mut rows = rows.to_vec();
    for row in rows.iter_mut().filter(|row| adopted.contains(&row.id)) {
        row.version = after.version;
    }

    let in_place = updated_in_place(cluster, (after, rollout), &mut rows)?;
    let is_beyond = |row: &mut InstanceRow| !after.removing && is_beyond_count(after, row);
    let beyond: Vec<InstanceRow> = rows.extract_if(.., is_beyond).collect();
    let rows = rows.as_slice();
    let live: Vec<&InstanceRow> = rows.iter().filter(|row| row.is_counted()).collect();
    if after.removing {
        return Ok(WorkloadPlan { stop: names(live.iter().copied()), ..WorkloadPlan::default() });
    }

    let goal = target(after);
    // A paused or halted rollout replaces nothing. For one with canaries, the plan includes what follows promotion.
    let held = rollout.filter(|rollout| rollout.paused || rollout.halt.is_some());
    let held = held.map(|rollout| hold::next(cluster, after, rollout, &live)).transpose()?;
    let restore = held.as_ref().map(|held| held.restore);
    let step = held.map_or_else(|| rollout::next(&goal, &copies(after, rows)), |held| held.step);
    let leaves: BTreeSet<&str> = step.remove.iter().map(String::as_str).collect();

    let is_old = |row: &&&InstanceRow| restore.is_none() && !after.is_current(row);
    let old: Vec<&InstanceRow> = live.iter().filter(is_old).copied().collect();
    let current: Vec<&InstanceRow> = live.iter().filter(|row| !is_old(row)).copied().collect();
    let missing = restore.unwrap_or(goal.count.saturating_sub(current.len()));

    let (mut stay, mut stop) = (Vec::new(), Vec::new());
    for row in &current {
        let list = if leaves.contains(row.id.as_str()) { &mut stop } else { &mut stay };
        list.push(*row);
    }
    let surplus = old.len().saturating_sub(missing);
    stop.extend(old.iter().rev().take(surplus));
    let replace = &old[..old.len() - surplus];

    let mut plan = WorkloadPlan { warnings: warnings(after, replace), ..WorkloadPlan::default() };
    plan.replace = names(replace.iter().copied());
    plan.stop = names(stop.into_iter().chain(&beyond));
    let homes = homes(cluster, after, replace, &mut plan.warnings)?;

    let was_up = before.is_none_or(WorkloadRow::is_up);
    let restarted = |row: &&InstanceRow| {
        goal.up && (row.restarts < goal.restarts || in_place.contains(&row.id))
    };
    let (restart, stay): (Vec<&InstanceRow>, Vec<&InstanceRow>) =
        stay.into_iter().partition(restarted);
    let (resize, stay): (Vec<&InstanceRow>, Vec<&InstanceRow>) =
        stay.into_iter().partition(|row| resized.contains(&row.id));
    plan.restart = names(restart.into_iter());
    plan.resize = names(resize.into_iter());
    let stay = names(stay.into_iter());
    match (was_up, after.spec.wanted == Wanted::Up) {
        (true, false) => plan.halt = stay,
        (false, true) => plan.resume = stay,
        _ => plan.stay = stay,
    }

    if !after.spec.volumes().is_empty() {
        start_numbered(call, view, after, &current, missing, &mut plan)?;
        explain_moves(cluster, after, replace, &mut plan)?;
    } else if let Some(slots) = Slots::of(cluster, &after.spec)? {
        plan.start = start_on(after, rows, slots.free(current.iter().copied()), missing);
    } else if missing > 0 {
        start(call, view, after, rows, (missing, step.create), &mut plan)?;
        for (start, Home { number, node }) in plan.start.iter_mut().zip(homes) {
            start.node = Some(node);
            if after.spec.task.writes() || old.iter().any(|row| row.keeps_image_data(&after.spec)) {
                start.instance = format!("{}-{number}", after.spec.name);
            }
        }
    }
    Ok(plan)
}

/// The new instances of a workload with `mode: perNode`.
fn start_on(
    after: &WorkloadRow,
    rows: &[InstanceRow],
    nodes: Vec<String>,
    count: usize,
) -> Vec<Start> {
    let taken = rows.iter().map(|row| row.number).collect();
    let name = &after.spec.name;
    let start = |(number, node)| Start { instance: format!("{name}-{number}"), node: Some(node) };
    free_numbers(&taken).zip(nodes).take(count).map(start).collect()
}

/// The nodes that so many new instances would get. The plan gets the reasons of the other nodes.
fn nodes_for(
    call: &MethodContext,
    view: &View,
    after: &WorkloadRow,
    count: usize,
    plan: &mut WorkloadPlan,
) -> Result<Vec<String>> {
    let cx = &call.context;
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let mut asked = demand(after, InstanceId::mint(&*cx.rt), !plan.replace.is_empty());
    volumes::require_storage(&mut asked, after.spec.needed_storage());
    crate::places::lend(view, &after.id, &mut asked)?;
    let mut rules = Rules::of(&asked)?;
    if !rules.affinity.is_empty() {
        rules.own_name.clone_from(&after.spec.name);
        rules.attach(&mut asked);
    }

    let resources = after.spec.resources.iter();
    for (plugin, _) in resources.filter(|(name, request)| counted::is_for_plugin(name, request)) {
        plan.warnings.add(WarningCode::PluginNotAsked, plugin_not_asked(plugin));
    }
    let (nodes, misfits) = if call.dry_run {
        cx.service::<dyn Pools>()?.rehearse(cx, view, &asked, count)?
    } else {
        cx.ports.capacity.get()?.dry_run(cx, view, &asked, count)?
    };
    plan.misfits = misfits;
    Ok(nodes)
}

/// Names the instances that will be made, and the nodes of those that are made at once.
fn start(
    call: &MethodContext,
    view: &View,
    after: &WorkloadRow,
    rows: &[InstanceRow],
    (missing, at_once): (usize, usize),
    plan: &mut WorkloadPlan,
) -> Result<()> {
    let nodes = nodes_for(call, view, after, at_once, plan)?;
    let taken: BTreeSet<u64> = rows.iter().map(|row| row.number).collect();
    let mut nodes = nodes.into_iter();
    plan.start = free_numbers(&taken)
        .take(missing)
        .map(|number| Start {
            instance: format!("{}-{number}", after.spec.name),
            node: nodes.next(),
        })
        .collect();
    Ok(())
}

/// As [`start`], for a workload with volumes: numbers are reused, and an existing volume decides the node.
fn start_numbered(
    call: &MethodContext,
    view: &View,
    after: &WorkloadRow,
    staying: &[&InstanceRow],
    missing: usize,
    plan: &mut WorkloadPlan,
) -> Result<()> {
    let taken: BTreeSet<u64> = staying.iter().map(|row| row.number).collect();
    for number in free_numbers(&taken).take(missing) {
        let instance = format!("{}-{number}", after.spec.name);
        let mut held = Vec::new();
        for volume in &after.spec.volumes() {
            held.extend(volumes::find(
                view,
                &after.spec.tenant,
                &volumes::name(&instance, volume),
            )?);
        }
        let node = held.into_iter().find(|volume| volume.node.is_some());
        plan.start.push(Start { instance, node: node.map(|volume| volume.node_name) });
    }

    let free = plan.start.iter().filter(|start| start.node.is_none()).count();
    if free > 0 {
        let nodes = nodes_for(call, view, after, free, plan)?;
        let free = plan.start.iter_mut().filter(|start| start.node.is_none());
        for (start, node) in free.zip(nodes) {
            start.node = Some(node);
        }
    }
    Ok(())
}

/// Says which volumes move because the placement rules out their nodes.
fn explain_moves(
    cluster: &Snapshot,
    after: &WorkloadRow,
    replaced: &[&InstanceRow],
    plan: &mut WorkloadPlan,
) -> Result<()> {
    if !cluster.moves_volumes() {
        return Ok(());
    }

    let mut seen = BTreeSet::new();
    for row in replaced.iter().take(EXPLAINED_MAX) {
        let Some(volume) = misplaced(cluster, after, row)? else { continue };
        let (name, from) = (&volume.name, &volume.node_name);
        let destination = cluster.destination(after, &volume)?;
        for start in plan.start.iter_mut().filter(|start| start.instance == row.name) {
            start.node = destination.as_ref().ok().map(|node| node.name.clone());
        }

        if destination.is_ok()
            && let Some(node) = &volume.node
            && let Some(volumes) = cluster.cx.optional_service::<dyn NodeVolumes>()
        {
            volumes.announce_moves(cluster.cx, &cluster.view, node, Some(&volume.id))?;
        }

        let size = volume
            .upkeep
            .bytes
            .map(|bytes| format!(" ({})", palisade_values::size::rounded(bytes)));
        let effect = match destination {
            Ok(node) => format!(
                "so volume {name}{} moves to {}; it is copied while {} serves, which then stops for the last pass",
                size.unwrap_or_default(),
                node.name,
                row.name
            ),
            Err(why) => format!("but volume {name} cannot move, so the rollout will halt: {why}"),
        };
        if seen.insert(volume.id.clone()) {
            plan.warnings
                .add(WarningCode::Other, format!("the placement rules out {from}, {effect}"));
        }
    }
    Ok(())
}

/// The number and node of an instance whose successor stays where it is.
struct Home {
    number: u64,
    node: String,
}

/// The homes of the replaced instances that have one. The others get a warning.
fn homes(
    cluster: &Snapshot,
    after: &WorkloadRow,
    replaced: &[&InstanceRow],
    warnings: &mut Warnings,
) -> Result<Vec<Home>> {
    let (spec, mut homes) = (&after.spec, Vec::new());
    if spec.canaries() < spec.update.canary.unwrap_or(0) {
        let why = "two instances must not write to one host path";
        warnings.add(WarningCode::Other, format!("update.canary has no effect, because {why}"));
    }

    for row in replaced {
        let adoptions = Adoption::of_instance(&cluster.view, spec, row)?;
        warnings.extend_harmless(adoptions.iter().map(|Adoption { source, name }| {
            format!(
                "the new volume {name} gets the data of {}; it is copied while {} serves, which then stops for the \
                 last pass",
                source.name, row.name
            )
        }));
    }
    for row in replaced.iter().filter(|row| spec.keeps_node() || row.keeps_image_data(spec)) {
        match (cluster.node_of(row)?, spec.task.written_host_path()) {
            (Some(node), _) if allows(spec, &node) => {
                homes.push(Home { number: row.number, node: node.name.clone() });
            }
            (Some(node), Some(path)) => warnings.add(
                WarningCode::Other,
                format!(
                    "the placement rules out {}, so {} moves to a node without its files in {path}",
                    node.name, row.name
                ),
            ),
            _ => {}
        }
    }
    Ok(homes)
}

/// What replacing these instances does to their data, and settings that put the new ones at risk.
fn warnings(after: &WorkloadRow, replaced: &[&InstanceRow]) -> Warnings {
    let mut warnings = Warnings::default();
    warnings.extend_harmless(after.spec.stop_after_warning());
    warnings.extend_harmless(crate::failover::port_warning(&after.spec));
    let is_bare = |row: &InstanceRow| {
        row.volumes.is_empty()
            && !row.keeps_image_data(&after.spec)
            && after.spec.task.written_host_path().is_none()
    };
    let mut bare = replaced.iter().filter(|row| row.place.is_some() && is_bare(row));
    if let Some(first) = bare.next() {
        let others = match bare.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        warnings
            .add(WarningCode::DiscardsFiles, discards_files(&format!("{}{others}", first.name)));
    }

    let held: BTreeSet<&String> = replaced.iter().flat_map(|row| row.named_volumes()).collect();
    for name in held.into_iter().filter(|name| !after.spec.volumes().contains(*name)) {
        warnings.add_about(WarningCode::UnmountsVolume, Some(name.clone()), unmounts_volume(name));
    }
    warnings
}

/// Gives the new version to the rows that will be updated in place, and returns their ids.
fn updated_in_place(
    cluster: &Snapshot,
    (after, rollout): (&WorkloadRow, Option<&RolloutRow>),
    rows: &mut [InstanceRow],
) -> Result<BTreeSet<InstanceId>> {
    let mut ids = BTreeSet::new();
    let Some(open) = rollout.filter(|open| !open.paused && open.halt.is_none()) else {
        return Ok(ids);
    };
    if rows.iter().all(|row| after.is_current(row)) {
        return Ok(ids);
    }

    let in_place = is_in_place(cluster, (after, rows.iter()), open.in_place)?;
    for row in rows.iter_mut().filter(|row| row.is_live() && !after.is_current(row)) {
        // A plan asks no resource plugin, and assumes that they agree.
        if (in_place && fits(cluster, (after, row), &after.spec)?)
            || crate::plan::realloc::is_tried(cluster, (after, row), in_place)?
        {
            row.version = after.version;
            if !row.ops.stopped {
                ids.insert(row.id.clone());
            }
        }
    }
    Ok(ids)
}
