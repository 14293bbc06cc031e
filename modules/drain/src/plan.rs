//! `nodes.drainPlan`: what a drain would do.

use std::collections::{BTreeMap, BTreeSet};

use palisade_capacity::{
    moves::{Blocker, Mover, Occupant, Progress},
    service::Pools,
};
use palisade_contract::{
    Check, Context, InstanceId, Open, Result, node::Node, ports::Misfit, volumes::Switches,
};
use palisade_inventory::Cordon;
use palisade_jobs::process;
use palisade_state::{Tx, View};
use palisade_workloads::task_volumes::NeededVolume;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{open, steps, ties};

/// Input of `nodes.drainPlan`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DrainPlanRequest {
    /// The ID or name.
    pub node: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Plan a forced drain.
    #[serde(default)]
    pub force: bool,
    /// Plan a drain that moves volumes.
    #[serde(default)]
    pub move_volumes: bool,
}

impl Check for DrainPlanRequest {}

/// What a drain that starts now would do.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DrainPlan {
    /// The node's name.
    pub node: String,
    /// Its instances by name, and then its tasks.
    pub items: Vec<DrainPlanItem>,
    /// What affects the whole drain, such as a disconnected agent or an earlier drain.
    pub notes: Vec<String>,
}

impl DrainPlan {
    /// The names of the instances that would block the drain, or would move although they are `tied`, by id.
    pub(crate) fn into_immovable(
        self,
        tied: &BTreeSet<InstanceId>,
    ) -> BTreeMap<InstanceId, String> {
        let immovable = self.items.into_iter().filter(|item| match item.action.known() {
            Some(DrainAction::Block) | None => true,
            Some(DrainAction::Move) => tied.contains(&item.id),
            Some(DrainAction::Stop | DrainAction::Wait | DrainAction::Force) => false,
        });
        immovable.map(|item| (item.id, item.name)).collect()
    }
}

/// One instance or task in the plan of a drain.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DrainPlanItem {
    /// Its ID.
    pub id: InstanceId,
    /// Its name.
    pub name: String,
    /// Whether it is an instance of a workload or a task.
    pub kind: Open<DrainItemKind>,
    /// What would happen to it.
    pub action: Open<DrainAction>,
    /// The node that its replacement would get. Resource plugins other than `cpumem` are not asked.
    pub to: Option<String>,
    /// What would keep it on the node.
    pub blocker: Option<String>,
}

/// What runs on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum DrainItemKind {
    /// An instance of a workload.
    Instance,
    /// A task of a job.
    Task,
}

/// What a drain would do with an instance or a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum DrainAction {
    /// Replace it on another node.
    Move,
    /// Stop it after the others have left, without a replacement. An interruptible task stops at once, and runs again.
    Stop,
    /// Wait until it has ended or left by itself.
    Wait,
    /// Leave it on the node while it is blocked, and fail at the deadline.
    Block,
    /// Stop it at the deadline if it is still there.
    Force,
}

fn no_capacity(misfits: &[Misfit]) -> String {
    let reasons = misfits.iter().map(|misfit| match misfit.node.as_str() {
        "*" => misfit.reason.clone(),
        node => format!("{node}: {}", misfit.reason),
    });
    let reasons = match misfits {
        [] => "the pool has no other node".to_owned(),
        _ => steps::abridged(reasons.collect()).join("; "),
    };
    Blocker::Capacity(format!("fits on no node: {reasons}")).to_string()
}

/// The plan for an instance, before a node is chosen for its replacement.
fn instance(
    cx: &Context,
    view: &View,
    one: Occupant,
    moves_volumes: bool,
    switches: &Switches,
) -> Result<DrainPlanItem> {
    let (mover, mut to) = (cx.service::<dyn Mover>()?, None);
    let (action, blocker) = match mover.progress(cx, view, &one.id)? {
        Progress::Blocked(why) => (DrainAction::Wait, Some(why.to_string())),
        Progress::Moving | Progress::Done => (DrainAction::Wait, None),
        Progress::Staying => {
            let action = if one.per_node { DrainAction::Stop } else { DrainAction::Move };
            let data = "it holds a volume or a writable host path, which cannot leave its node";
            let data = (one.has_volume && !one.per_node).then(|| data.to_owned());
            let destination = match switches.get(&one.id).cloned() {
                None | Some(Err(_)) if moves_volumes => {
                    mover.volume_destination(cx, view, &one.id)?
                }
                switch => switch,
            };
            match destination {
                Some(Ok(node)) => {
                    to = Some(node);
                    (action, None)
                }
                Some(Err(why)) => (action, Some(format!("its volumes cannot move: {why}"))),
                None => {
                    (action, mover.preview(cx, view, &one.id)?.map(|why| why.to_string()).or(data))
                }
            }
        }
    };
    Ok(DrainPlanItem {
        id: one.id,
        name: one.name,
        kind: DrainItemKind::Instance.into(),
        action: action.into(),
        to,
        blocker,
    })
}

