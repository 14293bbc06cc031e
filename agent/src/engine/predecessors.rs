//! Keeps a new instance off a shared volume while an earlier instance of its workload still runs with it.
//!
//! The control plane waits for a predecessor, but forgets it if its workload is removed while its node is lost. When the
//! node returns, one spec drops the old instance and adds the new one (`SAFE-1`). Other users of the volume do not count.

use palisade_plan::instance::instance_of;
use palisade_proto::agent::InstanceSpec;
use palisade_state::planted;

use super::{Engine, act::Work};
use crate::driver::{Problem, content::is_shared};

/// The code of an instance that waits.
pub(super) const AWAITED: &str = "PREDECESSOR_AWAITED";

impl Engine {
    /// Work that fails with [`AWAITED`] if the instance must wait. `None` if there is nothing to check.
    pub(super) fn check_predecessors(&self, spec: &InstanceSpec) -> Option<Work> {
        let volumes = self.content.as_ref()?.volumes();
        let has_run = self.observed.get(&spec.id).is_some_and(|seen| seen.instance.is_some());
        let mounts = spec.mounts.iter().filter(|mount| is_shared(mount) && !mount.read_only);
        let mounts: Vec<_> = mounts.cloned().collect();
        if has_run || mounts.is_empty() || planted::named("predecessor-ignored") {
            return None;
        }
        // The workload is unknown if the instance left the spec before the agent started.
        let is_predecessor = |id: &String| {
            self.instance_spec(id).is_none()
                && instance_of(id) != instance_of(&spec.id)
                && self.workload_of.get(id).is_none_or(|workload| *workload == spec.workload)
        };
        let running =
            self.observed.iter().filter(|(id, seen)| seen.may_run() && is_predecessor(id));
        let predecessors: Vec<String> = running.map(|(id, _)| id.clone()).collect();
        if predecessors.is_empty() {
            return None;
        }
        Some(Box::pin(async move {
            for mount in mounts {
                let users = volumes.users(&mount.volume).await?;
                if let Some(id) = predecessors.iter().find(|id| users.contains(id)) {
                    let name = mount.volume_name;
                    let message = format!("waiting for {id} to stop before mounting volume {name}");
                    return Err(Problem::new(AWAITED, message));
                }
            }
            Ok(())
        }))
    }
}
