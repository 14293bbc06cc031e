//! `palisade app verify`.

use palisade_client::Call;
use serde_json::{Value, json};

use super::{Named, snapshots::selector::Selector, wait::print_result};
use crate::{
    Session,
    commands::job::{below, follow},
    output::{Outcome, cell, text},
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
        let job = follow::submitted(session, client.call(target.whose.say(call)).await?)?;
        let failure = follow::failure_at_end(session, client, &job).await?;
        follow::say_warnings(client, &job).await?;

        let steps = client.list(below(&job, "/steps")).await?;
        let test =
            steps.iter().find_map(|step| step.pointer("/output/test")).unwrap_or(&Value::Null);
        match (failure, text(test, "/snapshot")) {
            (Some(failure), Some(id)) if !test["failure"].is_null() => Err(failure.hint(format!(
                "to look into it, run `palisade app clone {} NEW --snapshot {id}`",
                target.argument()
            ))),
            (Some(failure), _) => Err(failure),
            (None, _) => {
                let record = json!({ "name": target.name, "tenant": job["tenant"], "test": test });
                print_result(
                    session,
                    &record,
                    &format!("verified: backup {} {}", cell(test, "/snapshot"), result(test)),
                )
            }
        }
    }
}

/// How a test has ended, or nothing if there was none.
pub(super) fn result(test: &Value) -> String {
    match test["durationMs"].as_u64() {
        None => String::new(),
        Some(_) if test["failure"].is_string() => "failed".to_owned(),
        Some(ms) => format!("passed in {}s", ms.div_ceil(1000)),
    }
}

/// The lines about an app's tests below its snapshots.
pub(super) fn summary(tests: &Value) -> Vec<String> {
    let (last, mut lines) = (&tests["last"], Vec::new());
    if let Some(time) = text(last, "/finishedAt") {
        let why = text(last, "/failure").map(|why| format!(": {why}")).unwrap_or_default();
        lines.push(format!(
            "last test, at {time}: backup {} {}{why}",
            cell(last, "/snapshot"),
            result(last)
        ));
    }
    lines.extend(
        text(tests, "/skipped").map(|why| format!("the weekly test was skipped, because {why}")),
    );
    lines
}
