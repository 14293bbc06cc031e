//! Streams the log of a step's process from its node. A followed log ends when the process has ended.
//!
//! # Invariants
//! - `RUN-3` The output of a task that has a client is not shipped, and only a caller who may run that task can read it.

use std::time::Duration;

use futures::{
    StreamExt, TryStreamExt,
    future::{BoxFuture, Either, select},
    stream,
};
use palisade_contract::{
    Check, Code, Context, Error, InstanceId, MethodContext, NodeId, Result, method::ByteStream,
    release::cluster_runs_present,
};
use palisade_history_wire::{
    Question,
    logs::{Item, Query, Source},
};
use palisade_instances::node_history;
use palisade_state::View;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    Jobs,
    methods::find,
    process::{self, Phase, Process},
    records::{self, JobRow, PLANS},
};

/// How often a followed process is checked for its start or its end.
const POLL: Duration = Duration::from_millis(20);
/// A log of less than this has not been rotated, so it can be read again from a known offset.
const REREAD_MAX: u64 = 4 << 20;
/// A longer log is complete when its process has ended and it has been silent for this long.
const QUIET: Duration = Duration::from_secs(2);
/// The lines of an archived log that are sent together.
const LINES_MAX: usize = 64;

/// Input of `jobs.logs`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct GetJobLogs {
    /// The job's ID.
    job: String,
    /// The step's name.
    step: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    tenant: Option<String>,
    /// The attempt, from 1. Default: the latest.
    #[serde(default)]
    attempt: Option<u32>,
    /// Keep streaming until the attempt has ended.
    #[serde(default)]
    follow: bool,
    /// Skip this many bytes, to resume an interrupted stream.
    #[serde(default)]
    offset: u64,
}

impl Check for GetJobLogs {}

/// The step whose output a caller asks for.
#[non_exhaustive]
pub struct StepLog<'a> {
    /// Its job's tenant.
    pub tenant: &'a str,
    /// Who submitted its job.
    pub created_by: &'a str,
    /// The input that all steps of its job share.
    pub data: &'a Value,
    /// Its own input.
    pub input: &'a Value,
}

/// Refuses a caller who may not get a step's output. See [`Jobs::guard_logs`].
pub type LogGuard = fn(&MethodContext, &View, &StepLog<'_>) -> Result<()>;

/// The process of a step's attempt, or of its latest, for a caller who may get its output (`RUN-3`).
pub(crate) fn process_of(
    cx: &MethodContext,
    view: &View,
    job: &JobRow,
    name: &str,
    attempt: Option<u32>,
) -> Result<InstanceId> {
    let hint = format!("`palisade job show {}` lists its steps and their attempts", job.id);
    let steps = records::all_steps(view, &job.id)?;
    let (at, step) = (0..)
        .zip(steps)
        .find(|(_, step)| step.id == name)
        .ok_or_else(|| Error::not_found("step", name).hint(&hint))?;

    let guard = cx.context.service::<Jobs>()?.log_guard(&step.kind);
    if let Some(guard) = guard.filter(|_| cluster_runs_present(view)) {
        let plan = PLANS.get(view, &job.id)?.ok_or_else(|| Error::not_found("job", &job.id))?;
        let log = StepLog {
            tenant: &job.tenant,
            created_by: &job.created_by,
            data: &plan.value.data,
            input: &step.input,
        };
        guard(cx, view, &log).map_err(|error| {
            error.hint("this task's output went to a client; ask someone who may run the task")
        })?;
    }

    let all = records::step_row(view, &job.id, at)?.processes;
    let attempt = attempt.map_or(all.len(), |attempt| attempt as usize);
    all.get(attempt.wrapping_sub(1)).cloned().ok_or_else(|| {
        let detail = format!("step {name} has no such log: it made {} attempts", all.len());
        Error::new(Code::NotFound, detail).hint(hint)
    })
}

pub(crate) fn open(
    cx: MethodContext,
    view: View,
    input: GetJobLogs,
) -> BoxFuture<'static, Result<ByteStream>> {
    Box::pin(async move {
        let job = find(&view, &input.job, input.tenant.as_ref())?.value;
        let mut log = Log {
            id: process_of(&cx, &view, &job, &input.step, input.attempt)?,
            cx: cx.context,
            follow: input.follow,
            position: 0,
            sent: input.offset,
            source: None,
        };
        // A log that cannot be read is reported before the response begins.
        log.connect().await?;
        let chunks = stream::try_unfold(log, |mut log| async {
            Ok(log.next().await?.map(|chunk| (chunk, log)))
        });
        Ok(Box::pin(chunks) as ByteStream)
    })
}

