//! The steps of a take-over: the node gets the images, the data is copied, and after a failure the project returns.
//!
//! Its deploy has no journal. Either all of it is withdrawn, or nothing.

use std::ops::ControlFlow::{Break, Continue};

use palisade_contract::{Error, Result, Warning, node::InstancePhase};
use palisade_inventory::NodeQuestions;
use palisade_jobs::{JobState, Jobs, Outcome, Step, StepSpec};
use palisade_node_config::compose::Import;
use palisade_state::{Tx, planted};
use palisade_volumes::snapshots::{Importing, Part};
use palisade_workloads::{
    apps::{self, Current},
    shared,
    spec::WorkloadSpec,
};
use serde_json::{Map, json};

use super::{Stage, TakeOver};
use crate::{
    admit::removals,
    records::Kind,
    resolve::Resolved,
    snapshots::{Snapshot, instant},
    steps::{
        Running,
        images::{self, service},
    },
};

const PREPARE: &str = "app.prepare";
pub(crate) const IMPORT: &str = "app.takeOver";
pub(crate) const WITHDRAW: &str = "app.withdraw";
pub(crate) const HAND_BACK: &str = "app.handBack";
const POLL_MS: u64 = 200;
const NODE_POLL_MS: u64 = 2000;

type Advance = fn(&mut Step<'_>, &mut Tx, &Running, &mut TakeOver) -> Result<Outcome>;

pub(crate) fn register(jobs: &Jobs) {
    jobs.register(super::lookout::STEP, super::lookout::step);
    let kinds: [(_, Advance); 4] =
        [(PREPARE, prepare), (IMPORT, import), (WITHDRAW, withdraw), (HAND_BACK, hand_back)];
    for (kind, advance) in kinds {
        jobs.register(kind, move |step: &mut Step<'_>, tx: &mut Tx| {
            let mut running = Running::of(step, tx)?;
            let found = running.deploy.take_over.clone();
            let mut own = found.ok_or_else(|| Error::internal("the deploy takes nothing over"))?;
            let outcome = advance(step, tx, &running, &mut own)?;
            if running.deploy.take_over.as_ref() != Some(&own) {
                running.deploy.take_over = Some(own);
                running.save(tx)?;
            }
            Ok(outcome)
        });
    }
}

/// A step for each image that the deploy starts, so that the downtime includes no pull.
pub(crate) fn preparations(resolved: &Resolved) -> Vec<StepSpec> {
    images::steps(resolved, PREPARE, |_| true)
}

fn specs(tx: &Tx, running: &Running) -> Result<Vec<WorkloadSpec>> {
    Ok(running.resolver(&running.document(tx)?).all()?.specs())
}

fn prepare(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    own: &mut TakeOver,
) -> Result<Outcome> {
    let node = own.choice.node(step.cx, tx.view())?;
    images::get_on(step, tx, running, &node)
}

fn import(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    own: &mut TakeOver,
) -> Result<Outcome> {
    if own.stage == Stage::Switched {
        let outcome = step.after_commit(tx)?.unwrap_or(Outcome::Done);
        if outcome == Outcome::Done {
            warn_if_no_undo(step, tx, running)?;
        }
        return Ok(outcome);
    }
    let importing = match &own.importing {
        Some(importing) => importing,
        None if step.cancelling => return Ok(Outcome::Cancelled),
        None => {
            super::authorize(&running.caller(step, tx)?, tx.view())?;
            let (node, specs) = (own.choice.node(step.cx, tx.view())?, specs(tx, running)?);
            let mut import = Import::default();
            let (app, document) = (&running.app, running.document(tx)?);
            import.search = super::search(&app.name, &document, app.source.as_ref());
            import.project.clone_from(&own.choice.project);

            // The deploy may have waited for an approval, during which the volumes can have got data or users.
            crate::gate::admit_take_over(tx.view(), &running.app, &own.choice)?;
            let begin =
                if own.choice.replace { Importing::begin_replacing } else { Importing::begin };
            let begun = begin(step, tx, (&node, import), &own.choice.volumes, &specs)?;
            own.importing.insert(begun)
        }
    };
    let outcome = importing.fill(step, tx)?;
    if outcome != Outcome::Done {
        return Ok(outcome);
    }

    let parts = importing.replaced(tx)?;
    let kept = keep_replaced(step, tx, running, parts)?;

    let specs = specs(tx, running)?;
    if let Some(warning) = shared::reserve(step.cx, tx, &specs)?.pop() {
        step.warn(Warning::Harmless, warning);
    }
    own.stage = Stage::Switched;
    let project = &own.choice.project;
    step.output(
        "note",
        format!(
            "the Compose project {project} is stopped. Its volumes and directories get no newer data, so replace a \
             backup script that reads them: use `palisade cluster backups set` or `palisade volume cp`. \
             `docker exec` finds a new container only by a `container_name`{kept}"
        ),
    );
    step.await_commit(tx)
}

