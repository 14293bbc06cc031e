//! The step that takes the nodes of one wave through an [`Action`].

use palisade_contract::{Code, Error, NodeId, Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_jobs::{Outcome, Step, StepKind};
use palisade_state::{Tx, json::from_value};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{
    Action, NodeResult, NodeResultStatus, Turn,
    records::{self, MEMBERS, OPERATIONS, OperationRow, RESULTS},
};

/// How often a wave checks what does not wake it, such as a node's boot id.
const POLL_MS: u64 = 1000;
/// One poll advances at most so many nodes, and starts at most so many.
const BATCH_MAX: u32 = 100;
/// One poll stores about so many bytes of results.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Above this size of an operation's distinct results, the output of further ones is dropped.
const RESULT_BYTES_MAX: usize = 8 << 20;

/// The kind of step for an action: `jobs.register(A::KIND, Wave(action))`.
#[derive(Debug)]
pub struct Wave<A>(pub A);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memo<S> {
    /// The nodes that have started and not ended.
    active: Vec<(NodeId, S)>,
    /// The revision that the last poll read.
    polled: Option<u64>,
    /// Logical milliseconds at which the pause before the wave ends.
    begin_ms: u64,
}

impl<A: Action> StepKind for Wave<A> {
    fn poll(&self, step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
        let (wave, job) = (step.input::<usize>()?, step.reference.job.clone());
        let missing = || Error::internal(format!("job {job} has no wave {wave}"));
        let before = tx.get(&OPERATIONS, &job)?.ok_or_else(missing)?;
        let end = *before.wave_ends.get(wave).ok_or_else(missing)?;
        let mut memo = step.memo::<Memo<A::State>>()?.unwrap_or_else(|| {
            let pause_ms = if wave == 0 { 0 } else { before.pause_ms };
            Memo { active: Vec::new(), polled: None, begin_ms: step.now_ms + pause_ms }
        });
        if !step.cancelling && !step.is_due(memo.begin_ms) {
            step.say(format!("pausing for {} s", before.pause_ms / 1000));
            step.remember(&memo)?;
            return Ok(Outcome::Waiting);
        }
        step.poll_within(POLL_MS);
        // Actions read from the view, which does not show what an earlier poll in this transaction wrote.
        let revision = Some(tx.view().applied().index);
        if std::mem::replace(&mut memo.polled, revision) == revision {
            return Ok(Outcome::Waiting);
        }
        let params = from_value::<A::Params>(step.data).map_err(Error::internal)?;
        let mut pass = Pass { action: &self.0, step, params, row: before.clone() };
        let has_more =
            pass.advance_active(tx, &mut memo.active)? || pass.start(tx, &mut memo.active, end)?;
        let row = pass.row;
        if has_more {
            step.jobs.wake(tx, &step.reference)?;
        }
        if row != before {
            tx.put(&OPERATIONS, &job, &row)?;
        }

        let mut message =
            format!("{} of {} succeeded, {} failed", row.succeeded, row.total(), row.failed);
        if let Some((id, state)) = memo.active.first()
            && let Some(node) = step.cx.ports.nodes.get()?.find(tx.view(), id.as_str())?
            && let Some(activity) =
                self.0.activity(&Turn { step, node: &node }, tx.view(), state)?
        {
            message = format!("{message}; {} {activity}", node.name);
        }
        step.say(message);
        step.remember(&memo)?;
        Ok(if memo.active.is_empty() {
            outcome(&row, end, step.cancelling)
        } else {
            Outcome::Waiting
        })
    }
}

/// The outcome of a wave in which no node is active.
fn outcome(row: &OperationRow, end: u32, is_cancelling: bool) -> Outcome {
    if row.is_halted() {
        Outcome::Failed(format!(
            "halted: {} of {} nodes failed, above the limit of {}; {} not started",
            row.failed,
            row.total(),
            row.max_failures,
            row.total() - row.started
        ))
    } else if row.started >= end && row.skipped == 0 {
        Outcome::Done
    } else if is_cancelling {
        Outcome::Cancelled
    } else {
        Outcome::Waiting
    }
}

/// One poll of a wave.
struct Pass<'a, A: Action> {
    action: &'a A,
    step: &'a Step<'a>,
    params: A::Params,
    row: OperationRow,
}

