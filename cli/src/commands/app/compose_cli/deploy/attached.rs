//! `compose up` without `-d`: prints the services' output until they exit, and stops them at a signal.

use std::{collections::BTreeSet, time::Duration};

use futures::future::{Either, select};
use jiff::Timestamp;
use palisade_client::{BASE, Call, Client, edge};
use palisade_jobs::api::JobRecord;
use serde_json::{Value, json};

use crate::{
    Session,
    commands::{
        app::{
            exits::{Container, containers},
            logs::{self, Attached},
            power,
            responses::read_job,
            target::Target,
            up::{Request, main_of, member_of},
            wait::Deploy,
            watch,
        },
        job::follow::pause,
    },
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

/// Compose's exit code after a signal.
const INTERRUPTED: i32 = 130;

#[derive(Debug, Default, clap::Args)]
pub(super) struct AttachFlags {
    /// Stop the services when one exits, and exit with its code
    #[arg(long)]
    abort_on_container_exit: bool,
    /// Stop the services when one fails, and exit with its code
    #[arg(long, conflicts_with = "abort_on_container_exit")]
    abort_on_container_failure: bool,
    /// Stop the services when one exits, and exit with the code of this one
    #[arg(long, value_name = "SERVICE")]
    exit_code_from: Option<String>,
    /// Print only the output of this service; can be repeated
    #[arg(long, value_name = "SERVICE")]
    attach: Vec<String>,
    /// Do not print the output of this service; can be repeated
    #[arg(long, value_name = "SERVICE")]
    no_attach: Vec<String>,
    /// Also print the output of what the named services depend on
    #[arg(long, conflicts_with = "attach")]
    attach_dependencies: bool,
    /// Print no colours
    #[arg(long)]
    no_color: bool,
    /// Do not begin each line with its container's name
    #[arg(long)]
    no_log_prefix: bool,
    /// Print the time of each line
    #[arg(long)]
    timestamps: bool,
}

impl AttachFlags {
    pub async fn run(&self, session: &Session, request: &Request) -> Outcome {
        let client = session.client()?;
        let project = Box::pin(request.project.read(&client)).await?;
        let (named, chosen) = (request.named(&project.document)?, request.chosen(&project)?);
        self.check(&project.document, &chosen)?;
        let model = request.project.model()?.unwrap_or_default();
        let by_default = if self.attach_dependencies { &chosen } else { &named };
        let shown = self.shown(&project.document, &model, by_default);
        let watched = self.watched(&project.document, &named, &chosen);

        let Some(deploy) = Box::pin(request.submit(session, &client, project)).await? else {
            return Ok(());
        };
        let up =
            Foreground { session, client: &client, request, flags: self, deploy, named, watched };
        let mut outcome = Ok(0);
        let supervising = Box::pin(async { outcome = up.supervise().await });
        if shown.is_empty() {
            supervising.await;
        } else {
            let how = Attached {
                services: shown,
                since: Some(up.began_at().await?),
                timestamps: self.timestamps,
                no_prefix: self.no_log_prefix,
                no_color: self.no_color,
            };
            logs::attach(session, up.target(), &how, supervising).await?;
        }

        match outcome? {
            0 => Ok(()),
            code => std::process::exit(code),
        }
    }

    fn check(&self, document: &Value, chosen: &BTreeSet<String>) -> Outcome {
        for service in self.attach.iter().chain(&self.exit_code_from) {
            let member = member_of(document, service)?;
            if member != *service {
                let detail = format!(
                    "{service} runs as a sidecar of {member}, and cannot be followed by itself"
                );
                return Err(Failure::usage(detail).hint("give it a network of its own"));
            }
            if !chosen.contains(service) {
                return Err(Failure::usage(format!(
                    "{service} is not among the services to start"
                )));
            }
        }
        Ok(())
    }

    /// The services whose output is printed.
    fn shown(&self, document: &Value, model: &Value, by_default: &BTreeSet<String>) -> Vec<String> {
        let mut shown = self.attach.clone();
        if shown.is_empty() {
            shown.extend(by_default.iter().cloned());
            for (service, _) in model["services"].as_object().into_iter().flatten() {
                if main_of(document, service).is_some_and(|main| by_default.contains(&main)) {
                    shown.push(service.clone());
                }
            }
            shown.retain(|service| model["services"][service]["attach"] != false);
        }
        shown.retain(|service| !self.no_attach.contains(service));
        shown
    }

    /// The services whose exits count. A step that another service waits for is meant to exit, and ends nothing.
    fn watched(
        &self,
        document: &Value,
        named: &BTreeSet<String>,
        chosen: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let mut watched = named.clone();
        if !self.attach.is_empty() {
            watched = self.attach.iter().cloned().collect();
        }
        watched
            .retain(|step| chosen.iter().all(|user| document["after"][user][step] != "completed"));
        watched.extend(self.exit_code_from.clone());
        watched
    }

    /// The exit code that makes `up` stop the services. Of several that are seen at once, a failure counts.
    fn aborting_code(&self, codes: &[i32]) -> Option<i32> {
        let failure = codes.iter().copied().find(|code| *code != 0);
        if self.abort_on_container_failure {
            failure
        } else if self.abort_on_container_exit || self.exit_code_from.is_some() {
            failure.or(codes.first().copied())
        } else {
            None
        }
    }

    /// The code of the service in `--exit-code-from`, if it has exited.
    fn chosen_code(&self, containers: &[Container]) -> Option<i32> {
        let service = self.exit_code_from.as_ref()?;
        let own = containers.iter().filter(|container| container.service == *service);
        own.filter_map(|container| container.exit_code).max_by_key(|code| *code != 0)
    }
}

/// An `up` whose deploy has begun.
struct Foreground<'a> {
    session: &'a Session,
    client: &'a Client,
    request: &'a Request,
    flags: &'a AttachFlags,
    deploy: Deploy,
    /// The services that it stops. As with Compose, their dependencies keep running.
    named: BTreeSet<String>,
    watched: BTreeSet<String>,
}

