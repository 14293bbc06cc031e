//! The way from a project's files to a deploy, for every command that starts one.

use std::{collections::BTreeSet, time::Duration};

use palisade_client::{Call, Client, edge};
use palisade_contract::harms::HarmKind;
use serde_json::{Value, json};

use super::{
    flags::{CreateFlags, UpFlags},
    selection::{Selection, declared, member_of, members},
};
use crate::{
    Session,
    commands::{
        app::{
            checkout::{ChoiceFlags, History},
            clone,
            compose_model::ComposeModel,
            data,
            down::{self, Removal, Volumes},
            files::Rules,
            images, items, lock,
            mounts::Mounts,
            plan::{self, Detail},
            project::{Project, ProjectFlags, names},
            responses::Plan,
            secrets::{self, Missing},
            source,
            wait::{Deploy, Report, Wait},
        },
        responses::document::{Document, Task, at_any_depth, secrets_in},
        spec_diff::Disclosure,
        uploads::{Build, ImageChoices, Mode, set_baselines},
    },
    output::{self, Exit, Failure, Outcome},
};

const IGNORE_ORPHANS: &str = "COMPOSE_IGNORE_ORPHANS";

/// A deploy that a command asks for.
#[derive(Default)]
pub(in crate::commands::app) struct Request {
    pub project: ProjectFlags,
    pub create: CreateFlags,
    pub up: UpFlags,
    pub images: ImageChoices,
    /// The services that it does not deploy stay as they are.
    pub is_partial: bool,
    /// See [`super::Part`].
    pub only_dependencies: bool,
    /// As with Compose, steps run each time, and a service without `replicas` has one instance.
    pub is_compose: bool,
    /// Services need not become healthy, unless another waits for that.
    pub start_only: bool,
    pub replace_all: bool,
    /// The lifetime of a preview.
    pub expires: Option<String>,
    pub data: clone::DataFlags,
    pub grace: Option<Duration>,
    pub wait: Wait,
    pub report: Report,
    pub disclosure: Disclosure,
}

impl ProjectFlags {
    /// Whether a variable such as `COMPOSE_REMOVE_ORPHANS` is on.
    pub(in crate::commands::app) fn is_on(&self, variable: &str) -> Outcome<bool> {
        let value = self.setting(variable)?.unwrap_or_default();
        Ok(matches!(value.trim().to_ascii_lowercase().as_str(), "1" | "t" | "true" | "y"))
    }
}

impl Request {
    pub fn new(mut project: ProjectFlags, create: CreateFlags, up: UpFlags) -> Self {
        project.services.extend(create.services.iter().cloned());
        if create.choice != ChoiceFlags::default() {
            project.choice = create.choice.clone();
        }
        let images = ImageChoices {
            build: if create.no_build { Build::Never } else { Build::Always },
            build_on: up.build_on,
            quiet_build: up.quiet_build,
            with_registry_auth: create.with_registry_auth,
            ..ImageChoices::default()
        };
        let is_partial = !create.services.is_empty() || up.no_start;
        Self { project, create, up, images, is_partial, ..Self::default() }
    }

    /// The members that it deploys.
    pub fn chosen(&self, project: &Project) -> Outcome<BTreeSet<String>> {
        Ok(self.select(&project.document, &project.current)?.chosen(&project.document))
    }

    /// Deploys, and waits.
    pub async fn run(&self, session: &Session) -> Outcome {
        let client = session.client()?;
        let project = Box::pin(self.project.read(&client)).await?;
        match Box::pin(self.submit(session, &client, project)).await? {
            Some(deploy) => self.follow(session, &client, &deploy).await,
            None => Ok(()),
        }
    }

