//! Tenant teardown: each module removes its records of a deleted tenant, until all are done in the same pass.
//!
//! # Invariants
//! - `TEN-6` A teardown continues until nothing is left, even if it is interrupted: each module's step is a separate,
//!   idempotent transaction, and the tenant stays `deleting` until the last pass.
//! - `TEN-7` One call removes at most a hundred rows of a kind, and one run makes at most twenty passes.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Context, Error, Module, ReconcileContext, Reconciler, Registry, Result, ShardBy, Sweep,
    module::Run,
    tenants::{Amounts, Charging, SWEEP_MAX},
};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    isolation::ISOLATION,
    limits::LIMITS,
    quota,
    records::{CHARGES, State, TEARDOWNS, TENANTS, TeardownRow, USAGE, charge_key},
};

/// The reconciler; its keys are names of tenants that are being deleted.
pub(crate) const SWEEP_KIND: &str = "tenancy.sweep";

/// The retry interval after a module's failure, and the longest one of a teardown that is waiting for a module.
pub(crate) const SWEEP_EVERY: Duration = Duration::from_secs(30);

/// The shortest retry interval of a teardown that is waiting for a module.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Maximum number of passes in one run. A later run handles the rest.
const PASSES_MAX: usize = 20;

/// Characters of a failure that are kept.
const FAILURE_CHARS_MAX: usize = 300;

/// All registered modules, available once the registry is built.
#[derive(Default)]
pub(crate) struct Modules(OnceLock<Vec<Weak<dyn Module>>>);

impl Modules {
    /// Stores the registry's modules. Only the first call has an effect.
    pub fn bind(&self, registry: &Registry) {
        let modules = registry.modules().iter().map(Arc::downgrade).collect();
        self.0.get_or_init(|| modules);
    }

    /// All of them, in order.
    pub fn all(&self) -> Result<Vec<Arc<dyn Module>>> {
        let modules = self.0.get().ok_or_else(|| {
            Error::internal("the tenancy module was not given the module registry")
        })?;
        Ok(modules.iter().filter_map(Weak::upgrade).collect())
    }
}

/// The reconciler that tears down deleted tenants.
pub(crate) struct Teardown {
    pub modules: Arc<Modules>,
}

/// The outcome of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    /// Nothing is left.
    Done,
    /// Something was removed, and something is left.
    Went,
    /// Nothing was removed, and something is left.
    Waits,
    /// Nothing was removed, and a module failed.
    Failed,
}

impl Reconciler for Teardown {
    fn name(&self) -> &'static str {
        SWEEP_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let all = TENANTS.all(view)?.into_iter();
        let deleting = all.filter(|(_, found)| found.value.state == State::Deleting);
        Ok(deleting.map(|(name, _)| name).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            for _ in 0..PASSES_MAX {
                if cx.cancelled.is_cancelled() {
                    break;
                }
                match self.pass(cx, key).await? {
                    Pass::Done => return Ok(Run::Done),
                    Pass::Went => {}
                    Pass::Waits => return Ok(Run::After(pause(&cx.view(), key)?)),
                    Pass::Failed => return Ok(Run::After(SWEEP_EVERY)),
                }
            }
            Ok(Run::Again)
        })
    }
}

fn is_deleting(view: &View, tenant: &str) -> Result<bool> {
    let row = TENANTS.get(view, &tenant.to_owned())?;
    Ok(row.is_some_and(|row| row.value.state == State::Deleting))
}

/// How long a teardown waits before it asks the modules again: a tenth of the time that it has taken so far. Modules do
/// not announce that they are ready, and each try costs a write.
fn pause(view: &View, tenant: &str) -> Result<Duration> {
    let deletion = TENANTS.get(view, &tenant.to_owned())?.and_then(|row| row.value.deleted);
    let since_ms = deletion.map_or(0, |deletion| deletion.at_logical_ms);
    let taken = Duration::from_millis(view.clock().now_ms.saturating_sub(since_ms));
    Ok((taken / 10).clamp(PAUSE_MIN, SWEEP_EVERY))
}

