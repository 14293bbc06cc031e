//! The `approvals` port: batches for modules whose methods send commands, and calls that the request pipeline holds.

use std::sync::Arc;

use palisade_contract::{
    Code, Context, Error, MethodContext, MethodKind, Result,
    approvals::{Approvals, Asked, Batch, BatchRequest, Scoped},
    command::Command,
    effects::{self, Effect},
    tenants::whose_leave,
};
use palisade_state::Tx;
use serde_json::Value;

use crate::{
    approvers::{self, Hand},
    batch::{self, CALLS_MAX, New},
    digest, lifecycle,
    operations::{Known, call_can_be_held, can_be_held},
    plan,
    policy::{SET, SetPolicy},
    records::{BATCHES, BatchRow, HeldCall, HeldCommand, POLICIES, PolicyRow, State, policy_key},
    responses,
};

/// The implementation of the `approvals` port.
pub(crate) struct Port {
    pub known: Arc<Known>,
}

fn count(scope: &[Scoped]) -> u32 {
    u32::try_from(scope.len()).unwrap_or(u32::MAX)
}

impl Approvals for Port {
    fn create_batch(&self, cx: &Context, tx: &mut Tx, request: &BatchRequest) -> Result<Batch> {
        cx.ports.tenant_open(tx, &request.tenant)?;
        let life = request.not_after.map(|life| life.as_secs().max(1));
        let new = New {
            tenant: &request.tenant,
            created_by: &request.created_by,
            scope: request.scope.clone(),
            calls: vec![],
            seen: vec![],
            plan: vec![],
            reason: request.reason.clone(),
            life_seconds: life,
            least: 0,
            most: None,
            wake: None,
        };
        let row = batch::make(cx, tx, new)?;
        Ok(Batch {
            held: row.state == State::Held,
            required: row.required,
            size: count(&row.scope),
            batch_id: row.id,
        })
    }

    fn admit(&self, tx: &mut Tx, command: &Command) -> Result<bool> {
        let id = command.batch.clone().unwrap_or_default();
        let mut row = tx.get(&BATCHES, &id)?.ok_or_else(|| responses::not_found(&id))?;
        let subject = format!("node/{}", command.node);
        let is_in = |one: &Scoped| one.subject == subject && one.kind == command.kind;
        // QUO-5
        if row.tenant != command.tenant || !row.scope.iter().any(is_in) {
            let detail = format!("{} on {subject} is not in the scope of batch {id}", command.kind);
            return Err(Error::new(Code::AccessDenied, detail)
                .hint("create a batch whose scope covers all of its commands"));
        }
        let is_free = row.state == State::Released && row.required == 0;
        if is_free && row.expires_ms > tx.view().clock().now_ms {
            return Ok(false);
        }
        lifecycle::must_be_held(tx, &row, "extended")?;
        if row.commands.len() >= CALLS_MAX {
            let detail = format!("batch {id} has reached the limit of {CALLS_MAX} commands");
            return Err(
                Error::new(Code::TooLarge, detail).hint("create another batch for the rest")
            );
        }
        row.commands.push(HeldCommand {
            id: command.id.clone(),
            subject,
            kind: command.kind.clone(),
            key: command.key.clone(),
            payload_sha256: digest::of(&command.payload),
        });
        row.digest = digest::of_batch(&row);
        tx.put(&BATCHES, &row.id, &row)?;
        Ok(true)
    }

    fn asks(&self, cx: &MethodContext, tx: &mut Tx, call: Asked<'_>) -> Result<bool> {
        let Some(name) = self.known.name_of(call.method) else { return Ok(false) };
        if name == SET {
            return Ok(lets_himself_off(cx, tx, call)? && may_be_approved(cx, tx, call.tenant)?);
        }
        let (policy, effects) = (PolicyRow::of(tx, call.tenant)?, effects::recorded(tx)?);
        let destroys = plan::required(&policy, &effects) > 0;
        let is_destructive =
            call.method.kind == MethodKind::Destructive && can_be_held(call.method).is_ok();
        match (call_can_be_held(call), effects.first().filter(|_| destroys)) {
            (Ok(()), _) => Ok(destroys || (is_destructive && policy.covers(name))),
            (Err(_), None) => Ok(false),
            (Err(why), Some(Effect { action, subject, note, .. })) => {
                let detail = format!("you need approval to {action} {subject}, but {}", why.detail);
                Err(Error::new(Code::InvalidState, detail).hint(note.clone()))
            }
        }
    }

