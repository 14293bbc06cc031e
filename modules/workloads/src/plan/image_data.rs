//! `keepImageVolumes`: the data at a `VOLUME` of an image ties its instance to a node, as a host path does (`SAFE-2`).
//!
//! No spec says whether there is such data. An agent reports it while the instance runs.

use std::path::Path;

use palisade_contract::{
    Code, Error, InstanceId, Result,
    node::{InstancePhase, Node},
};
use palisade_instances::volumes::{self, pin_to};
use palisade_inventory::NodeQuestions;
use palisade_node_config::{volume_names::image_path, wire};

use super::{
    Cluster, ReconcilePlan,
    adopt::allows,
    demand::{in_place_of, target},
    hold,
    replace::Cause,
    stop_first,
};
use crate::{
    records::{ImageData, InstanceRow, RolloutRow, Vacancy, WorkloadRow},
    rollout::Target,
    spec::{DOCKER, MountEntry, WorkloadSpec},
};

/// What messages call the place of the data.
pub(crate) const PLACE: &str = "its image's VOLUME";
/// How a user gives the data up.
pub(crate) const OPT_OUT: &str = "set task.container.keepImageVolumes to false";

/// Turns `keepImageVolumes` on in a spec that leaves it out. `before` is the stored spec that this one succeeds.
pub(crate) fn keep_by_default(spec: &mut WorkloadSpec, before: Option<&WorkloadSpec>) {
    let is_unset = |spec: &WorkloadSpec| spec.task.container.keep_image_volumes.is_none();
    // A driver of another maker may run images, and not take the setting.
    let is_container = wire::driver(&spec.driver) == DOCKER;
    if !is_container || !is_unset(spec) {
        return;
    }

    // The setting restarts instances, so a spec of 0.7.0 gets it with the first change that does that anyway.
    let stays = before.is_some_and(|before| is_unset(before) && before.same_template(spec));
    if !stays {
        spec.task.container.keep_image_volumes = Some(true);
    }
}

impl InstanceRow {
    fn reports_image_data(&self) -> bool {
        self.seen.remarks().has_image_data
    }

    /// A version that may still be reverted says nothing about the data of the one before it.
    fn has_no_image_data(&self) -> bool {
        let is_settled = self.trial.is_none() && self.ops.job.is_none() && self.lease.is_none();
        self.seen.phase == InstancePhase::Healthy && is_settled && !self.reports_image_data()
    }

    /// What is on record, unless the instance has been placed on another node.
    fn recorded_image_data(&self) -> Option<&ImageData> {
        let is_here = |data: &&ImageData| {
            self.node().is_none_or(|node| *node == data.node)
                || self.place.as_ref().is_some_and(|place| place.node_name == data.node_name)
        };
        self.ops.image_data.as_ref().filter(is_here)
    }

    /// The predecessor whose data it has.
    pub(crate) fn image_volumes_of(&self) -> Option<String> {
        self.recorded_image_data().filter(|data| data.first != self.id).map(|data| data.first.key())
    }

    /// The instance that had its data first.
    pub(crate) fn first_with_image_data(&self) -> &InstanceId {
        self.recorded_image_data().map_or(&self.id, |data| &data.first)
    }

    /// Whether it is known to have data.
    pub(crate) fn has_image_data(&self) -> bool {
        let was_reported = self.recorded_image_data().is_some_and(|data| data.reported);
        self.reports_image_data()
            || self.holds_image_volume()
            || (was_reported && !self.has_no_image_data())
    }

    /// Whether it has data that a spec wants kept.
    pub(crate) fn keeps_image_data(&self, spec: &WorkloadSpec) -> bool {
        spec.task.container.keeps_image_volumes() && self.has_image_data()
    }

    /// Where its data would be. Nothing if neither it nor a predecessor has had a container.
    pub(super) fn image_data(&self) -> Option<ImageData> {
        let reported = self.has_image_data();
        let here =
            self.node().cloned().zip(self.place.as_ref().map(|place| place.node_name.clone()));
        if let Some(data) = self.recorded_image_data().cloned() {
            let (node, node_name) = here.unwrap_or((data.node, data.node_name));
            return Some(ImageData { node, node_name, first: data.first, reported });
        }

        // A report about a generation that has not started names no image.
        let may_have_run = !self.seen.image_digest.is_empty() || self.generation > 1;
        if !reported && !may_have_run {
            return None;
        }
        let (node, node_name) = here?;
        Some(ImageData { node, node_name, first: self.id.clone(), reported })
    }

    /// Records what its last report says, which the next one may not repeat.
    pub(crate) fn note_image_data(&mut self) {
        self.ops.image_data =
            self.image_data().filter(|data| data.reported || data.first != self.id);
    }
}

