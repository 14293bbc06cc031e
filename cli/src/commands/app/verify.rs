//! `palisade app verify`.

use palisade_client::Call;
use serde_json::{Value, json};

use super::{
    Named,
    responses::{Step, parse, printable},
    snapshots::{
        record::{BackupTest, BackupTests},
        selector::Selector,
    },
    wait::print_result,
};
use crate::{
    Session,
    commands::{
        job::{below, follow},
        responses::decode,
    },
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

        // Unlike `parse`, `decode` keeps the nulls in a step's output, which `-o json` prints.
        let steps: Vec<Step> = decode(&Value::Array(client.list(below(&job, "/steps")).await?))?;
        let json = steps.iter().find_map(|step| step.outputs().test).unwrap_or_default();
        let test: BackupTest = parse(&json)?;
        match failure {
            Some(failure) if test.failure.is_some() && !test.snapshot.is_empty() => Err(failure
                .hint(format!(
                    "to look into it, run `palisade app clone {} NEW --snapshot {}`",
                    target.argument(),
                    test.snapshot
                ))),
            Some(failure) => Err(failure),
            None => {
                let record = json!({ "name": target.name, "tenant": job["tenant"], "test": json });
                let done =
                    format!("verified: backup {} {}", printable(&test.snapshot), result(&test));
                print_result(session, &record, &done)
            }
        }
    }
}

/// How a test has ended, or nothing if there was none.
pub(super) fn result(test: &BackupTest) -> String {
    match test.duration_ms {
        None => String::new(),
        Some(_) if test.failure.is_some() => "failed".to_owned(),
        Some(ms) => format!("passed in {}s", ms.div_ceil(1000)),
    }
}

/// The lines about an app's tests below its snapshots.
pub(super) fn summary(BackupTests { last, skipped }: &BackupTests) -> Vec<String> {
    let mut lines = Vec::new();
    if !last.finished_at.is_empty() {
        let failure = last.failure.as_deref().filter(|why| !why.is_empty());
        let why = failure.map(|why| format!(": {why}")).unwrap_or_default();
        let (time, snapshot) = (&last.finished_at, printable(&last.snapshot));
        lines.push(format!("last test, at {time}: backup {snapshot} {}{why}", result(last)));
    }
    if !skipped.is_empty() {
        lines.push(format!("the weekly test was skipped, because {skipped}"));
    }
    lines
}
