//! Lists the jobs that still have work to do, for the checks before a removal.

use std::collections::BTreeSet;

use palisade_contract::{Error, Result};
use palisade_scheduler::dag::{self, State};
use palisade_state::{Tx, View};
use serde_json::Value;

use crate::records::{
    BY_TENANT, CANCELS, FINISHED, JOBS, PLANS, all_steps, index_entries, lane, step_row,
};

/// A job that has not ended, and is not cancelled or has cleanup steps that still run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnfinishedJob {
    /// Its id.
    pub id: String,
    /// Its tenant; empty for the cluster.
    pub tenant: String,
    /// See [`JobRequest::template`](crate::JobRequest::template).
    pub template: String,
    is_cancelled: bool,
}

/// The ids of the jobs that are not indexed as finished, in order. Most jobs are, so none is decoded.
fn open_ids(view: &View, tenant: Option<&str>) -> Vec<String> {
    let history_prefix = tenant.map(lane).unwrap_or_default();
    let finished = index_entries(view, JOBS.name(), FINISHED, &history_prefix);
    let finished = BTreeSet::from_iter(finished.into_iter().map(|(_, id)| id));

    // A zero byte ends an index key, so this matches no tenant with a longer name.
    let tenant_prefix = tenant.map(|tenant| format!("{tenant}\0")).unwrap_or_default();
    let all = index_entries(view, JOBS.name(), BY_TENANT, &tenant_prefix);
    let all = BTreeSet::from_iter(all.into_iter().map(|(_, id)| id));
    all.difference(&finished).map(|id| (*id).to_owned()).collect()
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read")]
impl UnfinishedJob {
    /// Those of one tenant, or of all. The transaction conflicts with a new job, but not with the progress of one.
    pub fn all(tx: &mut Tx, tenant: Option<&str>) -> Result<Vec<Self>> {
        match tenant {
            Some(tenant) => tx.guard_index(&JOBS, BY_TENANT, tenant),
            None => tx.guard_table(&PLANS),
        }

        let mut found = Vec::new();
        for id in open_ids(tx.view(), tenant) {
            let row = JOBS.get(tx.view(), &id)?.map(|row| row.value);
            let Some(row) = row.filter(|row| !row.state.ended) else { continue };
            let cancel = CANCELS.get(tx.view(), &id)?;
            let has_work = match &cancel {
                Some(cancel) => {
                    row.runs_cleanup(&cancel.value)
                        && all_steps(tx.view(), &id)?.iter().any(|step| step.cleanup)
                }
                None => true,
            };
            if has_work {
                let is_cancelled = cancel.is_some();
                found.push(Self { id, tenant: row.tenant, template: row.template, is_cancelled });
            }
        }
        Ok(found)
    }

    /// Cancels it and its cleanup steps.
    pub fn abort(&self, tx: &mut Tx, by: &str) -> Result<()> {
        crate::Jobs::default().abort(tx, &self.id, by)
    }

    /// See [`JobRequest::data`](crate::JobRequest::data).
    pub fn data(&self, view: &View) -> Result<Value> {
        let missing = || Error::internal(format!("the plan of job {} is missing", self.id));
        Ok(PLANS.get(view, &self.id)?.ok_or_else(missing)?.value.data)
    }

    /// Its steps of one kind that are running or can still start.
    pub fn remaining_steps(&self, view: &View, kind: &str) -> Result<Vec<dag::Step>> {
        let mut remaining = Vec::new();
        for (position, step) in (0..).zip(all_steps(view, &self.id)?) {
            if step.kind != kind || (self.is_cancelled && !step.cleanup) {
                continue;
            }
            let progress = step_row(view, &self.id, position)?.progress;
            if matches!(progress.state, State::Queued | State::Running) && !progress.doomed {
                remaining.push(step);
            }
        }
        Ok(remaining)
    }
}
