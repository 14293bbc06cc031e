//! The planner's part in volumes and host paths (`VOL-1`).

use palisade_contract::Result;
use palisade_instances::{Event, volumes};
use palisade_state::planted;

use super::{Action, ReconcilePlan, adopt::allows, replace::Cause};
use crate::{
    records::{InstanceRow, WorkloadRow},
    spec::WorkloadSpec,
};

/// How soon to check again whether the first user of a shared volume has a node.
pub(super) const FIRST_USER_POLL_MS: u64 = 2000;
/// How often the age of a backup in a message is renewed.
const AGE_POLL_MS: u64 = 60_000;

/// With volumes, the instances are those numbered 1 to `count`, so scaling down removes the highest numbers.
pub(crate) fn is_beyond_count(workload: &WorkloadRow, row: &InstanceRow) -> bool {
    row.is_live()
        && row.named_volumes().next().is_some()
        && !row.holds_only_files()
        && workload.spec.task.has_volumes()
        && row.number > u64::from(workload.spec.count)
}

impl ReconcilePlan<'_> {
    /// Removes the instances that are beyond the count, and replaces those whose volume is being deleted or was replaced.
    pub(super) fn tend_volumes(&mut self) -> Result<()> {
        for row in self.select(|row| row.is_live() && !row.volumes.is_empty()) {
            let cause = if is_beyond_count(&self.workload, &row) && row.lease.is_none() {
                Cause::Surplus
            } else if row.can_be_controlled() && self.cluster.is_losing_volume(&row)? {
                Cause::Loss(Event::Lose)
            } else {
                continue;
            };
            self.replace(&row, cause)?;
            self.again = true;
        }
        self.tend_written_files()?;
        self.tend_image_volumes()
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
            if found.is_some_and(|volume| !volume.accepts_new_users()) {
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
            seconds => palisade_values::duration::age(seconds),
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
        source.spec.pool = newest.pool.clone();
        source.spec.placement = newest.placement.clone();
        Ok(Some(source))
    }
}
