//! Proposes a write under an idempotency key until its outcome is known.
//!
//! # Invariants
//! - `L2` (this module's part) One key is applied at most once, however often the proposal is repeated here, by the
//!   caller, or through another replica.

use std::time::Duration;

use palisade_backoff::doubled;
use palisade_contract::{Context, Error, Result};
use palisade_state::{
    StoreError, Tx, Txn, Verdict, View,
    command::{Idempotency, PointCheck},
    commit::{self, CommitError, Committed},
    port::{jittered, timeout},
};

/// The time budget of a write: the initial read, the commit and any retries. It excludes the time that the caller takes
/// to send its request. With [`GRACE`] and the response, it stays within the documented five seconds.
pub(crate) const WRITE_BUDGET: Duration = Duration::from_millis(WRITE_BUDGET_MS);
pub(crate) const WRITE_BUDGET_MS: u64 = 4_750;

/// How long to wait past the deadline for the store to report that there is no quorum.
const GRACE: Duration = Duration::from_millis(100);

const RETRY_FIRST: Duration = Duration::from_millis(20);

/// A write under a key.
pub(crate) struct Once {
    /// The key.
    pub(crate) key: Idempotency,
    /// Whether an earlier call may have used the key. If so, a rejection must be checked against that call's stored
    /// response.
    pub(crate) may_be_known: bool,
}

/// Builds and proposes until `deadline`. If an earlier proposal with the key was applied, returns its response.
pub(crate) async fn commit_once(
    cx: &Context,
    first: View,
    once: Once,
    deadline: Duration,
    mut build: impl FnMut(&mut Tx) -> Result<()> + Send,
) -> Result<Committed, CommitError<Error>> {
    let Once { key, mut may_be_known } = once;
    let mut view = first;
    let mut was_unknown = false;
    let mut backoff = RETRY_FIRST;
    loop {
        let left = deadline.saturating_sub(cx.rt.now());
        let attempt = commit::run_by(&*cx.store, &*cx.rt, view, deadline, |tx| {
            build(tx)?;
            cx.check_tables(tx)?;
            tx.idempotent(key.clone());
            Ok(())
        });
        let ended = timeout(&*cx.rt, left + GRACE, std::pin::pin!(attempt)).await;
        match ended.unwrap_or(Err(CommitError::Store(StoreError::Unknown))) {
            Err(CommitError::Store(StoreError::Unknown)) => {
                (was_unknown, may_be_known) = (true, true);
                if cx.rt.now() + backoff >= deadline {
                    return Err(CommitError::Store(StoreError::Unknown));
                }
                cx.rt.sleep(jittered(&*cx.rt, backoff)).await;
                backoff = doubled(backoff, Duration::MAX);
                view = cx.store.view();
            }
            // The first proposal may still be applied.
            Err(CommitError::Store(_)) if was_unknown => {
                return Err(CommitError::Store(StoreError::Unknown));
            }
            Err(CommitError::Refused(refused)) if may_be_known => {
                return Box::pin(known_or(cx, key, refused, deadline)).await;
            }
            ended => return ended,
        }
    }
}

/// The response stored under the key, or else the rejection.
async fn known_or(
    cx: &Context,
    key: Idempotency,
    refused: Error,
    deadline: Duration,
) -> Result<Committed, CommitError<Error>> {
    match known(cx, key, deadline).await? {
        Some(committed) => Ok(committed),
        None => Err(CommitError::Refused(refused)),
    }
}

/// The response stored under the key. The probe has a check that always fails, so the state machine either finds the
/// key, which it checks first, or changes nothing.
pub(crate) async fn known(
    cx: &Context,
    key: Idempotency,
    deadline: Duration,
) -> Result<Option<Committed>, CommitError<Error>> {
    let never = PointCheck {
        table: "palisade.probe".to_owned(),
        key: vec![],
        version: u64::MAX,
        created_rev: u64::MAX,
    };
    let probe = Txn { idempotency: Some(key), points: vec![never], ..Txn::default() };
    let mut backoff = RETRY_FIRST;
    let outcome = loop {
        let left = deadline.saturating_sub(cx.rt.now());
        let asked = cx.store.propose_within(probe.clone().into(), left);
        let asked = timeout(&*cx.rt, left + GRACE, asked).await;
        match asked.unwrap_or(Err(StoreError::Unknown)) {
            Err(StoreError::Unknown) if cx.rt.now() + backoff < deadline => {
                cx.rt.sleep(jittered(&*cx.rt, backoff)).await;
                backoff = doubled(backoff, Duration::MAX);
            }
            ended => break ended?,
        }
    };
    match outcome.verdict {
        Some(Verdict::Replayed(response)) => {
            Ok(Some(Committed { revision: outcome.revision, response, replayed: true }))
        }
        Some(Verdict::IdempotencyMismatch(_)) => Err(CommitError::IdempotencyMismatch),
        _ => Ok(None),
    }
}
