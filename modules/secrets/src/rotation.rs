//! Key rotation: create a key, wait until every voter has it, then re-encrypt all secrets.
//!
//! # Invariants
//! - `SEC-7` Nothing is encrypted with a key until every voter has reported storing it.
//! - `SEC-8` A key is dropped only by a transaction that has read that no secret uses it. Every
//!   transaction that encrypts reads the current key, so one of two racing transactions is retried.
//! - `SEC-9` A rotation resumes after an interruption at any point. Its progress is in the
//!   replicated state, each step re-encrypts a small batch, and a secret that is set concurrently
//!   keeps its new value.

use std::{collections::BTreeSet, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Context, Error, Method, MethodContext, Nothing, Open, ReconcileContext, Reconciler,
    Resource, Result, Run, ShardBy, Watched, time::rfc3339,
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    api,
    port::keys,
    records::{
        HOLDERS, KeyRow, KeyState, RING, RING_KEY, RingRow, SECRETS, SecretRow, sealed_with,
    },
};

/// The work queue kind.
pub(crate) const KEYS_KIND: &str = "secrets.keys";
/// The fallback interval for checking who has a key. A replica that gets it wakes the reconciler.
const RECHECK: Duration = Duration::from_secs(10);
/// How long until a new key that no member has is assumed lost with the replica that created it.
const ORPHANED_MS: u64 = 300_000;
/// The maximum number of secrets that one transaction re-encrypts.
const STEP_MAX: usize = 20;
/// The maximum total size of a batch. Its first secret may exceed this.
const STEP_BYTES_MAX: usize = 256 * 1024;
/// The maximum number of steps in one reconciler run.
const STEPS_MAX: usize = 50;

/// Metadata of a key that encrypts secrets. The key material is never returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecretKeyRecord {
    /// The key ID, which names its file: `pki/secrets-<id>.key`.
    pub id: String,
    /// The version number, starting at 1.
    pub version: u64,
    /// The current state.
    pub state: Open<KeyState>,
    /// Number of secrets encrypted with the key.
    pub secrets: u64,
    /// The replicas that have the key.
    pub held_by: Vec<u64>,
    /// The voters that do not have the key.
    pub lacking: Vec<u64>,
    /// The caller who requested the key.
    pub by: String,
    /// Creation time.
    pub made_at: String,
}

/// The response to starting a key rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SecretKeyRotation")]
pub struct RotationRecord {
    /// The version that the next key will have.
    pub version: u64,
    /// A description of what happens next.
    pub note: String,
}

pub(crate) fn methods() -> Vec<Method> {
    let on = |_: &serde_json::Value| Resource::cluster("secret-key", "");
    vec![
        api::LIST_KEYS
            .query_list("compute:secret-keys:read", list)
            .summary(
                "List the keys that encrypt secrets, and which replicas have them. Key material \
                 is not returned.",
            )
            .watched(Watched::Records)
            .on(on),
        api::ROTATE_KEY
            .mutation("compute:secret-keys:rotate", rotate)
            .summary(
                "Rotate the encryption key: create a new key, re-encrypt all secrets, and drop \
                 the old key.",
            )
            .on(on),
    ]
}

fn list(cx: &MethodContext, view: &View, _: Nothing) -> Result<Vec<SecretKeyRecord>> {
    let (counts, voters) = (sealed_with(view)?, voters(&cx.context));
    let record = |key: &KeyRow| {
        let held_by = holders(view, &key.id)?;
        let lacks = |voter: &&u64| key.is_needed() && !held_by.contains(voter);
        Ok(SecretKeyRecord {
            id: key.id.clone(),
            version: key.version,
            state: key.state.into(),
            secrets: counts.get(&key.id).copied().unwrap_or(0),
            lacking: voters.iter().filter(lacks).copied().collect(),
            held_by: held_by.into_iter().collect(),
            by: key.by.clone(),
            made_at: rfc3339(key.made_at_ms),
        })
    };
    RingRow::of(view)?.keys.iter().map(record).collect()
}