/// Adds to the step's warning, so that the user learns of it before the next deploy goes on without a snapshot.
fn warn_if_no_undo(step: &mut Step<'_>, tx: &Tx, running: &Running) -> Result<()> {
    let Some(finding) = instant::undo_finding(tx.view(), &running.app)? else { return Ok(()) };
    let mut warning = format!("{}; {}", finding.message, finding.fix);
    let steps = step.jobs.steps(tx.view(), &step.reference.job)?;
    let own = steps.iter().find(|other| other.kind == IMPORT);
    if let Some(earlier) = own.and_then(|own| own.output.get("warning")?.as_str()) {
        warning = format!("{earlier}; {warning}");
    }
    step.warn(Warning::Harmless, warning);
    Ok(())
}

/// `ADOPT-3`: lists the volumes that the project's data has replaced as a snapshot. Returns a sentence for the step's note.
fn keep_replaced(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    parts: Vec<Part>,
) -> Result<String> {
    let Running { app, deploy } = running;
    let mut ran = Snapshot::of_app(step.cx, tx, app, Some(deploy.version))?;
    if ran.document.is_empty() {
        // Its volumes were filled by hand before its first deploy, which is then the only one that can mount them.
        ran = Snapshot::of_app(step.cx, tx, app, None)?;
    }
    let message = "what the take-over of a Compose project has replaced".to_owned();
    let way_back = Snapshot { message, parts, ..ran }.keep_as_replaced(step, tx, app)?;
    Ok(way_back.map(|way| format!(". The app's data until now is kept; {way}")).unwrap_or_default())
}

fn workloads(tx: &mut Tx, running: &Running) -> Result<Vec<Current>> {
    Ok(removals(tx, &running.app, &[])?.into_iter().filter_map(|(_, workload)| workload).collect())
}

/// The services that clients may have used.
fn served(step: &Step<'_>, tx: &Tx, workloads: &[Current]) -> Result<Vec<String>> {
    let (steps, mut served) = (step.jobs.steps(tx.view(), &step.reference.job)?, Vec::new());
    for workload in workloads {
        let wait = format!("wait:{}", service(&workload.spec));
        let was_healthy =
            steps.iter().any(|other| other.name == wait && other.state == JobState::Done);
        if workload.may_have_served(tx.view(), was_healthy)? {
            served.push(service(&workload.spec).to_owned());
        }
    }
    Ok(served)
}

