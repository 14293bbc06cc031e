//! What a deploy must know about its workloads when they take the place of a Compose project on a node.

use palisade_contract::{
    Context, Result,
    node::{InstancePhase, Node},
};
use palisade_instances::{upkeep::Storage, volumes};
use palisade_jobs::{Outcome, Step, process::Site};
use palisade_node_config::volume_names::of_image_path;
use palisade_state::{Tx, View};

use super::Current;
use crate::{
    lookup::instances_of,
    ops,
    plan::{adopt::allows, can_run},
    records::InstanceRow,
    shared,
    spec::{PREPARE_MS, WorkloadSpec},
    task::OneOff,
    volumes::users::follow_pull,
};

/// A program that has exited before counts as serving once it has run for this long.
const STEADY_MS: u64 = 10_000;

/// The name of the volume that an instance has at a path: one that it mounts, or else that for a `VOLUME` of its image.
#[must_use]
pub fn volume_at(spec: &WorkloadSpec, number: u32, path: &str) -> Option<String> {
    let own = match spec.task.mounts.iter().find(|mount| mount.path == path) {
        Some(mount) => spec.volume_of(mount)?,
        None => of_image_path(path)
            .filter(|name| spec.offers_image_volumes() && spec.image_mount_path(name).is_some())?,
    };
    let has_instance = volumes::shared_scope(&own).is_some() || number <= spec.count;
    has_instance.then(|| volumes::name(&format!("{}-{number}", spec.name), &own))
}

/// Whether the instances of a spec get the volume of this name.
#[must_use]
pub fn gets_volume(spec: &WorkloadSpec, volume: &str) -> bool {
    spec.shared_volumes().contains(volume) || super::volume_owner(volume) == (&spec.name, false)
}

/// How a new volume is to be kept.
#[must_use]
pub fn storage_of(specs: &[WorkloadSpec], volume: &str) -> Storage {
    crate::storage::first_pool(specs.iter().filter(|spec| gets_volume(spec, volume)))
}

/// Whether clients reach its instances at known ports of their nodes.
#[must_use]
pub fn has_fixed_port(spec: &WorkloadSpec) -> bool {
    spec.task.container.host_network || spec.ports.iter().any(|port| port.port.is_some())
}

/// Why a node cannot take all of these specs together, if it cannot.
pub fn misfit_on(
    cx: &Context,
    view: &View,
    specs: &[&WorkloadSpec],
    node: &Node,
) -> Result<Option<String>> {
    let mut size = [0, 0];
    for spec in specs {
        shared::add(&mut size, shared::total(spec));
    }
    for spec in specs {
        if let Some(why) = shared::misfit(cx, view, shared::request(cx, spec, size), &node.name)? {
            return Ok(Some(format!("node {} cannot take {}: {why}", node.name, spec.name)));
        }
    }
    Ok(None)
}

/// Polls a step in which a node gets the image of a spec or of one of its companions, and checks that it allows the spec.
pub fn prepare_on(
    step: &mut Step<'_>,
    tx: &mut Tx,
    node: &Node,
    (spec, digest): (&WorkloadSpec, &str),
    companion: Option<usize>,
) -> Result<Outcome> {
    if let Some(process) = step.process(tx)? {
        return follow_pull(step, tx, process);
    }
    let spec = spec.without_network();
    if !allows(&spec, node) || !can_run(node, &spec) {
        return Ok(Outcome::Done);
    }

    let companion = companion.and_then(|position| spec.companion_specs().nth(position));
    let (spec, digest) = companion.map_or((spec, digest), |companion| (companion, ""));
    let name = format!("{}.pull", spec.name);
    let mut run = OneOff::new(&spec).instance(step.cx, tx.view(), &name, digest)?;
    let successor = run.1.clone();
    ops::as_pull(&mut run);
    ops::ask_for_consent(&mut run.1, &successor);

    step.remember(&(step.now_ms + PREPARE_MS))?;
    step.poll_within(PREPARE_MS);
    step.say("getting its image");
    step.start_process(tx, run, Site::Node(node))?;
    Ok(Outcome::Waiting)
}

impl Current {
    /// Whether clients outside its app may have used it. A port of the node does not wait for a health check.
    pub fn may_have_served(&self, view: &View, was_healthy: bool) -> Result<bool> {
        use InstancePhase::{Healthy, Starting, Unhealthy};
        let has_port = has_fixed_port(&self.spec);
        let serves = |row: &InstanceRow| {
            let seen = &row.seen;
            let is_steady =
                seen.last_exit.is_none() || seen.started_at_ms + STEADY_MS <= view.clock().wall_ms;
            let runs = seen.pid > 0 && matches!(seen.phase, Starting | Healthy | Unhealthy);
            // Nobody knows what an instance does while its node is away.
            row.may_run_unobserved() || (runs && is_steady && (has_port || seen.phase == Healthy))
        };
        let is_exposed = has_port || !self.spec.routes.is_empty();
        Ok(is_exposed && (was_healthy || instances_of(view, &self.id)?.iter().any(serves)))
    }

    /// Starts its removal without any check, because its data is a copy of what its predecessor still has.
    pub fn withdraw(&self, tx: &mut Tx, by: &str) -> Result<()> {
        let removed = crate::records::WorkloadRow { removing: true, ..self.row.clone() };
        crate::versions::store(
            tx,
            &removed,
            crate::versions::Change::Updated,
            ("remove", by),
            &[],
        )?;
        let rows = instances_of(tx.view(), &self.id)?;
        crate::store::invalidate_all(tx, &rows)
    }
}