impl Foreground<'_> {
    fn target(&self) -> &Target {
        &self.deploy.target
    }

    async fn job(&self) -> Outcome<Option<JobRecord>> {
        let Some(job) = self.deploy.plan.job_reference() else { return Ok(None) };
        Ok(Some(read_job(self.client, &job).await?))
    }

    /// By the cluster's clock if possible, so that no output is lost if that of this machine is ahead.
    async fn began_at(&self) -> Outcome<Timestamp> {
        let created_at = self.job().await?.and_then(|job| job.created_at.parse().ok());
        Ok(created_at.unwrap_or_else(Timestamp::now))
    }

    /// Returns the command's exit code.
    async fn supervise(&self) -> Outcome<i32> {
        if let Some(outcome) = unless_signalled(self.to_end()).await {
            return outcome;
        }
        output::say("stopping the services; press Ctrl-C again to kill them");
        match unless_signalled(self.stop(self.request.grace)).await {
            Some(stopped) => stopped?,
            None => unless_signalled(self.stop(Some(Duration::ZERO))).await.unwrap_or(Ok(()))?,
        }
        Ok(INTERRUPTED)
    }

    /// Exits count only after the deploy, because until then they can be those of an earlier `up`.
    async fn to_end(&self) -> Outcome<i32> {
        if let Err(failure) = self.request.follow(self.session, self.client, &self.deploy).await {
            return self.after_failure(failure).await;
        }
        if !self.request.up.watch {
            return self.await_exits().await;
        }
        let project = &self.request.project;
        let watching = Box::pin(watch::watch(self.session, project, &project.services));
        match select(watching, Box::pin(self.await_exits())).await {
            Either::Left((outcome, _)) => outcome.map(|()| 0),
            Either::Right((outcome, _)) => outcome,
        }
    }

    /// A step that fails also fails its deploy, but `--exit-code-from` asks for its own code.
    async fn after_failure(&self, failure: Failure) -> Outcome<i32> {
        if self.flags.exit_code_from.is_some()
            && let Ok(all) = containers(self.client, self.target()).await
            && let Some(code @ 1..) = self.flags.chosen_code(&all)
        {
            output::say(failure.to_string());
            self.stop(self.request.grace).await?;
            return Ok(code);
        }
        Err(failure)
    }

    async fn await_exits(&self) -> Outcome<i32> {
        let begin = edge::now();
        loop {
            let mut watched = containers(self.client, self.target()).await?;
            watched.retain(|container| self.watched.contains(&container.service));
            let codes = Vec::from_iter(watched.iter().filter_map(|container| container.exit_code));

            if let Some(code) = self.flags.aborting_code(&codes) {
                output::say("stopping the services, because a container has exited");
                self.stop(self.request.grace).await?;
                return self.exit_code(&watched, code).await;
            }
            if codes.len() == watched.len() && !self.request.up.watch {
                return self.exit_code(&watched, 0).await;
            }
            pause(begin).await;
        }
    }

    /// `seen` are the containers before the stop.
    async fn exit_code(&self, seen: &[Container], otherwise: i32) -> Outcome<i32> {
        let Some(service) = &self.flags.exit_code_from else { return Ok(otherwise) };
        if let Some(code) = self.flags.chosen_code(seen) {
            return Ok(code);
        }
        let stopped = containers(self.client, self.target()).await?;
        let unknown = || Failure::new(Exit::Error, format!("{service} has not run to its end"));
        self.flags.chosen_code(&stopped).ok_or_else(unknown)
    }

    async fn stop(&self, grace: Option<Duration>) -> Outcome {
        self.abandon_deploy().await?;
        let services = Vec::from_iter(self.named.iter().cloned());
        Box::pin(power::stop_services(self.session, self.target(), &services, grace)).await
    }

    /// Ends a deploy that would start more services. It is not taken back, since that would start the earlier ones.
    async fn abandon_deploy(&self) -> Outcome {
        let begin = edge::now();
        let plan = &self.deploy.plan;
        while let Some(job) = self.job().await?.filter(|job| job.finished_at.is_none()) {
            if job.cancelled_by.is_none() {
                let call = Call::post(format!("{BASE}/jobs/{}/cancel", job.id))
                    .json(json!({ "skipCleanup": true }));
                match self.client.call(Whose::of(&plan.json).say(call)).await {
                    // It has just ended.
                    Err(error) if error.is("INVALID_STATE") => break,
                    answer => _ = answer?,
                }
            }
            pause(begin).await;
        }
        Ok(())
    }
}

