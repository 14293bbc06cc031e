//! Approvals that hold no call: a job waits at the gate, and continues or fails by the approval's result.

use palisade_contract::{Context, Principal, Result, approvals::Scoped, effects::Effect};
use palisade_state::Tx;

use crate::{
    batch::{self, New},
    lifecycle,
    policy::PolicyMode,
    records::{BATCHES, PolicyRow, State},
    release::{self, Request},
    responses::not_found,
};

/// The kind of the gate between the two phases of a deploy.
pub const DEPLOY: &str = palisade_contract::effects::DEPLOYS;
/// The kind of an approval step in a pipeline.
pub(crate) const PIPELINE: &str = "jobs.approve";

/// An approval to ask for.
#[derive(Clone, Debug)]
pub struct Gate<'a> {
    /// The tenant whose policy applies; empty for the cluster.
    pub tenant: &'a str,
    /// The principal that asks, and so cannot approve.
    pub created_by: &'a str,
    /// What is approved.
    pub scope: Scoped,
    /// Why, for the approvers.
    pub reason: String,
    /// The fewest approvers, whatever the policy requires.
    pub least: u32,
    /// The reconciler and key to wake when the approval ends.
    pub wake: (String, String),
}

/// The service that computes the plan of the work behind a gate: when it opens, and again at its release.
pub trait GatePlans: Send + Sync {
    /// What the work that waits for [`Gate::wake`] would do now.
    ///
    /// # Errors
    /// The work can no longer be done.
    fn plan(
        &self,
        cx: &Context,
        tx: &mut Tx,
        scope: &Scoped,
        wake: &(String, String),
    ) -> Result<Vec<Effect>>;
}

pub(crate) fn plan(
    cx: &Context,
    tx: &mut Tx,
    scope: &Scoped,
    wake: &(String, String),
) -> Result<Vec<Effect>> {
    cx.optional_service::<dyn GatePlans>()
        .map_or(Ok(Vec::new()), |plans| plans.plan(cx, tx, scope, wake))
}

/// The service: `cx.service::<Gates>()`. Each call is part of the caller's transaction.
#[derive(Debug)]
pub struct Gates;

impl Gates {
    /// How many approvals a tenant's policy requires for an operation of this kind on `size` resources.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn required(&self, tx: &mut Tx, tenant: &str, kind: &str, size: u32) -> Result<u32> {
        let policy = PolicyRow::of(tx, tenant)?;
        Ok(if policy.covers(kind) { policy.required_of(size) } else { 0 })
    }

    /// Creates an approval and returns its id. It is released at once if nobody has to approve.
    ///
    /// # Errors
    /// `INVALID_STATE` if too many approvals are pending, and those of [`Self::check`].
    pub fn open(&self, cx: &Context, tx: &mut Tx, gate: Gate<'_>) -> Result<String> {
        let Gate { tenant, created_by, scope, reason, least, wake } = gate;
        let creator =
            Principal { name: created_by.to_owned(), roles: vec![], tenant: String::new() };
        let may_wait = least > 0 || PolicyRow::of(tx, tenant)?.mode == PolicyMode::On;
        let plan = if may_wait { plan(cx, tx, &scope, &wake)? } else { Vec::new() };
        let new = New {
            tenant,
            created_by: &creator,
            scope: vec![scope],
            calls: vec![],
            seen: vec![],
            plan,
            reason,
            life_seconds: None,
            least,
            most: None,
            wake: Some(wake),
        };
        Ok(batch::make(cx, tx, new)?.id)
    }

    /// Checks a gate that a job will open later, so that the call which submits the job can fail instead.
    ///
    /// # Errors
    /// The gate would be held, and its requester may not ask for approval.
    pub fn check(&self, cx: &Context, tx: &mut Tx, gate: &Gate<'_>) -> Result<()> {
        if gate.least == 0 && self.required(tx, gate.tenant, &gate.scope.kind, 1)? == 0 {
            return Ok(());
        }
        let request = Request {
            id: "",
            tenant: gate.tenant,
            created_by: gate.created_by,
            has_calls: false,
            job_subject: Some(&gate.scope.subject),
        };
        release::requester(cx, tx, &request).map(drop)
    }

    /// The state of an approval, and why it ended.
    ///
    /// # Errors
    /// `NOT_FOUND` if it is no longer kept.
    pub fn state(&self, tx: &mut Tx, id: &str) -> Result<(State, String)> {
        let row = tx.get(&BATCHES, &id.to_owned())?.ok_or_else(|| not_found(id))?;
        Ok((row.state, row.ended.map(|ended| ended.why).unwrap_or_default()))
    }

    /// Withdraws an approval, unless it has ended.
    ///
    /// # Errors
    /// A record cannot be read or written.
    pub fn withdraw(&self, cx: &Context, tx: &mut Tx, id: &str, why: &str) -> Result<()> {
        match tx.get(&BATCHES, &id.to_owned())? {
            Some(mut row) if row.state == State::Held => {
                lifecycle::end(cx, tx, &mut row, State::Withdrawn, "", why)
            }
            _ => Ok(()),
        }
    }
}
