//! Streams the log of a step's process from its node. A followed log ends when the process has ended.
//!
//! # Invariants
//! - `RUN-3` The output of a task that has a client is not shipped, and only a caller who may run that task can read it.

use std::time::Duration;

use futures::{
    StreamExt, TryStreamExt,
    future::{BoxFuture, Either, select},
    stream::{self, BoxStream},
};
use palisade_contract::{
    Check, Code, Context, Error, InstanceId, MethodContext, NodeId, Result, method::ByteStream,
};
use palisade_history_wire::{
    Question,
    logs::{Item, Query, Source},
};
use palisade_instances::node_history;
use palisade_inventory::NodeQuestions;
use palisade_state::View;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    Jobs, StepRef,
    listing::copy_index,
    methods::find,
    process::{self, Phase, Process},
    records::{self, JobRow, PLANS},
    sweep::{self, logs::CopyLog},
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

/// An attempt of a step.
pub(crate) enum Attempt {
    Process(InstanceId),
    /// The sweep, the index of its copy, and the number of the attempt.
    Copy(StepRef, u32, u32),
}

/// A step's attempt, or its latest, for a caller who may get its output (`RUN-3`).
pub(crate) fn attempt_of(
    cx: &MethodContext,
    view: &View,
    job: &JobRow,
    name: &str,
    attempt: Option<u32>,
) -> Result<Attempt> {
    let hint = format!("`palisade job show {}` lists its steps and their attempts", job.id);
    let steps = records::all_steps(view, &job.id)?;
    let (at, step) = (0..)
        .zip(steps)
        .find(|(_, step)| step.id == name || copy_index(name, step).is_some())
        .ok_or_else(|| Error::not_found("step", name).hint(&hint))?;

    if let Some(guard) = cx.context.service::<Jobs>()?.log_guard(&step.kind) {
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

    let (reference, index) = (StepRef { job: job.id.clone(), step: at }, copy_index(name, &step));
    let processes = records::step_row(view, &job.id, at)?.processes;
    let made = match index {
        Some(index) => sweep::logs::attempts(view, &reference, index)?
            .ok_or_else(|| Error::not_found("step", name).hint(&hint))?,
        None => u32::try_from(processes.len()).map_err(Error::internal)?,
    };
    let number = attempt.unwrap_or(made);
    if !(1..=made).contains(&number) {
        let detail = format!("step {name} has no such log: it made {made} attempts");
        return Err(Error::new(Code::NotFound, detail).hint(hint));
    }
    Ok(match index {
        Some(index) => Attempt::Copy(reference, index, number),
        None => Attempt::Process(processes[number as usize - 1].clone()),
    })
}

pub(crate) fn open(
    cx: MethodContext,
    view: View,
    input: GetJobLogs,
) -> BoxFuture<'static, Result<ByteStream>> {
    Box::pin(async move {
        let job = find(&view, &input.job, input.tenant.as_ref())?.value;
        let id = match attempt_of(&cx, &view, &job, &input.step, input.attempt)? {
            Attempt::Process(id) => id,
            Attempt::Copy(step, index, attempt) => {
                let log = CopyLog { cx: cx.context, step, index, attempt, follow: input.follow };
                return Ok(skip(log.open().await?, input.offset));
            }
        };
        let mut log = Log {
            id,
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

fn skip(bytes: ByteStream, count: u64) -> ByteStream {
    let mut left = usize::try_from(count).unwrap_or(usize::MAX);
    Box::pin(bytes.map_ok(move |mut chunk| {
        left -= chunk.drain(..left.min(chunk.len())).len();
        chunk
    }))
}

/// Fails at once for a node that is lost, so that a client does not try again for each of its logs.
fn refuse_lost(cx: &Context, node: &NodeId, name: &str) -> Result<()> {
    let found = cx.ports.nodes.get()?.find(&cx.store.view(), node.as_str())?;
    if found.is_some_and(|node| node.may_write_unobserved()) {
        let error = Error::new(Code::Unavailable, format!("node {name} is lost"));
        return Err(Error { retryable: false, ..error });
    }
    Ok(())
}

/// The response to a question about a log.
pub(crate) type Items = BoxStream<'static, Result<Item>>;

/// Asks a node for a log that it keeps, also after its instance is removed. It returns when the response has begun.
pub(crate) async fn history(
    cx: &Context,
    (node, name): (&NodeId, &str),
    source: Source,
) -> Result<Items> {
    refuse_lost(cx, node, name)?;
    let gone = || {
        Error::new(Code::NotFound, format!("node {name} no longer keeps this log"))
            .hint("`palisade telemetry nodes` shows how long each node keeps logs")
    };
    let query = Query { sources: vec![source], ..Query::default() };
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
    Ok(stream::iter([Ok(first)]).chain(items).boxed())
}

/// The bytes that a process has written.
pub(crate) fn text(items: Items) -> ByteStream {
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
    items.ready_chunks(LINES_MAX).map(text).boxed()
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
                true => {
                    let source = Source { id: self.id.key(), ..Source::default() };
                    text(history(&self.cx, (&node, &process.node_name), source).await?)
                }
                false => {
                    refuse_lost(&self.cx, &node, &process.node_name)?;
                    agents.logs(view, node, self.id.clone(), self.follow, 0).await?
                }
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
