//! Holds destructive calls for approval. A call is destructive by its method, or by the effects that it records.
//!
//! # Invariants
//! - `QUO-6` A destructive call does not run if the tenant whose resources it changes requires approval. Its writes are
//!   undone, and the pending approval is written and returned instead.

use palisade_contract::{
    Error, MethodContext, Resource, Result,
    approvals::{Asked, whose},
    effects::may_need_approval,
};
use palisade_state::Tx;
use serde_json::{Value, json};

use super::Route;

/// The only field of a stored response that marks the call as held. No method returns this field.
const HELD: &str = "$held";

/// Why a trial run of a call is undone.
enum Ended {
    Refused(Error),
    /// The call needs approval in this tenant.
    Held(String),
}

/// Runs a call or holds it for approval. An invalid call still fails, and a dry run reports what would happen after
/// approval.
pub(super) fn make_or_hold(
    cx: &MethodContext,
    tx: &mut Tx,
    (route, input, about): (&Route, &Value, &Resource),
    run: &(dyn Fn(&MethodContext, &mut Tx, Value) -> Result<Value> + Send + Sync),
) -> Result<Value> {
    let method = &route.method;
    let Some(approvals) = cx.context.ports.approvals.filled().filter(|_| !cx.dry_run) else {
        return run(cx, tx, input.clone());
    };
    let tried = tx.attempt(|tx| {
        let made = run(cx, tx, input.clone()).map_err(Ended::Refused)?;
        if !may_need_approval(method, tx) {
            return Ok(made);
        }
        let tenant = whose(tx, about);
        let asked = Asked { method, input, tenant: &tenant };
        match approvals.asks(cx, tx, asked) {
            Ok(false) => Ok(made),
            Ok(true) => Err(Ended::Held(tenant)),
            Err(error) => Err(Ended::Refused(error)),
        }
    });
    match tried {
        Ok(made) => Ok(made),
        Err(Ended::Refused(error)) => Err(error),
        Err(Ended::Held(tenant)) => {
            let asked = Asked { method, input, tenant: &tenant };
            Ok(json!({ HELD: approvals.hold(cx, tx, asked)? }))
        }
    }
}

/// Whether a stored response belongs to a held call.
pub(super) fn is_held(kept: &Value) -> bool {
    kept.as_object().is_some_and(|fields| fields.len() == 1 && fields.contains_key(HELD))
}

/// Unwraps a stored response, and returns whether the call was held.
pub(super) fn answer(mut kept: Value) -> (Value, bool) {
    if is_held(&kept)
        && let Some(held) = kept.get_mut(HELD)
    {
        return (held.take(), true);
    }
    (kept, false)
}