    /// Waits for the deploy.
    pub async fn follow(&self, session: &Session, client: &Client, deploy: &Deploy) -> Outcome {
        let following = Box::pin(deploy.follow(session, client, self.wait.no_wait));
        if let Some(seconds @ 1..) = self.up.wait_timeout {
            let Some(outcome) = edge::within(Duration::from_secs(seconds), following).await else {
                let (app, job) = (&deploy.target.name, deploy.plan.shown_job());
                let detail =
                    format!("app {app} is not healthy after {seconds}s; its deploy continues");
                return Err(Failure::new(Exit::TimedOut, detail).hint(format!(
                    "follow it with `palisade job watch {job}`, or stop it with `palisade job cancel {job}`"
                )));
            };
            outcome?;
        } else {
            following.await?;
        }

        if self.data.data_from.is_some() {
            clone::say_limits(client, &deploy.target).await?;
        }
        if self.wait.no_wait && !deploy.plan.is_unchanged() {
            return Ok(());
        }
        let (app, tenant) = (&deploy.target.name, deploy.target.whose.tenant.as_deref());
        Box::pin(set_baselines(client, tenant, app, &deploy.taken)).await;
        Ok(())
    }

    /// Builds, uploads and starts the deploy. Returns nothing after a dry run, or if there is nothing to ask for.
    pub async fn submit(
        &self,
        session: &Session,
        client: &Client,
        mut project: Project,
    ) -> Outcome<Option<Deploy>> {
        let mut selection = self.select(&project.document, &project.current)?;
        self.set_counts(&mut project.document, &selection)?;
        self.settle_origin(&mut project, &mut selection)?;
        self.check(client, &mut project).await?;
        Box::pin(self.data.add_to(session, client, &mut project, self.wait.dry_run)).await?;
        if self.is_partial {
            selection.remove = self.orphans_to_remove(&project)?;
        }
        let chosen = selection.chosen(&project.document);
        if project.current.is_up() && chosen.is_empty() && selection.remove.is_empty() {
            return Ok(None);
        }

        selection.add_to(&mut project.document);
        let taken = Box::pin(self.settle_take_over(client, &mut project, &chosen)).await?;
        let from_files = &chosen - &selection.keep;
        project.check_complete(&from_files)?;
        self.drop_needs_of_others(&mut project, &from_files);
        let missing = secrets::choose(client, &mut project).await?;
        let mut plan =
            Box::pin(self.prepare(session, client, &mut project, &missing, from_files)).await?;
        if self.revise(&mut project, &mut selection, &plan)? {
            selection.add_to(&mut project.document);
            plan = preview(client, &project, &missing).await?;
        }

        if self.up.renew_anon_volumes {
            Box::pin(self.remove_anonymous(session, &project)).await?;
        }
        if self.wait.dry_run {
            self.report.preview_with(session, &plan, self.disclosure)?;
            return Ok(None);
        }
        if let Some(record) = project.record.as_ref().filter(|_| !plan.is_unchanged()) {
            record.check_current(client, &project.target).await?;
        }
        secrets::store(client, &project, missing).await?;
        if let Some(grace) = self.grace {
            down::limit_grace(session, &project.target, &plan, grace).await?;
        }

        // That some services are unchanged says nothing about the commit of the others.
        if plan.is_unchanged() && chosen != members(&project.document) {
            project.document["commit"] = Value::Null;
        }
        let has_notes = self.has_notes(&project);
        if plan.is_unchanged() {
            project.retain_notes_on_own_keys();
        }
        project.print_notes();
        let history = self.note_sent(&mut project, &plan);
        if !plan.is_unchanged() || has_notes {
            let call = Call::put(project.target.path());
            if !plan.is_unchanged() {
                self.wait.check(client, &call.clone().json(project.document.clone())).await?;
            }
            plan = send(client, &project, call, &project.document).await?;
        }
        let healthy = selection.only.as_ref().map(|only| only - &selection.start_only);
        Ok(Some(Deploy {
            target: project.target,
            plan,
            report: self.report,
            taken,
            healthy,
            history,
        }))
    }

    /// Tells the checkout's history that its inputs are about to be deployed, and returns it for the deploy's end.
    fn note_sent(&self, project: &mut Project, plan: &Plan) -> Option<History> {
        // The dependencies of `run` may leave the deployed files as they are.
        if self.only_dependencies && plan.is_unchanged() {
            return None;
        }
        let mut history = project.history.take()?;
        history.note_sent();
        Some(history)
    }

