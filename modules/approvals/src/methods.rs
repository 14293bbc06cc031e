//! The methods `approvals.*`.

use std::{collections::BTreeSet, sync::Arc};

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, Verb, Watched,
    method::Records,
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    APPROVE, api,
    approvers::{self, Hand},
    batch::{self, CALLS_MAX, New},
    lifecycle,
    operations::Known,
    policy::{check_life, check_required, wrong},
    records::{Approval, BATCHES, BatchRow, HeldCall, State},
    release,
    responses::{self, ApprovalResponse, not_found},
};

/// The maximum length of a reason.
const REASON_MAX: usize = 500;
/// The maximum number of approvals that a batch stores, including those of earlier digests.
const APPROVALS_MAX: usize = 64;

/// One call in an approval batch.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ApprovalCall")]
pub struct CallInput {
    /// A destructive method, such as `workloads.remove`.
    pub method: String,
    /// The method's input. If it names no tenant, the batch's tenant is used.
    pub input: serde_json::Map<String, Value>,
    /// Run the call only if its target is at this revision.
    #[serde(default)]
    pub if_match: Option<u64>,
}

/// Input of `approvals.create`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CreateApproval {
    /// The tenant that owns the targets. If absent, they are cluster-scoped.
    #[serde(default)]
    pub tenant: String,
    /// The calls to run, in order. Either all of them run or none.
    pub calls: Vec<CallInput>,
    /// A justification shown to approvers.
    #[serde(default)]
    pub reason: String,
    /// How long the batch waits for approval, in seconds. Default: set by the tenant's policy.
    #[serde(default)]
    pub life_seconds: Option<u64>,
    /// Require this many approvals if the policy requires fewer.
    #[serde(default)]
    pub required: Option<u32>,
}

impl Check for CreateApproval {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.calls.is_empty() || self.calls.len() > CALLS_MAX {
            problems.add(format!("{at}/calls"), format!("must have 1 to {CALLS_MAX} calls"));
        }
        check_reason(&self.reason, at, problems);
        check_life(self.life_seconds, &format!("{at}/lifeSeconds"), problems);
        check_required(self.required, &format!("{at}/required"), problems);
    }
}

fn check_reason(reason: &str, at: &str, problems: &mut Problems) {
    if reason.chars().count() > REASON_MAX || reason.chars().any(char::is_control) {
        let rule = format!("must have at most {REASON_MAX} characters, and no control characters");
        problems.add(format!("{at}/reason"), rule);
    }
}

/// Input of `approvals.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListApprovals {
    /// Return only resources of this tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Return only resources in this state.
    #[serde(default)]
    pub state: Option<State>,
}

impl Check for ListApprovals {}

/// Input of `approvals.get`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ApprovalSelector")]
pub struct OneApproval {
    /// The unique ID.
    pub approval: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for OneApproval {}

/// Input of `approvals.approve`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ApproveBatch")]
pub struct Approve {
    /// The unique ID.
    pub approval: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The digest of the batch as you reviewed it. Not needed with `If-Match`.
    #[serde(default)]
    pub digest: Option<String>,
}

impl Check for Approve {}

/// Input of `approvals.reject` and `approvals.withdraw`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct EndApproval {
    /// The unique ID.
    pub approval: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// An explanation for the requester.
    #[serde(default)]
    pub reason: String,
}

impl Check for EndApproval {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_reason(&self.reason, at, problems);
    }
}