impl Teardown {
    async fn pass(&self, cx: &ReconcileContext, tenant: &str) -> Result<Pass> {
        if !is_deleting(&cx.view(), tenant)? {
            return Ok(Pass::Done);
        }
        let begun = cx.committed_rev();
        let mut found = TeardownRow::default();
        for module in self.modules.all()? {
            match ask(cx, &*module, tenant).await {
                Ok(Sweep::Done) => {}
                Ok(Sweep::Again) => found.waiting.push(module.name().to_owned()),
                Err(error) if error.code == Code::Fenced => return Err(error),
                Err(error) => {
                    let name = module.name();
                    tracing::warn!(module = name, tenant, %error, "a module failed to remove a tenant's resources; will retry");
                    let text = error.to_string().chars().take(FAILURE_CHARS_MAX).collect();
                    found.failures.insert(name.to_owned(), text);
                }
            }
        }
        let pass = if cx.committed_rev() > begun {
            Pass::Went
        } else if found.failures.is_empty() {
            Pass::Waits
        } else {
            Pass::Failed
        };
        if found == TeardownRow::default() {
            // A removal by one module can create work for an earlier one, so finish only after a pass that removed
            // nothing.
            let has_ended = pass == Pass::Waits && end(cx, tenant).await?;
            return Ok(if has_ended { Pass::Done } else { Pass::Went });
        }
        note(cx, tenant, &found).await?;
        Ok(pass)
    }
}

/// Runs one module's step, and commits only if it has something to remove.
async fn ask(cx: &ReconcileContext, module: &dyn Module, tenant: &str) -> Result<Sweep> {
    let mut look = Tx::new(cx.view());
    let left = step(&cx.context, module, &mut look, tenant)?;
    if look.is_empty() {
        return Ok(left);
    }
    let mut left = Sweep::Again;
    cx.commit(|tx| {
        left = step(&cx.context, module, tx, tenant)?;
        Ok(())
    })
    .await?;
    Ok(left)
}

/// Calls a module, and turns a panic into an error so that the other modules still run.
fn step(cx: &Context, module: &dyn Module, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let swept = catch_unwind(AssertUnwindSafe(|| module.tenant_deleted(cx, tx, tenant)));
    // A tenant with anything to lose is deleted only by force.
    palisade_contract::harms::already_allowed(tx);
    swept.unwrap_or_else(|_| Err(Error::internal("the module panicked")))
}

/// Stores the teardown's progress if it has changed.
async fn note(cx: &ReconcileContext, tenant: &str, found: &TeardownRow) -> Result<()> {
    let key = tenant.to_owned();
    let before = TEARDOWNS.get(&cx.view(), &key)?.map(|row| row.value);
    if before.as_ref() == Some(found) {
        return Ok(());
    }
    cx.commit(|tx| Ok(tx.put(&TEARDOWNS, &key, found)?)).await?;
    Ok(())
}

/// Releases leftover charges and, once none remain, marks the tenant deleted. Returns whether the teardown finished.
async fn end(cx: &ReconcileContext, tenant: &str) -> Result<bool> {
    let key = tenant.to_owned();
    let mut has_ended = false;
    cx.commit(|tx| {
        has_ended = false;
        let Some(mut row) = tx.get(&TENANTS, &key)? else { return Ok(()) };
        if row.state != State::Deleting {
            return Ok(());
        }
        let prefix = charge_key(tenant, "");
        let charges = CHARGES.with_prefix(tx.view(), prefix.as_bytes())?;
        for (charge, _) in charges.iter().take(SWEEP_MAX) {
            let subject = charge.strip_prefix(&prefix).unwrap_or_default();
            quota::charge(tx, tenant, subject, Amounts::default(), Charging::Settled)?;
        }
        if charges.len() > SWEEP_MAX {
            return Ok(());
        }
        tx.delete(&USAGE, &key)?;
        tx.delete(&ISOLATION, &key)?;
        tx.delete(&LIMITS, &key)?;
        tx.delete(&TEARDOWNS, &key)?;
        row.state = State::Deleted;
        row.suspended = None;
        row.teardown_done_at_ms = Some(tx.view().clock().wall_ms);
        tx.put(&TENANTS, &key, &row)?;
        tx.publish(
            "tenant.torn-down",
            tenant,
            format!("tenant/{tenant}"),
            &json!({ "tenant": tenant }),
        );
        has_ended = true;
        Ok(())
    })
    .await?;
    Ok(has_ended)
}
