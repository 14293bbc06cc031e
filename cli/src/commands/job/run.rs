//! `palisade run`: a pipeline of one task.

use std::time::Duration;

use palisade_client::{BASE, Call, Client, edge};
use serde_json::{Map, Value, json};

use super::{
    below,
    follow::{Submit, failure, interruptible, pause},
    logs, path,
};
use crate::{
    Session,
    args::{key_value, positive_duration},
    output::{self, Outcome, Progress, cell, number, text},
};

/// A task that starts sooner than this gets no progress line.
const QUIET: Duration = Duration::from_secs(1);
/// The exit code of a command that `SIGPIPE` has ended.
const BROKEN_PIPE: i32 = 141;

/// Flags of `run`.
#[derive(Debug, clap::Args)]
pub struct Run {
    /// Run the command in a container of this image
    #[arg(long)]
    image: Option<String>,
    /// Set an environment variable; can be repeated
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = key_value)]
    env: Vec<(String, String)>,
    /// CPU to reserve, such as 0.5 or 500m
    #[arg(long)]
    cpu: Option<String>,
    /// Memory to reserve and to limit the task to, such as 512MiB
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// Run on this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Run in this pool [default: default]
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Try again this many times if the command fails
    #[arg(long, value_name = "COUNT")]
    retries: Option<u32>,
    /// Stop an attempt that takes longer than this
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    time_limit: Option<Duration>,
    /// The name under which `job ls` lists it
    #[arg(long, default_value = "run")]
    name: String,
    #[command(flatten)]
    submit: Submit,
    /// The program and its arguments; optional with --image
    #[arg(last = true, required_unless_present = "image", value_name = "COMMAND")]
    command: Vec<String>,
}

impl Run {
    fn pipeline(&self) -> Value {
        let env: Map<String, Value> =
            self.env.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
        let asked = [("cpu-request", &self.cpu), ("memory-limit", &self.memory)].into_iter();
        let asked: Map<String, Value> = asked
            .filter_map(|(name, value)| Some((name.to_owned(), json!(value.as_ref()?))))
            .collect();
        let step = json!({
            "name": "task",
            "task": { "command": self.command, "image": self.image, "env": env },
            "resources": { "cpumem": asked },
            "placement": { "includes": Vec::from_iter(&self.node) },
            "pool": self.pool,
            "retries": self.retries,
            "timeout": self.time_limit.map(|limit| format!("{}ms", limit.as_millis())),
        });
        json!({ "name": self.name, "steps": [step] })
    }

    pub(in crate::commands) async fn run(self, session: &Session) -> Outcome {
        let call = Call::post(format!("{BASE}/jobs")).json(self.pipeline());
        if self.submit.no_wait || self.submit.dry_run {
            return self.submit.send(session, call).await;
        }
        let client = session.client()?;
        let job = client.call(self.submit.whose.say(call)).await?.body;
        let step = interruptible(session, &job, stream(&client, &job)).await?;
        match (cell(&step, "/state").as_str(), number(&step, "/output/exitCode")) {
            ("done", _) => Ok(()),
            ("failed", code @ 1..=255) => {
                // A plain exit code speaks for itself.
                if !cell(&step, "/message").ends_with("(EXIT_CODE)") {
                    output::say(cell(&step, "/message"));
                }
                // Not one of this program's own exit codes. The output is flushed by now.
                std::process::exit(i32::try_from(code).unwrap_or(1))
            }
            _ => Err(failure(&client.call(below(&job, "")).await?.body)),
        }
    }
}

/// Prints the output of each attempt, and returns the finished step.
async fn stream(client: &Client, job: &Value) -> Outcome<Value> {
    let (mut since, mut printed) = (edge::now(), 0);
    let mut progress: Option<Progress> = None;
    loop {
        let step = client.list(below(job, "/steps")).await?.pop().unwrap_or_default();
        if printed < number(&step, "/logs") {
            drop(progress.take());
            printed += 1;
            if printed > 1 {
                output::say(format!("attempt {printed}"));
            }
            match logs::attempt(client, (job, &step), printed, true).await {
                Ok(true) => {}
                // As a local command would end with its pipe.
                Ok(false) => {
                    let cancel = Call::post(format!("{}/cancel", path(&cell(job, "/id"))));
                    match client.call(cancel.query_some("tenant", text(job, "/tenant"))).await {
                        Err(error) if !error.is("INVALID_STATE") => return Err(error.into()),
                        _ => std::process::exit(BROKEN_PIPE),
                    }
                }
                // The exit code still counts if the output is lost, as with its node.
                Err(failure) => {
                    output::say(format!("the output is incomplete: {}", failure.detail))
                }
            }
            since = edge::now();
            if !logs::has_finished(&step) || printed < number(&step, "/logs") {
                continue;
            }
        }
        if logs::has_finished(&step) {
            return Ok(step);
        }
        if since.elapsed() > QUIET {
            progress.get_or_insert_default().update(&cell(&step, "/message"));
        }
        pause(since).await;
    }
}