impl<A: Action> Pass<'_, A> {
    /// Returns whether some were left for the next poll.
    fn advance_active(
        &mut self,
        tx: &mut Tx,
        active: &mut Vec<(NodeId, A::State)>,
    ) -> Result<bool> {
        let bytes_max = self.row.result_bytes + BATCH_BYTES_MAX;
        let (mut changed, mut has_more) = (0, false);
        for (id, mut state) in std::mem::take(active) {
            has_more = changed == BATCH_MAX || self.row.result_bytes > bytes_max;
            let before = state.clone();
            let has_ended = !has_more && self.advance(tx, &id, &mut state)?;
            changed += u32::from(has_ended || state != before);
            if !has_ended {
                active.push((id, state));
            }
        }
        Ok(has_more)
    }

    /// `FLEET-1`.
    fn may_start(&self, active: usize, end: u32) -> bool {
        self.row.started < end
            && active < self.row.parallel as usize
            && !self.row.is_halted()
            && !self.step.cancelling
    }

    /// Returns whether more could start.
    fn start(
        &mut self,
        tx: &mut Tx,
        active: &mut Vec<(NodeId, A::State)>,
        end: u32,
    ) -> Result<bool> {
        if !self.may_start(active.len(), end) {
            return Ok(false);
        }
        let (from, job) = (self.row.started, &self.step.reference.job);
        for id in records::nodes(tx.view(), job, from, end.min(from + BATCH_MAX))? {
            self.row.started += 1;
            let mut state = A::State::default();
            if !self.advance(tx, &id, &mut state)? {
                active.push((id, state));
            }
            if !self.may_start(active.len(), end) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Polls one node. Returns whether it has ended.
    fn advance(&mut self, tx: &mut Tx, id: &NodeId, state: &mut A::State) -> Result<bool> {
        let node = self.step.cx.ports.nodes.get()?.find(tx.view(), id.as_str())?;
        let Some(result) = self.result(tx, node.as_ref(), state)? else { return Ok(false) };
        self.action.finish(self.step.cx, tx, id, state)?;
        *match result.status {
            NodeResultStatus::Succeeded => &mut self.row.succeeded,
            NodeResultStatus::Failed => &mut self.row.failed,
            NodeResultStatus::Skipped => &mut self.row.skipped,
        } += 1;
        let key = self.store(tx, result)?;
        let name = node.map_or_else(|| id.key(), |node| node.name);
        tx.put(&MEMBERS, &format!("{key}/{id}"), &name)?;
        Ok(true)
    }

    fn result(
        &self,
        tx: &mut Tx,
        node: Option<&Node>,
        state: &mut A::State,
    ) -> Result<Option<NodeResult>> {
        let Some(node) = node.filter(|node| node.is_member()) else {
            return Ok(Some(NodeResult::failed("NODE_REMOVED", "the node was removed")));
        };
        let is_absent = !node.has_known_agent()
            || self.step.cx.ports.nodes.get()?.is_given_up(tx.view(), node)?;
        if is_absent && *state == A::State::default() {
            return Ok(Some(NodeResult::unreachable()));
        }
        match self.action.poll(&Turn { step: self.step, node }, tx, &self.params, state) {
            Err(error) if error.code != Code::Internal => {
                Ok(Some(NodeResult::failed(error.code.as_str(), error.detail)))
            }
            other => other,
        }
    }

    /// Stores a result unless an equal one is there, and returns its key.
    fn store(&mut self, tx: &mut Tx, mut result: NodeResult) -> Result<String> {
        let bytes = serde_json::to_vec(&result).map_err(Error::internal)?;
        let key =
            format!("{}/{:.32}", self.step.reference.job, hex::encode(Sha256::digest(&bytes)));
        if tx.get(&RESULTS, &key)?.is_some() {
            return Ok(key);
        }
        let has_output = !result.stdout.is_empty() || !result.stderr.is_empty();
        if has_output && self.row.result_bytes > RESULT_BYTES_MAX {
            (result.stdout, result.stderr, result.truncated) = (String::new(), String::new(), true);
            result.message.push_str("; the operation has too much output, so this was dropped");
            return self.store(tx, result);
        }
        self.row.result_bytes += bytes.len();
        tx.put(&RESULTS, &key, &result)?;
        Ok(key)
    }
}
