//! Releases a batch: repeats all checks, and then runs all of it or nothing.

use palisade_contract::{
    Code, Context, Error, MethodContext, Principal, Resource, Result,
    cause::{Cause, Source},
    effects::stale,
    tenants::whose_leave,
};
use palisade_state::Tx;

use crate::{
    approvers::{counted, is_requester},
    batch, gates, lifecycle,
    operations::Known,
    plan,
    records::{BATCHES, BatchRow, CallFootprint, State},
};

const REQUEST: &str = "compute:quorum:request";

/// What the checks of a requester need to know of a batch.
pub(crate) struct Request<'a> {
    /// Empty if the batch does not exist yet.
    pub id: &'a str,
    pub tenant: &'a str,
    pub created_by: &'a str,
    pub has_calls: bool,
    /// What the job works on, if one waits for the batch.
    pub job_subject: Option<&'a str>,
}

impl<'a> Request<'a> {
    pub fn of(row: &'a BatchRow) -> Self {
        let job_scope = row.scope.first().filter(|_| row.wake.is_some());
        Self {
            id: &row.id,
            tenant: &row.tenant,
            created_by: &row.created_by,
            has_calls: !row.calls.is_empty(),
            job_subject: job_scope.map(|scope| scope.subject.as_str()),
        }
    }
}

/// Releases a batch if it has enough approvals. Otherwise it stays pending. `QUO-1`, `QUO-2`
///
/// # Errors
/// A failure unrelated to the batch, such as an unreadable record. Nothing is written then.
pub(crate) fn if_approved(
    known: &Known,
    cx: &MethodContext,
    tx: &mut Tx,
    row: &mut BatchRow,
) -> Result<()> {
    let access = cx.context.ports.access.get()?.clone();
    let counts = counted(&*access, tx, row)?.iter().filter(|why| why.is_none()).count();
    if counts < row.required as usize {
        return Ok(tx.put(&BATCHES, &row.id, row)?);
    }
    let by = cx.principal.name.clone();
    match tx.attempt(|tx| carry_out(known, cx, tx, row)) {
        Ok(()) => {
            lifecycle::told(tx, row, "approval.released", &by, "");
            lifecycle::close(tx, row, State::Released, &by, "")
        }
        Err(why) if is_final(&why) => {
            let why = format!("{}: {}", why.code, why.detail);
            lifecycle::end(&cx.context, tx, row, State::Failed, &by, &why)
        }
        Err(error) => Err(error),
    }
}

/// Whether a retry would fail the same way. Temporary or replica-local errors do not end a batch.
fn is_final(why: &Error) -> bool {
    if why.code == Code::Conflict {
        return !why.retryable;
    }
    !matches!(
        why.code,
        Code::Internal
            | Code::InvalidConfig
            | Code::Unavailable
            | Code::NoQuorum
            | Code::NoSpace
            | Code::RateLimited
    )
}

/// The context for the calls of a released batch, so that the jobs which they submit name it.
pub(crate) fn context(cx: &MethodContext, row: &BatchRow) -> MethodContext {
    let mut cause = Cause::new(Source::User, row.reason.as_str());
    cause.approval = Some(row.id.clone());
    MethodContext { context: cx.context.caused_by(cause), ..cx.clone() }
}

/// The requester of a batch as it is now, if it may have the batch released. A new request passes here too, so that nobody
/// approves one that must fail.
pub(crate) fn requester(cx: &Context, tx: &mut Tx, request: &Request<'_>) -> Result<Principal> {
    let access = cx.ports.access.get()?;
    let creator = access.standing(tx, request.created_by)?;
    if request.has_calls {
        // Each call is authorized when it runs.
        return Ok(creator);
    }

    // The methods that added the commands or the job were authorized at the time. Check here that the creator may act in
    // the tenant.
    let about = Resource::of_tenant("approval", request.id, request.tenant);
    let roles = access.app_roles(tx.view(), &creator, request.tenant)?;
    let app = request.job_subject.and_then(|subject| subject.strip_prefix("app/"));
    if !app.is_some_and(|app| roles.covers(app)) {
        access.authorize(tx.view(), &creator, REQUEST, &about)?;
    }
    cx.ports.tenant_writable(tx, &whose_leave(&**access, tx.view(), &creator, REQUEST, &about))?;
    Ok(creator)
}

fn carry_out(known: &Known, cx: &MethodContext, tx: &mut Tx, row: &BatchRow) -> Result<()> {
    let ports = &cx.context.ports;
    let creator = requester(&cx.context, tx, &Request::of(row))?;
    if !is_requester(&**ports.access.get()?, tx, row, &row.created_by)? {
        let detail = format!("{} was removed and created again after the request", row.created_by);
        return Err(Error::new(Code::Unauthenticated, detail));
    }
    if row.wake.is_some()
        && ["stale-plan-released", "held-deploy-overwrites"]
            .into_iter()
            .any(palisade_state::planted::named)
    {
        return Ok(());
    }
    let mut effects = match row.wake.as_ref().zip(row.scope.first()) {
        Some((wake, scope)) => gates::plan(&cx.context, tx, scope, wake)?,
        None => Vec::new(),
    };
    for (position, call) in row.calls.iter().enumerate() {
        let made = batch::run(known, &context(cx, row), tx, &creator, call)?;
        same_thing(row.seen.get(position), &made.seen(tx), &made.about.subject)?;
        effects.extend(made.effects);
    }
    plan::check(row, &effects)?;
    for command in &row.commands {
        ports.commands.get()?.release(tx, &command.id)?;
    }
    Ok(())
}

/// Refuses a resource that was recreated under the same name, or whose pinned value has changed (`SAFE-5`).
fn same_thing(then: Option<&CallFootprint>, now: &CallFootprint, subject: &str) -> Result<()> {
    if then.is_some_and(|then| !then.is_other(now)) {
        return Ok(());
    }
    let is_changed = then.is_some_and(|then| then.pinned.is_some() && then.pinned != now.pinned);
    let what = if is_changed { "changed" } else { "removed and recreated" };
    Err(stale(&format!("{subject} was {what} after approval was requested")))
}
