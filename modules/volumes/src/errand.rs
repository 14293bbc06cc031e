//! Has an agent do some work for a step, and follows it with one command after another.

use std::{ops::ControlFlow, time::Duration};

use palisade_contract::{Check, CommandKind, CommandRequest, CommandState, Error, NodeId, Result};
use palisade_inventory::NodeQuestions;
use palisade_jobs::{Outcome, Step};
use palisade_node_config::volumes::{Order, Pool, Report, WORK_COMMAND, Work};
use palisade_state::{Tx, View, json::from_value};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// Each command waits a second longer than the one before, up to this.
const WAIT_SECONDS_MAX: u32 = 15;
/// How often a step checks whether its node is lost.
const POLL_MS: u64 = 2000;
const RETRY_MS: u64 = 2000;
/// The codes of failures that may pass.
const PASSING: [&str; 2] = ["UNAVAILABLE", "VOLUME_IN_USE"];
/// How often work is tried again while nothing is stopped for it.
pub(crate) const PATIENT: u32 = 30;

/// An order for work on a volume.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "VolumeWorkOrder")]
#[expect(dead_code, reason = "the agent reads it")]
struct Payload {
    /// Names the work.
    id: String,
    /// The command's key.
    key: String,
    /// Its job.
    job: String,
    /// The job's tenant.
    tenant: String,
    /// How long the agent waits for the end of the work.
    wait_ms: u64,
    /// What to do.
    work: Value,
    /// The file system in which it creates a volume that is not plain.
    #[serde(default)]
    pool: Option<Value>,
}

impl Check for Payload {}

pub(crate) fn command_kind() -> CommandKind {
    CommandKind::new::<Payload>(WORK_COMMAND, "per-id", COMMAND_TIMEOUT)
        .retry_safe()
        .roles(&["cluster-admin"])
}

/// A part of a step's memo.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Errand {
    /// How many pieces of work have ended.
    pub round: u32,
    /// The bytes that the current one has handled.
    bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<u64>,
    /// The agent's code for the failure that the last poll has returned.
    #[serde(skip)]
    pub failure_code: String,
    /// The kind of the volume that it fills. The step sets it before each poll.
    #[serde(skip)]
    pub pool: Option<Pool>,
    /// How many commands it has had.
    commands: u32,
    /// When the last was sent, while it has no result.
    sent_ms: Option<u64>,
    failures: u32,
    retry_at_ms: u64,
}

/// How far some work has come.
#[derive(Clone, Copy, Default)]
pub(crate) struct Handled {
    pub bytes: u64,
    pub files: u64,
}

impl Handled {
    /// Adds the amounts to what a step is `doing`. `total_bytes` is ignored if the work has passed it.
    pub(crate) fn describe(self, doing: &str, total_bytes: u64) -> String {
        let [size, total] = [self.bytes, total_bytes].map(palisade_values::size::rounded);
        let mut amounts = Vec::new();
        match self.bytes {
            0 => {}
            bytes if bytes <= total_bytes => amounts.push(format!("{size} of {total}")),
            _ => amounts.push(size),
        }
        match self.files {
            0 => {}
            1 => amounts.push("1 file".to_owned()),
            files => amounts.push(format!("{files} files")),
        }
        if amounts.is_empty() {
            doing.to_owned()
        } else {
            format!("{doing}: {}", amounts.join(", "))
        }
    }
}

/// The report of finished work, or else what the step returns for now.
pub(crate) type Polled = ControlFlow<Outcome, Report>;

/// The id of a step's first work.
pub(crate) fn work_id(job: &str, step: u32, round: u32) -> String {
    format!("{}-{step}-{round}", job.replace('_', "-"))
}

fn enqueue(step: &Step<'_>, tx: &mut Tx, node: &NodeId, mut order: Order) -> Result<()> {
    order.job.clone_from(&step.reference.job);
    step.tenant.clone_into(&mut order.tenant);
    let payload = serde_json::to_value(&order).map_err(Error::internal)?;
    let request =
        CommandRequest::new(node, WORK_COMMAND, payload, order.key).not_after(COMMAND_TIMEOUT);
    step.cx.ports.commands.get()?.enqueue(step.cx, tx, &request).map(drop)
}

/// Sends work that nobody waits for, if its node is connected. `name` tells it from the step's other work.
pub(crate) fn notify(
    step: &Step<'_>,
    tx: &mut Tx,
    node: &NodeId,
    name: &str,
    work: Work,
) -> Result<()> {
    let found = step.cx.ports.nodes.get()?.find(tx.view(), node.as_str())?;
    if found.is_none_or(|node| !node.can_be_asked()) {
        return Ok(());
    }

    let (kind, key) = step.waker();
    let order = Order {
        id: format!("{}-{name}", work_id(&step.reference.job, step.reference.step, 0)),
        key: format!("{kind}:{key}:{name}"),
        wait_ms: u64::from(WAIT_SECONDS_MAX) * 1000,
        work,
        ..Default::default()
    };
    enqueue(step, tx, node, order)
}