/// The methods, in the order of their documentation.
pub(crate) fn methods(known: &Arc<Known>) -> Vec<Method> {
    let on = |value: &Value| {
        let text = |field| value.get(field).and_then(Value::as_str).unwrap_or_default();
        Resource::of_tenant("approval", text("approval"), text("tenant"))
    };
    let (read, request) = ("compute:quorum:read", "compute:quorum:request");
    let (creating, approving) = (known.clone(), known.clone());
    vec![
        api::CREATE_APPROVAL
            .mutation(request, {
                move |cx: &MethodContext, tx: &mut Tx, input| create(&creating, cx, tx, input)
            })
            .summary(
                "Request approval for a batch of destructive calls. They run atomically once the \
             tenant's policy is satisfied.",
            )
            .on(on),
        api::LIST_APPROVALS
            .listing(read, list)
            .summary("List pending and recently ended approvals.")
            .watched(Watched::Records)
            .on(on),
        api::GET_APPROVAL.query(read, get).summary("Get an approval and its approvers.").on(on),
        api::APPROVE
            .mutation(APPROVE, {
                move |cx: &MethodContext, tx: &mut Tx, input| approve(&approving, cx, tx, input)
            })
            .summary(
                "Approve another caller's request. The last required approval releases the batch.",
            )
            .on(on),
        Method::mutation("approvals", "reject", APPROVE, reject)
            .summary("Reject another caller's request, so that it never runs.")
            .rest(Verb::Post, "/approvals/{approval}/reject")
            .on(on),
        Method::mutation("approvals", "withdraw", request, withdraw)
            .summary("Withdraw your own request.")
            .rest(Verb::Post, "/approvals/{approval}/withdraw")
            .on(on),
    ]
}

/// Dry-runs the input's calls with the caller's permissions, each one alone and all of them in sequence.
fn calls(
    known: &Known,
    cx: &MethodContext,
    tx: &Tx,
    input: &CreateApproval,
) -> Result<(Vec<HeldCall>, Vec<batch::Tried>)> {
    let (mut calls, mut tried, mut about) = (vec![], vec![], BTreeSet::new());
    let mut stage = Tx::new(tx.view().clone());
    for (position, call) in input.calls.iter().enumerate() {
        let at = |mut error: Error| {
            for problem in &mut error.problems {
                problem.pointer = format!("/calls/{position}/input{}", problem.pointer);
            }
            error.detail = format!("call {} ({}): {}", position + 1, call.method, error.detail);
            error
        };
        known.destructive(&call.method).map_err(at)?;
        let mut given = Value::Object(call.input.clone());
        let method = known.method(&call.method).map_err(at)?;
        palisade_contract::scope::normalize(&cx.context, method, &mut given).map_err(at)?;
        let given = batch::within(known, &call.method, given, &input.tenant).map_err(at)?;
        let one = HeldCall {
            method: call.method.clone(),
            input: given,
            if_match: call.if_match,
            allow: cx.context.consent().explicit_kinds(),
        };
        if !about.insert(batch::about(known, &one).map_err(at)?) {
            return Err(wrong(&format!("/calls/{position}"), "must not contain duplicates"));
        }
        tried.push(batch::rehearse(known, cx, &mut stage, &input.tenant, &one).map_err(at)?);
        calls.push(one);
    }
    stage.build()?;
    Ok((calls, tried))
}

