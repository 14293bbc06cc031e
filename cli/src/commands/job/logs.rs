//! Prints the logs of a job's steps, one attempt after another.

use std::{collections::BTreeMap, time::Duration};

use futures::StreamExt;
use palisade_client::{Call, Client, edge, segment};
use serde_json::Value;

use super::{below, follow::pause};
use crate::{
    commands::logs::marks::Marks,
    output::{self, Exit, Failure, Outcome, Untrusted, cell, number, text},
};

/// The maximum number of consecutive reconnects without progress.
const RECONNECTS_MAX: u32 = 5;

/// Whether a step will make no more attempts.
pub(in crate::commands) fn has_finished(step: &Value) -> bool {
    text(step, "/finishedAt").is_some()
}

/// Whether a name that the user gave means a step. `extract` also means its copies, such as `extract.0`.
fn selects(given: &str, step: &str) -> bool {
    step.strip_prefix(given).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Prints one attempt's log. With `follow`, it returns when the attempt has ended. Returns false if stdout was closed.
pub(in crate::commands) async fn attempt(
    client: &Client,
    (job, step): (&Value, &Value),
    attempt: u64,
    follow: bool,
) -> Outcome<bool> {
    let name = cell(step, "/name");
    let call = below(job, &format!("/steps/{}/logs", segment(&name)));
    let call = call.query("attempt", attempt).query("follow", follow);
    let mut filter = Untrusted::for_stdout();
    let copied = copy(client, &call, &name, &mut filter).await;
    output::is_read(&filter.finish())?;
    copied
}

async fn copy(client: &Client, call: &Call, name: &str, filter: &mut Untrusted) -> Outcome<bool> {
    let (mut offset, mut failures, mut marks) = (0, 0, Marks::default());
    'connect: loop {
        let mut body = client.chunks(client.stream(call.clone().query("offset", offset)).await?);
        while let Some(chunk) = body.next().await {
            match chunk {
                Ok(bytes) => {
                    (offset, failures) = (offset + bytes.len(), 0);
                    let mut is_read = true;
                    marks.feed(name, &bytes, |bytes| {
                        output::is_read(&filter.feed(bytes)).map(|is| is_read &= is)
                    })?;
                    if !is_read {
                        return Ok(false);
                    }
                }
                Err(error) if failures == RECONNECTS_MAX => {
                    return Err(Failure::caused(
                        format!("the log of {name} was interrupted"),
                        &error,
                    ));
                }
                Err(_) => {
                    failures += 1;
                    edge::sleep(Duration::from_millis(100 << failures)).await;
                    continue 'connect;
                }
            }
        }
        return output::is_read(&filter.feed(&marks.finish()));
    }
}

/// Runs `job logs`. If one log cannot be read, the others are still printed.
pub(in crate::commands) async fn print(
    client: &Client,
    job: &Value,
    only: Option<&str>,
    follow: bool,
) -> Outcome {
    // From here on, a closed pipe ends the process.
    output::stream(b"")?;
    let (mut printed, mut outcome) = (BTreeMap::new(), Ok(()));
    let begin = edge::now();
    loop {
        let mut steps = client.list(below(job, "/steps")).await?;
        steps.retain(|step| only.is_none_or(|only| selects(only, &cell(step, "/name"))));
        if let Some(name) = only.filter(|_| steps.is_empty()) {
            return Err(Failure::new(Exit::NotFound, format!("the job has no step {name:?}"))
                .hint(format!("`palisade job show {}` lists its steps", cell(job, "/id"))));
        }
        steps.sort_by_key(|step| cell(step, "/startedAt"));
        for step in &steps {
            let (name, count) = (cell(step, "/name"), number(step, "/logs"));
            for number in printed.insert(name.clone(), count).unwrap_or(0) + 1..=count {
                if number > 1 {
                    output::data(format!("==> {name}, attempt {number} <==\n").as_bytes())?;
                } else if steps.len() > 1 {
                    output::data(format!("==> {name} <==\n").as_bytes())?;
                }
                outcome = outcome.and(attempt(client, (job, step), number, follow).await.map(drop));
            }
        }
        if !follow || steps.iter().all(has_finished) {
            if printed.values().all(|count| *count == 0) {
                output::say(
                    "no step has a log; only tasks and builds have one, once they have started",
                );
            }
            return outcome;
        }
        pause(begin).await;
    }
}

#[cfg(test)]
mod tests {
    use super::selects;

    #[test]
    fn the_name_of_a_step_selects_its_copies() {
        assert!(selects("extract", "extract") && selects("extract", "extract.10"));
        assert!(!selects("extract", "extract-more") && !selects("extract.1", "extract.10"));
    }
}
