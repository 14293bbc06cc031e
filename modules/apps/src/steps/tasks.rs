//! The steps that run something on a node: pulls and one-off steps.

use palisade_batch::apps::Task;
use palisade_contract::Result;
use palisade_jobs::{Outcome, Step};
use palisade_state::Tx;
use palisade_workloads::apps;
use serde::{Deserialize, Serialize};

use super::Running;
use crate::{
    admit::{authorize, own_workload},
    records::{APPS, Kind, State},
    resolve::Resolver,
    responses::{Change, MemberChange},
};

/// The input of a pull.
#[derive(Serialize, Deserialize)]
pub(crate) struct Pulling {
    pub service: String,
    pub kind: Kind,
    /// The member's position among those of its kind.
    pub position: usize,
}

/// Resolves a member's tag, and records the image for the later steps.
pub(crate) fn pull(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let Pulling { service, kind, position } = step.input()?;
    let mut running = Running::of(step, tx)?;
    let document = running.document(tx)?;
    let resolver = running.resolver(&document);
    let spec = match kind {
        Kind::Step => resolver.one(Resolver::step, position)?.spec,
        _ => resolver.one(Resolver::workload, position)?.spec.spec,
    };

    let (outcome, digest) = apps::pull(step, tx, &spec)?;
    if outcome != Outcome::Done {
        return Ok(outcome);
    }

    let before = match kind {
        Kind::Step => {
            let earlier = running.app.deploys(tx.view())?.into_iter().rev();
            let mut ran = earlier.filter(|deploy| deploy.steps.get(&service) == Some(&State::Done));
            ran.next().and_then(|mut deploy| deploy.digests.remove(&service))
        }
        _ => own_workload(tx, step.tenant, &running.app.name, &spec.name)?
            .map(|workload| workload.digest),
    };
    let has_moved = !digest.is_empty() && before.as_ref() != Some(&digest);
    step.say(if has_moved {
        format!("pulled {digest}")
    } else {
        "the image is up to date".to_owned()
    });

    crate::pulled::forget(tx, &running.app.key(), &service)?;
    if has_moved {
        running.deploy.is_tentative = false;
    }
    if !digest.is_empty() {
        running.deploy.digests.insert(service, digest);
    }
    running.save(tx)?;
    Ok(Outcome::Done)
}

/// `APP-2`: runs a one-off step.
pub(crate) fn run(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let position: usize = step.input()?;
    let mut running = Running::of(step, tx)?;
    if running.deploy.is_tentative {
        step.say("skipped, because nothing has changed");
        return Ok(Outcome::Done);
    }

    let document = running.document(tx)?;
    let item = running.resolver(&document).one(Resolver::step, position)?;
    if step.attempts() == 0 && !step.cancelling {
        let caller = running.caller(step, tx)?;
        authorize(&caller, tx, step.tenant, &MemberChange::new(&item.member, Change::Run))?;
    }

    let (service, before) = (item.member.service, running.deploy.clone());
    let mut task = Task::new(item.spec, format!("{}.step", item.member.name));
    task.step.clone_from(&service);
    task.digest = running.deploy.digests.get(&service).cloned().unwrap_or_default();
    if let Some(entry) = document.steps.get(position) {
        task.retries = entry.retries.unwrap_or(0);
        task.timeout = entry.timeout.clone();
    }

    let (outcome, state) = match task.poll(step, tx)? {
        Outcome::Waiting => (Outcome::Waiting, State::Running),
        Outcome::Cancelled => (Outcome::Cancelled, State::Cancelled),
        Outcome::Failed(why) => {
            let hint = format!("see `palisade job logs {} {service}`", step.reference.job);
            (Outcome::Failed(format!("{why}; {hint}")), State::Failed)
        }
        Outcome::Done => {
            let digest = step.process(tx)?.map(|process| process.image_digest);
            let is_tag = task.spec.task.image.as_ref().is_some_and(|image| !image.contains('@'));
            if is_tag
                && let Some(digest) = digest
                && !digest.is_empty()
            {
                running.deploy.digests.insert(service.clone(), digest);
            }
            (Outcome::Done, State::Done)
        }
    };

    if state == State::Done
        && let Some(cloned) = &mut running.app.cloned
        && cloned.pending_steps.remove(&service)
    {
        tx.put(&APPS, &running.app.key(), &running.app)?;
    }
    running.deploy.steps.insert(service, state);
    if running.deploy != before {
        running.save(tx)?;
    }
    Ok(outcome)
}
