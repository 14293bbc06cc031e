//! The steps that take a snapshot, and send it to stores.
//!
//! # Invariants
//! - `UNDO-11` An `up` runs a one-off step on an app's data only after a snapshot, or with consent to lack one.

use palisade_contract::{Code, Error, Result, Warning, harms::HarmKind, node::Node};
use palisade_jobs::{Outcome, Step};
use palisade_state::{Tx, View, planted};
use palisade_volumes::snapshots::{Capturing, Limits, Uploading};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{BeforeDeploy, Occasion, Snapshot, instant, retention, trash};
use crate::{
    admit::{DeployPlan, Planned},
    records::{APPS, AppRow, Cause, scoped},
    responses::Change,
    steps::{JobData, Running},
};

pub(crate) const TAKE: &str = "app.snapshot";
pub(crate) const UPLOAD: &str = "app.backup";
const POLL_MS: u64 = 500;

/// The input of both steps.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Taking {
    pub occasion: Occasion,
    pub message: String,
    /// For a backup, the ids of its volumes.
    pub volumes: Option<Vec<String>>,
    /// It is a new volume's first backup, which has too little data for a test.
    pub is_early: bool,
    /// The scheduled job that must end first.
    pub after: Option<String>,
    /// It is the only undo of a one-off step, so its deploy needs consent to continue without it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub guards_step: bool,
}

/// The snapshot with which a deploy begins, if it runs a step or other code, and there is data that this could change.
pub(crate) fn before_deploy(
    view: &View,
    app: &AppRow,
    (cause, plan): (Cause, &DeployPlan),
    has_pulls: bool,
) -> Result<Option<Taking>> {
    let changes_code = |planned: &Planned| {
        let paths = planned.change.differences.iter().map(|difference| difference.path.as_str());
        let is_code =
            |field: &str| ["image", "digest", "command", "args", "seed", "init"].contains(&field);
        planned.change.change == Change::Created
            || paths.flat_map(|path| path.split('/')).any(is_code)
    };
    let runs_step = plan.steps.iter().any(|step| step.change == Change::Run);
    let may_change_data = has_pulls || runs_step || plan.workloads.iter().any(changes_code);
    let is_wanted = match app.snapshots.before_deploy {
        BeforeDeploy::Auto => app.preview.is_none(),
        BeforeDeploy::Required => true,
        BeforeDeploy::Off => false,
    };
    if !may_change_data || !is_wanted || app.version == 0 || app.data_volumes(view)?.is_empty() {
        return Ok(None);
    }

    // Nothing may hold up a rollback, and data that is thrown away needs no undo.
    let guards_step = runs_step && cause == Cause::Up && !app.is_disposable();
    Ok(Some(Taking { occasion: Occasion::Deploy, guards_step, ..Taking::default() }))
}

/// Plans the capture of an app's volumes. The error says why there can be none.
pub(crate) fn plan(
    cx: &palisade_contract::Context,
    view: &View,
    app: &AppRow,
    taking: &Taking,
) -> Result<Capturing> {
    let mut volumes = app.data_volumes(view)?;
    volumes.retain(|volume| taking.volumes.as_ref().is_none_or(|ids| ids.contains(&volume.id)));
    if volumes.is_empty() {
        return Err(Error::new(
            Code::InvalidState,
            format!("app {} has no volume with data", app.name),
        )
        .hint("a snapshot takes named volumes; `palisade app rollback` needs none"));
    }

    // A backup must not depend on the trash, and its capture skips that once a store has it.
    if taking.occasion != Occasion::Backup {
        trash::require_room(view, app)?;
    }

    let is_automatic = taking.occasion == Occasion::Deploy
        && !taking.guards_step
        && app.snapshots.before_deploy != BeforeDeploy::Required;
    let limits = if is_automatic { Limits::AUTOMATIC } else { Limits::REQUESTED };
    let mut capturing = Capturing::new(cx, view, &volumes, limits)?;
    capturing.spared = retention::spared_for_space(cx, view, app)?;
    capturing.is_manual = taking.occasion == Occasion::Manual;
    Ok(capturing)
}

pub(crate) fn app_of(step: &Step<'_>, tx: &mut Tx) -> Result<AppRow> {
    let name = JobData::of(step.data)?.app;
    let found = tx.get(&APPS, &scoped(step.tenant, &name))?;
    found.ok_or_else(|| Error::new(Code::NotFound, format!("app {name} was removed")))
}

