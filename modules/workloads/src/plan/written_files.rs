//! Brings together a [written file](crate::written_files) and the instances that run with another copy of it.

use palisade_contract::Result;
use palisade_instances::{
    Event,
    volumes::{self, VolumeRow, pin},
};
use palisade_node_config::volume_names::is_of_file;

use super::{Action, ReconcilePlan, demand::in_place_of, replace::Cause};
use crate::records::InstanceRow;

/// How soon to check again whether the file's node can take an instance.
const POLL_MS: u64 = 5000;

impl InstanceRow {
    /// Whether its only volumes are those of written files. It may have got them while it ran, under any number.
    pub(super) fn holds_only_files(&self) -> bool {
        !self.volumes.is_empty() && self.volumes.keys().all(|name| is_of_file(name))
    }
}

impl ReconcilePlan<'_> {
    pub(super) fn tend_written_files(&mut self) -> Result<()> {
        if !self.workload.spec.has_file_volumes() {
            return Ok(());
        }

        let is_placed = |row: &InstanceRow| row.place.is_some() && row.can_be_controlled();
        for row in self.select(|row| row.is_live() && is_placed(row) && !row.has_finished()) {
            let Some(volume) = self.lacking_file(&row)? else { continue };
            // A move's replacement is not needed: the volume now blocks that move.
            if row.replaces.is_some() || self.can_join(&row, &volume)? {
                self.replace(&row, Cause::Loss(Event::Lose))?;
                self.again = true;
                continue;
            }

            // The writer has left, as in a drain, so the file follows. A move that has failed is not repeated.
            let is_left_behind = volume.users.is_empty() && volume.job().is_none();
            if is_left_behind && volume.upkeep.moved_for.is_none() && self.cluster.moves_volumes() {
                self.actions.push(Action::MoveVolume(volume.id.clone(), row.node().cloned()));
            }
            self.timer_within(POLL_MS);
        }
        Ok(())
    }

    /// The volume of a written file that an instance's version mounts, and that the instance does not hold.
    fn lacking_file(&self, row: &InstanceRow) -> Result<Option<VolumeRow>> {
        let spec = self.cluster.spec_of(row, &self.workload)?;
        let lacking = spec.written_files().find(|name| !row.volumes.contains_key(name));
        match lacking {
            Some(name) => self.cluster.volume(&row.tenant, &name),
            None => Ok(None),
        }
    }

    /// Whether the successor of an instance would get a place on the file's node. If not, stopping it would be an outage.
    fn can_join(&self, row: &InstanceRow, file: &VolumeRow) -> Result<bool> {
        if !file.accepts_new_users() {
            return Ok(false);
        }
        if row.node() == file.node.as_ref() {
            return Ok(true);
        }
        if super::moves::anchor(self.cluster, &self.workload, row)?.is_some() {
            return Ok(false);
        }

        let mut needed = Vec::new();
        for name in &self.workload.spec.volumes() {
            needed.extend(self.cluster.volume(&row.tenant, &volumes::name(&row.name, name))?);
        }
        let mut request = in_place_of(self.cluster, &self.workload, row)?;
        pin(&mut request, &needed);
        Ok(self.cluster.try_place(&request)?.0.is_some())
    }
}
