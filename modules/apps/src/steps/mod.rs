//! The kinds of steps in an app's jobs.

pub mod command;
mod finish;
pub mod images;
mod routes;
mod tasks;
mod undo;
mod wait;
mod workloads;

pub(crate) use finish::set_schedules;
use palisade_contract::{Code, Error, MethodContext, Resource, Result};
use palisade_jobs::{Jobs, Outcome, Step};
use palisade_state::{Tx, json::from_value};
use serde::{Deserialize, Serialize};
use serde_json::Value;
pub(crate) use tasks::Pulling;
use undo::unless_doomed;
pub(crate) use wait::Watching;
pub(crate) use workloads::{Applying, begin_removal, gone_within_ms, write_workload};

use crate::{
    admit,
    document::Document,
    journal::Journal,
    methods, preview,
    records::{APPS, AppRow, Cause, DEPLOYS, DeployRow, numbered, scoped},
    resolve::Resolver,
    responses::MemberChange,
    snapshots::{restore, take},
};

pub const JOIN: &str = "app.join";
pub(crate) const PULL: &str = "app.pull";
pub(crate) const ONE_OFF: &str = "app.step";
pub(crate) const APPLY: &str = "app.apply";
pub const WAIT: &str = "app.wait";
pub(crate) const ROUTES: &str = "app.routes";
pub(crate) const REMOVE: &str = "app.remove";
pub(crate) const SCHEDULES: &str = "app.schedules";
pub const VOLUMES: &str = "app.volumes";
pub const FINISH: &str = "app.finish";
pub const UNDO: &str = "app.undo";

pub fn register(jobs: &Jobs) {
    jobs.register(JOIN, join);
    jobs.register(PULL, tasks::pull);
    jobs.register(crate::pulled::FETCH, crate::pulled::fetch);
    jobs.register(ONE_OFF, unless_doomed(tasks::run));
    jobs.register(command::KIND, command::run);
    jobs.guard_logs(command::KIND, command::guard_log);
    jobs.register(APPLY, unless_doomed(workloads::apply));
    jobs.register(WAIT, unless_doomed(wait::run));
    jobs.register(ROUTES, unless_doomed(routes::take));
    jobs.register(REMOVE, workloads::remove);
    jobs.register(SCHEDULES, finish::schedules);
    jobs.register(VOLUMES, finish::volumes);
    jobs.register(FINISH, finish::run);
    jobs.register(UNDO, undo::run);
    jobs.register(images::PROVE, images::prove);
    jobs.register(take::TAKE, take::take);
    jobs.register(take::UPLOAD, take::upload);
    restore::register(jobs);
    crate::take_over::steps::register(jobs);
}

fn join(_: &mut Step<'_>, _: &mut Tx) -> Result<Outcome> {
    Ok(Outcome::Done)
}

/// Notes a change in the journal of the step's deploy, if that keeps one.
fn record(step: &Step<'_>, tx: &mut Tx, note: impl FnOnce(&mut Journal)) -> Result<()> {
    let mut running = Running::of(step, tx)?;
    let Some(journal) = &mut running.deploy.journal else { return Ok(()) };
    note(journal);
    running.save(tx)
}

/// Names the deploy that a job performs.
#[derive(Serialize, Deserialize)]
pub(crate) struct JobData {
    pub app: String,
    pub version: u64,
    /// For a removal that needs approval, the ids of the only volumes that it may delete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<String>>,
}

impl JobData {
    pub(crate) fn of(data: &Value) -> Result<Self> {
        from_value(data).map_err(Error::internal)
    }
}

/// The records of the deploy that a step belongs to.
pub struct Running {
    pub app: AppRow,
    pub deploy: DeployRow,
}

impl Running {
    pub fn of(step: &Step<'_>, tx: &mut Tx) -> Result<Self> {
        Self::of_job(tx, step.tenant, &step.reference.job, step.data)
    }

    pub(crate) fn of_job(tx: &mut Tx, tenant: &str, job: &str, data: &Value) -> Result<Self> {
        let JobData { app, version, .. } = JobData::of(data)?;
        let key = scoped(tenant, &app);
        let deploy = tx.get(&DEPLOYS, &numbered(&key, version))?;
        match tx.get(&APPS, &key)?.zip(deploy.filter(|deploy| deploy.job == job)) {
            Some((app, deploy)) => Ok(Self { app, deploy }),
            None => Err(Error::new(Code::NotFound, format!("app {app} was removed"))),
        }
    }

    pub fn save(&self, tx: &mut Tx) -> Result<()> {
        Ok(tx.put(&DEPLOYS, &numbered(&self.app.key(), self.deploy.version), &self.deploy)?)
    }

    /// Its document. That of a removal is empty.
    pub fn document(&self, tx: &Tx) -> Result<Document> {
        match self.app.document(tx.view(), self.deploy.version)? {
            Some(document) => Ok(document),
            None if self.deploy.cause == Cause::Down => Ok(Document::default()),
            None => {
                Err(Error::internal(format!("the document of app {} is missing", self.app.name)))
            }
        }
    }

    pub fn resolver<'a>(&'a self, document: &'a Document) -> Resolver<'a> {
        Resolver::of(document, &self.app, self.deploy.network).exempting(&self.deploy.exempt)
    }

    /// Refuses a caller who may not make a change. An expiry needs no permission.
    fn authorize(&self, caller: &MethodContext, tx: &Tx, change: &MemberChange) -> Result<()> {
        if self.deploy.is_expiry {
            return Ok(());
        }
        admit::authorize(caller, tx, &self.app.tenant, change)
    }

    /// The job's creator, with the permissions that they have now.
    pub fn caller(&self, step: &Step<'_>, tx: &mut Tx) -> Result<MethodContext> {
        if self.deploy.is_expiry {
            return Ok(preview::system_caller(step.cx.clone()));
        } else if self.app.is_weekly_trial() && self.deploy.cause != Cause::Down {
            return Ok(crate::verify::weekly::caller(step.cx.clone(), step.tenant));
        }

        let access = step.cx.ports.access.get()?;
        let principal = step.creator(tx)?;
        let action =
            if self.deploy.cause == Cause::Down { methods::REMOVE } else { methods::DEPLOY };
        let app = Resource::of_tenant("app", &self.app.name, &self.app.tenant);
        access.authorize(tx.view(), &principal, action, &app)?;
        step.cx.ports.tenant_writable(tx, &principal.tenant)?;

        let (context, request_id) = (step.cx.clone(), step.reference.job.clone());
        Ok(MethodContext { context, principal, request_id, dry_run: false, if_match: None })
    }
}