/// Runs however the deploy has ended. After a failure it removes what is new, unless that may have newer data.
fn withdraw(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    own: &mut TakeOver,
) -> Result<Outcome> {
    if own.stage == Stage::Kept {
        return Ok(Outcome::Done);
    }
    match step.after_commit(tx)? {
        None => return step.await_commit(tx),
        Some(Outcome::Done) => {}
        Some(waiting) => return Ok(waiting),
    }

    let (workloads, project) = (workloads(tx, running)?, &own.choice.project);
    let served = served(step, tx, &workloads)?.join(", ");
    if !served.is_empty() {
        own.stage = Stage::Kept;
        let state = format!(
            "the Compose project {project} stays stopped, because clients may have used the new {served}"
        );
        step.output("services", vec![state]);
        step.output("advice", format!(
            "fix the cause and run `palisade up`; to return to Compose and its older data, run `palisade stop --app {}`, and \
             `docker compose up -d --force-recreate` on the server",
            running.app.argument()
        ));
        return Ok(Outcome::Done);
    }

    let mut culprits = Map::new();
    for workload in workloads.iter().filter(|workload| !workload.is_removing) {
        let instances = apps::instances(step.cx, tx.view(), &workload.id, usize::MAX)?;
        if let Some(worst) =
            instances.iter().min_by_key(|own| own.status.phase == InstancePhase::Healthy)
        {
            let culprit = json!({ "workload": workload.spec.name, "instance": worst.id });
            culprits.insert(service(&workload.spec).to_owned(), culprit);
        }
        workload.withdraw(tx, step.created_by)?;
    }
    for (member, _) in removals(tx, &running.app, &[])? {
        if member.kind == Kind::Schedule {
            palisade_batch::apps::remove(tx, step.tenant, &member.name)?;
        }
    }
    if let Some(importing) = &own.importing
        && !planted::named("take-over-keeps-stale-copy")
    {
        importing.discard(tx, &step.reference.job)?;
    }
    step.output("culprits", culprits);
    own.stage = Stage::Withdrawn;
    Ok(Outcome::Done)
}

/// `ADOPT-5`: after a success, has the project's data set aside, so that a script which reads it fails.
fn retire(step: &mut Step<'_>, tx: &mut Tx, own: &TakeOver) -> Result<Outcome> {
    // After a failure, the user may still want to return to Compose.
    let Some(importing) = own.importing.as_ref().filter(|_| own.has_succeeded) else {
        return Ok(Outcome::Done);
    };

    let node = own.choice.node(step.cx, tx.view())?;
    let why = match importing.retire(step, tx)? {
        Continue(script) => {
            step.output("note", format!(
                "Docker's old volumes are set aside, so a script that reads them fails. A directory that Git does not \
                 track follows once a service writes to it. Nothing is deleted: `sh {script}` on {} undoes this",
                node.name
            ));
            return Ok(Outcome::Done);
        }
        Break(Outcome::Failed(why)) => why,
        Break(outcome) => return Ok(outcome),
    };

    // The app runs with its data, so the deploy has not failed.
    let warning =
        format!("the project's old data is still in place, and `palisade doctor` lists it: {why}");
    step.warn(Warning::Harmless, warning);
    Ok(Outcome::Done)
}

/// The last step. `ADOPT-2`: after a failure it starts the project again, once the new instances have freed its ports.
fn hand_back(
    step: &mut Step<'_>,
    tx: &mut Tx,
    running: &Running,
    own: &mut TakeOver,
) -> Result<Outcome> {
    if own.stage != Stage::Withdrawn {
        return retire(step, tx, own);
    } else if step.cancelling {
        return Ok(Outcome::Cancelled);
    }

    let project = &own.choice.project;
    if let Some(importing) = &own.importing {
        let node = own.choice.node(step.cx, tx.view())?;
        if !node.can_be_asked() {
            step.say(format!("waiting for node {}, to start {project} again", node.name));
            step.poll_within(NODE_POLL_MS);
            return Ok(Outcome::Waiting);
        }
        step.say(format!("returning to the Compose project {project}"));
        for workload in workloads(tx, running)? {
            if workload.running_instance(tx.view())?.is_some() {
                step.poll_within(POLL_MS);
                return Ok(Outcome::Waiting);
            }
        }
        match importing.resume(step, tx)? {
            Outcome::Done => {}
            Outcome::Failed(why) => {
                return Ok(Outcome::Failed(format!(
                    "{why}; start {project} there with `docker compose up -d --force-recreate`"
                )));
            }
            other => return Ok(other),
        }
    }
    step.output("services", vec![format!("the Compose project {project} is as it was before")]);
    step.output(
        "advice",
        "fix the cause and run `palisade up --take-over` again, which makes a new copy",
    );
    Ok(Outcome::Done)
}
