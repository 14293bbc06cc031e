//! The step that waits for an approval.

use palisade_approvals::{
    State,
    gates::{Gate, Gates},
};
use palisade_contract::{Context, Error, Result, approvals::Scoped};
use palisade_scheduler::dag::{self, Outcome, StepSpec};
use palisade_state::{Tx, json::from_value};
use serde::Deserialize;
use serde_json::json;

use crate::Step;

pub(crate) const KIND: &str = "job.approve";
/// The output that holds the ID of the approval.
pub(crate) const OUTPUT: &str = "approval";

#[derive(Deserialize)]
struct Input {
    scope: Scoped,
    reason: String,
    least: u32,
}

/// A step that waits until the approval policy for `scope` is met, and at least `least` operators have approved.
#[must_use]
pub fn approval_step(id: &str, scope: &Scoped, reason: &str, least: u32) -> StepSpec {
    StepSpec::new(id, KIND).input(json!({ "scope": scope, "reason": reason, "least": least }))
}

/// Refuses a job whose approval could never be released.
pub(crate) fn check(
    cx: &Context,
    tx: &mut Tx,
    (tenant, created_by): (&str, &str),
    steps: &[dag::Step],
) -> Result<()> {
    for step in steps.iter().filter(|step| step.kind == KIND) {
        let Input { scope, reason, least } = from_value(&step.input).map_err(Error::internal)?;
        let gate = Gate { tenant, created_by, scope, reason, least, wake: Default::default() };
        cx.service::<Gates>()?.check(cx, tx, &gate)?;
    }
    Ok(())
}

pub(crate) fn run(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let gates = step.cx.service::<Gates>()?;
    let id = match step.memo::<String>()? {
        Some(id) => id,
        None => {
            let Input { scope, reason, least } = step.input()?;
            let gate = Gate {
                tenant: step.tenant,
                created_by: step.created_by,
                scope,
                reason: format!("job {}: {reason}", step.reference.job),
                least,
                wake: step.waker(),
            };
            let id = gates.open(step.cx, tx, gate)?;
            step.remember(&id)?;
            step.output(OUTPUT, id.as_str());
            id
        }
    };
    if step.cancelling {
        let why = format!("job {} was cancelled", step.reference.job);
        gates.withdraw(step.cx, tx, &id, &why)?;
        step.say("the job was cancelled");
        return Ok(Outcome::Cancelled);
    }
    match gates.state(tx, &id)? {
        (State::Held, _) => {
            step.say(format!("waiting for `palisade approval approve {id}`"));
            Ok(Outcome::Waiting)
        }
        (State::Released, why) => {
            step.say(if why.is_empty() { "approved" } else { &why });
            Ok(Outcome::Done)
        }
        (state, why) => {
            let colon = if why.is_empty() { "" } else { ": " };
            Ok(Outcome::Failed(format!("approval {id} is {}{colon}{why}", state.word())))
        }
    }
}
