//! The instances of a node whose container engine is down: which of them count as lost.
//!
//! [`super::lost`] gives those up as it does the instances of a lost node. The agent is still there, so it stops them and
//! confirms that. Until it has, an exclusive one keeps its successor waiting in [`super::admit`] (`WL-6`).

use palisade_contract::Result;
use palisade_node_config::container::ENGINE_GRACE_MS;

use super::{Cluster, ReconcilePlan, demand::demand, hold, moves::anchor};
use crate::records::{InstanceRow, WorkloadRow};

/// How soon to check again whether another node has capacity.
const POLL_MS: u64 = 5000;

/// What becomes of an instance that does not serve, because its node's engine is down.
pub(crate) enum Fate {
    /// It waits for the engine, for the reason in this clause.
    Stays(&'static str),
    /// It is lost from this logical time on, if another node can take it.
    LostAt(u64),
}

/// Nothing if the outage of an engine does not concern the instance.
pub(crate) fn fate(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    row: &InstanceRow,
) -> Result<Option<Fate>> {
    let is_concerned = row.lacks_engine() && workload.is_up();
    let Some(node) = row.node().filter(|_| is_concerned) else { return Ok(None) };
    let Some(since_ms) = cluster.engine_down_since(node)? else { return Ok(None) };

    let has_data =
        anchor(cluster, workload, row)?.is_some() || cluster.spec_of(row, workload)?.writes();
    Ok(Some(match workload.spec.replace_after_ms().unwrap_or(0) {
        _ if workload.spec.is_per_node() => Fate::Stays("it has mode perNode"),
        _ if has_data => Fate::Stays("it has data in a volume or on that node"),
        u64::MAX => Fate::Stays("disconnect.replaceAfter is never"),
        after_ms => Fate::LostAt(since_ms.saturating_add(after_ms.max(ENGINE_GRACE_MS))),
    }))
}

impl Fate {
    /// A clause for the instance's status.
    pub(crate) fn describe(&self, now_ms: u64) -> String {
        match self {
            Self::Stays(why) => format!("it waits for the engine, because {why}"),
            Self::LostAt(at_ms) if *at_ms > now_ms => {
                let left = (at_ms - now_ms).div_ceil(1000);
                format!("unless the engine returns, it moves to another node in {left} s")
            }
            Self::LostAt(_) => "it moves as soon as another node can take it".to_owned(),
        }
    }
}

impl ReconcilePlan<'_> {
    /// The instances whose time is up, as many as the other nodes can take.
    pub(super) fn lost_with_engine(&mut self) -> Result<Vec<InstanceRow>> {
        let mut lost = Vec::new();
        for row in self.select(|row| row.lacks_engine()) {
            match fate(self.cluster, &self.workload, &row)? {
                Some(Fate::LostAt(at_ms)) if !self.is_due(at_ms) => {}
                Some(Fate::LostAt(_)) => {
                    lost.push(row);
                    self.timer_within(POLL_MS);
                }
                // The outage may not be on record yet, or the cluster's upgrade may end.
                Some(Fate::Stays(_)) | None => self.timer_within(ENGINE_GRACE_MS),
            }
        }
        if lost.is_empty() {
            return Ok(lost);
        }

        // Instances that already wait for a node get the capacity first.
        let waiting = self.counted().filter(|row| row.place.is_none()).count();
        let request = demand(&self.source_of_replacements()?, self.cluster.new_id(), false);
        let fitting =
            self.cluster.count_fitting(&request, waiting + lost.len().min(self.batch_max))?;
        lost.truncate(fitting.saturating_sub(waiting));
        Ok(lost)
    }

    /// A rollout on hold fills empty places with the last good version.
    fn source_of_replacements(&self) -> Result<WorkloadRow> {
        let mut source = self.workload.clone();
        if let Some(rollout) = self.rollout.as_ref().filter(|rollout| !rollout.complete)
            && hold::is_held(&self.workload, rollout)
            && let Some(fallback) = self.fallback(rollout)?
        {
            (source.version, source.spec) = fallback;
        }
        Ok(source)
    }
}
