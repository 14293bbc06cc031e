//! `palisade logs`, which takes the names of an app's services, or of anything else that has a log.

mod compose;
mod lines;
mod reader;
mod sources;

use futures::future::try_join_all;
use palisade_batch::api::{GET_SCHEDULE, ScheduleRecord};
use palisade_client::{BASE, Call, Client, segment, typed};
use serde_json::json;

use self::sources::AppSources;
pub(super) use self::{
    compose::{AppLogs, Attached, attach},
    lines::Style,
    reader::Window,
};
use super::{
    attach::{Found, Scope, at_position},
    names::{self, Named},
    overview::{Overview, Selection},
    responses::{AppRecord, Member},
    target::{AppFlags, Target},
};
use crate::{
    Session,
    commands::{
        job,
        logs::{self, LogFlags, search},
    },
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

/// Flags of `logs`.
// Here `-p` means `--previous`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("app", |arg| arg.short(None::<char>)))]
pub struct Logs {
    /// Services of the app or workloads; or one instance, app, schedule, sidecar or init task [default: all of the app's workloads]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Which of the service's instances, counted from 1 in the order of their numbers
    #[arg(long, value_name = "NUMBER", requires = "names")]
    index: Option<std::num::NonZeroU32>,
    /// List the failed and slow requests that the ingress has kept for the routes of the app or these workloads
    #[arg(long, conflicts_with_all = ["index", "follow", "task", "grep", "previous", "all"])]
    requests: bool,
    #[command(flatten)]
    flags: LogFlags,
    #[command(flatten)]
    scope: Scope,
}

impl Logs {
    pub(super) async fn run(mut self, session: &Session) -> Outcome {
        let client = session.client()?;
        for name in &mut self.names {
            *name = names::printed_or_task(&client, name, &self.scope.app.whose).await?;
        }

        let app = if self.names.is_empty() {
            let wanted = self.scope.app.require(&self.scope.files)?;
            let app = wanted.read(&client).await;
            let whose = app.as_ref().map_or(wanted.whose.clone(), AppRecord::whose);
            let target = search::Target { app: Some(&wanted.name), whose, ..Default::default() };
            match app {
                Ok(_) if self.requests => {
                    return logs::requests::print(session, target, &self.flags).await;
                }
                Err(failure) if self.requests => return Err(failure),
                Ok(_) if self.flags.is_search() => {
                    return search::print(session, &client, &target, &self.flags).await;
                }
                Ok(app) => app,
                Err(failure) => {
                    return search::of_removed(session, &target, &self.flags, failure).await;
                }
            }
        } else {
            match (self.scope.app(&client).await, self.scope.app.find(&self.scope.files)?) {
                (Err(failure), Some(removed)) if !self.requests => {
                    let app = AppRecord::absent(removed.name, removed.whose.tenant);
                    return self.of_removed(session, &app, failure).await;
                }
                (app, _) => app?,
            }
        };

        if let Some(services) = self.followed_services(&app) {
            return Box::pin(self.follow(&client, app, &services)).await;
        }
        if self.names.is_empty() {
            let deployed = app.workloads().filter(|member| !member.is_missing());
            self.names = deployed.map(|member| member.name.clone()).collect();
        }
        if self.names.is_empty() {
            output::say(format!("app {} has no workloads", app.name));
        }

        let found = self.names.iter().map(|name| self.scope.find(&client, &app, name));
        let found = try_join_all(found).await;
        match found {
            found if self.requests => self.print_requests(session, found?).await,
            Ok(found) => self.print(session, &client, &app, self.at_index(found)?).await,
            Err(failure) if self.index.is_some() => Err(failure),
            Err(failure) => self.of_other(session, &app, failure).await,
        }
    }

    /// The services to follow while the app changes, if that is what is asked for. An empty list means the whole app.
    fn followed_services(&self, app: &AppRecord) -> Option<Vec<String>> {
        let is_plain = !self.flags.is_search() && self.flags.task.is_none() && self.index.is_none();
        if !self.flags.follow || !is_plain {
            return None;
        }

        let mut services = Vec::new();
        for name in &self.names {
            let member = app.member(name)?;
            // A step that is named alone is printed as its job has it, with a title for each attempt.
            if member.is_schedule() || (member.is_step() && self.names.len() == 1) {
                return None;
            }
            services.push(name.clone());
        }
        Some(services)
    }

    async fn follow(&self, client: &Client, app: AppRecord, services: &[String]) -> Outcome {
        let target = Target { name: app.name.clone(), whose: app.whose(), ..Target::default() };
        let selection = Selection::new(target, services);
        for member in &app.members {
            if selection.includes(&member.service) {
                logs::print_init_tasks(client, app.instances_of(member).collect(), &self.flags)
                    .await;
            }
        }

        let mut sources = AppSources::new(selection, Overview::of(client, app).await?);
        let first = sources.listing().sources;
        logs::of_sources(client, &mut sources, first, &self.flags).await
    }

    /// Applies `--index`.
    fn at_index(&self, found: Vec<Found>) -> Outcome<Vec<Found>> {
        let Some(index) = self.index else { return Ok(found) };
        let [Found::Workload(workload, instances)] = found.as_slice() else {
            return Err(Failure::usage("--index needs exactly one service or workload"));
        };
        let instance = at_position(&workload.name, instances, index.get())?;
        Ok(vec![Found::Instance(Box::new(instance.clone()))])
    }

    async fn print_requests(&self, session: &Session, found: Vec<Found>) -> Outcome {
        let mut target = search::Target::default();
        for (name, meaning) in self.names.iter().zip(found) {
            let Found::Workload(record, _) = meaning else {
                return Err(Failure::usage(format!("{name} is not a service or a workload"))
                    .hint("only those have routes"));
            };
            target.workloads.push(record.id.to_string());
            target.whose = Whose::named(&record.tenant);
        }
        logs::requests::print(session, target, &self.flags).await
    }

    /// Prints the logs of what each name means.
    async fn print(
        &self,
        session: &Session,
        client: &Client,
        app: &AppRecord,
        found: Vec<Found>,
    ) -> Outcome {
        let mut workloads = Vec::new();
        for (name, meaning) in self.names.iter().zip(found) {
            match meaning {
                Found::Workload(record, instances) => workloads.push((*record, instances)),
                _ if self.names.len() > 1 => {
                    return Err(Failure::usage(format!("{name} is not a workload"))
                        .hint("name an instance or a one-off step alone"));
                }
                Found::Instance(record) if self.flags.is_search() => {
                    let whose = Whose::named(&record.tenant);
                    let target = search::Target {
                        instance: Some(&record.name),
                        whose,
                        ..Default::default()
                    };
                    return search::print(session, client, &target, &self.flags).await;
                }
                Found::Task(_) if self.flags.is_search() => {
                    let detail = format!("{name} is a one-off step, whose log cannot be searched");
                    return Err(Failure::usage(detail).hint("print it whole, without these flags"));
                }
                Found::Instance(record) => {
                    return logs::of_instance(client, &record, &self.flags).await;
                }
                Found::Task(member) => return self.of_task(client, app, &member).await,
            }
        }

        if self.flags.is_search()
            && let Some((first, _)) = workloads.first()
        {
            let whose = Whose::named(&first.tenant);
            let workloads = workloads.iter().map(|(record, _)| record.id.to_string()).collect();
            let target = search::Target { workloads, whose, ..Default::default() };
            return search::print(session, client, &target, &self.flags).await;
        }
        logs::of_workloads(client, &workloads, &self.flags).await
    }

    /// A name may also be that of an app, a schedule, a sidecar or an init task.
    async fn of_other(mut self, session: &Session, app: &AppRecord, unknown: Failure) -> Outcome {
        let client = session.client()?;
        let found = match self.names.as_slice() {
            [name] if unknown.exit == Exit::NotFound && !self.scope.is_named() => {
                names::find(&client, name, &self.scope.app.whose).await?
            }
            _ => None,
        };

        match found {
            None => return self.of_removed(session, app, unknown).await,
            Some(Named::Schedule(_) | Named::Job(_)) if self.flags.is_search() => {
                return Err(Failure::usage("the log of a schedule or a job cannot be searched")
                    .hint("print it whole, without these flags"));
            }
            Some(Named::Job(record)) => {
                let all = job::logs::Selection { follow: self.flags.follow, ..Default::default() };
                return job::logs::print(&client, &record, all).await;
            }
            Some(Named::Schedule(record)) => {
                let ScheduleRecord { name, tenant, last_job, .. } =
                    typed::read(GET_SCHEDULE, record)?.value;
                return self.of_last_run(&client, &name, &tenant, last_job, None).await;
            }
            Some(Named::App(record)) => {
                self.names.clear();
                self.scope.app = AppFlags {
                    app: Some(record.name.clone()),
                    whose: record.whose(),
                    ..Default::default()
                };
            }
            Some(Named::Task(record, task)) => {
                self.names = vec![record.id.to_string()];
                self.flags.task = Some(task);
            }
        }
        Box::pin(self.run(session)).await
    }

    /// Falls back to the logs of a removed service, workload or instance with this name.
    async fn of_removed(
        &self,
        session: &Session,
        app: &AppRecord,
        mut unknown: Failure,
    ) -> Outcome {
        let [name] = self.names.as_slice() else { return Err(unknown) };
        let (stated, name) = names::stated(name);

        let mut candidates = Vec::new();
        if stated.is_none() && !app.name.is_empty() {
            candidates.push((format!("{}-{name}", app.name), app.whose()));
        }
        if !self.scope.is_named() {
            candidates.push((name.to_owned(), self.scope.app.whose.clone()));
        }

        for (name, whose) in candidates {
            let named = Some(name.as_str());
            for (kind, workloads, instance, app) in [
                ("workload", vec![name.clone()], None, None),
                ("instance", vec![], named, None),
                ("app", vec![], None, named),
            ] {
                if stated.is_some_and(|stated| stated != kind) {
                    continue;
                }
                let target = search::Target { workloads, app, instance, whose: whose.clone() };
                match search::of_removed(session, &target, &self.flags, unknown).await {
                    Ok(()) => return Ok(()),
                    Err(failure) => unknown = failure,
                }
            }
        }
        Err(unknown)
    }

    async fn of_task(&self, client: &Client, app: &AppRecord, member: &Member) -> Outcome {
        let mut last_job = member.job.clone();
        if member.is_schedule() {
            let call = Call::get(format!("{BASE}/schedules/{}", segment(&member.name)));
            last_job = typed::read(GET_SCHEDULE, client.call(app.whose().say(call)).await?.body)?
                .value
                .last_job;
        }

        let step = member.is_step().then_some(member.service.as_str());
        self.of_last_run(client, &member.service, &app.record.tenant, last_job, step).await
    }

    async fn of_last_run(
        &self,
        client: &Client,
        name: &str,
        tenant: &str,
        last_job: Option<String>,
        step: Option<&str>,
    ) -> Outcome {
        let Some(id) = last_job else {
            return Err(Failure::new(Exit::NotFound, format!("{name} has no log"))
                .hint("`palisade job ls` lists its runs, and `palisade job logs JOB` prints one"));
        };
        let job = client.call(job::below(&json!({ "id": id, "tenant": tenant }), "")).await?.body;
        let selection = job::logs::Selection { step, failed: false, follow: self.flags.follow };
        job::logs::print(client, &job, selection).await
    }
}