pub(crate) fn voters(cx: &Context) -> BTreeSet<u64> {
    let members = cx.store.status().members;
    members.into_iter().filter(|member| member.voter).map(|member| member.id.0).collect()
}

/// The replicas that have reported having a key.
pub(crate) fn holders(view: &View, id: &str) -> Result<BTreeSet<u64>> {
    let all = HOLDERS.all(view)?.into_iter();
    let holds = |keys: &[String]| keys.iter().any(|held| held == id);
    Ok(all.filter(|(_, row)| holds(&row.value.keys)).map(|(replica, _)| replica).collect())
}

fn rotate(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<RotationRecord> {
    keys(&cx.context)?;
    let mut ring = tx.get(&RING, &RING_KEY.to_owned())?.unwrap_or_default();
    let is_on_its_way = ring.wanted_by.is_some()
        || ring.in_state(KeyState::Pending).is_some()
        || ring.in_state(KeyState::Retiring).is_some();
    if is_on_its_way {
        let error = Error::new(Code::Conflict, "a key rotation is already in progress");
        let error = error.hint(
            "`palisade secret keys` shows its progress, and `palisade doctor` shows what it is \
             waiting for",
        );
        return Err(Error { retryable: false, ..error });
    }
    let version = ring.next_version();
    ring.wanted_by = Some(cx.principal.name.clone());
    tx.put(&RING, &RING_KEY.to_owned(), &ring)?;
    tx.enqueue(KEYS_KIND, RING_KEY)?;
    Ok(RotationRecord {
        version,
        note: "creating a new key; once every voter has it, all secrets are re-encrypted and the \
             old key is dropped"
            .to_owned(),
    })
}

/// The reconciler that drives key rotation.
pub(crate) struct Rotation;

/// The outcome of one step.
enum Step {
    Progress,
    /// Some voter does not have the new key yet.
    Waiting,
    /// There is nothing to do.
    Done,
}

impl Reconciler for Rotation {
    fn name(&self) -> &'static str {
        KEYS_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let ring = RingRow::of(view)?;
        let is_settled = ring.wanted_by.is_none()
            && ring.in_state(KeyState::Current).is_some()
            && ring.in_state(KeyState::Pending).is_none()
            && ring.in_state(KeyState::Retiring).is_none();
        Ok(if is_settled { vec![] } else { vec![RING_KEY.to_owned()] })
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            if cx.context.ports.secret_keys.filled().is_none() {
                return Ok(Run::Done);
            }
            // Resume where the last step ended. Rescanning from the start would be quadratic.
            let mut after = String::new();
            for _ in 0..STEPS_MAX {
                if cx.cancelled.is_cancelled() {
                    break;
                }
                match step(cx, &mut after).await? {
                    Step::Progress => {}
                    Step::Waiting => return Ok(Run::After(RECHECK)),
                    Step::Done => return Ok(Run::Done),
                }
            }
            Ok(Run::Again)
        })
    }
}

async fn step(cx: &ReconcileContext, after: &mut String) -> Result<Step> {
    let view = cx.view();
    let ring = RingRow::of(&view)?;
    if let Some(pending) = ring.in_state(KeyState::Pending) {
        return promote(cx, &view, pending).await;
    }
    if ring.wanted_by.is_some() || ring.in_state(KeyState::Current).is_none() {
        return make(cx, &ring).await;
    }
    let Some(current) = ring.in_state(KeyState::Current) else { return Ok(Step::Done) };
    match ring.in_state(KeyState::Retiring) {
        Some(retiring) => reseal(cx, &view, (retiring, current), after).await,
        None => Ok(Step::Done),
    }
}

