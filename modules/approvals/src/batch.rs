//! Creates batches: their content, how many approvals they need, and whether they are held at all.

use std::collections::BTreeSet;

use palisade_contract::{
    Code, Context, Error, Handler, MethodContext, Principal, Resource, Result,
    approvals::{Scoped, whose},
    effects::{self, Effect},
    harms::{self, Consent},
    id,
    tenants::whose_leave,
};
use palisade_state::Tx;
use serde_json::Value;

use crate::{
    approvers::is_requester,
    digest, expiry, lifecycle,
    operations::Known,
    plan,
    policy::{self, LIFE_SECONDS_MAX, wrong},
    records::{
        BATCHES, BatchRow, CallFootprint, HELD, HeldCall, Pin, PolicyRow, State, WISH, of_tenant,
    },
    release::{self, Request},
};

/// The maximum number of items in a batch.
pub const CALLS_MAX: usize = 100;
/// The maximum number of pending batches per tenant.
pub(crate) const HELD_MAX: usize = 200;
/// The maximum number of those per requester, so that one requester cannot use up the tenant's limit.
pub(crate) const HELD_OF_ONE_MAX: usize = 50;

/// The parameters of a new batch.
pub(crate) struct New<'a> {
    pub tenant: &'a str,
    pub created_by: &'a Principal,
    pub scope: Vec<Scoped>,
    pub calls: Vec<HeldCall>,
    pub seen: Vec<CallFootprint>,
    pub plan: Vec<Effect>,
    pub reason: String,
    /// The TTL in seconds. `None` uses the policy's.
    pub life_seconds: Option<u64>,
    /// The minimum number of required approvals.
    pub least: u32,
    /// The maximum number of required approvals, when no more approvers exist.
    pub most: Option<u32>,
    /// The reconciler and key to wake when it ends, if a job waits for it.
    pub wake: Option<(String, String)>,
}

/// Finds a pending batch for the same request by this caller, on the same resources.
///
/// # Errors
/// `CONFLICT` if that batch was requested with different options.
pub(crate) fn waiting(cx: &Context, tx: &mut Tx, new: &New<'_>) -> Result<Option<BatchRow>> {
    let now_ms = tx.view().clock().now_ms;
    let wish = digest::of_wish(&new.created_by.name, new.tenant, &new.calls);
    let is_of_these = |row: &BatchRow| {
        row.expires_ms > now_ms
            // Do not reuse a batch that needs more approvers than now exist.
            && new.most.is_none_or(|most| row.required <= most.max(new.least))
            && plan::check(row, &new.plan).is_ok()
            && row.seen.len() == new.seen.len()
            && row.seen.iter().zip(&new.seen).all(|(then, now)| !then.is_other(now))
    };
    let all = tx.by_index(&BATCHES, WISH, &wish)?.into_iter().map(|(_, row)| row);
    let found = all.rev().find(is_of_these);
    if let Some(row) = &found
        && !is_requester(&**cx.ports.access.get()?, tx, row, &new.created_by.name)?
    {
        return Ok(None);
    }
    match found.as_ref().and_then(|row| Some((row, differs(row, new)?))) {
        Some((row, what)) => Err(asked_otherwise(row, what)),
        None => Ok(found),
    }
}

/// How a request differs from a pending batch. `None` if it matches.
fn differs(row: &BatchRow, new: &New<'_>) -> Option<String> {
    if new.least > row.required {
        return Some(format!("requires {}", row.required));
    }
    if new.life_seconds.is_some_and(|life| life * 1000 != row.life_ms) {
        return Some(format!("has a lifetime of {} s", row.life_ms / 1000));
    }
    let is_reason_lost = !new.reason.is_empty() && new.reason != row.reason;
    is_reason_lost.then(|| format!("has the reason {:?}", row.reason))
}

fn asked_otherwise(row: &BatchRow, what: String) -> Error {
    let id = &row.id;
    let detail = format!("approval {id} is already pending for the same operations, and {what}");
    let error = Error::new(Code::Conflict, detail).hint(format!(
        "keep that one, or withdraw it first with `palisade approval withdraw {id}`"
    ));
    // A retry would find the same batch.
    Error { retryable: false, ..error }
}

