//! Delivers commands to an agent over its session on this replica, and records its reports about them.
//!
//! # Invariants
//! - `GATE-6` A command is sent only after the state records it as sent over this session. If it was sent over another
//!   session and is not retry-safe, the agent is asked about it first.
//! - `GATE-7` A command's result is acknowledged only once it is in the state.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_backoff::doubled;
use palisade_contract::{
    Code, CommandId, CommandResult, Error, Result, SessionId,
    command::{Answer, Command},
};
use palisade_proto::agent::{
    Command as Wire, CommandOutcome, CommandQuery, CommandTaken, CommandUpdate, down::Msg,
};
use palisade_state::{Fence, Tx, View, commit, port::jittered};
use serde_json::Value;

use super::{Core, convert, sessions::SessionHandle};
use crate::problem::chain;

/// The table whose changes concern sessions; the keys of its rows begin with a node's id.
pub(super) const COMMANDS_TABLE: &str = "commands";
/// The maximum number of one agent's reports that wait to be written. Further ones are requested again, or repeated in
/// the next session.
const ANSWERS_MAX: usize = 64;
const BACKOFF_FIRST: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The commands of one session.
pub(super) struct Handover {
    fence: Fence,
    /// The commands that the agent was sent, or asked about, in this session.
    told: BTreeSet<CommandId>,
    /// The commands that the agent reported as never started.
    unknown: BTreeSet<CommandId>,
    /// The commands that could not be marked as sent at the last check.
    skipped: BTreeSet<CommandId>,
    answers: VecDeque<(CommandId, Answer)>,
    /// Whether there may be commands to deliver.
    look: bool,
    writing: Option<BoxFuture<'static, Written>>,
    backoff: Option<Duration>,
}

/// The result of one write.
pub(super) enum Written {
    /// An attempt to mark a command as sent. True if it was next in its lane.
    Sent(CommandId, Result<bool>),
    /// An attempt to record an agent's report.
    Answered(CommandId, Answer, Result<()>),
}

/// The next step for a command.
#[derive(Debug, PartialEq, Eq)]
enum Act {
    /// Mark it as sent over this session.
    Mark,
    /// Send it.
    Tell,
    /// Ask the agent about its outcome.
    Ask,
    /// Nothing.
    Wait,
}

impl Handover {
    pub(super) fn new(fence: Fence) -> Self {
        Self {
            fence,
            told: BTreeSet::new(),
            unknown: BTreeSet::new(),
            skipped: BTreeSet::new(),
            answers: VecDeque::new(),
            look: true,
            writing: None,
            backoff: None,
        }
    }

    /// Schedules another check, after a state change or a timeout.
    pub(super) fn again(&mut self) {
        self.look = true;
        self.skipped.clear();
    }

    fn act(&self, command: &Command, session: &SessionId) -> Act {
        let id = &command.id;
        if self.skipped.contains(id) {
            return Act::Wait;
        }
        match &command.sending {
            None => Act::Mark,
            Some(_) if self.unknown.contains(id) => Act::Mark,
            Some(_) if self.told.contains(id) => Act::Wait,
            Some(sending) if sending.session == *session => Act::Tell,
            Some(_) if command.retry_safe => Act::Mark,
            Some(_) => Act::Ask,
        }
    }

    /// Begins the next write, and sends what can be sent.
    pub(super) fn go_on(&mut self, core: &Arc<Core>, handle: &Arc<SessionHandle>) {
        if self.writing.is_some() {
            return;
        }
        if let Some((id, answer)) = self.answers.pop_front() {
            self.writing = Some(self.take_in(core, handle, id, answer));
            return;
        }
        if !self.look {
            return;
        }
        let Ok(deliveries) = core.context.ports.deliveries.get() else { return };
        let due = match deliveries.due(&core.context.store.view(), &handle.node) {
            Ok(due) => due,
            Err(error) => {
                tracing::error!(node = %handle.node, error = %chain(&error), "failed to read commands");
                self.look = false;
                return;
            }
        };
        for command in due {
            match self.act(&command, &handle.id) {
                Act::Wait => {}
                Act::Mark => {
                    self.writing = Some(self.mark(core, handle, command.id));
                    return;
                }
                Act::Tell => {
                    if !handle.try_send(Msg::Command(self.wire(&command))) {
                        return;
                    }
                    tracing::info!(node = %handle.node, command = %command.id, kind = command.kind, "command sent");
                    self.told.insert(command.id);
                }
                Act::Ask => {
                    let (id, fence) = (command.id.to_string(), self.fence());
                    if !handle.try_send(Msg::CommandQuery(CommandQuery { id, fence })) {
                        return;
                    }
                    self.told.insert(command.id);
                }
            }
        }
        self.look = false;
    }

    fn fence(&self) -> Option<palisade_proto::agent::Fence> {
        Some(convert::fence_to_wire(self.fence))
    }

    fn wire(&self, command: &Command) -> Wire {
        Wire {
            id: command.id.to_string(),
            kind: command.kind.clone(),
            lane: command.lane.clone(),
            payload: command.payload.to_string().into_bytes(),
            timeout_ms: command.timeout_ms,
            retry_safe: command.retry_safe,
            self_terminating: command.self_terminating,
            fence: self.fence(),
        }
    }

