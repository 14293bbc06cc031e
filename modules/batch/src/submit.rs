//! `jobs.run`: runs a pipeline once.

use palisade_contract::{Code, Error, MethodContext, Result};
use palisade_jobs::JobRecord;
use palisade_state::Tx;

use crate::{Pipeline, apps, pipeline::Layout, schedule};

pub(crate) fn run(cx: &MethodContext, tx: &mut Tx, mut pipeline: Pipeline) -> Result<JobRecord> {
    if pipeline.schedule.is_some() {
        return Err(Error::new(
            Code::InvalidInput,
            "a pipeline with a schedule is not run directly",
        )
        .hint("send it to PUT /schedules/{name}, or remove its schedule"));
    }
    pipeline.refuse_app()?;
    // A schedule's name alone must not give another program its exemptions.
    let schedule = apps::schedule(tx, &pipeline.tenant, &pipeline.name)?;
    let schedule =
        schedule.filter(|stored| stored.app().is_none() && stored.has_tasks_of(&pipeline));
    pipeline.admit_exemptions(tx.view(), schedule.as_ref())?;
    schedule::runs::submit_manual(cx, tx, &pipeline, |lease| pipeline.job(Layout::Sweeps, lease))
}
