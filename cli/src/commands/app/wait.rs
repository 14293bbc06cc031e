//! Waits for the job of `up`, `rollback` or `down`, and prints its plan and its result.

use std::collections::BTreeSet;

use palisade_apps::api::PreviewRecord;
use palisade_client::{Call, Client};
use serde_json::Value;

use super::{
    checkout::History,
    follow, is_for_people,
    plan::{self, Detail},
    responses::{Change, Plan},
    standbys,
    status::{self, Apps},
    target::Target,
};
use crate::{
    Session,
    commands::{
        job::follow::require_job_readable, node::print_change, spec_diff::Disclosure,
        uploads::TakenDirectories,
    },
    output::{self, Outcome, cell, style::Style},
};

/// The flags of a command that starts an app's job.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Wait {
    /// Return once the cluster has accepted the change
    #[arg(long)]
    pub no_wait: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

impl Wait {
    pub(crate) const DRY_RUN: Self = Self { no_wait: false, dry_run: true };

    /// Refuses `call` if the command would wait for its job, and may not read that.
    pub(crate) async fn check(&self, client: &Client, call: &Call) -> Outcome {
        if self.no_wait || self.dry_run { Ok(()) } else { require_job_readable(client, call).await }
    }

    /// Follows a deploy of a whole app that the cluster has accepted, and prints the app's URLs.
    pub(crate) async fn deploy(
        &self,
        session: &Session,
        client: &Client,
        target: Target,
        plan: Plan,
    ) -> Outcome {
        let deploy = Deploy {
            target,
            plan,
            report: Report::Data,
            taken: TakenDirectories::new(),
            healthy: None,
            history: None,
        };
        deploy.follow(session, client, self.no_wait).await
    }
}

/// What a command's plan and result are printed as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Report {
    /// On standard output, in the format of `-o`.
    Data,
    /// On standard error, because standard output belongs to containers or scripts.
    #[default]
    Progress,
}

impl Report {
    /// Prints lines that are only for people.
    pub fn lines(self, session: &Session, lines: &str) -> Outcome {
        match self {
            Self::Data if is_for_people(session) => output::data(lines.as_bytes())?,
            Self::Progress if !Style::current().is_quiet => lines.lines().for_each(output::say),
            _ => {}
        }
        Ok(())
    }

    pub fn result(self, session: &Session, record: &Value, done: &str) -> Outcome {
        match self {
            Self::Data => print_result(session, record, done),
            Self::Progress => self.lines(session, &format!("app/{} {done}", cell(record, "/name"))),
        }
    }

    /// Prints the response of a dry run.
    pub fn preview(self, session: &Session, plan: &Plan) -> Outcome {
        self.preview_with(session, plan, Disclosure::default())
    }

    /// As [`Self::preview`], for a command that can show confidential values.
    pub(crate) fn preview_with(
        self,
        session: &Session,
        plan: &Plan,
        disclosure: Disclosure,
    ) -> Outcome {
        plan::warn(plan, Detail::All(disclosure));
        self.lines(session, &plan::render(plan, Detail::All(disclosure)))?;
        self.result(session, &plan.json, &prospect(plan))
    }
}

/// What a dry run says about the app.
fn prospect(plan: &Plan) -> String {
    if let (Some(snapshot), Some(to)) = (&plan.snapshot, plan.rollback_to) {
        return format!(
            "would be rolled back to version {to}, with the data of snapshot {}",
            snapshot.id
        );
    }
    let would = match (plan.change.known(), plan.rollback_to) {
        (Some(Change::Unchanged), Some(to)) => return format!("is unchanged since version {to}"),
        (_, Some(to)) => return format!("would be rolled back to version {to}"),
        (Some(Change::Unchanged), _) => "is unchanged",
        (Some(Change::Started), _) => "is unchanged, and what is down would be started",
        (Some(Change::Created), _) => "would be created",
        (Some(Change::Removed), _) => "would be removed",
        (Some(Change::Running), _) => "is already being deployed from these files",
        (Some(_), _) => "would be updated",
        (None, _) => return format!("would be {}", output::word(&plan.change)),
    };
    would.to_owned()
}

/// A deploy that the cluster has accepted.
pub(super) struct Deploy {
    pub taken: TakenDirectories,
    pub target: Target,
    pub plan: Plan,
    pub report: Report,
    /// The services that must be healthy at its end. `None` stands for the whole app.
    pub healthy: Option<BTreeSet<String>>,
    /// That of the checkout that it comes from.
    pub history: Option<History>,
}

impl Deploy {
    /// Waits for its end, and prints the app's URLs.
    pub async fn follow(&self, session: &Session, client: &Client, no_wait: bool) -> Outcome {
        let Self { target, plan, report, healthy, .. } = self;
        let (version, job) = (plan.version, plan.shown_job());
        report.lines(session, &plan::render(plan, Detail::Others))?;
        announce(plan);
        if no_wait && !plan.is_unchanged() {
            let done = if plan.change == Change::Started {
                format!("is being started by job {job}")
            } else {
                format!("is being deployed as version {version} by job {job}")
            };
            return report.result(session, &plan.json, &done);
        }

        let has_changed = follow::to_end(session, client, target, plan, None).await?;
        if let Some(mut history) = self.history.clone() {
            history.note_deployed();
        }
        let awaits_health = healthy.as_ref().is_none_or(|services| !services.is_empty());
        let mut app = if has_changed && awaits_health {
            let app = follow::with_certificates(client, target).await?;
            standbys::await_ready(client, target, app).await?
        } else {
            target.read(client).await?
        };
        follow::check_nothing_is_down(&app, healthy.as_ref())?;
        if healthy.is_none() && !app.is_running() {
            output::warn(output::Harmless, status::summary(&app));
        }

        // `run` creates an empty app for a service without dependencies.
        if *report == Report::Progress && plan.members.is_empty() {
            return Ok(());
        }

        let otherwise = if plan.has_member_with(Change::Started) { "started" } else { "unchanged" };
        let done = if has_changed {
            format!("deployed, version {version}")
        } else {
            format!("{otherwise}, version {}", app.version)
        };
        app.json["change"] =
            if has_changed { serde_json::json!(plan.change) } else { otherwise.into() };
        report.result(session, &app.json, &done)?;

        if let Some(PreviewRecord { lifetime, .. }) = &app.preview {
            output::say(format!(
                "note: this preview is removed with its volumes {lifetime} after its last `up`"
            ));
        }
        report.lines(session, &standbys::lines(&app))?;
        report.lines(session, &status::urls(&app))
    }
}

/// Says what the user should know before the wait.
pub(super) fn announce(plan: &Plan) {
    plan::warn(plan, Detail::Others);
    let job = plan.shown_job();
    if plan.change == Change::Running {
        output::say(format!("job {job} is already doing this"));
    }
    if let approvals @ 1.. = plan.approvals {
        output::say(format!(
            "job {job} waits for approvals ({approvals}); see `palisade approval ls`"
        ));
    }
}

pub(super) fn print_result(session: &Session, record: &Value, done: &str) -> Outcome {
    print_change::<Apps>(session, record, "-", done, false)
}

/// Prints the response of a dry run.
pub(super) fn print_preview(session: &Session, plan: &Plan) -> Outcome {
    Report::Data.preview(session, plan)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_dry_run_of_a_rollback_names_its_target() {
        let plan = serde_json::json!({"change": "updated", "version": 5, "rollbackTo": 3});
        let plan = super::Plan::sample(plan);
        assert_eq!(super::prospect(&plan), "would be rolled back to version 3");
    }
}
