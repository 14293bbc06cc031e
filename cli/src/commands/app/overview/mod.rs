//! An app's containers at one moment, for the commands that list them, follow them or wait for them.

mod container;
mod records;
mod selection;
#[cfg(test)]
pub(super) mod tests;

use std::time::Duration;

use futures::future::try_join_all;
use palisade_client::{BASE, Call, Client, segment};
use palisade_compose::to_app_name;
use palisade_contract::node::Wanted;
use serde_json::Value;

use self::records::{App, Job, Step, Versions, Workload};
pub(super) use self::{
    container::{Container, Role, State},
    records::LastExit,
    selection::Selection,
};
use super::{responses::Member, target::Target};
pub(super) use crate::commands::responses::decode;
use crate::{output::Outcome, session::Whose};

/// How often a command that follows an app reads it.
pub(super) const POLL: Duration = Duration::from_millis(500);
/// The most instances that an app's record has.
const LISTED_MAX: usize = 1000;

/// See the module documentation. That of an app that does not exist is empty.
#[derive(Default)]
pub(super) struct Overview {
    record: Value,
    pub app: App,
    pub whose: Whose,
    /// Ordered by service and number.
    pub containers: Vec<Container>,
    /// The services that are about to get new instances.
    incomplete: Vec<String>,
}

/// What one member of an app adds to an overview.
#[derive(Default)]
struct Part {
    containers: Vec<Container>,
    incomplete: Option<String>,
}

impl Overview {
    pub async fn read(client: &Client, target: &Target) -> Outcome<Self> {
        Self::of(client, target.find(client).await?.unwrap_or_default().json).await
    }

    /// Reads it again. That takes one request if the app has not changed.
    pub async fn refresh(&mut self, client: &Client, target: &Target) -> Outcome {
        let record = target.find(client).await?.unwrap_or_default().json;
        let is_settled = self.incomplete.is_empty() && self.app.instances.len() < LISTED_MAX;
        if record != self.record || !is_settled {
            *self = Self::of(client, record).await?;
        }
        Ok(())
    }

    /// Completes an app's record, which may be null.
    pub async fn of(client: &Client, record: Value) -> Outcome<Self> {
        if record.is_null() {
            return Ok(Self::default());
        }
        let (app, whose) = (decode::<App>(&record)?, Whose::of(&record));
        let mut overview = Self { record, app, whose, ..Self::default() };

        let parts = overview.app.members.iter().map(|member| overview.part(client, member));
        let parts = try_join_all(parts).await?;
        for part in parts {
            overview.containers.extend(part.containers);
            overview.incomplete.extend(part.incomplete);
        }
        overview.containers.sort_by_key(|container| (container.service.clone(), container.number));
        Ok(overview)
    }

    async fn part(&self, client: &Client, member: &Member) -> Outcome<Part> {
        match (member.kind.as_str(), &member.job) {
            ("workload", _) if !member.is_missing() => self.workload(client, member).await,
            ("step", Some(job)) => {
                let steps = self.steps(client, job).await?;
                let step = steps.into_iter().find(|step| step.name == member.service);
                let container = Container::of_step(member, job, &step.unwrap_or_default());
                Ok(Part { containers: vec![container], incomplete: None })
            }
            _ => Ok(Part::default()),
        }
    }

