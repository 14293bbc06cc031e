//! `palisade compose pull`. An image goes to where `up` takes it from: a node, or this machine if its service has `build`.

use std::collections::BTreeSet;

use palisade_client::{Call, Client, edge};
use serde_json::{Value, json};

use crate::{
    Session,
    commands::{
        app::{
            checkout::ChoiceFlags,
            compose_cli::Invocation,
            images::{logins, selection::Selection},
            project::{Project, ProjectFlags, names},
            responses::{JobState, read_job, read_steps},
        },
        job::follow,
        uploads::{self, builder::chosen_platform, counterpart, engine::Engine},
    },
    output::{self, Exit, Failure, Outcome, cell, say, text},
};

/// Flags of `compose pull`.
#[derive(Debug, clap::Args)]
pub(in crate::commands::app) struct Pull {
    /// Services whose images to pull [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Skip the services that have `build`
    #[arg(long)]
    ignore_buildable: bool,
    /// Only warn of an image that cannot be pulled
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Also pull the images of the services that these depend on
    #[arg(long)]
    include_deps: bool,
    /// Use this in place of each service's `pull_policy`
    #[arg(long, value_parser = ["missing", "always"])]
    policy: Option<String>,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
    /// Store your `docker login` for these images in the cluster, where the app keeps using it
    #[arg(long)]
    with_registry_auth: bool,
    /// Flags of Compose 1, which Compose ignores too
    #[arg(long = "no-parallel", alias = "parallel", hide = true, action = clap::ArgAction::Count)]
    _obsolete: u8,
}

/// An image that a node pulls.
struct NodePull {
    service: String,
    /// The pointer of the spec that has its task.
    spec: String,
}

impl NodePull {
    fn task(&self) -> String {
        format!("{}/task", self.spec)
    }

    /// A spec with only the image, its login, and what the cluster needs to admit and place it.
    fn to_spec(&self, document: &Value) -> Value {
        let mut bare = json!({"name": self.service});
        for field in [
            "task/image",
            "task/container/pullSecret",
            "resources",
            "pool",
            "placement/labels",
            "placement/includes",
            "placement/excludes",
            "placement/constraints",
        ] {
            if let Some(value) = document.pointer(&format!("{}/{field}", self.spec)) {
                *field.split('/').fold(&mut bare, |parent, key| &mut parent[key]) = value.clone();
            }
        }
        bare
    }
}

impl Pull {
    pub(super) async fn run(mut self, compose: &Invocation<'_>) -> Outcome {
        self.quiet |= compose.is_quiet;
        let selection = Selection::of(&compose.project, &self.services, self.include_deps)?;
        let client = compose.session.client()?;
        let flags = ProjectFlags { choice: ChoiceFlags::KEEP_DEPLOYED, ..selection.flags.clone() };
        let mut project = flags.read(&client).await?;
        let path = project.target.own_path(&client).await?;

        let pulls = self.node_pulls(&selection, &project);
        let tasks = Vec::from_iter(pulls.iter().map(NodePull::task));
        if self.with_registry_auth {
            logins::store(&client, &project, &tasks, compose.dry_run).await?;
        }
        logins::attach(&client, &mut project, &tasks).await?;
        let specs = Vec::from_iter(pulls.iter().map(|pull| pull.to_spec(&project.document)));

        let mut failures = self.pull_here(&client, &selection, &project, compose.dry_run).await?;
        let verb = if compose.dry_run { "would pull" } else { "pulling" };
        for spec in &specs {
            self.report(format!("{}: {verb} {}", cell(spec, "/name"), cell(spec, "/task/image")));
        }
        if !specs.is_empty() && !compose.dry_run {
            let mut once = Vec::from_iter(pulls.iter().map(|pull| pull.service.as_str()));
            once.retain(|name| {
                pulls_once(&selection.model["services"][*name], self.policy.as_deref())
            });
            let call = Call::post(format!("{path}/pull"))
                .json(json!({ "services": specs, "ifMissing": once }));
            failures.extend(
                self.pull_on_nodes(compose.session, &client, project.target.whose.say(call))
                    .await?,
            );
        }

        if failures.is_empty() || self.ignore_pull_failures {
            for failure in &failures {
                output::warn(output::Harmless, failure);
            }
            return Ok(());
        }
        Err(Failure {
            notes: failures,
            ..Failure::new(Exit::Error, "not every image could be pulled")
        })
    }

    fn report(&self, line: String) {
        if !self.quiet {
            say(line);
        }
    }