/// Writes a batch. It is held if it needs any approval, and otherwise released immediately.
pub(crate) fn make(cx: &Context, tx: &mut Tx, new: New<'_>) -> Result<BatchRow> {
    check_scope(&new.scope)?;
    let New {
        tenant,
        created_by,
        scope,
        calls,
        seen,
        plan,
        reason,
        life_seconds,
        least,
        most,
        wake,
    } = new;
    let policy = PolicyRow::of(tx, tenant)?;
    let required = policy.required(&scope).max(plan::required(&policy, &plan));
    let required = required.min(most.unwrap_or(u32::MAX)).max(least);
    let state = if required == 0 { State::Released } else { State::Held };
    if state == State::Held {
        check_room(tx, tenant, &created_by.name)?;
    }
    let clock = tx.view().clock();
    let life_ms = life_seconds.unwrap_or(policy.life_seconds).min(LIFE_SECONDS_MAX) * 1000;
    let wish = if calls.is_empty() {
        String::new()
    } else {
        digest::of_wish(&created_by.name, tenant, &calls)
    };
    let mut row = BatchRow {
        id: id::mint(&*cx.rt, "ap"),
        tenant: tenant.to_owned(),
        state,
        scope,
        calls,
        seen,
        plan: Some(plan),
        commands: vec![],
        digest: String::new(),
        wish,
        reason,
        created_by: created_by.name.clone(),
        makers: cx.ports.access.get()?.makers(tx, &created_by.name)?,
        created_at_ms: clock.wall_ms,
        life_ms,
        expires_ms: clock.now_ms.saturating_add(life_ms),
        required,
        approvals: vec![],
        ended: None,
        wake,
    };
    row.digest = digest::of_batch(&row);
    if row.state == State::Held {
        release::requester(cx, tx, &Request::of(&row))?;
        plan::check_size(&row)?;
        lifecycle::told(tx, &row, "approval.held", &created_by.name, "");
        tx.put(&BATCHES, &row.id, &row)?;
        expiry::wake(tx, &row)?;
    } else {
        lifecycle::close(
            tx,
            &mut row,
            State::Released,
            &created_by.name,
            "no approval was required",
        )?;
    }
    Ok(row)
}

/// Rejects a scope that is empty, too large, or has duplicates.
pub(crate) fn check_scope(scope: &[Scoped]) -> Result<()> {
    if scope.is_empty() || scope.len() > CALLS_MAX {
        return Err(wrong("/scope", format!("must have 1 to {CALLS_MAX} items")));
    }
    let each: BTreeSet<&Scoped> = scope.iter().collect();
    if each.len() < scope.len() {
        return Err(wrong("/scope", "must not contain duplicates"));
    }
    Ok(())
}

/// Enforces the limits on pending batches per tenant and per requester.
fn check_room(tx: &Tx, tenant: &str, who: &str) -> Result<()> {
    let waiting = BATCHES.by_index(tx.view(), HELD, &of_tenant(tenant))?;
    let own = waiting.iter().filter(|(_, found)| found.value.created_by == who).count();
    let whose =
        if tenant.is_empty() { "the cluster".to_owned() } else { format!("tenant {tenant}") };
    let (most, of) = if own >= HELD_OF_ONE_MAX {
        (HELD_OF_ONE_MAX, format!("{whose} requested by {who}"))
    } else if waiting.len() >= HELD_MAX {
        (HELD_MAX, whose)
    } else {
        return Ok(());
    };
    Err(Error::new(
        Code::InvalidState,
        format!("{most} batches of {of} are already pending approval"),
    )
    .hint(
        "approve, reject or withdraw some first; `palisade approval ls --state held` lists \
             them",
    ))
}

/// The result of a dry run: the call's target, and what it changes.
pub(crate) struct Tried {
    pub about: Scoped,
    pub seen: CallFootprint,
    pub effects: Vec<Effect>,
}

/// Dry-runs a call with the caller's permissions, so that an invalid call fails now and not after it has been approved.
pub(crate) fn rehearse_alone(
    known: &Known,
    cx: &MethodContext,
    tx: &Tx,
    tenant: &str,
    call: &HeldCall,
) -> Result<Tried> {
    let mut alone = Tx::new(tx.view().clone());
    let made = run(known, cx, &mut alone, &cx.principal, call)?;
    tried(alone, made, tenant)
}

/// Dry-runs one call of several. `stage` holds the earlier calls, and this one is added to it. A call that fails alone
/// may succeed after the others.
pub(crate) fn rehearse(
    known: &Known,
    cx: &MethodContext,
    stage: &mut Tx,
    tenant: &str,
    call: &HeldCall,
) -> Result<Tried> {
    let mut alone = Tx::new(stage.view().clone());
    match run(known, cx, &mut alone, &cx.principal, call) {
        Ok(made) => {
            let tried = tried(alone, made, tenant)?;
            // As at the release, its effects follow from the earlier calls.
            let effects = run(known, cx, stage, &cx.principal, call)?.effects;
            Ok(Tried { effects, ..tried })
        }
        // In a cluster batch, it would then be unknown whether the call targets a tenant's resource.
        Err(refused) if tenant.is_empty() => Err(refused),
        Err(refused) => {
            let before = pins(stage);
            let Ok(made) = run(known, cx, stage, &cx.principal, call) else { return Err(refused) };
            let mut seen = made.seen(stage);
            seen.pins.retain(|pin| !before.contains(pin));
            if seen.pins.is_empty() {
                return Err(refused);
            }
            check_whose(stage, &made, tenant)?;
            Ok(Tried { about: made.about, seen, effects: made.effects })
        }
    }
}