    async fn workload(&self, client: &Client, member: &Member) -> Outcome<Part> {
        let path = format!("{BASE}/workloads/{}", segment(&member.name));
        let Some(record) = self.find(client, &path).await? else { return Ok(Part::default()) };
        let workload: Workload = decode(&record)?;

        let mut versions = Versions::default();
        if workload.status.up_to_date < workload.status.instances
            && let Some(found) = self.find(client, &format!("{path}/versions")).await?
        {
            versions = decode(&found)?;
        }
        let listed: Vec<records::Instance>;
        let instances = if self.app.instances.len() < LISTED_MAX {
            &self.app.instances
        } else {
            let call = Call::get(format!("{BASE}/instances")).query("workload", &member.name);
            listed = decode(&Value::Array(client.list(self.whose.say(call)).await?))?;
            &listed
        };

        let (app, service, mut containers) = (&self.app.name, &member.service, Vec::new());
        for instance in instances.iter().filter(|instance| instance.workload == member.name) {
            let own = versions.items.iter().find(|old| old.version == instance.version);
            let spec = own.map_or(&workload.spec, |own| &own.spec);
            containers.extend(Container::of_instance(
                app,
                service,
                instance,
                spec,
                workload.wanted,
            ));
        }
        let is_short = workload.wanted == Wanted::Up && workload.status.up_to_date < workload.count;
        Ok(Part { containers, incomplete: is_short.then(|| service.clone()) })
    }

    /// The steps of a job; none if it is no longer kept, or the caller may not read jobs.
    async fn steps(&self, client: &Client, job: &str) -> Outcome<Vec<Step>> {
        if job == self.app.deploy.job {
            return Ok(self.app.deploy.steps.clone());
        }
        let call = Call::get(format!("{BASE}/jobs/{}/steps", segment(job)));
        match client.list(self.whose.say(call)).await {
            Err(error) if error.is("NOT_FOUND") || error.is("ACCESS_DENIED") => Ok(Vec::new()),
            steps => decode(&Value::Array(steps?)),
        }
    }

    /// A record, unless it was removed since the app was read.
    async fn find(&self, client: &Client, path: &str) -> Outcome<Option<Value>> {
        match client.call(self.whose.say(Call::get(path))).await {
            Err(error) if error.is("NOT_FOUND") => Ok(None),
            response => Ok(Some(response?.body)),
        }
    }

    /// Adds the services that a running or failed deploy has not reached. They have no instance, and so no id.
    pub(crate) fn add_unstarted(&mut self) {
        if !matches!(self.app.state.as_str(), "deploying" | "failed") {
            return;
        }
        for member in &self.app.members {
            if member.is_workload() && member.is_missing() {
                self.containers.push(Container {
                    service: member.service.clone(),
                    name: format!("{}-1", member.service),
                    number: 1,
                    state: State::Created,
                    image: member.image.clone().unwrap_or_default(),
                    ..Container::default()
                });
            }
        }
    }

    /// Adds the commands of `run` that have not ended. Their services need not be deployed.
    pub(crate) async fn add_one_offs(&mut self, client: &Client, selection: &Selection) -> Outcome {
        if self.record.is_null() {
            return Ok(());
        }
        let call = Call::get(format!("{BASE}/jobs")).query("active", true);
        let jobs: Vec<Job> = decode(&Value::Array(client.list(self.whose.say(call)).await?))?;

        let prefix = format!("{}-", self.app.name);
        for job in jobs.iter().filter(|job| job.template == "app-run") {
            if let Some(service) = job.subject.strip_prefix(&prefix)
                && (self.has_service(service) || selection.declared.contains_key(service))
            {
                self.containers.push(Container {
                    service: service.to_owned(),
                    name: format!("{service}-run-{}", job.id),
                    instance_id: job.id.clone(),
                    role: Role::Step { job: job.id.clone(), logs: 0 },
                    state: State::Running,
                    created_at: job.created_at,
                    started_at: job.created_at,
                    ..Container::default()
                });
            }
        }
        Ok(())
    }

    pub(crate) fn has_service(&self, service: &str) -> bool {
        let name = to_app_name(service);
        self.app.members.iter().any(|member| to_app_name(&member.service) == name)
            || self.containers.iter().any(|container| container.task() == Some(name.as_str()))
    }

    /// Whether the selected containers have all ended, with no other to come.
    pub fn is_over(&self, selection: &Selection) -> bool {
        self.app.deploy.state != "running"
            && !self.incomplete.iter().any(|service| selection.includes(service))
            && selection.among(self).iter().all(|container| container.exit_code.is_some())
    }
}