fn notes(cx: &Context, view: &View, node: &Node, force: bool) -> Result<Vec<String>> {
    let recorded = cx.service::<dyn Cordon>()?.drains(&mut Tx::new(view.clone()), &node.id)?;
    let earlier = open::drains(cx, view, &node.id, &recorded)?.into_iter().map(|job| match force {
        true => format!("this drain will take over from job {}", job.id),
        false => format!(
            "this drain will wait for job {0}; end that one with `palisade job cancel {0}`",
            job.id
        ),
    });
    Ok(earlier.chain(steps::agent_blocker(node)).collect())
}

/// Warns of the ports that change their address, and of data that no drain can move.
fn instance_notes(
    cx: &Context,
    view: &View,
    node: &Node,
    items: &[DrainPlanItem],
) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    let published = ties::published_ports(cx, view, &node.id)?;
    for item in items {
        let Some(ports) = published.get(&item.id) else { continue };
        notes.push(ties::port_warning(&item.name, ports, &node.name));
    }

    let stays = |name: &String| items.iter().any(|item| item.name == *name && item.to.is_none());
    for name in ties::with_image_data(cx, view, &node.id)?.into_iter().filter(stays) {
        notes.push(format!(
            "{name} has data in its image's VOLUME, which --move-volumes moves only if `palisade volume ls` lists \
             it. Otherwise copy it to a named volume, or set task.container.keepImageVolumes to false to give it up"
        ));
    }
    Ok(notes)
}

pub(crate) fn of(
    cx: &Context,
    view: &View,
    node: &Node,
    (force, moves_volumes): (bool, bool),
) -> Result<DrainPlan> {
    let mut occupants = cx.service::<dyn Mover>()?.occupants(view, &node.id)?;
    occupants.sort_by(|a, b| a.name.cmp(&b.name));
    let switches = crate::switches(cx, view, node)?;
    let instances = occupants
        .into_iter()
        .map(|occupant| instance(cx, view, occupant, moves_volumes, &switches));
    let mut items = instances.collect::<Result<Vec<_>>>()?;
    let interruptible = process::interruptible_on(view, &node.id)?;
    items.extend(process::active_on(view, &node.id)?.into_iter().map(|(id, name)| {
        let action = match (interruptible.contains(&id), force) {
            (true, _) => DrainAction::Stop,
            (false, true) => DrainAction::Force,
            (false, false) => DrainAction::Wait,
        };
        DrainPlanItem {
            id,
            name,
            kind: DrainItemKind::Task.into(),
            action: action.into(),
            to: None,
            blocker: None,
        }
    }));
    let moves = |item: &DrainPlanItem| {
        item.action == DrainAction::Move && item.blocker.is_none() && item.to.is_none()
    };
    let others: BTreeSet<_> =
        items.iter().filter(|item| !moves(item)).map(|item| item.id.clone()).collect();
    let mut destinations = cx.service::<dyn Pools>()?.destinations(cx, view, node, &others)?;
    for item in &mut items {
        match destinations.remove(&item.id) {
            Some(Ok(node)) => item.to = Some(node),
            Some(Err(misfits)) => item.blocker = Some(no_capacity(&misfits)),
            None => {}
        }
        if item.blocker.is_some() {
            item.action = Open::Known(if force { DrainAction::Force } else { DrainAction::Block });
        }
    }

    let mut notes = notes(cx, view, node, force)?;
    notes.extend(instance_notes(cx, view, node, &items)?);
    if !moves_volumes {
        let needed = NeededVolume::on(cx, view, &node.id)?;
        notes.extend(steps::abridged(needed.iter().map(NeededVolume::advice).collect()));
    }
    Ok(DrainPlan { node: node.name.clone(), items, notes })
}