/// The log of a process that its node has removed, and keeps with those of other removed instances.
async fn archived(
    cx: &Context,
    (node, name): (&NodeId, &str),
    id: &InstanceId,
) -> Result<ByteStream> {
    let gone = || {
        Error::new(Code::NotFound, format!("node {name} no longer keeps this log"))
            .hint("`palisade telemetry nodes` shows how long each node keeps logs")
    };
    let (mut source, mut query) = (Source::default(), Query::default());
    source.id = id.key();
    query.sources.push(source);
    let asked = node_history::ask::<Item>(cx, node, &Question::Logs(query)).await;
    let mut items = asked.map_err(|error| {
        if node_history::is_removed(&error) {
            return gone();
        }
        Error::new(error.code, format!("cannot read the log on node {name}: {}", error.detail))
    })?;
    let first = items
        .try_next()
        .await?
        .filter(|item| !matches!(item, Item::Unknown { .. }))
        .ok_or_else(gone)?;
    let text = |items: Vec<Result<Item>>| {
        let mut bytes = Vec::new();
        for item in items {
            match item? {
                Item::Line { data, partial, .. } => {
                    bytes.extend(data.into_bytes().into_iter().chain((!partial).then_some(b'\n')))
                }
                Item::Gap { .. } => {
                    bytes.extend(b"[output is missing here: the node has deleted it]\n")
                }
                _ => {}
            }
        }
        Ok(bytes)
    };
    Ok(stream::iter([Ok(first)]).chain(items).ready_chunks(LINES_MAX).map(text).boxed())
}

struct Log {
    cx: Context,
    id: InstanceId,
    follow: bool,
    /// Bytes read from `source`.
    position: u64,
    /// Bytes that the caller has.
    sent: u64,
    source: Option<ByteStream>,
}

impl Log {
    fn process(&self) -> Result<Process> {
        let found = process::get(&self.cx.store.view(), &self.id)?;
        found.ok_or_else(|| Error::new(Code::NotFound, "the job has left the history"))
    }

    /// Opens the log from its start, if the process has one by now.
    async fn connect(&mut self) -> Result<()> {
        let process = self.process()?;
        self.follow &= process.phase != Phase::Ended;
        (self.source, self.position) = (None, 0);
        if let Some(node) = process.node.filter(|_| process.has_log) {
            let (agents, view) = (self.cx.ports.agents.get()?, self.cx.store.view());
            self.source = Some(match process.forgotten {
                true => archived(&self.cx, (&node, &process.node_name), &self.id).await?,
                false => agents.logs(view, node, self.id.clone(), self.follow, 0).await?,
            });
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<Vec<u8>>> {
        loop {
            let has_ended = self.follow && self.process()?.phase == Phase::Ended;
            if has_ended && self.position < REREAD_MAX {
                // Only a stream that does not follow says where the log ends.
                self.connect().await?;
            }
            let Some(source) = &mut self.source else {
                if !self.follow {
                    return Ok(None);
                }
                self.cx.rt.sleep(POLL).await;
                self.connect().await?;
                continue;
            };
            let pause = self.cx.rt.sleep(if has_ended { QUIET } else { POLL });
            let chunk = match select(source.next(), pause).await {
                Either::Left((chunk, _)) => chunk,
                Either::Right(_) if has_ended && self.follow => None,
                Either::Right(_) => continue,
            };
            let Some(mut chunk) = chunk.transpose()? else { return Ok(None) };
            let known = usize::try_from(self.sent.saturating_sub(self.position));
            self.position += chunk.len() as u64;
            self.sent = self.sent.max(self.position);
            chunk.drain(..known.unwrap_or(usize::MAX).min(chunk.len()));
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
        }
    }
}
