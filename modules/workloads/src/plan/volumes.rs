//! The planner's part in volumes and host paths (`VOL-1`).

use palisade_contract::{Result, node::NodePhase};
use palisade_instances::{
    Event,
    volumes::{self, pin, pin_to},
};
use palisade_state::planted;

use super::{
    Action, ReconcilePlan, adopt::allows, demand::in_place_of, replace::Cause, stop_first,
};
use crate::{
    records::{Halt, InstanceRow, WorkloadRow},
    rollout::Step,
    spec::WorkloadSpec,
};

/// How soon to check again whether the node of an instance that is to be replaced is back.
const NODE_POLL_MS: u64 = 5000;
/// How soon to check again whether the first user of a shared volume has a node.
const FIRST_USER_POLL_MS: u64 = 2000;
/// How often the age of a backup in a message is renewed.
const AGE_POLL_MS: u64 = 60_000;

/// With volumes, the instances are those numbered 1 to `count`, so scaling down removes the highest numbers.
pub(crate) fn is_beyond_count(workload: &WorkloadRow, row: &InstanceRow) -> bool {
    row.is_live()
        && !row.volumes.is_empty()
        && workload.spec.task.has_volumes()
        && row.number > u64::from(workload.spec.count)
}

impl ReconcilePlan<'_> {
    /// Removes the instances that are beyond the count, and replaces those whose volume is being deleted or was replaced.
    pub(super) fn tend_volumes(&mut self) -> Result<()> {
        for row in self.select(|row| row.is_live() && !row.volumes.is_empty()) {
            let cause = if is_beyond_count(&self.workload, &row) && row.lease.is_none() {
                Cause::Surplus
            } else if !row.is_cut_off() && self.cluster.is_losing_volume(&row)? {
                Cause::Loss(Event::Lose)
            } else {
                continue;
            };
            self.replace(&row, cause)?;
            self.again = true;
        }
        Ok(())
    }

    /// `VOL-1`: whether an instance may be created now. A shared volume gets its node from its first user, and the others
    /// wait for that.
    pub(super) fn may_share(&mut self, spec: &WorkloadSpec) -> Result<bool> {
        if planted::named("shared-volume-splits") {
            return Ok(true);
        }
        for name in spec.shared_volumes() {
            let found = self.cluster.volume(&spec.tenant, &name)?.unwrap_or_default();
            let is_requested = |action: &Action| matches!(action, Action::Request(_, names) if names.contains(&name));
            if found.awaits_first_user()
                || (found.node.is_none() && self.actions.iter().any(is_requested))
            {
                self.timer_within(FIRST_USER_POLL_MS);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// `VOL-4`: whether a job needs the volumes of the instance of this name to get no new user.
    pub(super) fn is_frozen(&mut self, spec: &WorkloadSpec, instance: &str) -> Result<bool> {
        for volume in &spec.volumes() {
            let found = self.cluster.volume(&spec.tenant, &volumes::name(instance, volume))?;
            if found.is_some_and(|volume| volume.upkeep.is_frozen) {
                self.timer_within(FIRST_USER_POLL_MS);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// What a user can do about an instance whose volumes are on a lost node.
    pub(super) fn advice_on_lost(&mut self, row: &InstanceRow) -> Result<String> {
        let names: Vec<String> =
            row.volumes.keys().map(|name| volumes::name(&row.name, name)).collect();
        let (mut saved, mut newest) = (Vec::new(), None);
        for name in &names {
            let found = self.cluster.volume(&row.tenant, name)?;
            if let Some(backup) = found.and_then(|volume| volume.upkeep.last_backup) {
                saved.push(name.as_str());
                newest.get_or_insert(backup);
            }
        }
        let tenant = format!(" --tenant {}", palisade_contract::scope::label(&row.tenant));
        let Some(backup) = newest else {
            let volume = names.first().map_or("", |name| name);
            return Ok(format!(
                "`palisade volume rm {volume} --force{tenant}` starts it elsewhere with an empty volume"
            ));
        };
        self.timer_within(AGE_POLL_MS);
        let seconds = self.wall_ms.saturating_sub(backup.at_ms) / 60_000 * 60;
        let age = match i64::try_from(seconds).unwrap_or(i64::MAX) {
            0 => "under a minute".to_owned(),
            seconds => palisade_units::duration::age(seconds),
        };
        let (names, id) = (saved.join(" "), backup.id);
        Ok(format!(
            "`palisade volume restore {names} --switch{tenant}` starts it elsewhere from the newest backup, {id}, which is {age} old"
        ))
    }

    /// Data outlives the older version that writes it first, so it goes where the newest version can follow. Returns the
    /// workload to place a new instance by, if that is not `source`.
    pub(super) fn placement_for(
        &self,
        source: &WorkloadRow,
        instance: &str,
        has_node: bool,
    ) -> Result<Option<WorkloadRow>> {
        let (spec, newest) = (&source.spec, &self.workload.spec);
        if has_node || !spec.task.writes() || spec.same_placement(newest) {
            return Ok(None);
        }
        for volume in &spec.volumes() {
            let found = self.cluster.volume(&spec.tenant, &volumes::name(instance, volume))?;
            let Some(node) = found.and_then(|volume| volume.node) else { continue };
            // The failed rollout may have moved the volume to a node that the older version rules out.
            if self.cluster.node(node.as_str())?.is_none_or(|node| allows(spec, &node)) {
                return Ok(None);
            }
        }
        let mut source = source.clone();
        (source.spec.pool, source.spec.placement) = (newest.pool.clone(), newest.placement.clone());
        Ok(Some(source))
    }

    /// An instance that writes to its node stops before its successor is placed there, so it stays while the node could not
    /// take the successor. Returns a halt if that will not change by itself.
    pub(super) fn spare_irreplaceable(&mut self, step: &mut Step) -> Result<Option<Halt>> {
        let spec = self.workload.spec.clone();
        let writes = spec.task.writes() || self.counted().any(|row| row.keeps_image_data(&spec));
        if spec.is_per_node() {
            return self.spare_per_node(step);
        } else if !writes || self.filled() > spec.count as usize {
            return Ok(None);
        }
        for row in self.select(|row| step.remove.contains(&row.id.key())) {
            let Some((place, node)) = row.place.as_ref().zip(self.cluster.node_of(&row)?) else {
                continue;
            };
            let mut held = Vec::new();
            for volume in &spec.volumes() {
                held.extend(self.cluster.volume(&spec.tenant, &volumes::name(&row.name, volume))?);
            }
            let of_image = row.keeps_image_data(&spec).then_some(super::image_data::PLACE);
            let path = spec.task.written_host_path().map(String::as_str).or(of_image);
            let path = path.filter(|_| allows(&spec, &node));
            if held.is_empty() && path.is_none() {
                continue;
            }
            if matches!(node.phase, NodePhase::Unhealthy | NodePhase::Lost) {
                step.remove.retain(|id| *id != row.id.key());
                self.timer_within(NODE_POLL_MS);
            } else if row.is_ready() {
                let mut asked =
                    stop_first::beyond(&in_place_of(self.cluster, &self.workload, &row)?, place);
                pin(&mut asked, &held);
                path.iter().for_each(|_| pin_to(&mut asked, &node.name));
                let (found, mut misfits) = self.cluster.try_place(&asked)?;
                misfits = volumes::explain(&held, misfits);
                let own = misfits.iter().find(|one| one.node == node.name).or(misfits.first());
                if let Some(misfit) = own.filter(|_| found.is_none()) {
                    let files = path.filter(|_| held.is_empty());
                    let files = files.map(|path| {
                        format!("holds its files in {path}, but cannot take the instance: ")
                    });
                    let (name, why) = (&misfit.node, files.unwrap_or_default() + &misfit.reason);
                    let reason = format!("{} was not replaced: node {name} {why}", row.name);
                    return Ok(Some(Halt { instance: row.id.clone(), reason }));
                }
                if found.as_ref() == Some(&node.name)
                    && let Some(halt) = self.spare_for_plugins(&row, &node.name, step)?
                {
                    return Ok(Some(halt));
                }
            }
        }
        Ok(None)
    }
}
