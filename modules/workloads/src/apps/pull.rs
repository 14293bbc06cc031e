//! Has a node resolve a tag, because replicas never contact a registry.

use palisade_contract::{Result, instance_options::PullPolicy, tenants::Amounts};
use palisade_jobs::{
    Outcome, Step,
    process::{Phase, Site},
};
use palisade_node_config::wire::PULL_ONLY;
use palisade_state::Tx;

use crate::{
    spec::{PREPARE_MS, Placement, TaskSpec, WorkloadSpec},
    task::OneOff,
};

/// How long a pull waits for a node.
const PLACING_MS: u64 = 60_000;

/// Polls a step that pulls a spec's image on a node that could run it. Returns the image's digest with
/// [`Outcome::Done`]. It uses the step's memo.
pub fn pull(step: &mut Step<'_>, tx: &mut Tx, spec: &WorkloadSpec) -> Result<(Outcome, String)> {
    let image = spec.task.image.clone().unwrap_or_default();
    let Some(process) = step.process(tx)? else {
        if step.cancelling {
            return Ok((Outcome::Cancelled, String::new()));
        }

        let bare = only_image(spec);
        let task = OneOff::new(&bare);
        let mut run = task.instance(step.cx, tx.view(), &format!("{}.pull", spec.name), "")?;
        let mut demand = task.demand(&run.0.id);
        run.0.driver = PULL_ONLY.to_owned();
        demand.driver = PULL_ONLY.to_owned();
        step.start_process(tx, run, Site::Placed(Box::new(demand), Amounts::default()))?;

        let now_ms = step.now_ms;
        step.remember(&now_ms)?;
        step.poll_within(PLACING_MS);
        step.say(format!("pulling {image}"));
        return Ok((Outcome::Waiting, String::new()));
    };

    let since_ms: u64 = step.memo()?.unwrap_or(step.now_ms);
    let outcome = match process.phase {
        Phase::Ended if step.cancelling => Outcome::Cancelled,
        Phase::Ended if process.has_succeeded() => Outcome::Done,
        Phase::Ended => Outcome::Failed(process.message.clone()),
        phase => {
            if step.cancelling {
                step.stop_process(tx, "the job was cancelled")?;
            } else if phase == Phase::Placing && step.is_due(since_ms + PLACING_MS) {
                step.stop_process(tx, &format!("no node can pull {image}: {}", process.message))?;
            } else if step.is_due(since_ms + PREPARE_MS) {
                step.stop_process(tx, &format!("the pull of {image} exceeded its timeout"))?;
            }
            Outcome::Waiting
        }
    };
    Ok((outcome, process.image_digest))
}

/// A spec with the image of another, for the same nodes.
fn only_image(spec: &WorkloadSpec) -> WorkloadSpec {
    let mut task = TaskSpec { image: spec.task.image.clone(), ..TaskSpec::default() };
    task.container.pull = PullPolicy::Always;
    task.container.pull_secret.clone_from(&spec.task.container.pull_secret);
    let mut bare = WorkloadSpec::new(&spec.name, task);
    bare.tenant = spec.tenant.clone();
    bare.pool = spec.pool.clone();
    let Placement { labels, includes, excludes, constraints, .. } = spec.placement.clone();
    bare.placement = Placement { labels, includes, excludes, constraints, ..Placement::default() };
    bare
}