fn create(
    known: &Known,
    cx: &MethodContext,
    tx: &mut Tx,
    input: CreateApproval,
) -> Result<ApprovalResponse> {
    cx.context.ports.tenant_open(tx, &input.tenant)?;
    let (calls, tried) = calls(known, cx, tx, &input)?;
    let who = &cx.principal;
    let plan = tried.iter().flat_map(|tried| tried.effects.clone()).collect();
    let (scope, seen): (Vec<_>, Vec<_>) =
        tried.into_iter().map(|tried| (tried.about, tried.seen)).unzip();
    let new = New {
        tenant: &input.tenant,
        created_by: who,
        scope,
        calls,
        seen,
        plan,
        reason: input.reason,
        life_seconds: input.life_seconds,
        least: input.required.unwrap_or(0),
        most: None,
        wake: None,
    };
    if let Some(there) = batch::waiting(&cx.context, tx, &new)? {
        lifecycle::audited(tx, &there);
        return shown_now(cx, tx, &there);
    }
    let calls = new.calls.clone();
    let row = batch::make(&cx.context, tx, new)?;
    lifecycle::audited(tx, &row);
    if row.state == State::Released {
        for call in &calls {
            batch::run(known, &release::context(cx, &row), tx, who, call)?;
        }
    }
    responses::record(cx, tx.view(), &row, 0)
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: ListApprovals,
    after: &str,
) -> Result<Records<'a, ApprovalResponse>> {
    let wanted = move |row: &BatchRow| {
        input.tenant.as_ref().is_none_or(|tenant| *tenant == row.tenant)
            && input.state.is_none_or(|state| state == row.state)
    };
    Ok(Box::new(BATCHES.behind(view, after).filter_map(move |found| match found {
        Ok((_, Versioned { value, stamp })) => {
            // Plans can be large, and a list is not for reviewing them.
            let value = BatchRow { plan: None, ..value };
            wanted(&value).then(|| responses::record(cx, view, &value, stamp.modified_rev))
        }
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

fn owned(
    found: Option<Versioned<BatchRow>>,
    id: &str,
    tenant: Option<&String>,
) -> Result<Versioned<BatchRow>> {
    found
        .filter(|found| tenant.is_none_or(|tenant| *tenant == found.value.tenant))
        .ok_or_else(|| not_found(id))
}

fn get(cx: &MethodContext, view: &View, input: OneApproval) -> Result<ApprovalResponse> {
    let found = BATCHES.get(view, &input.approval)?;
    let found = owned(found, &input.approval, input.tenant.as_ref())?;
    responses::record(cx, view, &found.value, found.stamp.modified_rev)
}

fn shown_now(cx: &MethodContext, tx: &mut Tx, row: &BatchRow) -> Result<ApprovalResponse> {
    let revision = tx.get_versioned(&BATCHES, &row.id)?.map_or(0, |found| found.stamp.modified_rev);
    responses::record(cx, tx.view(), row, revision)
}

/// `QUO-1`
fn approve(
    known: &Known,
    cx: &MethodContext,
    tx: &mut Tx,
    input: Approve,
) -> Result<ApprovalResponse> {
    let found = tx.get_versioned(&BATCHES, &input.approval)?;
    let found = owned(found, &input.approval, input.tenant.as_ref())?;
    let mut row = found.value;
    saw(cx, &row, found.stamp.modified_rev, input.digest.as_deref())?;
    let who = &cx.principal.name;
    let is_mine = |one: &Approval| one.principal == *who && one.digest == row.digest;
    let access = &**cx.context.ports.access.get()?;
    let again = match row.approvals.iter().rfind(|one| is_mine(one)) {
        Some(earlier) => !approvers::is_replaced(access, tx, &row, earlier)?,
        None => false,
    };
    lifecycle::audited(tx, &row);
    if again && row.state == State::Released {
        return shown_now(cx, tx, &row);
    }
    lifecycle::must_be_held(tx, &row, "approved")?;
    may_count(cx, tx, &row)?;
    if !again {
        if row.approvals.len() >= APPROVALS_MAX {
            return Err(Error::new(
                Code::TooLarge,
                "the batch has reached its limit of stored approvals",
            ));
        }
        let (at_ms, digest) = (tx.view().clock().wall_ms, row.digest.clone());
        let (makers, revision) = (access.makers(tx, who)?, Some(tx.view().revision()));
        row.approvals.push(Approval { principal: who.clone(), at_ms, revision, digest, makers });
        lifecycle::told(tx, &row, "approval.approved", who, "");
    }
    release::if_approved(known, cx, tx, &mut row)?;
    responses::record(cx, tx.view(), &row, 0)
}

/// Ensures that the approver has seen the batch, and that it has not changed since.
fn saw(cx: &MethodContext, row: &BatchRow, revision: u64, digest: Option<&str>) -> Result<()> {
    match digest {
        Some(digest) if digest != row.digest => Err(Error::new(
            Code::PreconditionFailed,
            format!("approval {} has the digest {}, not {digest}", row.id, row.digest),
        )
        .hint(format!("review its current content with `palisade approval show {}`", row.id))),
        None if cx.if_match.is_none() => {
            let rule = "specify what you approve: the batch's digest, or its revision in If-Match";
            Err(wrong("/digest", rule))
        }
        _ => cx.check_if_match(revision),
    }
}

/// Rejects an approval that could not count, and explains who must approve instead.
fn may_count(cx: &MethodContext, tx: &mut Tx, row: &BatchRow) -> Result<()> {
    let access = cx.context.ports.access.get()?.clone();
    let who = &cx.principal.name;
    let refused = |why: String| {
        Error::new(Code::AccessDenied, format!("{who} does not count as an approver of {}: {why}", row.id))
            .hint("another operator must approve it; principals count as one if one has created the other, and `palisade doctor` \
                   says if too few remain")
    };
    let own = Hand::now(&*access, tx, who)?;
    if let Some(why) = own.same(&Hand::creator(&*access, tx, row)?) {
        let why = if *who == row.created_by { "it created the request".to_owned() } else { why };
        return Err(refused(why));
    }
    let counted = approvers::counted(&*access, tx, row)?;
    for (approval, _) in row.approvals.iter().zip(counted).filter(|(_, why)| why.is_none()) {
        let other = Hand::since(&*access, tx, &approval.principal, &approval.makers)?;
        if approval.principal != *who
            && let Some(why) = own.same(&other)
        {
            return Err(refused(format!(
                "{} has already approved it, and {why}",
                approval.principal
            )));
        }
    }
    // Permission is checked again at the release, so a principal that cannot be looked up would never count.
    access.standing(tx, who).map(drop).map_err(|gone| refused(gone.detail))
}

fn held(tx: &mut Tx, cx: &MethodContext, input: &EndApproval, what: &str) -> Result<BatchRow> {
    let found = tx.get_versioned(&BATCHES, &input.approval)?;
    let found = owned(found, &input.approval, input.tenant.as_ref())?;
    cx.check_if_match(found.stamp.modified_rev)?;
    lifecycle::must_be_held(tx, &found.value, what)?;
    lifecycle::audited(tx, &found.value);
    Ok(found.value)
}

fn reject(cx: &MethodContext, tx: &mut Tx, input: EndApproval) -> Result<ApprovalResponse> {
    let mut row = held(tx, cx, &input, "rejected")?;
    let who = &cx.principal.name;
    if approvers::is_requester(&**cx.context.ports.access.get()?, tx, &row, who)? {
        return Err(Error::new(Code::AccessDenied, format!("{who} requested approval {}", row.id))
            .hint(format!("withdraw it instead with `palisade approval withdraw {}`", row.id)));
    }
    lifecycle::end(&cx.context, tx, &mut row, State::Rejected, who, &input.reason)?;
    responses::record(cx, tx.view(), &row, 0)
}

fn withdraw(cx: &MethodContext, tx: &mut Tx, input: EndApproval) -> Result<ApprovalResponse> {
    let mut row = held(tx, cx, &input, "withdrawn")?;
    let who = &cx.principal.name;
    if !approvers::is_requester(&**cx.context.ports.access.get()?, tx, &row, who)? {
        let other = if *who == row.created_by {
            "an earlier principal of that name"
        } else {
            &row.created_by
        };
        let detail = format!("{who} did not request approval {}; {other} did", row.id);
        return Err(Error::new(Code::AccessDenied, detail)
            .hint(format!("reject it instead with `palisade approval reject {}`", row.id)));
    }
    lifecycle::end(&cx.context, tx, &mut row, State::Withdrawn, who, &input.reason)?;
    responses::record(cx, tx.view(), &row, 0)
}
