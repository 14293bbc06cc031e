//! Finds the schedules and the unfinished pipelines that will need a resource (`SAFE-7`).

use std::collections::BTreeSet;

use palisade_contract::{Error, Result, removal::Removable};
use palisade_jobs::UnfinishedJob;
use palisade_state::{Tx, View, json::from_value};
use palisade_workloads::task::OneOff;

use crate::{pipeline::PipelineStep, schedule::SCHEDULES, task};

pub(crate) fn dependents(tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    let prefix = of.tenant().map(|tenant| format!("{tenant}/")).unwrap_or_default();
    for (_, row) in tx.scan(&SCHEDULES, prefix.as_bytes())? {
        let pipeline = &row.pipeline;
        if any_needs(&pipeline.name, &pipeline.steps, of) {
            found.insert(of.dependent("schedule", &pipeline.tenant, &pipeline.name));
        }
    }
    for job in UnfinishedJob::all(tx, of.tenant())? {
        let (name, steps) = remaining_steps(tx.view(), &job)?;
        if any_needs(&name, &steps, of) {
            found.insert(of.dependent("job", &job.tenant, &job.id));
        }
    }
    Ok(found)
}

fn any_needs(pipeline: &str, steps: &[PipelineStep], what: Removable<'_>) -> bool {
    steps.iter().filter_map(|step| step.spec("")).any(|spec| match what {
        Removable::Secret { name, .. } => OneOff::new(&spec).uses_secret(name),
        Removable::Pool(name) => spec.pool == name,
        Removable::Network => spec.is_on_network(),
        Removable::Volume { name, .. } => {
            let own = name.strip_prefix(&format!("{pipeline}.{}.", spec.name));
            let volume = own.and_then(|own| own.rsplit('.').next());
            volume.is_some() && spec.task.mounts.iter().any(|one| one.volume.as_deref() == volume)
        }
        _ => false,
    })
}

/// The name of a job's pipeline, and its steps that have a task which runs or can still start.
fn remaining_steps(view: &View, job: &UnfinishedJob) -> Result<(String, Vec<PipelineStep>)> {
    let mut positions = BTreeSet::new();
    for step in job.remaining_steps(view, task::KIND)? {
        positions.insert(from_value::<(usize, u32)>(&step.input).map_err(Error::internal)?.0);
    }
    if positions.is_empty() {
        return Ok(Default::default());
    }
    let data = job.data(view)?;
    let step = |position: usize| {
        from_value::<PipelineStep>(&data["steps"][position]).map_err(Error::internal)
    };
    let steps = positions.into_iter().map(step).collect::<Result<_>>()?;
    Ok((data["name"].as_str().unwrap_or_default().to_owned(), steps))
}
