//! Finds the schedules and the unfinished pipelines that will need a resource (`SAFE-7`).

use std::collections::BTreeSet;

use palisade_contract::{Error, Result, removal::Removable};
use palisade_jobs::UnfinishedJob;
use palisade_state::{Tx, View};
use palisade_workloads::tasks;
use serde::Deserialize;

use crate::{pipeline::PipelineStep, schedule::SCHEDULES, task};

pub(crate) fn dependents(tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    let prefix = of.tenant().map(|tenant| format!("{tenant}/")).unwrap_or_default();
    for (_, row) in tx.scan(&SCHEDULES, prefix.as_bytes())? {
        let pipeline = &row.pipeline;
        if any_needs(&pipeline.steps, &pipeline.tenant, of)? {
            found.insert(of.dependent("schedule", &pipeline.tenant, &pipeline.name));
        }
    }
    for job in UnfinishedJob::all(tx, of.tenant())? {
        if any_needs(&remaining_steps(tx.view(), &job)?, &job.tenant, of)? {
            found.insert(of.dependent("job", &job.tenant, &job.id));
        }
    }
    Ok(found)
}

fn any_needs(steps: &[PipelineStep], tenant: &str, what: Removable<'_>) -> Result<bool> {
    for step in steps {
        if step.spec(tenant)?.is_some_and(|spec| tasks::needs(&spec, what)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The steps of a job's pipeline that have a task which runs or can still start.
fn remaining_steps(view: &View, job: &UnfinishedJob) -> Result<Vec<PipelineStep>> {
    let mut positions = BTreeSet::new();
    for step in job.remaining_steps(view, task::KIND)? {
        positions.insert(<(usize, u32)>::deserialize(&step.input).map_err(Error::internal)?.0);
    }
    if positions.is_empty() {
        return Ok(Vec::new());
    }
    let data = job.data(view)?;
    let step = |position: usize| {
        PipelineStep::deserialize(&data["steps"][position]).map_err(Error::internal)
    };
    positions.into_iter().map(step).collect()
}
