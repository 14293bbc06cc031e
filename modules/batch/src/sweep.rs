//! The step that runs all copies of a task.

use palisade_contract::{Error, Result};
use palisade_jobs::{Outcome, Step, SweepSpec};
use palisade_state::Tx;
use palisade_workloads::{spec::Span, task::OneOff};

use crate::{
    pipeline::{PipelineStep, SEPARATE_COPIES_MAX},
    task::Task,
};

/// The field of a rerun's data that names, for each sweep, the job with its earlier results.
pub(crate) const EARLIER_JOBS: &str = "earlierJobs";
/// The field of a job's data that limits its sweeps without requests at every size. Jobs of release 0.8.0 lack it.
pub(crate) const PER_CPU: &str = "runnersPerCpu";

pub(crate) fn run(
    step: &mut Step<'_>,
    tx: &mut Tx,
    own: &PipelineStep,
    mut task: Task,
) -> Result<Outcome> {
    let items = match &own.for_each {
        Some(source) => match source.items(&step.outputs_of_job(tx)?) {
            Ok(items) => items,
            Err(missing) => return Ok(Outcome::Failed(missing)),
        },
        None => Vec::new(),
    };
    task.count =
        own.count.map_or_else(|| u32::try_from(items.len()), Ok).map_err(Error::internal)?;

    let needs = OneOff::new(&task.spec).amounts();
    let is_per_cpu = (step.data[PER_CPU] == true || task.count > SEPARATE_COPIES_MAX)
        && own.slot.is_none()
        && (needs.cpu_milli, needs.memory_bytes) == (0, 0)
        && needs.counted.is_empty();
    let sweep = SweepSpec {
        count: task.count,
        items,
        retries: task.retry_rule(),
        timeout_ms: task.timeout.as_ref().map(Span::ms),
        demand: task.demand(step, tx.view())?,
        is_per_cpu,
        earlier_job: step.data[EARLIER_JOBS][&own.name].as_str().map(str::to_owned),
    };
    step.poll_sweep(tx, &sweep, &|step, tx| task.start(step, tx).map(drop))
}
