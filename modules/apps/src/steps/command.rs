//! The step of `apps.run`.

use palisade_batch::apps::Task;
use palisade_contract::{
    Code, Context, Error, MethodContext, Principal, Resource, Result, app_access,
};
use palisade_jobs::{Outcome, Step, StepLog, UnfinishedJob, process::Phase};
use palisade_state::{Tx, View, json::from_value};
use palisade_workloads::{apps, spec::WorkloadSpec};
use serde::{Deserialize, Serialize};

use crate::{
    methods,
    records::{AppRow, Kind, Member},
};

pub const KIND: &str = "app.run";
pub const TEMPLATE: &str = "app-run";

/// The data of its job. It holds the whole spec, so that a deploy does not change a command that waits.
#[derive(Serialize, Deserialize)]
pub struct Command {
    pub app: String,
    pub member: Member,
    pub spec: WorkloadSpec,
    pub digest: String,
    pub terminal: bool,
    /// It starts without a client, and its output goes to its log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub detach: bool,
}

/// Refuses a caller who could not add a one-off step to the app.
pub fn authorize(
    cx: &Context,
    view: &View,
    caller: &Principal,
    tenant: &str,
    app: &str,
) -> Result<()> {
    let access = cx.ports.access.get()?;
    access.authorize(view, caller, methods::DEPLOY, &Resource::of_tenant("app", app, tenant))?;
    crate::access::authorize_part(
        cx,
        view,
        caller,
        "compute:jobs:run",
        &Resource::of_tenant("job", "", tenant),
    )
}

/// `RUN-3`: what a client gets is data, such as a database dump, and not a log.
pub fn guard_log(cx: &MethodContext, view: &View, log: &StepLog<'_>) -> Result<()> {
    let command = from_value::<Command>(log.data).map_err(Error::internal)?;
    if command.detach {
        return Ok(());
    }
    authorize(&cx.context, view, &cx.principal, log.tenant, &command.app)?;

    // Another's command can have permissions that a role for the app lacks.
    let app_roles =
        app_access::limit(&cx.context, view, &cx.principal, methods::DEPLOY, log.tenant)?;
    if app_roles.is_some() && log.created_by != cx.principal.name {
        let detail = "a role for an app can read the output only of the commands that it has run";
        return Err(Error::new(Code::AccessDenied, detail));
    }
    Ok(())
}

pub fn run(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let Command { app, member, spec, digest, terminal, detach } =
        from_value::<Command>(step.data).map_err(Error::internal)?;
    if step.attempts() == 0 && !step.cancelling {
        let caller = step.creator(tx)?;
        authorize(step.cx, tx.view(), &caller, step.tenant, &app)?;
    }

    // The name decides which volumes it gets of those that are not shared: a step's own, or new ones.
    let is_step = member.kind == Kind::Step;
    let suffix = if is_step { "step".to_owned() } else { step.reference.job.replace('_', "-") };
    let mut task = Task::new(spec, format!("{}.{suffix}", member.name));
    task.step = member.service;
    task.digest = digest;
    if !detach {
        task.attach(terminal);
    }

    let outcome = task.poll(step, tx)?;
    if detach && step.process(tx)?.is_some_and(|process| process.phase == Phase::Running) {
        step.output("started", true);
    }
    if outcome != Outcome::Waiting && !is_step {
        apps::delete_own_volumes(tx, &task.spec, &task.name)?;
    }
    Ok(outcome)
}

/// Cancels the commands of an app that is taken down, and returns a warning for each.
pub(crate) fn cancel_all(cx: &MethodContext, tx: &mut Tx, row: &AppRow) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for job in unfinished(tx, row)? {
        let resource = Resource::of_tenant("job", &job.id, &row.tenant);
        crate::access::authorize_part(
            &cx.context,
            tx.view(),
            &cx.principal,
            "compute:jobs:cancel",
            &resource,
        )?;

        job.abort(tx, &cx.principal.name)?;
        warnings.push(format!("job {} of `palisade app run` is cancelled", job.id));
    }
    Ok(warnings)
}

/// The jobs of an app's commands that have not ended.
pub fn unfinished(tx: &mut Tx, row: &AppRow) -> Result<Vec<UnfinishedJob>> {
    let mut jobs = Vec::new();
    for job in UnfinishedJob::all(tx, Some(&row.tenant))? {
        if job.template == TEMPLATE && job.data(tx.view())?["app"] == row.name.as_str() {
            jobs.push(job);
        }
    }
    Ok(jobs)
}
