//! Response types for approval batches.

use std::collections::BTreeMap;

use palisade_contract::{
    CommandId, Context, Error, MethodContext, Open, Result, approvals::Scoped, effects::Effect,
    time::rfc3339,
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    approvers::counted,
    records::{BatchRow, State},
};

/// A call that runs when its batch is released.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ApprovalCallRecord")]
pub struct CallRecord {
    /// The method that was called.
    pub method: String,
    /// The call's input. It is discarded when the batch ends.
    pub input: Value,
    /// Run the call only if its target is at this revision.
    pub if_match: Option<u64>,
}

/// One operator's approval of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ApprovalVote")]
pub struct ApprovedRecord {
    /// The approver.
    pub principal: String,
    /// The time at which this happened.
    pub at: String,
    /// The digest that was approved.
    pub digest: String,
    /// Whether the approval currently counts.
    pub counts: bool,
    /// Why the approval does not count.
    pub why: Option<String>,
}

/// How a batch ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ApprovalOutcome")]
pub struct EndedRecord {
    /// The time at which this happened.
    pub at: String,
    /// The caller who ended the batch. Empty if it expired.
    pub by: String,
    /// The reason.
    pub why: String,
}

/// A batch of operations that requires approval.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ApprovalRecord {
    /// The unique ID.
    pub id: String,
    /// The tenant that owns the targets. Empty if they are cluster-scoped.
    pub tenant: String,
    /// The current state.
    pub state: Open<State>,
    /// Every operation in the batch, with its target.
    pub scope: Vec<Scoped>,
    /// Number of operations.
    pub size: u64,
    /// The calls that run when the batch is released.
    pub calls: Vec<CallRecord>,
    /// The commands that are sent when the batch is released.
    pub commands: Vec<CommandId>,
    /// Hex SHA-256 hash of the requester, the operations and the reason. An approval applies to
    /// this digest.
    pub digest: String,
    /// The requester's justification.
    pub reason: String,
    /// The requester.
    pub created_by: String,
    /// The time at which this happened.
    pub created_at: String,
    /// When the batch expires.
    pub not_after: String,
    /// Number of distinct operators who must approve. It never decreases.
    pub required: u32,
    /// Number of approvals that currently count.
    pub approved: u32,
    /// The approvals given.
    pub approvals: Vec<ApprovedRecord>,
    /// How the batch ended.
    pub ended: Option<EndedRecord>,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// A batch of operations that requires approval.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ApprovalRecord")]
pub struct ApprovalResponse {
    /// The request and its approvals.
    #[serde(flatten)]
    pub record: ApprovalRecord,
    /// For each call, what its input resolved to when the batch was created, such as the disk and
    /// the image of an installation. The batch fails if that changes. An entry is null if the call
    /// resolves nothing, and the list is empty once the batch has ended.
    pub targets: Vec<Value>,
    /// What the batch would do. It fails as stale if that differs at the last approval. Absent in a list, once the batch
    /// has ended, and if a release before 0.4.0 created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<Vec<Effect>>,
    /// By principal, the names of the API tokens that have requested, approved or ended it.
    #[serde(rename = "tokenNames", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub token_names: BTreeMap<String, String>,
}

/// The error for an unknown batch id.
pub(crate) fn not_found(id: &str) -> Error {
    Error::not_found("approval", id)
        .hint("run `palisade approval ls` to list the retained approvals")
}

/// Builds the response for a batch.
pub(crate) fn record(
    cx: &MethodContext,
    view: &View,
    row: &BatchRow,
    revision: u64,
) -> Result<ApprovalResponse> {
    let approvals = approvals(&cx.context, view, row)?;
    let approved = approvals.iter().filter(|one| one.counts).count();
    let record = ApprovalRecord {
        id: row.id.clone(),
        tenant: row.tenant.clone(),
        state: row.state.into(),
        scope: row.scope.clone(),
        size: row.scope.len() as u64,
        calls: row
            .calls
            .iter()
            .map(|call| CallRecord {
                method: call.method.clone(),
                input: call.input.clone(),
                if_match: call.if_match,
            })
            .collect(),
        commands: row.commands.iter().map(|command| command.id.clone()).collect(),
        digest: row.digest.clone(),
        reason: row.reason.clone(),
        created_by: row.created_by.clone(),
        created_at: rfc3339(row.created_at_ms),
        not_after: rfc3339(row.created_at_ms.saturating_add(row.life_ms)),
        required: row.required,
        approved: u32::try_from(approved).unwrap_or(u32::MAX),
        approvals,
        ended: row.ended.as_ref().map(|ended| EndedRecord {
            at: rfc3339(ended.at_ms),
            by: ended.by.clone(),
            why: ended.why.clone(),
        }),
        revision,
    };
    let targets = row.seen.iter().map(|seen| seen.pinned.clone().unwrap_or_default()).collect();
    let token_names = token_names(cx, view, row)?;
    Ok(ApprovalResponse { record, targets, plan: row.plan.clone(), token_names })
}

fn token_names(
    cx: &MethodContext,
    view: &View,
    row: &BatchRow,
) -> Result<BTreeMap<String, String>> {
    let approvers = row.approvals.iter().map(|approval| &approval.principal);
    let ender = row.ended.iter().map(|ended| &ended.by);

    let mut names = BTreeMap::new();
    for principal in approvers.chain(ender).chain([&row.created_by]) {
        if let Some(name) = cx.token_name(view, principal, (&row.tenant, "compute:quorum:read"))? {
            names.insert(principal.clone(), name);
        }
    }
    Ok(names)
}

/// For an ended batch, only the digests are compared. Permissions are not checked again.
fn approvals(cx: &Context, view: &View, row: &BatchRow) -> Result<Vec<ApprovedRecord>> {
    let counted = if row.state == State::Held {
        counted(&**cx.ports.access.get()?, &mut Tx::new(view.clone()), row)?
    } else {
        let other = |digest: &str| {
            (digest != row.digest).then(|| "the batch has changed since this approval".to_owned())
        };
        row.approvals.iter().map(|one| other(&one.digest)).collect()
    };
    let shown = |(one, why): (&crate::records::Approval, Option<String>)| ApprovedRecord {
        principal: one.principal.clone(),
        at: rfc3339(one.at_ms),
        digest: one.digest.clone(),
        counts: why.is_none(),
        why,
    };
    Ok(row.approvals.iter().zip(counted).map(shown).collect())
}
