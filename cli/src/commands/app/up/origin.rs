//! What a deploy says about where it comes from: the flags to remember, and how its commit relates to the deployed one.

use serde_json::json;

use super::{request::Request, selection::Selection};
use crate::{
    commands::{
        app::{commit, project::Project, remembered::DirectoryRoles, responses::AppRecord},
        responses::document::{Document, Source},
    },
    output::{self, Exit, Failure, Outcome},
};

/// An app's history is limited, and what it lacks counts as whole.
fn was_deployed_whole(app: &AppRecord) -> bool {
    app.version > app.history.len() as u64 || app.history.iter().any(|deploy| deploy.cause == "up")
}

impl Request {
    /// Adds both to the document, and refuses or limits a deploy from a checkout that may not make it.
    pub(super) fn settle_origin(
        &self,
        project: &mut Project,
        selection: &mut Selection,
    ) -> Outcome {
        let source = Document::of(&project.document).source;
        let is_deployer =
            Source::is_same_checkout(source.as_ref(), project.current.source.as_ref());
        let uses_local = project.history.as_ref().is_none_or(|history| history.choice.use_local);
        if self.only_dependencies && project.current.is_up() {
            if !uses_local {
                limit_for_command(project, selection, is_deployer);
            }
            return Ok(());
        }

        if let Some(why) = project.uncompared
            && project.current.source.is_some()
            && !(is_deployer || uses_local)
        {
            let detail = format!(
                "this checkout cannot be compared with the one that has deployed the app, because {why}"
            );
            return Err(Failure::new(Exit::Conflict, detail)
                .hint("pass --use-local to deploy its variables and files"));
        }
        if project.takes_ancestry && !self.create.older && !is_deployer {
            project.document["ancestry"] =
                json!(commit::ancestry(&project.directory, project.current.commit.as_ref()));
        }
        self.add_flags(project)
    }

    /// A deploy that names services changes no choice, unless the app has never been deployed whole.
    fn add_flags(&self, project: &mut Project) -> Outcome {
        project.roles.add(&self.create.roles, &project.directory)?;
        let app = &project.current;
        let mut flags = self.project.to_remember.clone();
        if flags.is_none() || (!self.create.services.is_empty() && was_deployed_whole(app)) {
            let has_roles = project.roles != DirectoryRoles::default();
            flags = app.flags.clone().or(flags.filter(|_| has_roles));
        }

        if let Some(mut flags) = flags {
            flags.roles = project.roles.clone();
            project.document["flags"] = json!(flags);
        }
        Ok(())
    }
}

/// A checkout that may not send files only starts the dependencies of `run`.
fn limit_for_command(project: &mut Project, selection: &mut Selection, is_deployer: bool) {
    let app = &project.current;
    let Some(why) = commit::objection(&project.directory, app.commit.as_ref(), is_deployer) else {
        return;
    };
    if !selection.chosen(&project.document).is_empty() {
        output::say(format!("note: the dependencies stay as they are deployed, because {why}"));
    }
    selection.keep_deployed(app);
    project.document["source"] = json!(app.source);
    project.document["commit"] = json!(app.commit);
}
