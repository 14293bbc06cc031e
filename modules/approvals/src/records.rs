//! The stored records of batches and policies.

use std::collections::BTreeSet;

use palisade_contract::{CommandId, approvals::Scoped, effects::Effect};
use palisade_state::{Index, Table};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::policy::{PolicyMode, Threshold};

/// The state of an approval batch.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "ApprovalState")]
pub enum State {
    /// Pending approval.
    Held,
    /// The batch was approved, or needed no approval, and has run.
    Released,
    /// An approver rejected the batch.
    Rejected,
    /// The batch did not get enough approvals in time.
    Expired,
    /// The requester withdrew the batch.
    Withdrawn,
    /// The batch was approved but could no longer run. Nothing was changed.
    Failed,
}

impl State {
    /// The state's name in the REST API.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Released => "released",
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::Withdrawn => "withdrawn",
            Self::Failed => "failed",
        }
    }
}

/// A call that is held.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HeldCall {
    /// `group.name`.
    pub method: String,
    /// Its input.
    pub input: Value,
    /// The revision that `If-Match` named.
    #[serde(default)]
    pub if_match: Option<u64>,
    /// The kinds of harm that its requester allows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<palisade_contract::harms::HarmKind>,
}

/// A command that is held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HeldCommand {
    /// Its id.
    pub id: CommandId,
    /// `node/<id>`.
    pub subject: String,
    /// Its kind.
    pub kind: String,
    /// Its key.
    pub key: String,
    /// SHA-256 of its payload, hex.
    pub payload_sha256: String,
}

/// A row that a held call changes, as it was when the call was held.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Pin {
    /// Its table.
    pub table: String,
    /// Its key, hex.
    pub key: String,
    /// The revision at which it was created.
    pub created_rev: u64,
}

/// What a held call changes, as it was when the call was held.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CallFootprint {
    /// The call's target: the row whose key is the id in the call's response.
    #[serde(default)]
    pub subject: Option<Pin>,
    /// All rows.
    pub pins: Vec<Pin>,
    /// The part of the response that the method pins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<Value>,
}

impl CallFootprint {
    /// Whether the call would now change a different resource, such as one created since with the same name or id.
    /// `QUO-2`
    pub(crate) fn is_other(&self, now: &Self) -> bool {
        let is_same_row = |one: &Pin, other: &Pin| one.table == other.table && one.key == other.key;
        let made_again = |pin: &Pin| {
            now.pins.iter().any(|now| is_same_row(pin, now) && pin.created_rev != now.created_rev)
        };
        if self.pins.iter().any(made_again) || (self.pinned.is_some() && self.pinned != now.pinned)
        {
            return true;
        }
        if let Some(subject) = &self.subject {
            // Compare by key, because an earlier call in the batch may have changed a row with that key in another
            // table.
            let is_answered = now.subject.as_ref().is_some_and(|now| now.key == subject.key);
            return !(is_answered && now.pins.contains(subject));
        }
        // The target row is unknown, so require that one original row of each table still exists.
        let is_left =
            |table: &str| self.pins.iter().any(|pin| pin.table == table && now.pins.contains(pin));
        !self.pins.iter().all(|pin| is_left(&pin.table))
    }
}

/// One approval of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Approval {
    /// The approver.
    pub principal: String,
    /// Wall-clock milliseconds.
    pub at_ms: u64,
    /// The state's revision then, which tells the approver from a later principal of that name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The digest of what was approved.
    pub digest: String,
    /// The creators of the approver and of its credentials, at the time of the approval.
    #[serde(default)]
    pub makers: BTreeSet<String>,
}

/// How a batch ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Ended {
    /// Wall-clock milliseconds.
    pub at_ms: u64,
    /// Logical milliseconds.
    pub at_logical_ms: u64,
    /// Who ended it. Empty if it expired.
    pub by: String,
    /// Why, in a sentence.
    #[serde(default)]
    pub why: String,
}

