//! `palisade app verify`.

use palisade_apps::api::{Test, Tests};
use palisade_client::Call;
use serde_json::json;

use super::{
    Named,
    responses::{StepOutput, printable, read_steps},
    snapshots::selector::Selector,
    wait::print_result,
};
use crate::{
    Session,
    commands::{job::follow, responses::decode},
    output::Outcome,
};

/// Flags of `app verify`.
#[derive(Debug, clap::Args)]
pub(super) struct Verify {
    #[command(flatten)]
    named: Named,
    /// The backup's snapshot: its id, or the newest at or before a local time [default: the newest in a store]
    #[arg(long, value_name = "ID|TIME")]
    snapshot: Option<Selector>,
    /// Run the clone without these limits; see `palisade app permit --help`
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = ["network", "ports", "node"])]
    permit: Vec<String>,
}

impl Verify {
    pub async fn run(self, session: &Session) -> Outcome {
        let (client, target) = (&session.client()?, self.named.target()?);
        let snapshot = match self.snapshot {
            Some(selector) => Some(selector.id(client, &target).await?),
            None => None,
        };
        let call = Call::post(format!("{}/verify", target.own_path(client).await?))
            .json(json!({ "snapshot": snapshot, "permit": self.permit }));
        let call = target.whose.say(call);
        follow::require_job_readable(client, &call).await?;
        let job = follow::submitted(session, client.call(call).await?)?;
        let failure = follow::failure_at_end(session, client, &job).await?;
        follow::say_warnings(client, &job).await?;

        let steps = read_steps(client, &job).await?;
        let json = steps.iter().find_map(|step| StepOutput::of(step).test).unwrap_or_default();
        let test: Option<Test> = decode(&json)?;
        if let Some(failure) = failure {
            return Err(
                match test.filter(|test| test.failure.is_some() && !test.snapshot.is_empty()) {
                    Some(test) => failure.hint(format!(
                        "to look into it, run `palisade app clone {} NEW --snapshot {}`",
                        target.argument(),
                        test.snapshot
                    )),
                    None => failure,
                },
            );
        }
        let record = json!({ "name": target.name, "tenant": job["tenant"], "test": json });
        let done = match test {
            Some(test) => {
                format!("verified: backup {} {}", printable(&test.snapshot), result(&test))
            }
            None => "verified".to_owned(),
        };
        print_result(session, &record, &done)
    }
}

/// How a test has ended.
pub(super) fn result(test: &Test) -> String {
    match test.failure {
        Some(_) => "failed".to_owned(),
        None => format!("passed in {}s", test.duration_ms.div_ceil(1000)),
    }
}

/// The lines about an app's tests below its snapshots.
pub(super) fn summary(Tests { last, skipped }: &Tests) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(last) = last {
        let failure = last.failure.as_deref().filter(|why| !why.is_empty());
        let why = failure.map(|why| format!(": {why}")).unwrap_or_default();
        let (time, snapshot) = (&last.finished_at, printable(&last.snapshot));
        lines.push(format!("last test, at {time}: backup {snapshot} {}{why}", result(last)));
    }
    if let Some(reason) = skipped {
        lines.push(format!("the weekly test was skipped, because {reason}"));
    }
    lines
}