    /// Whether a service's image is to be pulled. If not, it says why.
    fn is_wanted(&self, selection: &Selection, name: &str, is_present: impl Fn() -> bool) -> bool {
        let service = &selection.model["services"][name];
        let image = text(service, "/image").unwrap_or_default();

        let why = match self.policy.as_deref().or(text(service, "/pull_policy")) {
            _ if image.is_empty() => "it has no `image`",
            _ if self.ignore_buildable && !service["build"].is_null() => "its image can be built",
            Some("never" | "build") => "its `pull_policy` says so",
            _ if pulls_once(service, self.policy.as_deref()) && is_present() => {
                "its image is already present"
            }
            _ => return true,
        };
        self.report(format!("{name}: skipped, because {why}"));
        false
    }

    fn node_pulls(&self, selection: &Selection, project: &Project) -> Vec<NodePull> {
        let (document, mut pulls) = (&project.document, Vec::new());
        for service in selection.services.iter().filter(|name| build_of(project, name).is_none()) {
            let member = names(document).find(|(_, name)| *name == service.as_str());
            let Some((spec, _)) = member.filter(|(at, _)| !at.starts_with("/schedules/")) else {
                say(format!(
                    "note: {service} is skipped: a sidecar or a schedule gets a moved tag only with `pull_policy: always`"
                ));
                continue;
            };
            let image = format!("{spec}/task/image");
            let is_deployed =
                || counterpart(document, &image, &project.deployed) == document.pointer(&image);
            if self.is_wanted(selection, service, is_deployed) {
                pulls.push(NodePull { service: service.clone(), spec });
            }
        }
        pulls
    }

    /// Pulls the images that could also be built, and returns the failures.
    async fn pull_here(
        &self,
        client: &Client,
        selection: &Selection,
        project: &Project,
        dry_run: bool,
    ) -> Outcome<Vec<String>> {
        let (mut failures, mut seen) = (Vec::new(), BTreeSet::new());
        for service in &selection.services {
            let Some(build) = build_of(project, service) else { continue };
            let image = cell(&selection.model["services"][service], "/image");
            let is_present = || Engine::find().is_ok_and(|engine| engine.id_of(&image).is_some());
            if !self.is_wanted(selection, service, is_present)
                || self.ignore_buildable
                || !seen.insert(image.clone())
            {
                continue;
            }
            if dry_run {
                self.report(format!("{service}: would pull {image} to this machine"));
                continue;
            }

            let architectures =
                uploads::node_architectures(client, project.target.whose.tenant.as_deref()).await?;
            let foreign = uploads::foreign_platform(&architectures);
            let platform = chosen_platform(build).or(foreign.as_deref());
            match Engine::find().and_then(|engine| engine.quiet(self.quiet).pull(&image, platform))
            {
                Ok(()) => self.report(format!("{service}: pulled {image} to this machine")),
                Err(failure) => failures.push(format!(
                    "{service}: {}; it can be built, and --ignore-buildable skips it",
                    failure.detail
                )),
            }
        }
        Ok(failures)
    }

    /// Runs the job that pulls, and returns its failures.
    async fn pull_on_nodes(
        &self,
        session: &Session,
        client: &Client,
        call: Call,
    ) -> Outcome<Vec<String>> {
        let job = client.call(call).await?.body;
        let ended = async {
            let begin = edge::now();
            while read_job(client, &job).await?.finished_at.is_none() {
                follow::pause(begin).await;
            }
            Outcome::Ok(())
        };
        follow::interruptible(session, &job, ended).await?;

        let mut failures = Vec::new();
        for step in read_steps(client, &job).await? {
            let message = if step.message.is_empty() {
                crate::output::word(&step.state)
            } else {
                step.message
            };
            let line = format!("{}: {message}", step.name);
            if step.state == JobState::Done {
                self.report(line);
            } else {
                failures.push(line);
            }
        }
        Ok(failures)
    }
}

/// Whether a service's image is pulled only if it is missing. `latest` is always pulled.
fn pulls_once(service: &Value, policy: Option<&str>) -> bool {
    let image = text(service, "/image").unwrap_or_default();
    let has_tag = image.rsplit('/').next().is_some_and(|last| last.contains(':'));
    let policy = policy.or(text(service, "/pull_policy"));
    has_tag && !image.ends_with(":latest") && matches!(policy, Some("missing" | "if_not_present"))
}

fn build_of<'a>(project: &'a Project, service: &str) -> Option<&'a palisade_compose::Build> {
    project.compose.as_ref()?.builds.iter().find(|build| build.images.contains_key(service))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fixed_tag_is_pulled_once() {
        let service = |image: &str| json!({"image": image, "pull_policy": "missing"});
        assert!(pulls_once(&service("db:1"), None));
        assert!(!pulls_once(&service("db:1"), Some("always")));
        assert!(!pulls_once(&service("db:latest"), None));
        assert!(!pulls_once(&service("registry:5000/db"), None));
    }
}
