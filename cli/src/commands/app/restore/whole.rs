//! Has the cluster restore the newest backups of all of an app's volumes in one deploy.

use palisade_client::Client;
use serde_json::{Value, json};

use crate::{
    Session,
    commands::app::{
        follow,
        responses::{Change, Plan, printable, read_steps},
        rollback::submit,
        target::Target,
        wait::Wait,
    },
    output::{self, Exit, Outcome, cell},
};

/// A restore that the cluster would accept.
pub(super) struct Whole {
    input: Value,
}

impl Whole {
    /// Returns `None`, and says why, if the caller cannot deploy the app now. Data must be recoverable even then.
    pub async fn prepare(client: &Client, target: &Target, choice: Value) -> Outcome<Option<Self>> {
        let input = json!({ "backups": choice });
        let obstacle = match submit(client, target, input.clone(), Wait::DRY_RUN).await {
            Ok(preview) if preview.approvals == 0 => {
                warn_of_changes(&preview);
                return Ok(Some(Self { input }));
            }
            Ok(_) => "a deploy needs approval".to_owned(),
            Err(failure) if matches!(failure.exit, Exit::Unavailable | Exit::TimedOut) => {
                return Err(failure);
            }
            Err(refusal) => refusal.detail,
        };
        output::say(format!(
            "note: the volumes are switched without stopping the whole app, because {obstacle}"
        ));
        Ok(None)
    }

    /// Returns the number of its deploy, once the app serves.
    pub async fn run(self, session: &Session, client: &Client, target: &Target) -> Outcome<u64> {
        let plan = submit(client, target, self.input, Wait::default()).await?;
        follow::to_end(session, client, target, &plan, None).await?;

        let Some(job) = plan.job_reference() else { return Ok(plan.version) };
        for step in read_steps(client, &job).await? {
            if step.name != "data:fill" {
                continue;
            }
            for (name, value) in &step.output {
                output::say(format!("{name}: {}", cell(value, "")));
            }
        }
        Ok(plan.version)
    }
}

/// A service differs from its deploy after a failed update, or an edit by hand.
fn warn_of_changes(preview: &Plan) {
    for member in preview.members.iter().filter(|member| member.change == Change::Updated) {
        let paths = Vec::from_iter(member.differences.iter().map(|field| printable(&field.path)));
        if !paths.is_empty() {
            let (name, paths) = (&member.name, paths.join(", "));
            output::warn(
                output::Harmless,
                format!("{name} returns to its deployed spec in {paths}"),
            );
        }
    }
}