/// Why the successor of an instance cannot have its data. A port may be freed in time, so ports are not checked.
fn obstacle(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    row: &InstanceRow,
    node: &Node,
) -> Result<Option<String>> {
    let spec = &workload.spec;
    if !allows(spec, node) {
        return Ok(Some("the placement rules out that node".to_owned()));
    }

    if spec.is_per_node() {
        return Ok(None);
    }
    for name in &spec.volumes() {
        let found = cluster.volume(&spec.tenant, &volumes::name(&row.name, name))?;
        if let Some(far) = found
            && far.node.as_ref().is_some_and(|id| *id != node.id)
        {
            return Ok(Some(format!("volume {} is on node {}", far.name, far.node_name)));
        }
    }

    if !node.applies_its_spec() {
        return Ok(None);
    }
    let mut asked = in_place_of(cluster, workload, row)?;
    if let Some(place) = &row.place
        && !row.has_finished()
    {
        asked = stop_first::beyond(&asked, place);
    }
    asked.ports.clear();
    pin_to(&mut asked, &node.name);

    let (found, misfits) = cluster.try_place(&asked)?;
    if found.is_some() {
        return Ok(None);
    }
    let own = misfits.iter().find(|misfit| misfit.node == node.name).or(misfits.first());
    Ok(own.map(|own| format!("that node cannot take the new instance: {}", own.reason)))
}

/// Refuses a change under which the successor of one of these instances would start without its data.
pub(crate) fn admit<'a>(
    cluster: &dyn Cluster,
    (workload, rollout): (&WorkloadRow, Option<&RolloutRow>),
    replaced: impl Iterator<Item = &'a InstanceRow>,
) -> Result<()> {
    let spec = &workload.spec;
    for row in replaced.filter(|row| row.keeps_image_data(spec)) {
        // With `mode: perNode`, a node that is ruled out gets no successor.
        let has_successor = |node: &Node| !spec.is_per_node() || allows(spec, node);
        let Some(data) = row.image_data() else { continue };
        let node = cluster.node(data.node.as_str())?.filter(|node| node.may_hold_data());
        let Some(node) = node.filter(|node| has_successor(node)) else { continue };

        let why = if rollout.is_some_and(|rollout| hold::canaries(workload, rollout) > 0) {
            Some("a canary cannot share it".to_owned())
        } else {
            obstacle(cluster, workload, row, &node)?
        };
        if let Some(why) = why {
            let (name, node) = (&row.name, &node.name);
            let detail = format!(
                "this change replaces {name}, which has data in {PLACE} on node {node}, but {why}"
            );
            let hint = format!(
                "fix that; or, to start without the data, {OPT_OUT} (in a Compose file, under x-palisade)"
            );
            return Err(Error::new(Code::InvalidState, detail).hint(hint));
        }
    }
    Ok(())
}

/// The mounts of a spec at whose paths the main task of an instance has data.
pub(crate) fn covering<'a>(row: &InstanceRow, spec: &'a WorkloadSpec) -> Vec<&'a MountEntry> {
    // An instance that waits for a node reports no paths, but the names of its volumes spell them.
    let mut paths = Vec::from_iter(row.volumes.keys().filter_map(|name| image_path(name)));
    paths.extend(row.seen.remarks().image_paths.into_iter().map(str::to_owned));
    let covers =
        |mount: &&MountEntry| paths.iter().any(|path| Path::new(path) == Path::new(&mount.path));
    spec.task.mounts.iter().filter(covers).collect()
}

impl ReconcilePlan<'_> {
    /// What a rollout brings the workload to. Instances with data stop before their successors start.
    pub(super) fn goal(&self) -> Target {
        let goal = target(&self.workload);
        if self.rows.values().any(|row| row.keeps_image_data(&self.workload.spec)) {
            Target { max_surge: 0, max_unavailable: goal.max_unavailable.max(1), ..goal }
        } else {
            goal
        }
    }

    /// Whether named volumes have adopted all the data of an instance, so that it leaves none for its successor.
    fn is_all_adopted(&self, row: &InstanceRow) -> Result<bool> {
        let spec = &self.workload.spec;
        for own in row.volumes.keys().filter(|own| image_path(own).is_some()) {
            if spec.image_mount_path(own).is_some()
                || self.cluster.volume(&row.tenant, &volumes::name(&row.name, own))?.is_some()
            {
                return Ok(false);
            }
        }
        Ok(row.holds_image_volume() && !row.has_loose_image_data())
    }

    /// Adds the data of an instance that is taken out to what it leaves.
    pub(super) fn leave_image_data(
        &self,
        old: &InstanceRow,
        cause: Cause,
        vacancy: &mut Vacancy,
    ) -> Result<()> {
        let spec = &self.workload.spec;
        if !spec.task.container.keeps_image_volumes() || self.is_all_adopted(old)? {
            return Ok(());
        }
        let Some(data) = old.image_data() else { return Ok(()) };

        let node = self.cluster.node(data.node.as_str())?;
        let Some(node) = node.filter(|node| node.may_hold_data()) else {
            // The machine may join again before the successor is placed.
            vacancy.image_data = Some(data).filter(|data| data.reported);
            return Ok(());
        };

        // An instance that has never stayed up may have data too. That must not hold up its fix.
        let is_healthy = |row: &InstanceRow| {
            row.seen.phase == InstancePhase::Healthy && !row.reports_image_data()
        };
        let is_worth_keeping = data.reported
            || (cause == Cause::Update
                && node.applies_its_spec()
                && !self.rows.values().any(is_healthy)
                && obstacle(self.cluster, &self.workload, old, &node)?.is_none());
        if !is_worth_keeping {
            return Ok(());
        }

        let is_there = old.place.is_some() || old.bound_to.is_some();
        if spec.is_per_node() || (is_there && !matches!(cause, Cause::Loss(_))) {
            vacancy.node = Some(node.name.clone());
            vacancy.writes = !spec.is_per_node();
        }
        vacancy.image_data = Some(data);
        Ok(())
    }
}