/// The signal is polled first, so it wins over the waits in `work` that also end at one.
async fn unless_signalled<T>(work: impl Future<Output = T>) -> Option<T> {
    match select(Box::pin(edge::stop_signal()), Box::pin(work)).await {
        Either::Left(_) => None,
        Either::Right((result, _)) => Some(result),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_flags_make_an_exit_stop_the_services() {
        let on_exit = AttachFlags { abort_on_container_exit: true, ..AttachFlags::default() };
        let on_failure = AttachFlags { abort_on_container_failure: true, ..AttachFlags::default() };
        assert_eq!(AttachFlags::default().aborting_code(&[3]), None);
        assert_eq!(on_exit.aborting_code(&[0]), Some(0));
        assert_eq!(on_exit.aborting_code(&[0, 3]), Some(3));
        assert_eq!(on_failure.aborting_code(&[0]), None);
    }

    #[test]
    fn a_sidecar_is_hidden_by_its_name_in_the_files() {
        let document = json!({"workloads": [{"name": "web", "sidecars": [{"name": "my-proxy"}]}]});
        let model = json!({"services": {"web": {}, "My_proxy": {}}});
        let named = BTreeSet::from(["web".to_owned()]);
        let mut flags = AttachFlags::default();
        assert_eq!(flags.shown(&document, &model, &named), ["web", "My_proxy"]);

        flags.no_attach.push("My_proxy".to_owned());
        assert_eq!(flags.shown(&document, &model, &named), ["web"]);
    }
}