    /// `GATE-6`.
    fn mark(
        &self,
        core: &Arc<Core>,
        handle: &Arc<SessionHandle>,
        id: CommandId,
    ) -> BoxFuture<'static, Written> {
        let unknown = self.unknown.contains(&id);
        let (core, handle, fence) = (core.clone(), handle.clone(), self.fence);
        let pause = self.backoff;
        Box::pin(async move {
            wait(&core, pause).await;
            let build = |tx: &mut Tx| -> Result<()> {
                let deliveries = core.context.ports.deliveries.get()?;
                deliveries.send(tx, &id, (&handle.node, &handle.id), fence, unknown).map(drop)
            };
            let ended = write(&core, &handle, build).await;
            Written::Sent(id, ended)
        })
    }

    fn take_in(
        &self,
        core: &Arc<Core>,
        handle: &Arc<SessionHandle>,
        id: CommandId,
        answer: Answer,
    ) -> BoxFuture<'static, Written> {
        let (core, handle, pause) = (core.clone(), handle.clone(), self.backoff);
        Box::pin(async move {
            wait(&core, pause).await;
            let build = |tx: &mut Tx| -> Result<()> {
                let deliveries = core.context.ports.deliveries.get()?;
                deliveries.answered(tx, &id, (&handle.node, &handle.id), &answer)
            };
            let ended = write(&core, &handle, build).await.map(drop);
            Written::Answered(id, answer, ended)
        })
    }

    /// Waits for the write in progress. Never completes if there is none.
    pub(super) async fn written(&mut self) -> Written {
        let written = match &mut self.writing {
            Some(writing) => writing.await,
            None => std::future::pending().await,
        };
        self.writing = None;
        written
    }

    /// Handles the result of a write.
    pub(super) fn after(&mut self, handle: &SessionHandle, written: Written) {
        let error = match written {
            Written::Sent(id, Ok(wrote)) => {
                self.unknown.remove(&id);
                if !wrote {
                    // Skip it until the state changes.
                    self.skipped.insert(id);
                }
                self.look = true;
                self.backoff = None;
                return;
            }
            Written::Answered(id, answer, Ok(())) => {
                self.backoff = None;
                self.answered(handle, id, &answer);
                return;
            }
            Written::Sent(_, Err(error)) => {
                self.look = true;
                error
            }
            Written::Answered(id, answer, Err(error)) => {
                if error.retryable {
                    self.answers.push_front((id, answer));
                }
                error
            }
        };
        let error_chain = chain(&error);
        tracing::warn!(node = %handle.node, error = %error_chain, "failed to record the result of a command");
        let longer = self.backoff.map_or(BACKOFF_FIRST, |pause| doubled(pause, BACKOFF_MAX));
        self.backoff = Some(longer);
    }

    /// `GATE-7`.
    fn answered(&mut self, handle: &SessionHandle, id: CommandId, answer: &Answer) {
        match answer {
            Answer::Succeeded(_) | Answer::Failed(_) => {
                handle.try_send(Msg::CommandTaken(CommandTaken { id: id.to_string() }));
                self.told.remove(&id);
                self.look = true;
            }
            Answer::Unknown => {
                self.told.remove(&id);
                self.unknown.insert(id);
                self.look = true;
            }
            Answer::Running => {}
        }
    }

    /// Handles an agent's report about a command.
    pub(super) fn received(&mut self, handle: &SessionHandle, update: CommandUpdate) {
        let Some(id) = CommandId::parse(&update.id) else { return };
        let outcome = update.outcome();
        let result = || CommandResult {
            code: update.code.clone(),
            message: update.message.clone(),
            data: serde_json::from_slice(&update.data).unwrap_or(Value::Null),
        };
        let answer = match outcome {
            CommandOutcome::CommandUnknown => Answer::Unknown,
            CommandOutcome::CommandRunning => Answer::Running,
            CommandOutcome::CommandSucceeded => Answer::Succeeded(result()),
            CommandOutcome::CommandFailed => Answer::Failed(result()),
            CommandOutcome::CommandRefused => {
                tracing::warn!(
                    node = %handle.node,
                    command = update.id,
                    fence = %self.fence,
                    highest_fence = %convert::fence_from_wire(update.fence.as_ref()),
                    "an agent refused a command, because another session has contacted it since"
                );
                return;
            }
            CommandOutcome::Unspecified => return,
        };
        if self.answers.len() < ANSWERS_MAX {
            self.answers.push_back((id, answer));
        }
    }
}

async fn wait(core: &Core, pause: Option<Duration>) {
    if let Some(pause) = pause {
        core.context.rt.sleep(jittered(&*core.context.rt, pause)).await;
    }
}

/// Writes a command's update if the node still has this session. Returns whether anything was written.
async fn write(
    core: &Core,
    session: &SessionHandle,
    build: impl Fn(&mut Tx) -> Result<()> + Send + Sync,
) -> Result<bool> {
    let context = &core.context;
    let nodes = context.ports.nodes.get()?.clone();
    let build = |tx: &mut Tx| -> Result<()> {
        if !nodes.holds_session(tx, &session.node, &session.id)? {
            // Record and acknowledge nothing more. The agent repeats its report in its next session.
            return Err(Error::new(Code::Unavailable, "the node now has another session"));
        }
        build(tx)?;
        context.check_tables(tx)
    };
    let view: View = context.store.view();
    let mut trial = Tx::new(view.clone());
    build(&mut trial)?;
    if trial.is_empty() {
        return Ok(false);
    }
    let committed =
        commit::run(&*context.store, &*context.rt, view, build).await.map_err(Error::from)?;
    context.store.at_revision(committed.revision).await?;
    Ok(true)
}

#[cfg(test)]
mod tests;