    /// Whether there is something that the cluster records even if nothing is deployed.
    fn has_notes(&self, project: &Project) -> bool {
        let document = Document::of(&project.document);
        document.source != project.current.source
            || project.document["volumes"] != project.deployed["volumes"]
            || project
                .record
                .as_ref()
                .is_some_and(|record| !record.is_current && !self.only_dependencies)
            || project.has_new_origin()
            || document.expires.is_some()
    }

    fn may_strand(&self) -> bool {
        self.create.switch_volumes || crate::harms::is_allowed(HarmKind::StrandData)
    }

    /// Refuses files that seem to be another app's, and adds the flags that the cluster acts on.
    async fn check(&self, client: &Client, project: &mut Project) -> Outcome {
        source::check(client, project).await?;
        // The dependencies of `run` are usually deployed already, and then the lock does not matter.
        if !self.wait.dry_run && !self.only_dependencies {
            lock::check(&project.current)?;
        }
        if !self.is_partial && !self.replace_all {
            project.check_keeps_a_service()?;
        }

        project.print_warnings();
        // Even without the flag, so that a preview which expires during the build returns as a preview.
        let present = project.current.preview.as_ref().map(|preview| preview.lifetime.as_str());
        if let Some(lifetime) = self.expires.as_deref().or(present) {
            project.document["expires"] = lifetime.into();
        }
        if self.up.atomic {
            project.document["atomic"] = true.into();
        }
        if self.may_strand() {
            project.allow_switch();
        }
        // For a Compose project, this command asks the node, which also knows whether both sides agree again.
        let is_settled = project.compose.is_some() || self.create.directories.keep_written;
        let tasks = at_any_depth::<Task>(&project.document);
        if is_settled && tasks.iter().any(|task| !task.file_volumes.is_empty()) {
            project.document["keepWritten"] = true.into();
        }

        let has_tasks =
            ["steps", "schedules"].iter().any(|list| !items(&project.document, list).is_empty());
        if self.up.no_start && has_tasks {
            output::say(
                "note: one-off steps and schedules are left out; `up` runs them, and `start` does not",
            );
        }
        data::warn_of_plain_workloads(client, project).await
    }

    /// The deployed services that the files lack under any profile. It warns of them if they stay.
    fn orphans_to_remove(&self, project: &Project) -> Outcome<BTreeSet<String>> {
        let is_ignored = self.project.is_on(IGNORE_ORPHANS)?;
        if is_ignored && self.create.remove_orphans {
            return Err(Failure::usage(format!(
                "cannot combine {IGNORE_ORPHANS} and --remove-orphans"
            )));
        }
        let others = &project.current.services() - &members(&project.document);
        if is_ignored || others.is_empty() {
            return Ok(BTreeSet::new());
        }

        let orphans = &others - &declared(&self.project)?;
        if self.create.remove_orphans || orphans.is_empty() {
            return Ok(orphans);
        }
        output::warn(
            output::Harmless,
            format!(
                "the app has orphan services that its files lack ({}); --remove-orphans removes them",
                Vec::from_iter(orphans).join(", ")
            ),
        );
        Ok(BTreeSet::new())
    }

    /// Drops the secrets and notes of other members, and the notes that are true only of a plain `palisade up`.
    fn drop_needs_of_others(&self, project: &mut Project, from_files: &BTreeSet<String>) {
        let mut used = BTreeSet::new();
        for (at, _) in names(&project.document).filter(|(_, name)| from_files.contains(*name)) {
            used.extend(secrets_in(project.document.pointer(&at).unwrap_or(&Value::Null)));
        }
        let is_whole = *from_files == members(&project.document);
        if !is_whole {
            project.retain_secrets(&used);
        }

        let Some(app) = &mut project.compose else { return };
        if !is_whole {
            app.notes.retain(|note| concerns(&note.path, &project.document, from_files));
        }
        if self.is_partial {
            app.notes.retain(|note| note.path != IGNORE_ORPHANS && !note.path.ends_with(".attach"));
        }
    }

