//! `palisade app rollback`, and the return to a snapshot that it shares with `app restore --to`.

use jiff::{Timestamp, tz::TimeZone};
use palisade_apps::api::AppSnapshot;
use palisade_client::{Call, Client, edge};
use serde_json::{Value, json};

use super::{
    Named,
    plan::{self, Detail},
    responses::Plan,
    snapshots::{record, selector::time_of},
    target::Target,
    wait::{Report, Wait, print_preview, print_result},
};
use crate::{
    Session,
    output::{self, Exit, Failure, Outcome, human},
};

/// Flags of `app rollback`.
#[derive(Debug, clap::Args)]
pub(super) struct Rollback {
    #[command(flatten)]
    named: Named,
    /// The version [default: the last one that succeeded before the newest]
    #[arg(long, value_name = "VERSION")]
    to: Option<u64>,
    /// Also run that version's one-off steps, such as migrations
    #[arg(long)]
    run_steps: bool,
    /// Also return the volumes to the snapshot from when the app left that version; later writes are set aside
    #[arg(long, group = "data")]
    with_data: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: Wait,
}

/// The flags of a return to a snapshot. The flag that asks for that is in the group `data`.
#[derive(Debug, clap::Args)]
pub(super) struct Consent {
    /// Also restore the snapshot's volumes that workloads outside the app use
    #[arg(long, requires = "data")]
    shared_volumes: bool,
    /// Do not ask before returning to a snapshot
    #[arg(short, long)]
    yes: bool,
}

impl Consent {
    /// Asks on a terminal.
    pub async fn confirm(&self) -> Outcome {
        if !self.yes && edge::asked("Continue?").await == Some(false) {
            return Err(Failure::new(Exit::Error, "not confirmed; nothing was changed"));
        }
        Ok(())
    }
}

impl Rollback {
    pub async fn run(self, session: &Session) -> Outcome {
        let Self { named, to, run_steps, with_data, consent, wait } = self;
        let (client, target) = (&session.client()?, named.target()?);
        if with_data {
            let choice = Choice::Version(to);
            return WithData { target, run_steps, consent, wait }
                .run(session, client, choice)
                .await;
        }

        let input = json!({ "version": to, "runSteps": run_steps });
        let plan = submit(client, &target, input, wait).await?;
        if wait.dry_run {
            return print_preview(session, &plan);
        }
        Report::Data.lines(session, &plan::render(&plan, Detail::Removals))?;
        wait.deploy(session, client, target, plan).await
    }
}

pub(super) async fn submit(
    client: &Client,
    target: &Target,
    input: Value,
    wait: Wait,
) -> Outcome<Plan> {
    let call = Call::post(format!("{}/rollback", target.own_path(client).await?)).json(input);
    let call = target.whose.say(call);
    wait.check(client, &call).await?;
    Plan::new(client.call(call.dry_run(wait.dry_run)).await?.body)
}

/// Which snapshot an app returns to.
pub(super) enum Choice {
    /// The one with this id.
    Snapshot(String),
    /// The one from when the app left a version, by default its previous one.
    Version(Option<u64>),
}

/// A return to the deploy and the data of a snapshot.
pub(super) struct WithData {
    pub target: Target,
    pub run_steps: bool,
    pub consent: Consent,
    pub wait: Wait,
}

impl WithData {
    pub async fn run(self, session: &Session, client: &Client, choice: Choice) -> Outcome {
        let is_named = matches!(choice, Choice::Snapshot(_));
        let choice = match choice {
            Choice::Snapshot(id) => json!({ "snapshot": id }),
            Choice::Version(version) => json!({ "version": version, "withData": true }),
        };
        let preview = submit(client, &self.target, self.input(choice), Wait::DRY_RUN).await?;
        if preview.is_unchanged() {
            // The app has returned there already, and a warning says so.
            plan::warn(&preview, Detail::Others);
            return print_result(
                session,
                &preview.json,
                &format!("unchanged, version {}", preview.version),
            );
        }
        let Some(snapshot) = &preview.snapshot else {
            return Err(Failure::new(
                Exit::Error,
                "the cluster has named no snapshot; nothing was changed",
            ));
        };
        output::say(explanation(&self.target.name, snapshot));
        if !is_named {
            let all = record::read(client, &self.target).await?;
            record::note_on_newer(&all, &self.target, snapshot).into_iter().for_each(output::say);
        }
        if self.wait.dry_run {
            return print_preview(session, &preview);
        }

        Report::Data.lines(session, &plan::render(&preview, Detail::Removals))?;
        plan::warn(&preview, Detail::Others);
        self.consent.confirm().await?;

        // With the id, a deploy that ends meanwhile cannot change which moment returns.
        let input = self.input(json!({ "snapshot": snapshot.id }));
        let mut plan = submit(client, &self.target, input, self.wait).await?;
        plan.omit_warnings_of(&preview);
        self.wait.deploy(session, client, self.target, plan).await
    }

    /// Adds the flags to a request.
    pub fn input(&self, mut choice: Value) -> Value {
        choice["runSteps"] = self.run_steps.into();
        if self.consent.shared_volumes {
            choice["sharedVolumes"] = true.into();
        }
        choice
    }
}

fn explanation(app: &str, snapshot: &AppSnapshot) -> String {
    let AppSnapshot { id, deploy, .. } = snapshot;
    let time = time_of(snapshot, &[], &TimeZone::system());
    let age = human::span(Timestamp::now().as_second() - record::taken_at(snapshot).as_second());
    format!(
        "This returns app {app} to deploy {deploy} and its data of {time}, {age} ago.\n\
         That is snapshot {id} ({}).\n\
         The app stops while its volumes are switched. Later writes are set aside as another snapshot.",
        record::occasion(snapshot)
    )
}
