//! The reconciler's part in named volumes (`VOL-1`).

use std::collections::BTreeMap;

use palisade_contract::{InstanceId, Result, id, node::NodePhase, ports::Demand};
use palisade_state::Tx;

use super::{BATCH_MAX, Converge, demand, stop_first};
use crate::{
    records::{BY_NAME, Halt, InstanceRow, Place, WorkloadRow},
    rollout::Step,
    spec::Spec,
    volumes::{self, VOLUMES, VolumeRow},
};

/// How soon to check again whether the node of an instance that is to be replaced is back.
const NODE_POLL_MS: u64 = 5000;

impl Converge<'_> {
    /// Finds or creates the volumes of a new instance, and ties its request to their node. Returns their ids by name.
    pub(super) fn attach_volumes(
        &self,
        tx: &mut Tx,
        spec: &Spec,
        instance: &str,
        demand: &mut Demand,
    ) -> Result<BTreeMap<String, String>> {
        let (mut ids, mut all) = (BTreeMap::new(), Vec::new());
        for volume in spec.task.volumes() {
            let name = volumes::name(instance, volume);
            let mut named = tx.by_index(&VOLUMES, BY_NAME, &name)?.into_iter().map(|(_, row)| row);
            let row = match named.find(|row| row.tenant == spec.tenant && row.deletion.is_none()) {
                Some(row) => row,
                None => {
                    let row = VolumeRow {
                        id: id::mint(&*self.cx.rt, "vol"),
                        tenant: spec.tenant.clone(),
                        name,
                        node: None,
                        node_name: String::new(),
                        used: false,
                        deletion: None,
                        created_at_ms: self.view.clock().wall_ms,
                    };
                    tx.put(&VOLUMES, &row.id, &row)?;
                    row
                }
            };
            ids.insert(volume.clone(), row.id.clone());
            all.push(row);
        }
        let (newest, is_unplaced) = (&self.workload.spec, |row: &VolumeRow| row.node.is_none());
        if !all.is_empty() && all.iter().all(is_unplaced) && !spec.same_placement(newest) {
            // A volume outlives the older version that gets it first, so it goes where the newest one can follow.
            let (pool, placement) = (newest.pool.clone(), newest.placement.clone());
            let spec = Spec { pool, placement, ..spec.clone() };
            *demand =
                super::demand(&WorkloadRow { spec, ..self.workload.clone() }, demand.id.clone());
        }
        volumes::pin(demand, &all);
        Ok(ids)
    }

    /// Records the node of an instance's volumes, in the transaction that places it.
    pub(super) fn place_volumes(&self, tx: &mut Tx, id: &InstanceId, place: &Place) -> Result<()> {
        for id in self.rows.get(id).into_iter().flat_map(|row| row.volumes.values()) {
            let Some(mut volume) = tx.get(&VOLUMES, id)? else { continue };
            if volume.node.as_ref() != Some(&place.node) {
                // The removed node of this name may have written data without ever reporting it.
                volume.used |= volume.node.is_some();
                (volume.node, volume.node_name) =
                    (Some(place.node.clone()), place.node_name.clone());
                tx.put(&VOLUMES, id, &volume)?;
            }
        }
        Ok(())
    }

    /// Marks volumes as used, and removes the instances that are beyond the count or whose volume is being deleted.
    pub(super) fn tend_volumes(&mut self, tx: &mut Tx) -> Result<()> {
        let holders =
            self.rows.values().filter(|row| !row.volumes.is_empty() && row.lease.is_none());
        let (mut leaving, mut marked) = (Vec::new(), 0);
        for row in holders.cloned().collect::<Vec<InstanceRow>>() {
            let held = volumes::of(&self.view, &row)?;
            let has_run = row.seen.started_at_ms > 0 || row.seen.last_exit.is_some();
            for unmarked in held.iter().filter(|volume| has_run && !volume.used) {
                if marked >= BATCH_MAX {
                    self.again = true;
                } else if let Some(volume) = tx.get(&VOLUMES, &unmarked.id)? {
                    tx.put(&VOLUMES, &unmarked.id, &VolumeRow { used: true, ..volume })?;
                    crate::invalidate_all(tx, std::slice::from_ref(&row))?;
                    marked += 1;
                }
            }
            let is_given_up = held.iter().any(|volume| volume.deletion.is_some());
            if is_given_up && self.node_phase(&row)? == Some(NodePhase::Lost) {
                // If the node returns, its agent stops the instance before it deletes the volume (`VOL-2`).
                if self.has_stopped(tx, &row)? && self.has_room() {
                    crate::invalidate_all(tx, std::slice::from_ref(&row))?;
                    self.drop_row(tx, &row.id)?;
                    self.rows.remove(&row.id);
                    self.again = true;
                }
            } else if (is_given_up && row.is_live())
                || volumes::is_beyond_count(&self.workload, &row)
            {
                leaving.push(row.id);
            }
        }
        self.again |= !leaving.is_empty();
        self.leave_all(tx, &leaving)
    }

    /// `WL-6`: whether an instance on a lost node is not exclusive, or has stopped by its node's own clock.
    fn has_stopped(&mut self, tx: &mut Tx, row: &InstanceRow) -> Result<bool> {
        let Some((within_ms, node)) = row.stops_within_ms.zip(row.node()) else { return Ok(true) };
        let node = self.cx.ports.nodes.get()?.find_in(tx, node.as_str())?;
        let since_ms = node.and_then(|node| node.disconnected_at_ms).or(row.cut_off_at_ms);
        Ok(since_ms.is_some_and(|since_ms| self.is_due(since_ms + within_ms)))
    }

    fn node_phase(&mut self, row: &InstanceRow) -> Result<Option<NodePhase>> {
        let Some(node) = row.node() else { return Ok(None) };
        Ok(self.node(node)?.map(|node| node.phase))
    }

    /// An instance with volumes stops before its replacement is placed, so it stays while its node could not take the
    /// replacement. Returns a halt if that will not change by itself.
    pub(super) fn spare_irreplaceable(&mut self, step: &mut Step) -> Result<Option<Halt>> {
        let is_leaving =
            |row: &&InstanceRow| !row.volumes.is_empty() && step.remove.contains(&row.id.key());
        for row in self.rows.values().filter(is_leaving).cloned().collect::<Vec<_>>() {
            let held = volumes::for_instance(&self.view, &self.workload.spec, &row.name)?;
            let Some(place) = row.place.as_ref().filter(|_| !held.is_empty()) else { continue };
            if matches!(self.node_phase(&row)?, Some(NodePhase::Unhealthy | NodePhase::Lost)) {
                step.remove.retain(|id| *id != row.id.key());
                self.timer_within(NODE_POLL_MS);
            } else if row.is_ready() {
                let mut asked = stop_first::beyond(&demand(&self.workload, row.id.clone()), place);
                volumes::pin(&mut asked, &held);
                let capacity = self.cx.ports.capacity.get()?;
                let (nodes, misfits) = capacity.dry_run(self.cx, &self.view, &asked, 1)?;
                if let Some(misfit) =
                    volumes::explain(&held, misfits).first().filter(|_| nodes.is_empty())
                {
                    let reason = format!(
                        "{} was not replaced: node {} {}",
                        row.name, misfit.node, misfit.reason
                    );
                    return Ok(Some(Halt { instance: row.id, reason }));
                }
            }
        }
        Ok(None)
    }
}