pub(crate) fn take(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let (taking, app): (Taking, _) = (step.input()?, app_of(step, tx)?);
    if taking.occasion == Occasion::Deploy && Running::of(step, tx)?.deploy.is_tentative {
        return Ok(Outcome::Done);
    }

    if let Some(job) = &taking.after
        && step.jobs.is_open(tx.view(), job)?
    {
        step.say(format!("waiting for job {job}"));
        step.poll_within(POLL_MS);
        return Ok(if step.cancelling { Outcome::Cancelled } else { Outcome::Waiting });
    }

    let mut is_outgrown = false;
    let why = match tx.attempt(|tx| capture(step, tx, &app, &taking, &mut is_outgrown)) {
        Ok(Outcome::Failed(why)) => why,
        Err(refusal) if refusal.code != Code::Internal => refusal.detail,
        other => return other,
    };
    let setting = format!("palisade app snapshots {} --before-deploy", app.argument());
    // `palisade dev` often runs without root, and then can never read the files of a database.
    let is_dev = step.cx.ports.nodes.get()?.list(tx.view())?.iter().any(Node::is_of_dev);
    let may_lack_undo = step.cx.consent().allows(HarmKind::NoUndo)
        || (is_dev && !is_outgrown)
        || planted::named("step-runs-without-undo");
    let warning = match taking.occasion {
        Occasion::Deploy if app.snapshots.before_deploy == BeforeDeploy::Required => {
            return Ok(Outcome::Failed(format!(
                "no snapshot was taken: {why}; `{setting} auto` allows deploys without one"
            )));
        }
        Occasion::Deploy if taking.guards_step && !may_lack_undo => {
            return Ok(Outcome::Failed(no_undo(&app, &why)));
        }
        Occasion::Deploy if is_outgrown => format!(
            "no snapshot was taken, so this deploy has no undo: {why}; {}",
            instant::remedy(tx.view(), &app)?
        ),
        Occasion::Deploy => format!("no snapshot was taken: {why}"),
        Occasion::Backup => {
            format!("the volumes are backed up separately, because no snapshot was taken: {why}")
        }
        _ if is_outgrown && !app.is_disposable() && !app.has_instant_snapshots() => {
            let remedy = instant::remedy(tx.view(), &app)?;
            return Ok(Outcome::Failed(format!("no snapshot was taken: {why}; {remedy}")));
        }
        _ => return Ok(Outcome::Failed(format!("no snapshot was taken: {why}"))),
    };
    step.say("skipped");
    step.warn(Warning::Harmless, warning);
    Ok(Outcome::Done)
}

/// Why a deploy stops before its one-off steps, and the ways to continue.
fn no_undo(app: &AppRow, why: &str) -> String {
    let setting = format!("palisade app snapshots {}", app.argument());
    format!(
        "no snapshot was taken, so a one-off step would have no undo: {why}; to accept that once, add --allow \
         no-undo; `{setting} --instant on` suits large apps, and `{setting} --before-deploy off` accepts it for good"
    )
}

fn capture(
    step: &mut Step<'_>,
    tx: &mut Tx,
    app: &AppRow,
    taking: &Taking,
    is_outgrown: &mut bool,
) -> Result<Outcome> {
    let mut capturing = match step.memo()? {
        Some(capturing) => capturing,
        None => plan(step.cx, tx.view(), app, taking)?,
    };
    let outcome = capturing.poll(step, tx)?;
    step.remember(&capturing)?;
    *is_outgrown = capturing.is_outgrown();
    // Other captures have wider limits, so only a deploy's shows that the app's deploys have an undo again.
    if *is_outgrown || (outcome == Outcome::Done && taking.occasion == Occasion::Deploy) {
        instant::note_outgrown(tx, app, *is_outgrown)?;
    }
    if outcome != Outcome::Done {
        return Ok(outcome);
    }

    let before = (taking.occasion == Occasion::Deploy).then_some(JobData::of(step.data)?.version);
    let snapshot = Snapshot {
        id: capturing.id,
        occasion: taking.occasion,
        message: taking.message.clone(),
        created_by: step.created_by.to_owned(),
        job: step.reference.job.clone(),
        at_ms: capturing.parts.first().map_or(0, |part| part.at_ms),
        pause_ms: capturing.pause_ms,
        parts: capturing.parts,
        ..Snapshot::of_app(step.cx, tx, app, before)?
    };
    snapshot.save(tx, app)?;
    retention::apply(step, tx, app)?;

    let event = json!({ "app": app.name, "snapshot": snapshot.id, "cause": snapshot.occasion });
    tx.publish("app.snapshotTaken", &app.tenant, format!("app/{}", app.name), &event);
    step.say(format!("took {}, with a pause of {} ms", snapshot.id, snapshot.pause_ms));
    step.output("snapshot", snapshot.id);
    if !snapshot.left_out.is_empty() {
        step.warn(
            Warning::Harmless,
            format!("the snapshot lacks {}", Vec::from_iter(snapshot.left_out).join(", ")),
        );
    }
    Ok(Outcome::Done)
}

pub(crate) fn upload(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let (taking, app): (Taking, _) = (step.input()?, app_of(step, tx)?);
    let mut uploading =
        step.memo()?.unwrap_or_else(|| Uploading::new(taking.volumes.unwrap_or_default()));
    let taken =
        Snapshot::all(tx, &app)?.into_iter().find(|snapshot| snapshot.job == step.reference.job);
    let mut parts = taken.as_ref().map(|snapshot| snapshot.parts.clone()).unwrap_or_default();

    let outcome = uploading.poll(step, tx, &mut parts)?;
    step.remember(&uploading)?;
    if let Some(snapshot) = taken.filter(|snapshot| snapshot.parts != parts) {
        Snapshot { parts, ..snapshot }.save(tx, &app)?;
    }
    if outcome == Outcome::Done {
        step.say("saved the volumes");
    }
    Ok(outcome)
}
