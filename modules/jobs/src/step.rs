//! What the executor of a step implements, and what it is given.

use palisade_contract::{Context, Error, Result, Warning, warning::NOT_HONOURED_OUTPUT};
use palisade_scheduler::dag::{self, Outcome};
use palisade_state::{Fence, Tx, json::from_value};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    JobRecord, JobRequest, Jobs, StepRef, process::Avoided, records::StepRow, runner::WAKE_KIND,
};

const MESSAGE_BYTES_MAX: usize = 600;
const MESSAGE_END_BYTES: usize = 100;

/// Runs one kind of step. A function with the signature of [`StepKind::poll`] is one.
pub trait StepKind: Send + Sync {
    /// Called when the step starts, whenever it is woken, and sometimes without a reason. It acts only by writing to
    /// `tx`, which may be built several times and is committed with the step's progress. Before it returns
    /// [`Outcome::Waiting`] it arranges to be woken.
    ///
    /// # Errors
    /// An error undoes this poll's writes and fails the step. [`Outcome::Failed`] keeps them.
    fn poll(&self, step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome>;
}

impl<F: Fn(&mut Step<'_>, &mut Tx) -> Result<Outcome> + Send + Sync> StepKind for F {
    fn poll(&self, step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
        self(step, tx)
    }
}

/// One poll of a running step.
pub struct Step<'a> {
    /// The ports.
    pub cx: &'a Context,
    /// The job queue.
    pub jobs: &'a Jobs,
    /// Names this step, for [`Jobs::wake`].
    pub reference: StepRef,
    /// The step as it was submitted: its id, target and input.
    pub spec: &'a dag::Step,
    /// [`JobRequest::data`].
    pub data: &'a Value,
    /// The job's tenant.
    pub tenant: &'a str,
    /// The principal that submitted the job; empty for a reconciler.
    pub created_by: &'a str,
    /// The job is cancelled. An interruptible step cleans up and returns [`Outcome::Cancelled`]; others continue.
    pub cancelling: bool,
    /// For a cleanup step, how the job stands so far: failed, cancelled or done.
    pub result: Option<crate::JobState>,
    /// Logical milliseconds.
    pub now_ms: u64,
    pub(crate) fence: Fence,
    pub(crate) row: &'a mut StepRow,
    pub(crate) is_waiting: bool,
    /// An earlier step waits for the slot that this sweep holds.
    pub(crate) must_yield_slot: bool,
    /// How many runners this poll has asked for.
    pub(crate) runners_started: u32,
    /// The nodes that the processes which this poll starts keep off.
    pub(crate) avoided: Avoided,
    /// The first failure of a copy in this poll.
    pub(crate) failure: Option<String>,
}

/// Leaves out the middle of a long message. Its end has the error code, from which the CLI takes its exit code.
pub(crate) fn shortened(text: &str) -> String {
    shortened_to(text, MESSAGE_BYTES_MAX)
}

pub(crate) fn shortened_to(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let start = &text[..text.floor_char_boundary(bytes_max - MESSAGE_END_BYTES)];
    let end = &text[text.ceil_char_boundary(text.len() - MESSAGE_END_BYTES)..];
    format!("{start}…{end}")
}

/// The message of a step that has failed with an error.
pub(crate) fn failure_of(error: &Error) -> String {
    let cause = error.source.as_ref().map(|cause| format!("internal error: {cause}"));
    cause.unwrap_or_else(|| error.detail.clone())
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a value cannot be read or written")]
impl Step<'_> {
    /// The step's input.
    pub fn input<T: DeserializeOwned>(&self) -> Result<T> {
        from_value(&self.spec.input).map_err(Error::internal)
    }

    /// What an earlier poll stored with [`Step::remember`].
    pub fn memo<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        from_value(&self.row.memo).map_err(Error::internal)
    }

    /// Stores a value for later polls.
    pub fn remember(&mut self, memo: &impl Serialize) -> Result<()> {
        self.row.memo = serde_json::to_value(memo).map_err(Error::internal)?;
        Ok(())
    }

    /// Ends a step whose writes the next step reads from the view, where they appear only after this transaction. It uses
    /// the memo. Begin each poll with [`Step::after_commit`].
    pub fn await_commit(&mut self, tx: &mut Tx) -> Result<Outcome> {
        self.remember(&tx.view().applied().index)?;
        self.jobs.wake(tx, &self.reference)?;
        Ok(Outcome::Waiting)
    }

    /// What to return if an earlier poll called [`Step::await_commit`]. That poll may be part of this transaction.
    pub fn after_commit(&self, tx: &Tx) -> Result<Option<Outcome>> {
        let index = tx.view().applied().index;
        let outcome = |read: u64| if read < index { Outcome::Done } else { Outcome::Waiting };
        Ok(self.memo::<u64>()?.map(outcome))
    }

    /// Sets the line that tells users what the step is doing, or what it did.
    pub fn say(&mut self, message: impl AsRef<str>) {
        self.row.message = shortened(message.as_ref());
    }

    /// Shows the step as waiting for a node until its next poll, and leaves that time out of its duration.
    pub fn show_waiting(&mut self) {
        self.is_waiting = true;
    }

    /// Sets a result that the API shows with the step.
    pub fn output(&mut self, name: &str, value: impl Into<Value>) {
        self.row.output.insert(name.to_owned(), value.into());
    }

    /// Sets the warning that the API shows with the step.
    pub fn warn(&mut self, kind: Warning, text: impl Into<String>) {
        self.output("warning", text.into());
        if kind == Warning::NotHonoured {
            self.output(NOT_HONOURED_OUTPUT, true);
        }
    }

    /// Whether a time has come, in logical milliseconds. If not, the step is polled again then. Each poll sets its
    /// timers again.
    pub fn is_due(&mut self, at_ms: u64) -> bool {
        self.wake_at(at_ms);
        at_ms <= self.now_ms
    }

    /// Polls the step again at a time in logical milliseconds, unless that has passed.
    pub(crate) fn wake_at(&mut self, at_ms: u64) {
        if at_ms > self.now_ms {
            self.row.timer_ms = Some(self.row.timer_ms.map_or(at_ms, |other| other.min(at_ms)));
        }
    }

    /// Polls the step again after at most so many milliseconds.
    pub fn poll_within(&mut self, ms: u64) {
        self.wake_at(self.now_ms.saturating_add(ms.max(1)));
    }

    /// A reconciler and key that wake this step. For a command to an agent, use the key `<reconciler>:<key>:<any>`.
    #[must_use]
    pub fn waker(&self) -> (String, String) {
        (WAKE_KIND.to_owned(), self.reference.to_string())
    }

    /// Submits a child job in the same tenant. This step is woken when the child ends.
    pub fn fan_out(&self, tx: &mut Tx, mut child: JobRequest) -> Result<JobRecord> {
        child.parent = Some(self.reference.clone());
        self.tenant.clone_into(&mut child.tenant);
        self.created_by.clone_into(&mut child.created_by);
        self.jobs.submit(self.cx, tx, child)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_message_keeps_its_error_code() {
        let message = shortened(&format!("not in {} (COMMAND_NOT_FOUND)", "/é".repeat(500)));
        assert!(message.starts_with("not in /é") && message.ends_with("(COMMAND_NOT_FOUND)"));
        assert!(message.len() <= MESSAGE_BYTES_MAX + "…".len());
    }
}