/// Creates a key. If the commit does not record it, only an unreferenced file remains.
async fn make(cx: &ReconcileContext, seen: &RingRow) -> Result<Step> {
    let id = keys(&cx.context)?.make()?;
    cx.context.rt.crash_point("secrets.key-made").await;
    cx.commit(|tx| {
        let mut ring = tx.get(&RING, &RING_KEY.to_owned())?.unwrap_or_default();
        if ring != *seen {
            return Ok(());
        }
        let clock = tx.view().clock();
        ring.keys.push(KeyRow {
            version: ring.next_version(),
            id: id.clone(),
            state: KeyState::Pending,
            by: ring.wanted_by.take().unwrap_or_else(|| "system".to_owned()),
            made_at_ms: clock.wall_ms,
            made_at_logical_ms: clock.now_ms,
        });
        Ok(tx.put(&RING, &RING_KEY.to_owned(), &ring)?)
    })
    .await?;
    Ok(Step::Progress)
}

/// Makes the pending key current once every voter has it (`SEC-7`).
async fn promote(cx: &ReconcileContext, view: &View, pending: &KeyRow) -> Result<Step> {
    let (voters, holders) = (voters(&cx.context), holders(view, &pending.id)?);
    let is_held =
        cx.context.store.status().members.iter().any(|member| holders.contains(&member.id.0));
    if !is_held && view.clock().now_ms.saturating_sub(pending.made_at_logical_ms) >= ORPHANED_MS {
        return give_up(cx, pending).await;
    }
    if voters.is_empty() || !voters.is_subset(&holders) {
        return Ok(Step::Waiting);
    }
    cx.commit(|tx| {
        let mut ring = tx.get(&RING, &RING_KEY.to_owned())?.unwrap_or_default();
        if ring.in_state(KeyState::Pending) != Some(pending) {
            return Ok(());
        }
        ring.turn(KeyState::Current, KeyState::Retiring);
        ring.turn(KeyState::Pending, KeyState::Current);
        tx.put(&RING, &RING_KEY.to_owned(), &ring)?;
        // Delete the reports of replicas that are no longer members.
        let members = cx.context.store.status().members;
        for (replica, _) in tx.scan(&HOLDERS, b"")? {
            if !members.iter().any(|member| member.id.0 == replica) {
                tx.delete(&HOLDERS, &replica)?;
            }
        }
        let data = json!({ "version": pending.version, "key": pending.id, "by": pending.by });
        tx.publish("secret-key.current", "", format!("secret-key/{}", pending.id), &data);
        Ok(())
    })
    .await?;
    Ok(Step::Progress)
}

/// Replaces a pending key that no replica has (`SEC-9`). No secret uses it (`SEC-7`).
async fn give_up(cx: &ReconcileContext, pending: &KeyRow) -> Result<Step> {
    tracing::warn!(key = pending.id, "no replica has the new encryption key; creating another");
    cx.commit(|tx| {
        let mut ring = tx.get(&RING, &RING_KEY.to_owned())?.unwrap_or_default();
        if ring.in_state(KeyState::Pending) != Some(pending) {
            return Ok(());
        }
        ring.turn(KeyState::Pending, KeyState::Dropped);
        ring.wanted_by = Some(pending.by.clone());
        ring.trim();
        Ok(tx.put(&RING, &RING_KEY.to_owned(), &ring)?)
    })
    .await?;
    Ok(Step::Progress)
}