    /// Builds and sends what these members need, and returns the plan.
    async fn prepare(
        &self,
        session: &Session,
        client: &Client,
        project: &mut Project,
        missing: &[Missing],
        from_files: BTreeSet<String>,
    ) -> Outcome<Plan> {
        let choices = ImageChoices { only: Some(from_files), ..self.images.clone() };
        let mut directories = self.create.directories;
        directories.is_compose = self.project.app.rules == Rules::Compose;
        if self.wait.dry_run {
            project.print_notes();
            images::prepare(client, project, Mode::Skip, directories, &choices).await?;
        }

        // Before the build, so that a mistake in the files costs no time and changes nothing.
        let plan = preview(client, project, missing).await?;
        if self.wait.dry_run {
            return Ok(plan);
        }
        self.report.lines(session, &plan::render(&plan, Detail::Removals))?;

        if project.compose.is_some() && project.current.is_up() {
            let services = Vec::from_iter(choices.only.iter().flatten().cloned());
            Box::pin(Mounts::reset_copies(client, &self.project, project, &services)).await?;
        }
        let written = project.document.clone();
        images::prepare(client, project, Mode::Send, directories, &choices).await?;
        if project.document == written { Ok(plan) } else { preview(client, project, missing).await }
    }

    /// Applies what depends on the plan. Returns whether the request has changed.
    fn revise(
        &self,
        project: &mut Project,
        selection: &mut Selection,
        plan: &Plan,
    ) -> Outcome<bool> {
        if self.up.no_start {
            selection.hold_back(&mut project.document, &project.current, plan);
            return Ok(true);
        }

        let before = selection.recreate.len();
        if !Document::of(&project.document).after.is_empty()
            && plan.members.iter().any(|member| member.replaces_instances())
            && let Some(model) = self.project.model()?
        {
            selection.add_restarts(&project.document, &ComposeModel::of(&model), plan);
        }
        Ok(selection.recreate.len() > before)
    }

    /// `-V`: an instance passes its volumes on to its successor, so the services that have any are removed first.
    async fn remove_anonymous(&self, session: &Session, project: &Project) -> Outcome {
        let mut services = self.named(&project.document)?;
        down::retain_with_anonymous(&mut services, &project.current, &project.document);
        if services.is_empty() {
            return Ok(());
        }
        let wait = Wait { no_wait: false, ..self.wait };
        let removal =
            Removal { volumes: Volumes::Anonymous, grace: self.grace, wait, ..Removal::default() };
        removal.of_services(session, &project.target, &services, &project.document).await
    }
}

/// Whether a path in the Compose files belongs to one of the chosen members, or to no member.
fn concerns(path: &str, document: &Value, chosen: &BTreeSet<String>) -> bool {
    let Some(mut service) = path.strip_prefix("services.") else { return true };
    // A service's name can have dots, so the longest one counts.
    loop {
        if let Ok(member) = member_of(document, service) {
            return chosen.contains(&member);
        }
        let Some((shorter, _)) = service.rsplit_once('.') else { return true };
        service = shorter;
    }
}

pub(super) async fn preview(
    client: &Client,
    project: &Project,
    missing: &[Missing],
) -> Outcome<Plan> {
    let mut document = project.document.clone();
    let unstaged = project.record.iter().flat_map(|record| &record.missing);
    document["assumeSecrets"] =
        json!(Vec::from_iter(missing.iter().map(|secret| &secret.name).chain(unstaged)));
    send(client, project, Call::put(project.target.path()).dry_run(true), &document).await
}

async fn send(client: &Client, project: &Project, call: Call, document: &Value) -> Outcome<Plan> {
    match client.call(call.json(document.clone())).await {
        Ok(answer) => Plan::new(answer.body),
        Err(error) => Err(project.explain(error.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_deploy_has_no_notes_about_other_services() {
        let web = json!({"name": "web", "sidecars": [{"name": "proxy"}]});
        let document = json!({"workloads": [web, {"name": "web.old"}, {"name": "db"}]});
        let chosen = BTreeSet::from(["web".to_owned()]);
        for path in ["services.web", "services.proxy.ports", "volumes.data"] {
            assert!(concerns(path, &document, &chosen), "{path}");
        }
        for path in ["services.db", "services.web.old.ports"] {
            assert!(!concerns(path, &document, &chosen), "{path}");
        }
    }
}
