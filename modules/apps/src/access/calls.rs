//! The methods that a role for an app can call besides `apps.*`, and whose resources each call is about.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Error, Result, abridged,
    app_access::{AppAccess, AppCall, Permit},
};
use palisade_jobs::Jobs;
use palisade_state::{Tx, View};
use palisade_workloads::{
    apps::access::{app_of_instance, app_of_workload},
    known::{self, Selector},
};
use serde_json::Value;

use super::{Limited, app_of_secret, if_found};
use crate::{
    records::{APPS, scoped},
    snapshots::jobs::{BACKUP_TEMPLATE, SNAPSHOT_TEMPLATE},
    steps::command,
};

/// What a call is about.
#[derive(Clone, Copy)]
enum Subject<'a> {
    /// Nothing that belongs to an app.
    Common,
    /// A list, which is filtered.
    Records,
    App(&'a str),
    Workload(&'a str),
    Instance(&'a str),
    /// The logs of all workloads that have had these names, which are separated by commas.
    WorkloadLogs(&'a str),
    /// The logs of all instances that have had this name.
    InstanceLogs(&'a str),
    Schedule(&'a str),
    Secret(&'a str),
    Job(&'a str),
    /// A job that the caller must have started. Another's command can have rights that the app lacks.
    StartedJob(&'a str),
}

/// A method that is not listed here is denied. Each must take a `tenant`.
fn subject<'a>(method: &str, input: &'a Value) -> Option<Subject<'a>> {
    let field = move |name: &str| input[name].as_str();
    match method {
        // It cannot build on a node, where a Dockerfile can read every image of the engine.
        "uploads.begin" if !input["build"].is_null() => None,
        // An upload is named by the hash of its content, and several apps can send the same one.
        "apps.defaults" | "uploads.platforms" | "uploads.get" | "uploads.begin"
        | "uploads.send" | "uploads.complete" => Some(Subject::Common),
        "apps.list" | "workloads.list" | "schedules.list" | "secrets.list" => {
            Some(Subject::Records)
        }
        "workloads.get" | "workloads.versions" | "workloads.verdict" | "workloads.restart"
        | "workloads.start" | "workloads.stop" | "workloads.scale" | "instances.list" => {
            field("workload").map(Subject::Workload)
        }
        "instances.get" | "instances.signal" | "instances.setGrace" | "tunnels.exec"
        | "tunnels.execWith" | "tunnels.files" => field("instance").map(Subject::Instance),
        "instances.logs" => field("instance").map(Subject::InstanceLogs),
        "logs.search" | "logs.requests" => match (field("workload"), field("app")) {
            (Some(names), None) => Some(Subject::WorkloadLogs(names)),
            (None, Some(app)) => Some(Subject::App(app)),
            (None, None) => field("instance").map(Subject::InstanceLogs),
            (Some(_), Some(_)) => None,
        },
        "schedules.get" => field("name").map(Subject::Schedule),
        "secrets.get" | "secrets.set" | "secrets.remove" => field("secret").map(Subject::Secret),
        "jobs.list" => Some(field("job").map_or(Subject::Records, Subject::Job)),
        "jobs.get" | "jobs.steps" | "jobs.logs" | "jobs.cancel" => field("job").map(Subject::Job),
        "jobs.attach" => field("job").map(Subject::StartedJob),
        _ => None,
    }
}

/// Provides [`AppAccess`].
pub struct Calls;

impl AppAccess for Calls {
    fn permit(&self, cx: &Context, view: &View, call: &AppCall<'_>) -> Result<Option<Permit>> {
        let subject = match subject(&call.method.full_name(), call.input) {
            None => return Ok(None),
            Some(Subject::Records) => return Ok(Some(Permit::OwnRecords)),
            Some(subject) => subject,
        };
        let caller =
            Limited { principal: call.principal, roles: call.roles.clone(), tenant: call.tenant };
        let action = &call.method.action;
        let only_reads = matches!(action.rsplit(':').next(), Some("read" | "logs"));

        for app in owners(cx, view, call, subject)? {
            if !call.roles.covers(&app) {
                let resource = abridged(&(call.method.resource)(call.input).to_string());
                let hint = match subject {
                    Subject::Secret(_) => "the secrets of an app are named APP--NAME",
                    _ => "`palisade app ls` lists the apps that you can use",
                };
                return Err(caller.denial(&format!("{action} on {resource}")).hint(hint));
            }
            if !only_reads
                && !call.is_recheck
                && let Some(row) = APPS.get(view, &scoped(call.tenant, &app))?
            {
                caller.refuse_privileged(view, &row.value)?;
            }
        }
        Ok(Some(Permit::Whole))
    }

    fn is_own(
        &self,
        cx: &Context,
        view: &View,
        call: &AppCall<'_>,
        record: &Value,
    ) -> Result<bool> {
        let [id, name] = ["id", "name"].map(|field| record[field].as_str().unwrap_or_default());
        let subject = match call.method.group.as_str() {
            "apps" => Subject::App(name),
            "workloads" => Subject::Workload(id),
            "schedules" => Subject::Schedule(name),
            "secrets" => Subject::Secret(name),
            "jobs" => Subject::Job(id),
            _ => return Ok(false),
        };
        Ok(owners(cx, view, call, subject)?.iter().all(|app| call.roles.covers(app)))
    }
}

/// The apps that a subject belongs to. The empty string stands for an owner that is no app.
fn owners(
    cx: &Context,
    view: &View,
    call: &AppCall<'_>,
    subject: Subject<'_>,
) -> Result<BTreeSet<String>> {
    let tenant = call.tenant;
    let app = match subject {
        Subject::Common | Subject::Records => return Ok(BTreeSet::new()),
        Subject::App(name) => name.to_owned(),
        Subject::Workload(name) => app_of_workload(view, tenant, name)?,
        Subject::Instance(name) => app_of_instance(view, tenant, name)?,
        Subject::WorkloadLogs(names) => {
            let mut apps = BTreeSet::new();
            for name in BTreeSet::from_iter(names.split(',')) {
                let present = app_of_workload(view, tenant, name);
                apps.extend(log_owners(view, tenant, Selector::Workload(name), present)?);
            }
            return Ok(apps);
        }
        Subject::InstanceLogs(name) => {
            let present = app_of_instance(view, tenant, name);
            return log_owners(view, tenant, Selector::Instance(name), present);
        }
        Subject::Schedule(name) => {
            let mut reading = Tx::new(view.clone());
            let schedule = palisade_batch::apps::schedule(&mut reading, tenant, name)?;
            let schedule = schedule.ok_or_else(|| Error::not_found("schedule", name))?;
            schedule.app().unwrap_or_default().to_owned()
        }
        Subject::Secret(name) => app_of_secret(view, tenant, name)?,
        Subject::Job(id) => app_of_job(cx, view, tenant, id, None)?,
        Subject::StartedJob(id) => {
            app_of_job(cx, view, tenant, id, Some(call.principal.name.as_str()))?
        }
    };
    Ok(BTreeSet::from([app]))
}

/// The app that has a name at `present`, and those whose removed instances had it. Empty if nobody has had it.
fn log_owners(
    view: &View,
    tenant: &str,
    selector: Selector<'_>,
    present: Result<String>,
) -> Result<BTreeSet<String>> {
    let mut apps = BTreeSet::from_iter(if_found(present)?);
    let known = if_found(known::find(view, selector, Some(&tenant.to_owned())))?;
    apps.extend(known.into_iter().flatten().map(|instance| instance.app));
    Ok(apps)
}

/// The app of a job. It is the empty string if there is none, or if `creator` did not start the job.
fn app_of_job(
    cx: &Context,
    view: &View,
    tenant: &str,
    id: &str,
    creator: Option<&str>,
) -> Result<String> {
    let jobs = cx.service::<Jobs>()?;
    let job = jobs.get(view, id)?.filter(|job| job.tenant == tenant);
    let job = job.ok_or_else(|| Error::not_found("job", id))?;
    if creator.is_some_and(|creator| creator != job.created_by) {
        return Ok(String::new());
    }

    let pointer = match job.template.as_str() {
        "up" | "rollback" | "down" | command::TEMPLATE => "/app",
        "schedule" => "/steps/0/app/name",
        "app-pull"
        | SNAPSHOT_TEMPLATE
        | BACKUP_TEMPLATE
        | palisade_volumes::snapshots::DELETION_TEMPLATE
        | crate::verify::job::TEMPLATE => {
            return Ok(job.subject);
        }
        _ => return Ok(String::new()),
    };
    let (data, _) = jobs.plan(view, id)?;
    Ok(data.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned())
}
