//! The one check for harmful changes.
//!
//! A module derives harms from the rows that a transaction has changed, so it need not know who changed them. The check
//! runs after each method, each step of a job and each transaction of a reconciler. Agents' reports are facts, and are
//! not checked.
//!
//! # Invariants
//! - `HARM-1` No method, job or reconciler deletes data or opens a route without consent. Any other harm needs consent
//!   too, except the end of a fail-over and what an automatic change leaves behind. Those are reported.

mod consent;
mod harm;
mod methods;
pub mod stored;

use std::sync::{Mutex, PoisonError};

use palisade_state::{Changes, Tx, json::from_value, planted};
use serde_json::{Value, json};

use self::consent::Decision;
pub use self::{
    consent::Consent,
    harm::{Harm, HarmKind, ReportedHarm},
};
use crate::{Context, Error, Result};

/// The HTTP header with the kinds of harm that a caller allows, separated by commas.
pub const ALLOW_HEADER: &str = "Palisade-Allow";
/// The field of a response that lists its [`ReportedHarm`]s. It is absent if there are none.
pub const RESPONSE_FIELD: &str = "harms";

const REPORTED_MAX: usize = 50;
const REFUSALS_NAMED_MAX: usize = 5;

/// Finds the harms of some changes. It reads through the transaction, so that two changes which are harmful only
/// together conflict, and it writes nothing.
pub type FindHarms = fn(&Context, &mut Tx, &Changes) -> Result<Vec<Harm>>;

/// A module's check of one table. See [`Module::harms`](crate::Module::harms).
#[derive(Clone, Copy, Debug)]
pub struct HarmCheck {
    table: &'static str,
    find: FindHarms,
}

impl HarmCheck {
    /// Calls `find` whenever rows of the table with this name have changed.
    #[must_use]
    pub fn new(table: &'static str, find: FindHarms) -> Self {
        Self { table, find }
    }
}

/// The harms that a refused call would have done.
#[derive(Debug)]
pub struct Refusal {
    /// Up to 50 of them.
    pub harms: Vec<ReportedHarm>,
}

/// The consent of one call, step or run, and the harms that have passed under it.
pub(crate) struct Review {
    pub consent: Consent,
    /// See [`is_real_call`].
    pub is_real_call: bool,
    passed: Mutex<Vec<ReportedHarm>>,
}

impl Review {
    pub(crate) fn new(consent: Consent) -> Self {
        Self { consent, is_real_call: false, passed: Mutex::default() }
    }

    fn note(&self, harm: ReportedHarm) {
        let mut passed = self.passed.lock().unwrap_or_else(PoisonError::into_inner);
        let is_known =
            passed.iter().any(|known| known.kind == harm.kind && known.subject == harm.subject);
        if !is_known && passed.len() < REPORTED_MAX {
            passed.push(harm);
        }
    }
}

/// Checks what a transaction has changed since its last check, and records the harms' effects for approvers. Call it
/// yourself only for a rehearsal, or to handle a refusal.
///
/// # Errors
/// A harm is not covered by the context's [`Consent`], or a record cannot be read.
pub fn check(cx: &Context, tx: &mut Tx) -> Result<()> {
    if cx.review().is_none() {
        return Ok(());
    }
    let harms = find(cx, tx)?;
    admit(cx, tx, harms)
}

/// As [`check`], for harms that a method has found in its input, because no changed row shows them.
///
/// # Errors
/// As [`check`].
pub fn admit(cx: &Context, tx: &mut Tx, harms: Vec<Harm>) -> Result<()> {
    let Some(review) = cx.review() else { return Ok(()) };
    if harms.is_empty() || planted::named("harm-not-checked") {
        return Ok(());
    }

    let mut refused = Vec::new();
    for harm in harms {
        let decision = review.consent.decide(&harm);
        if decision == Decision::Refuse {
            refused.push(harm);
            continue;
        }
        for effect in &harm.effects {
            effect.record(tx);
        }
        review.note(harm.reported(decision == Decision::Allow));
    }
    refuse(&refused)
}

/// Reports the harms of a change that no transaction has made, such as one of the replicas. It refuses nothing.
pub fn report(cx: &Context, harms: Vec<Harm>) {
    let Some(review) = cx.review() else { return };
    for harm in harms {
        let is_allowed = review.consent.decide(&harm) == Decision::Allow;
        review.note(harm.reported(is_allowed));
    }
}

/// Whether the changes under review are those of a method, and not of its dry run, a job or a reconciler.
#[must_use]
pub fn is_real_call(cx: &Context) -> bool {
    cx.review().is_some_and(|review| review.is_real_call)
}

/// Exempts what a transaction has changed so far, because it carries out a change that was allowed earlier. An example
/// is the deletion of a tenant's volumes after the tenant was removed by force.
pub fn already_allowed(tx: &mut Tx) {
    tx.take_changes(&|_| false);
}

fn find(cx: &Context, tx: &mut Tx) -> Result<Vec<Harm>> {
    let checks = cx.harm_checks();
    let changes = tx.take_changes(&|table| checks.iter().any(|check| check.table == table));

    let mut harms = Vec::new();
    for check in checks {
        if changes.has_table(check.table) {
            harms.extend((check.find)(cx, tx, &changes)?);
        }
    }
    Ok(harms)
}

/// Fails if there are any harms.
fn refuse(harms: &[Harm]) -> Result<()> {
    let Some(first) = harms.first() else { return Ok(()) };

    let named = harms.iter().take(REFUSALS_NAMED_MAX).map(|harm| harm.message.as_str());
    let mut detail = Vec::from_iter(named).join("; ");
    if harms.len() > REFUSALS_NAMED_MAX {
        detail.push_str(&format!("; and {} more", harms.len() - REFUSALS_NAMED_MAX));
    }

    let kinds = HarmKind::ALL.iter().filter(|kind| harms.iter().any(|harm| harm.kind == **kind));
    let kinds = Vec::from_iter(kinds.map(|kind| kind.name())).join(",");
    let mut hint = format!("to do it anyway, add --allow {kinds}");
    if !first.hint.is_empty() {
        hint = format!("{}; {hint}", first.hint);
    }

    let mut error = Error::new(first.code, detail).hint(hint);
    error.retryable = false;
    let reported = harms.iter().take(REPORTED_MAX).map(|harm| harm.clone().reported(false));
    error.refusal = Some(Box::new(Refusal { harms: reported.collect() }));
    Err(error)
}

/// Adds the harms that have passed in a call to its response.
pub(crate) fn add_to_response(cx: &Context, response: &mut Value) {
    let Some((review, fields)) = cx.review().zip(response.as_object_mut()) else { return };
    let passed = review.passed.lock().unwrap_or_else(PoisonError::into_inner);
    if !passed.is_empty() {
        fields.insert(RESPONSE_FIELD.to_owned(), json!(*passed));
    }
}

/// Reports the harms in the response of a nested call as those of the call that has made it.
///
/// # Errors
/// The response has a malformed list of harms.
pub fn adopt(cx: &Context, response: &Value) -> Result<()> {
    let Some((review, listed)) = cx.review().zip(response.get(RESPONSE_FIELD)) else {
        return Ok(());
    };
    for harm in from_value::<Vec<ReportedHarm>>(listed).map_err(Error::internal)? {
        review.note(harm);
    }
    Ok(())
}