/// A batch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BatchRow {
    /// Its id.
    pub id: String,
    /// The tenant of its resources. Empty for the cluster.
    #[serde(default)]
    pub tenant: String,
    /// Its state.
    pub state: State,
    /// All that it may do.
    pub scope: Vec<Scoped>,
    /// The calls that it makes when it is released.
    #[serde(default)]
    pub calls: Vec<HeldCall>,
    /// What each of those calls changed when it was tried.
    #[serde(default)]
    pub seen: Vec<CallFootprint>,
    /// What it would do. Absent once it has ended, and in a row that release 0.3.0 wrote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<Vec<Effect>>,
    /// The commands that were put in it.
    #[serde(default)]
    pub commands: Vec<HeldCommand>,
    /// The SHA-256 of the batch's content, in hex. Approvals refer to it.
    pub digest: String,
    /// The SHA-256 of the requester and calls, in hex, so that the same request is held only once.
    #[serde(default)]
    pub wish: String,
    /// The reason that its creator gave.
    #[serde(default)]
    pub reason: String,
    /// Its creator.
    pub created_by: String,
    /// The creators of that principal and of its credentials, at the time of the request.
    #[serde(default)]
    pub makers: BTreeSet<String>,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
    /// Its TTL, in milliseconds.
    pub life_ms: u64,
    /// The logical time at which it expires, in milliseconds.
    pub expires_ms: u64,
    /// How many must approve (`QUO-4`).
    pub required: u32,
    /// Who approved.
    #[serde(default)]
    pub approvals: Vec<Approval>,
    /// Set once it has ended.
    #[serde(default)]
    pub ended: Option<Ended>,
    /// The reconciler and key to wake when it ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wake: Option<(String, String)>,
}

/// A tenant's approval policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PolicyRow {
    /// Its tenant. Empty for the cluster.
    #[serde(default)]
    pub tenant: String,
    /// Whether anything is held.
    pub mode: PolicyMode,
    /// The required approvals by batch size, in order.
    pub thresholds: Vec<Threshold>,
    /// The methods and command kinds that it covers. Empty covers all destructive ones.
    #[serde(default)]
    pub kinds: Vec<String>,
    /// The TTL of a pending batch, in seconds.
    pub life_seconds: u64,
    /// Who set it.
    pub set_by: String,
    /// Wall-clock milliseconds.
    pub set_at_ms: u64,
}

/// The index of pending batches, by tenant.
pub(crate) const HELD: &str = "held";
/// The index of ended batches, by tenant.
pub(crate) const ENDED: &str = "ended";
/// The index of pending batches, by request digest.
pub(crate) const WISH: &str = "wish";

/// Batches by id.
pub(crate) static BATCHES: Table<String, BatchRow> = Table::new(
    "approvals",
    &[
        Index { name: HELD, keys: |row| if_held(row, of_tenant(&row.tenant)) },
        Index { name: ENDED, keys: |row| if_ended(row, of_tenant(&row.tenant)) },
        Index { name: WISH, keys: |row| if_held(row, row.wish.clone()) },
    ],
);

/// Policies by tenant; the cluster's by [`policy_key`].
pub(crate) static POLICIES: Table<String, PolicyRow> = Table::new("approval_policies", &[]);

fn if_held(row: &BatchRow, key: String) -> Vec<String> {
    if row.state == State::Held && !key.is_empty() { vec![key] } else { vec![] }
}

fn if_ended(row: &BatchRow, key: String) -> Vec<String> {
    if row.state == State::Held { vec![] } else { vec![key] }
}

/// A tenant's key in the indexes of pending and ended batches.
pub(crate) fn of_tenant(tenant: &str) -> String {
    format!("t/{tenant}")
}

/// The key of a tenant's policy. No tenant is called `_`.
pub(crate) fn policy_key(tenant: &str) -> String {
    if tenant.is_empty() { crate::policy::CLUSTER.to_owned() } else { tenant.to_owned() }
}