fn tried(alone: Tx, made: Made, tenant: &str) -> Result<Tried> {
    if alone.is_empty() {
        return Err(Error::new(
            Code::InvalidState,
            format!("{} of {} would change nothing", made.about.kind, made.about.subject),
        )
        .hint("it is already done; remove it from the batch"));
    }
    check_whose(&alone, &made, tenant)?;
    let seen = made.seen(&alone);
    alone.build()?;
    Ok(Tried { about: made.about, seen, effects: made.effects })
}

/// Rejects a resource that does not belong to the batch's tenant. Its events determine its tenant, or else the call
/// does.
fn check_whose(stage: &Tx, made: &Made, tenant: &str) -> Result<()> {
    let owner = whose(stage, &made.resource);
    if owner == tenant {
        return Ok(());
    }
    let of = |tenant: &str| match tenant {
        "" => "cluster-scoped".to_owned(),
        tenant => format!("in tenant {tenant}"),
    };
    Err(Error::new(
        Code::InvalidInput,
        format!("{} is {}, but the batch is {}", made.about.subject, of(&owner), of(tenant)),
    )
    .hint("a batch covers the resources of one tenant; create another batch for the rest"))
}

fn pins(tx: &Tx) -> Vec<Pin> {
    let pin = |(table, key, created_rev): (&str, &[u8], u64)| Pin {
        table: table.to_owned(),
        key: hex::encode(key),
        created_rev,
    };
    tx.changed_rows().map(pin).collect()
}

/// A call that has run in a transaction.
pub(crate) struct Made {
    pub about: Scoped,
    pub effects: Vec<Effect>,
    resource: Resource,
    /// The id in its response, if there is one.
    id: Option<String>,
    pinned: Option<Value>,
}

impl Made {
    /// The existing rows that the transaction changes, and which of them is the call's target.
    pub fn seen(&self, tx: &Tx) -> CallFootprint {
        let pins = pins(tx);
        let key = self.id.as_ref().map(hex::encode);
        let subject = pins.iter().find(|pin| key.as_ref() == Some(&pin.key)).cloned();
        CallFootprint { subject, pins, pinned: self.pinned.clone() }
    }
}

/// The target and kind of a call.
pub(crate) fn about(known: &Known, call: &HeldCall) -> Result<Scoped> {
    let resource = (known.method(&call.method)?.resource)(&call.input);
    Ok(Scoped { subject: resource.to_string(), kind: call.method.clone() })
}

/// Runs a call in a transaction, with the permissions that `who` has in its view.
pub(crate) fn run(
    known: &Known,
    cx: &MethodContext,
    tx: &mut Tx,
    who: &Principal,
    call: &HeldCall,
) -> Result<Made> {
    let method = known.method(&call.method)?;
    (method.validate)(&call.input)?;
    let resource = (method.resource)(&call.input);
    let ports = &cx.context.ports;
    let access = &**ports.access.get()?;
    let mut input = call.input.clone();
    palisade_contract::app_access::authorize(&cx.context, tx.view(), who, method, &mut input)?;
    let leave = whose_leave(access, tx.view(), who, &method.action, &resource);
    ports.tenant_writable(tx, &leave)?;
    let Handler::Mutation(handler) = &method.handler else {
        return Err(Error::new(
            Code::Unsupported,
            format!("{} does not run as a transaction", call.method),
        ));
    };
    let own = MethodContext {
        context: cx.context.clone().with_consent(Consent::allowing(&call.allow)),
        principal: who.clone(),
        dry_run: false,
        if_match: call.if_match.map(Into::into),
        ..cx.clone()
    };
    let answer = handler(&own, tx, input)?;
    harms::adopt(&cx.context, &answer)?;
    let effects = effects::recorded(tx)?;
    // The request pipeline would otherwise hold the call that releases this one.
    tx.clear_notes();
    let about = Scoped { subject: resource.to_string(), kind: call.method.clone() };
    let id = answer.get("id").and_then(Value::as_str).map(str::to_owned);
    let pinned = match call.method.as_str() {
        policy::SET => Some(policy::revision_before(tx.view(), &call.input)?.into()),
        _ => method.pinned.and_then(|at| answer.pointer(at)).cloned(),
    };
    Ok(Made { about, effects, resource, id, pinned })
}

/// Fills in the batch's tenant in a call's input, if the input omits it.
pub(crate) fn within(known: &Known, method: &str, mut input: Value, tenant: &str) -> Result<Value> {
    let takes = palisade_contract::fields::names(known.method(method)?).contains("tenant");
    if takes
        && !tenant.is_empty()
        && let Value::Object(fields) = &mut input
    {
        let named = fields.entry("tenant").or_insert(Value::Null);
        if named.is_null() {
            *named = tenant.into();
        }
    }
    Ok(input)
}