    fn hold(&self, cx: &MethodContext, tx: &mut Tx, call: Asked<'_>) -> Result<Value> {
        call_can_be_held(call)?;
        let row = self.held(cx, tx, call)?;
        let record = responses::record(cx, tx.view(), &row, 0)?;
        serde_json::to_value(record).map_err(Error::internal)
    }
}

/// Whether the caller weakens a policy that applies to the caller: a tenant's through a permission within that tenant,
/// or the cluster's. Setting a tenant's policy with a cluster permission is exempt, as the escape from a policy that
/// cannot be satisfied.
fn lets_himself_off(cx: &MethodContext, tx: &mut Tx, call: Asked<'_>) -> Result<bool> {
    let access = &**cx.context.ports.access.get()?;
    let about = (call.method.resource)(call.input);
    let leave = whose_leave(access, tx.view(), &cx.principal, &call.method.action, &about);
    if leave.is_empty() && !call.tenant.is_empty() {
        return Ok(false);
    }
    let next = palisade_contract::input::decode::<SetPolicy>(call.input)?;
    // The transaction holds the new policy. The current one is in the view, and was already read through the
    // transaction.
    let now = POLICIES.get(tx.view(), &policy_key(call.tenant))?;
    let now = now.map_or_else(|| PolicyRow::unset(call.tenant), |found| found.value);
    Ok(now.is_weakened_by(&next.row("", 0)))
}

/// Whether weakening a policy must wait for approval. A tenant's always does. The cluster's has no higher authority, so
/// it waits only if an approver distinct from the requester exists; otherwise it would wait forever.
fn may_be_approved(cx: &MethodContext, tx: &mut Tx, tenant: &str) -> Result<bool> {
    Ok(!tenant.is_empty() || others(cx, tx, tenant)? > 0)
}

/// The number of distinct operators who could approve this caller's request.
fn others(cx: &MethodContext, tx: &mut Tx, tenant: &str) -> Result<u32> {
    let access = &**cx.context.ports.access.get()?;
    let own = Hand::now(access, tx, &cx.principal.name)?;
    let able = approvers::able(access, tx.view(), tenant)?;
    let others = approvers::reachable(access, tx, &able, Some(&own))?;
    Ok(u32::try_from(others).unwrap_or(u32::MAX))
}

impl Port {
    fn held(&self, cx: &MethodContext, tx: &mut Tx, call: Asked<'_>) -> Result<BatchRow> {
        let name = self.known.name_of(call.method).unwrap_or_default();
        let held = HeldCall {
            method: name.to_owned(),
            // The resource must still belong to this tenant at the release.
            input: batch::within(&self.known, name, call.input.clone(), call.tenant)?,
            if_match: cx.if_match.as_ref().map(|wanted| wanted.revision),
            allow: cx.context.consent().explicit_kinds(),
        };
        let tried = batch::rehearse_alone(&self.known, cx, tx, call.tenant, &held)?;
        // Weakening the cluster's policy needs only as many approvers as exist, even if the policy requires more.
        let is_own = name == SET && call.tenant.is_empty();
        let most = if is_own { Some(others(cx, tx, call.tenant)?) } else { None };
        let new = New {
            tenant: call.tenant,
            created_by: &cx.principal,
            scope: vec![tried.about],
            calls: vec![held],
            seen: vec![tried.seen],
            plan: tried.effects,
            reason: String::new(),
            life_seconds: None,
            least: 1,
            most,
            wake: None,
        };
        if let Some(there) = batch::waiting(&cx.context, tx, &new)? {
            return Ok(there);
        }
        batch::make(&cx.context, tx, new)
    }
}
