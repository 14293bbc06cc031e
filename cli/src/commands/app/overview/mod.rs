//! An app's containers at one moment, for the commands that list them, follow them or wait for them.

mod container;
mod selection;
#[cfg(test)]
pub(super) mod tests;

use std::time::Duration;

use futures::future::try_join_all;
use palisade_apps::api::{AppState, Kind, State as DeployState};
use palisade_client::{Client, ClientError, Record, Request};
use palisade_compose::to_app_name;
use palisade_contract::node::Wanted;
use palisade_jobs::api::{LIST_JOBS, LIST_STEPS, ListJobs, ListSteps};
use palisade_workloads::api::{GET_WORKLOAD, LIST_VERSIONS, OneWorkload};

use self::container::time;
pub(super) use self::{
    container::{Container, LastExit, Role, State},
    selection::Selection,
};
use super::{
    responses::{AppRecord, Member, Step},
    target::Target,
};
use crate::{commands::responses::instances, output::Outcome, session::Whose};

/// How often a command that follows an app reads it.
pub(super) const POLL: Duration = Duration::from_millis(500);
/// The most instances that an app's record has.
const LISTED_MAX: usize = 1000;

/// See the module documentation. That of an app that does not exist is empty.
#[derive(Default)]
pub(super) struct Overview {
    pub app: AppRecord,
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
        Self::of(client, target.find(client).await?.unwrap_or_default()).await
    }

    /// Reads it again. That takes one request if the app has not changed.
    pub async fn refresh(&mut self, client: &Client, target: &Target) -> Outcome {
        let app = target.find(client).await?.unwrap_or_default();
        let is_settled = self.incomplete.is_empty() && self.app.instances.len() < LISTED_MAX;
        if app.json != self.app.json || !is_settled {
            *self = Self::of(client, app).await?;
        }
        Ok(())
    }

    /// Completes an app's record.
    pub async fn of(client: &Client, app: AppRecord) -> Outcome<Self> {
        let mut overview = Self { whose: app.whose(), app, ..Self::default() };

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
        match (member.kind.known(), &member.job) {
            (Some(Kind::Workload), _) if !member.is_missing() => {
                self.workload(client, member).await
            }
            (Some(Kind::Step), Some(job)) => {
                let steps = self.steps(client, job).await?;
                let step = steps.into_iter().find(|step| step.name == member.service);
                let container = Container::of_step(member, job, step.as_ref());
                Ok(Part { containers: vec![container], incomplete: None })
            }
            _ => Ok(Part::default()),
        }
    }

    async fn workload(&self, client: &Client, member: &Member) -> Outcome<Part> {
        let request =
            OneWorkload { workload: member.name.clone(), tenant: self.whose.tenant.clone() };
        let Some(workload) = unless_removed(client.fetch(GET_WORKLOAD, &request).await)? else {
            return Ok(Part::default());
        };

        let mut versions = Vec::new();
        if workload.status.up_to_date < workload.status.instances
            && let Some(found) = unless_removed(client.fetch(LIST_VERSIONS, &request).await)?
        {
            versions = found.items;
        }
        let listed;
        let instances = if self.app.instances.len() < LISTED_MAX {
            &self.app.instances
        } else {
            listed = instances(client, &member.name, &self.whose).await?;
            &listed
        };

        let (app, service, mut containers) = (&self.app.name, &member.service, Vec::new());
        for instance in instances.iter().filter(|instance| instance.workload == member.name) {
            let own = versions.iter().find(|old| old.version == instance.version);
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
            return Ok(self.app.deploy.steps.clone().unwrap_or_default());
        }
        let request = ListSteps {
            job: job.to_owned(),
            tenant: self.whose.tenant.clone(),
            ..ListSteps::default()
        };
        match client.records(Request::new(LIST_STEPS, &request)?).await {
            Err(error) if error.is("NOT_FOUND") || error.is("ACCESS_DENIED") => Ok(Vec::new()),
            steps => Ok(steps?.into_iter().map(|step| step.value).collect()),
        }
    }

    /// Adds the services that a running or failed deploy has not reached. They have no instance, and so no id.
    pub(crate) fn add_unstarted(&mut self) {
        if !matches!(self.app.state.known(), Some(AppState::Deploying | AppState::Failed)) {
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
        if !self.app.exists() {
            return Ok(());
        }
        let request =
            ListJobs { active: true, tenant: self.whose.tenant.clone(), ..ListJobs::default() };
        let jobs = client.records(Request::new(LIST_JOBS, &request)?).await?;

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
                    created_at: time(Some(&job.created_at)),
                    started_at: time(Some(&job.created_at)),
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
        (!self.app.exists() || self.app.deploy.state != DeployState::Running)
            && !self.incomplete.iter().any(|service| selection.includes(service))
            && selection.among(self).iter().all(|container| container.exit_code.is_some())
    }
}

/// A record, unless it was removed since the app was read.
fn unless_removed<T>(response: Result<Record<T>, ClientError>) -> Outcome<Option<T>> {
    match response {
        Err(error) if error.is("NOT_FOUND") => Ok(None),
        response => Ok(Some(response?.value)),
    }
}