impl Errand {
    pub(crate) fn at_round(round: u32) -> Self {
        Self { round, ..Self::default() }
    }

    pub(crate) fn handled(&self) -> Handled {
        Handled { bytes: self.bytes, files: self.files.unwrap_or(0) }
    }

    fn key(&self, step: &Step<'_>) -> String {
        let (kind, key) = step.waker();
        format!("{kind}:{key}:{}.{}", self.round, self.commands)
    }

    fn send(&mut self, step: &Step<'_>, tx: &mut Tx, node: &NodeId, work: Work) -> Result<()> {
        self.commands += 1;
        let (mut order, reference) = (Order::default(), &step.reference);
        // A cancellation needs a lane of its own.
        let prefix = if work == Work::Cancel { "x" } else { "" };
        order.id = format!("{prefix}{}", work_id(&reference.job, reference.step, self.round));
        order.key = self.key(step);
        (order.wait_ms, order.work) =
            (u64::from(WAIT_SECONDS_MAX.min(self.commands + 1)) * 1000, work);
        order.pool = self.pool;
        enqueue(step, tx, node, order)?;
        self.sent_ms = Some(step.now_ms);
        Ok(())
    }

    fn end(&mut self, polled: Polled) -> Polled {
        *self = Self::at_round(self.round + 1);
        polled
    }

    /// Starts or follows the work. A failure that may pass is tried again up to `retries` times.
    pub(crate) fn poll(
        &mut self,
        step: &mut Step<'_>,
        tx: &mut Tx,
        node: (&NodeId, u32),
        work: Work,
    ) -> Result<Polled> {
        self.poll_with(step, tx, node, |_| Ok(work))
    }

    /// As [`Errand::poll`], for work that is costly to describe. `work` is called only when a command is sent.
    pub(crate) fn poll_with(
        &mut self,
        step: &mut Step<'_>,
        tx: &mut Tx,
        (id, retries): (&NodeId, u32),
        work: impl FnOnce(&View) -> Result<Work>,
    ) -> Result<Polled> {
        let found = step.cx.ports.nodes.get()?.find(tx.view(), id.as_str())?;
        let Some(node) = found.filter(NodeQuestions::is_member) else {
            return Ok(self.end(Polled::Break(Outcome::Failed("its node was removed".to_owned()))));
        };

        let failed =
            |why: &str| Polled::Break(Outcome::Failed(format!("node {}: {why}", node.name)));
        if step.cancelling || step.cx.ports.nodes.get()?.is_given_up(tx.view(), &node)? {
            self.send(step, tx, id, Work::Cancel)?;
            return Ok(self.end(if step.cancelling {
                Polled::Break(Outcome::Cancelled)
            } else {
                failed("it is lost")
            }));
        }

        step.poll_within(POLL_MS);
        if let Some(sent_ms) = self.sent_ms {
            let command = step.cx.ports.commands.get()?.by_key(tx.view(), id, &self.key(step))?;
            let (state, result) = match command {
                Some(command) if command.state.is_finished() => {
                    (command.state, command.result.unwrap_or_default())
                }
                // A node keeps only so many finished commands.
                None if step.now_ms > sent_ms + POLL_MS => {
                    (CommandState::Expired, Default::default())
                }
                _ => return Ok(Polled::Break(Outcome::Waiting)),
            };

            self.sent_ms = None;
            if state == CommandState::Succeeded {
                let report: Report = from_value(&result.data).map_err(Error::internal)?;
                if report.is_done {
                    return Ok(self.end(Polled::Continue(report)));
                }
                (self.bytes, self.files) = (report.bytes, report.files);
            } else if self.failures < retries
                && (state != CommandState::Failed || PASSING.contains(&&*result.code))
            {
                self.failures += 1;
                self.retry_at_ms = step.now_ms + RETRY_MS;
            } else if state == CommandState::Failed {
                let polled = self.end(failed(&result.message));
                self.failure_code = result.code;
                return Ok(polled);
            } else {
                self.send(step, tx, id, Work::Cancel)?;
                return Ok(self.end(failed("its agent does not respond")));
            }
        }

        if step.is_due(self.retry_at_ms) {
            let work = work(tx.view())?;
            self.send(step, tx, id, work)?;
        }
        Ok(Polled::Break(Outcome::Waiting))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_the_files_as_well_as_the_bytes() {
        let text = |bytes, files| Handled { bytes, files }.describe("copying", 2048);
        assert_eq!(text(0, 0), "copying");
        assert_eq!(text(0, 1), "copying: 1 file");
        assert_eq!(text(1024, 50), "copying: 1 KiB of 2 KiB, 50 files");
        assert_eq!(text(3072, 0), "copying: 3 KiB");
    }
}
