//! Polls the paths of `develop.watch`, and syncs, restarts or rebuilds their services.

mod containers;
mod rules;

use std::{collections::BTreeMap, time::Duration};

use palisade_client::{Client, edge};

use self::{
    containers::Containers,
    rules::{Action, Rule, Snapshot},
};
use super::{
    images::selection::Selection,
    project::ProjectFlags,
    target::Target,
    up::{Part, deploy_part},
};
use crate::{
    Session,
    commands::uploads::{ImageChoices, engine::Engine},
    output::{Failure, Outcome, human, say},
};

const POLL: Duration = Duration::from_millis(300);
/// The pause is at least this many times as long as a scan, so that a large tree does not occupy a core.
const PAUSE_FACTOR: u32 = 5;
/// How many polls a service waits for its files to stop changing. A log among them never does.
const SETTLING_POLLS_MAX: u32 = 10;

/// Watches services that are deployed, until it is dropped or fails.
pub(super) async fn watch(
    session: &Session,
    project: &ProjectFlags,
    services: &[String],
) -> Outcome {
    Box::pin(Watcher::new(session, project, services)?.run()).await
}

/// A rule and its files.
struct Watched {
    rule: Rule,
    /// As the last poll found them.
    seen: Snapshot,
    /// As the service has them.
    applied: Snapshot,
}

/// A service that has rules.
#[derive(Default)]
struct Service {
    paths: Vec<Watched>,
    /// How many polls in a row have found new changes.
    unsettled_polls: u32,
    /// Why the last update failed. It is reported once.
    failure: Option<String>,
}

impl Service {
    /// Returns whether there are changes to act on. A checkout of many files so becomes one update.
    fn poll(&mut self) -> Outcome<bool> {
        let mut is_settled = true;
        for path in &mut self.paths {
            let now = path.rule.scan()?;
            is_settled &= now == path.seen;
            path.seen = now;
        }
        if !is_settled {
            self.failure = None;
            self.unsettled_polls += 1;
            if self.unsettled_polls < SETTLING_POLLS_MAX {
                return Ok(false);
            }
        }
        self.unsettled_polls = 0;
        Ok(self.paths.iter().any(|path| path.seen != path.applied))
    }
}

/// See the module documentation.
pub(super) struct Watcher<'a> {
    session: &'a Session,
    selection: Selection,
    services: BTreeMap<String, Service>,
    /// Whether a rebuild deletes the local image that it has replaced.
    pub prunes: bool,
    pub quiet_build: bool,
}

impl<'a> Watcher<'a> {
    /// Reads the rules, and notes their files as they are now.
    pub fn new(session: &'a Session, project: &ProjectFlags, named: &[String]) -> Outcome<Self> {
        let selection = Selection::of(project, named, true)?;
        let mut services: BTreeMap<String, Service> = BTreeMap::new();
        for name in &selection.services {
            for rule in Rule::of_service(name, &selection.model["services"][name])? {
                let seen = rule.scan()?;
                let applied = if rule.syncs_at_start { Snapshot::new() } else { seen.clone() };
                services.entry(name.clone()).or_default().paths.push(Watched {
                    rule,
                    seen,
                    applied,
                });
            }
        }
        if services.is_empty() {
            return Err(Failure::usage("there is nothing to watch")
                .hint("add rules to a service's `develop.watch`"));
        }
        Ok(Self { session, selection, services, prunes: true, quiet_build: false })
    }

    pub fn announce(&self, verb: &str) {
        for (name, service) in &self.services {
            for path in &service.paths {
                say(format!("{verb} {} for {name}", path.rule.path.display()));
            }
        }
    }

    /// Builds and deploys the selected services.
    pub(crate) async fn deploy_all(&self) -> Outcome {
        self.deploy(Part { services: self.selection.flags.services.clone(), ..Part::default() })
            .await
    }

    async fn deploy(&self, part: Part) -> Outcome {
        let images = ImageChoices { quiet_build: self.quiet_build, ..ImageChoices::default() };
        Box::pin(deploy_part(self.session, &self.selection.flags, Part { images, ..part })).await
    }

    /// An update that fails is reported, and the watch continues.
    pub async fn run(mut self) -> Outcome {
        let (client, target) = (self.session.client()?, self.selection.flags.target()?);
        target.read(&client).await?;
        self.announce("watching");

        let mut services = std::mem::take(&mut self.services);
        loop {
            let mut scanning = Duration::ZERO;
            for (name, service) in &mut services {
                let begin = edge::now();
                let is_due = service.poll()?;
                scanning += begin.elapsed();
                if is_due
                    && let Err(failure) = self.update(&client, &target, name, service).await
                    && service.failure.as_ref() != Some(&failure.detail)
                {
                    say(failure.to_string());
                    service.failure = Some(failure.detail);
                }
            }
            edge::sleep(POLL.max(scanning * PAUSE_FACTOR)).await;
        }
    }

    /// A sync that fails is repeated at the next poll. Anything else waits for the next change.
    async fn update(
        &self,
        client: &Client,
        target: &Target,
        name: &str,
        service: &mut Service,
    ) -> Outcome {
        let changed = service.paths.iter_mut().filter(|path| path.seen != path.applied);
        let (mut rebuilds, mut others): (Vec<_>, Vec<_>) =
            changed.partition(|path| path.rule.action == Action::Rebuild);
        if !rebuilds.is_empty() {
            mark_applied(&mut rebuilds);
            return self.rebuild(name).await;
        }

        let containers = Containers::of(client, target, name).await?;
        for path in others.iter().filter(|path| path.rule.action.syncs()) {
            let changes = path.rule.changes(&path.applied, &path.seen);
            containers.sync(&changes).await?;
            let count = changes.copied.len() + changes.deleted.len();
            say(format!("synced {} to {name}", human::count(count, "change", "changes")));
        }
        mark_applied(&mut others);

        // Before the restart, during which nothing could run them.
        let mut outcome = Ok(());
        for path in others.iter().filter(|path| path.rule.action == Action::SyncExec) {
            outcome = outcome.and(containers.exec(&path.rule.exec).await);
        }
        if others
            .iter()
            .any(|path| matches!(path.rule.action, Action::Restart | Action::SyncRestart))
        {
            say(format!("restarting {name}"));
            containers.restart(self.session).await?;
        }
        outcome
    }

    async fn rebuild(&self, name: &str) -> Outcome {
        say(format!("rebuilding {name}"));
        let (engine, services) = (Engine::find()?, vec![name.to_owned()]);
        let builds = self.selection.flags.builds(services.clone())?;
        let replaced = builds.first().and_then(|build| engine.id_of(&build.image));

        self.deploy(Part { services, no_deps: true, ..Part::default() }).await?;
        if let Some(id) = replaced
            && self.prunes
            && let Err(failure) = engine.prune(&id)
        {
            say(format!("note: the earlier image stays: {}", failure.detail));
        }
        Ok(())
    }
}

fn mark_applied(paths: &mut [&mut Watched]) {
    for path in paths {
        path.applied = path.seen.clone();
    }
}