/// Re-encrypts one batch of secrets with the current key (`SEC-9`).
async fn reseal(
    cx: &ReconcileContext,
    view: &View,
    (retiring, current): (&KeyRow, &KeyRow),
    after: &mut String,
) -> Result<Step> {
    let ring_keys = keys(&cx.context)?;
    let (mut fresh, mut bytes): (Vec<(SecretRow, SecretRow)>, usize) = (vec![], 0);
    let mut closed = None;
    let is_whole = after.is_empty();
    for found in SECRETS.behind(view, &after.clone()) {
        let row = found?.1.value;
        if row.key != retiring.id {
            continue;
        }
        if fresh.len() == STEP_MAX || (!fresh.is_empty() && bytes + row.bytes > STEP_BYTES_MAX) {
            break;
        }
        let bound = row.bound_to(view, &row.key);
        let opened = row.sealed().and_then(|sealed| ring_keys.open(&row.key, &bound, &sealed));
        let plain = match opened {
            Ok(plain) => plain,
            // An undecryptable secret blocks dropping the key, but not the other secrets.
            Err(error) if error.code == Code::Internal => {
                closed.get_or_insert((row.id(), error));
                continue;
            }
            Err(error) => return Err(error),
        };
        bytes += row.bytes;
        let bound = row.bound_to(view, &current.id);
        let sealed = ring_keys.seal(&current.id, &bound, &plain)?;
        fresh.push((row.clone(), row.with(&current.id, &sealed)));
    }
    match (fresh.last(), closed) {
        (None, Some((id, error))) if is_whole => {
            let key = &retiring.id;
            let detail = format!(
                "secret {id} cannot be decrypted with key {key}, so that key is kept: {}",
                error.detail
            );
            return Err(Error { detail, ..error }.hint("set the secret again, or remove it"));
        }
        (None, None) if is_whole => return drop_key(cx, retiring).await,
        // Rescan from the start: a secret set in the meantime may sort before the cursor.
        (None, _) => {
            after.clear();
            return Ok(Step::Progress);
        }
        (Some((last, _)), _) => *after = last.id(),
    }
    cx.commit(|tx| {
        for (before, after) in &fresh {
            // Skip secrets that were set or removed in the meantime.
            if tx.get(&SECRETS, &before.id())?.as_ref() == Some(before) {
                tx.put(&SECRETS, &before.id(), after)?;
            }
        }
        Ok(())
    })
    .await?;
    cx.context.rt.crash_point("secrets.resealed").await;
    Ok(Step::Progress)
}

/// Drops the retiring key if no secret uses it (`SEC-8`).
async fn drop_key(cx: &ReconcileContext, retiring: &KeyRow) -> Result<Step> {
    cx.commit(|tx| {
        let mut ring = tx.get(&RING, &RING_KEY.to_owned())?.unwrap_or_default();
        if tx.scan(&SECRETS, b"")?.iter().any(|(_, row)| row.key == retiring.id) {
            return Ok(());
        }
        let of_it = |key: &&mut KeyRow| key.id == retiring.id && key.state == KeyState::Retiring;
        let Some(key) = ring.keys.iter_mut().find(of_it) else { return Ok(()) };
        key.state = KeyState::Dropped;
        ring.trim();
        tx.put(&RING, &RING_KEY.to_owned(), &ring)?;
        let data = json!({ "version": retiring.version, "key": retiring.id });
        tx.publish("secret-key.dropped", "", format!("secret-key/{}", retiring.id), &data);
        Ok(())
    })
    .await?;
    Ok(Step::Progress)
}

/// Marks all keys in use as lost. This is for a fork, which has its own CA and keys and cannot
/// decrypt the existing secrets. A new key is created automatically.
///
/// # Errors
/// The record cannot be read.
pub fn lose_keys(tx: &mut Tx) -> Result<()> {
    let Some(mut ring) = tx.get(&RING, &RING_KEY.to_owned())? else { return Ok(()) };
    for state in [KeyState::Pending, KeyState::Current, KeyState::Retiring] {
        ring.turn(state, KeyState::Lost);
    }
    ring.wanted_by = None;
    tx.put(&RING, &RING_KEY.to_owned(), &ring)?;
    tx.enqueue(KEYS_KIND, RING_KEY)?;
    Ok(())
}

/// Clears the replicas' key reports, because a restored cluster has only the keys in the backup.
///
/// # Errors
/// A record cannot be read.
pub fn forget_holders(tx: &mut Tx) -> Result<()> {
    for (replica, _) in tx.scan(&HOLDERS, b"")? {
        tx.delete(&HOLDERS, &replica)?;
    }
    Ok(())
}

/// The IDs of the keys needed to decrypt a copy of this state. Pending keys are left out, because
/// they encrypt nothing (`SEC-7`).
///
/// # Errors
/// The record cannot be read.
pub fn needed_keys(view: &View) -> Result<Vec<String>> {
    let seals = |key: &KeyRow| matches!(key.state, KeyState::Current | KeyState::Retiring);
    Ok(RingRow::of(view)?.keys.into_iter().filter(seals).map(|key| key.id).collect())
}
