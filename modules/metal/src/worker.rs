//! Carries out a machine's operation: read the BMC, decide in a fenced transaction, send, and record the response.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use palisade_backoff::backoff_ms;
use palisade_contract::{Context, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_inventory::ProductUuid;
use palisade_provider::http::Http;
use palisade_state::{Tx, View, port::timeout};

use crate::{
    Action, KIND, Machine, State,
    records::{MACHINES, Operation},
    redfish::{Client, Failure, Reason, System},
};

/// How long one read or one action may take.
const CALL_LIMIT: Duration = Duration::from_secs(20);
/// How long a request may take to show its effect before it is sent again.
const RESEND_MS: u64 = 60_000;
/// The pause after a BMC has responded that it is busy.
const BUSY_MS: u64 = 5000;
/// For how long a request to a busy BMC does not count among the `SENDS_MAX`.
const BUSY_LIMIT_MS: u64 = 120_000;
const ACTION_LIMIT_MS: u64 = 300_000;
const SENDS_MAX: u32 = 3;
const FAILURES_MAX: u32 = 5;
/// Calls in flight on one replica, so that BMCs that hang do not occupy its worker.
const CALLS_MAX: usize = 16;

pub(crate) struct Worker {
    http: Arc<dyn Http>,
    /// Each other holder is a call in flight.
    calls: Arc<()>,
}

/// What follows a read.
enum Next {
    Send,
    Wait(u64),
    Continue,
}

impl Reconciler for Worker {
    fn name(&self) -> &'static str {
        KIND
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let busy = MACHINES.all(view)?.into_iter().filter(|(_, row)| row.value.action().is_some());
        Ok(busy.map(|(name, _)| name).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(self.advance(cx, key))
    }
}

impl Worker {
    pub(crate) fn new(http: Arc<dyn Http>) -> Self {
        Self { http, calls: Arc::default() }
    }

    async fn advance(&self, cx: &ReconcileContext, name: &str) -> Result<Run> {
        let view = cx.context.store.view();
        let Some(planned) = MACHINES.get(&view, &name.to_owned())?.map(|row| row.value) else {
            return Ok(Run::Done);
        };
        let Some(action) = planned.action() else { return Ok(Run::Done) };
        let call = self.calls.clone();
        if Arc::strong_count(&call) > CALLS_MAX + 1 {
            return Ok(Run::After(Duration::from_millis(200 + cx.context.rt.random() % 2000)));
        }
        let (version, password) = password(&cx.context, &view, &planned)?;
        drop(view);
        let client = Client { http: &*self.http, bmc: &planned.spec.bmc, password };
        let read = match planned.rejected_version == Some(version) {
            // METAL-2
            true => Err(Reason::Credentials.because(format!(
                "the BMC rejected this password before; change secret {}, or apply the machine again",
                planned.spec.bmc.password.secret
            ))),
            false => limited(&cx.context, client.read()).await,
        };
        let mut next = Next::Continue;
        cx.commit(|tx| {
            next = change(tx, &planned, version, |tx, row| decide(tx, row, action, &read))?;
            Ok(())
        })
        .await?;
        if let (Next::Send, Ok(system)) = (&next, &read) {
            let sent = limited(&cx.context, client.act(system, action)).await;
            cx.commit(|tx| {
                next = change(tx, &planned, version, |tx, row| record(tx, row, action, &sent))?;
                Ok(())
            })
            .await?;
        }
        Ok(match next {
            Next::Wait(ms) => Run::After(Duration::from_millis(ms)),
            Next::Send | Next::Continue => Run::Again,
        })
    }
}

/// The password and its version. A line break at its end comes from the file that it was read from.
fn password(cx: &Context, view: &View, machine: &Machine) -> Result<(u64, String)> {
    let (secrets, secret) = (cx.ports.secrets.get()?, &machine.spec.bmc.password);
    let version = secrets.facts(view, "", secret)?.map_or(0, |facts| facts.version);
    let bytes = secrets.open(view, "", secret)?;
    Ok((version, String::from_utf8_lossy(bytes.reveal()).trim_end_matches(['\r', '\n']).to_owned()))
}

async fn limited<T: Send>(
    cx: &Context,
    call: impl Future<Output = Result<T, Failure>> + Send,
) -> Result<T, Failure> {
    let late = format!("the BMC did not respond within {} s", CALL_LIMIT.as_secs());
    timeout(&*cx.rt, CALL_LIMIT, call).await.unwrap_or(Err(Reason::Unreachable.because(late)))
}

/// Changes the machine, unless its operation was replaced during the call. A failure ends the operation.
fn change(
    tx: &mut Tx,
    planned: &Machine,
    password_version: u64,
    apply: impl FnOnce(&mut Tx, &mut Machine) -> Result<Result<Next, Failure>>,
) -> Result<Next> {
    let position = |row: &Machine| row.operation.as_ref().map(|one| (one.id, one.actions.len()));
    let found = tx.get(&MACHINES, &planned.spec.name)?;
    let Some(before) = found.filter(|row| position(row) == position(planned)) else {
        return Ok(Next::Continue);
    };
    let mut row = before.clone();
    let outcome = apply(tx, &mut row)?;
    if let Err(failure) = &outcome {
        (row.reason, row.message) = (failure.reason.code().to_owned(), failure.message.clone());
        row.rejected_version = (failure.reason == Reason::Credentials).then_some(password_version);
        row.publish(tx, "metal.failed");
    }
    if outcome.is_err() || row.action().is_none() {
        if let Some((kind, key)) = row.operation.take().and_then(|operation| operation.wake) {
            tx.enqueue(&kind, &key)?;
        }
        if row.state == State::Retiring {
            row.enter(tx, State::Retired);
        }
    }
    if row != before {
        row.save(tx)?;
    }
    Ok(outcome.unwrap_or(Next::Continue))
}

fn decide(
    tx: &mut Tx,
    row: &mut Machine,
    action: Action,
    read: &Result<System, Failure>,
) -> Result<Result<Next, Failure>> {
    let clock = tx.view().clock();
    if let Ok(system) = read {
        if let Err(failure) = identify(tx, row, system)? {
            return Ok(Err(failure));
        }
        // METAL-5: the request may be older than the machine's identification. A job boots only the installer.
        if action == Action::On && row.job.is_none() && row.holds_others_data(tx)? {
            return Ok(Err(Reason::Refused.because(row.others_data_message())));
        }
        let power = system.field("/PowerState").to_lowercase().replace("powering", "powering-");
        let is_news = std::mem::replace(&mut row.power, power) != row.power;
        if is_news || system.satisfies(action) {
            row.observed_wall_ms = Some(clock.wall_ms);
        }
        if is_news {
            row.publish(tx, "metal.changed");
        }
    }
    let operation = row.operation.get_or_insert_default();
    Ok(match read {
        Ok(system) => next(operation, action, system, clock.now_ms),
        Err(failure) if failure.reason.is_temporary() && operation.failures + 1 < FAILURES_MAX => {
            operation.failures += 1;
            operation.last_error.clone_from(&failure.message);
            Ok(Next::Wait(backoff_ms(500, operation.failures, u64::MAX)))
        }
        Err(failure) => Err(failure.clone()),
    })
}

/// `METAL-4`: learns the machine's UUID, or checks that the BMC still manages that machine.
fn identify(tx: &mut Tx, row: &mut Machine, system: &System) -> Result<Result<(), Failure>> {
    let wrong = |message: String| Ok(Err(Reason::WrongMachine.because(message)));
    let text = system.field("/UUID").to_lowercase();
    let Some(uuid) = ProductUuid::parse(&text).filter(ProductUuid::identifies) else {
        return wrong(format!("the BMC reports the UUID {text:?}, which identifies no machine"));
    };
    for expected in [&row.uuid, &row.spec.uuid] {
        if ProductUuid::parse(expected).is_some_and(|expected| !expected.is(&uuid)) {
            return wrong(format!("the BMC manages the machine {text}, not {expected}"));
        }
    }
    if row.state == State::Registered {
        let others = tx.by_index(&MACHINES, "uuid", &uuid.canonical())?;
        if others.iter().any(|(_, other)| other.state != State::Retired) {
            return wrong(format!("the machine {text} is already registered under another name"));
        }
        for (_, retired) in &others {
            retired.note_data(tx)?;
        }
        row.uuid = text;
        row.enter(tx, State::Available);
    }
    let model = format!("{} {}", system.field("/Manufacturer"), system.field("/Model"));
    (row.model, row.serial_number) = (model.trim().to_owned(), system.field("/SerialNumber"));
    Ok(Ok(()))
}

/// `METAL-1`: a request is sent only if the state that was just read needs it, and no earlier one may still act.
fn next(
    operation: &mut Operation,
    action: Action,
    system: &System,
    now_ms: u64,
) -> Result<Next, Failure> {
    if system.satisfies(action) {
        return Ok(complete(operation, now_ms));
    }
    if std::mem::take(&mut operation.failures) > 0 {
        operation.last_error.clear();
    }
    let elapsed_ms = now_ms.saturating_sub(operation.since_ms);
    let may_send = now_ms >= operation.resend_at_ms && !system.is_in_transition();
    if may_send && operation.sends >= SENDS_MAX
        || elapsed_ms > ACTION_LIMIT_MS && operation.sends > 0
    {
        let why = match (operation.last_error.as_str(), action) {
            ("", Action::Shutdown) => "the machine stayed on; `metal off --force` cuts the power",
            ("", _) => "the BMC reports no change",
            (error, _) => error,
        };
        return Err(Reason::Timeout.because(format!("gave up {}: {why}", action.doing())));
    }
    // A machine that is stuck in a transition gets one request, and fails at the next read.
    if !may_send && elapsed_ms <= ACTION_LIMIT_MS {
        return Ok(Next::Wait((elapsed_ms / 8).clamp(1000, 5000)));
    }
    let patience_ms = if action == Action::Shutdown { ACTION_LIMIT_MS * 2 } else { RESEND_MS };
    (operation.sends, operation.resend_at_ms) = (operation.sends + 1, now_ms + patience_ms);
    Ok(Next::Send)
}

fn complete(operation: &mut Operation, now_ms: u64) -> Next {
    let Operation { id, actions, wake, .. } = std::mem::take(operation);
    let actions = actions.into_iter().skip(1).collect();
    *operation = Operation { id, actions, wake, since_ms: now_ms, ..Operation::default() };
    Next::Continue
}

fn record(
    tx: &mut Tx,
    row: &mut Machine,
    action: Action,
    sent: &Result<(), Failure>,
) -> Result<Result<Next, Failure>> {
    let (operation, now_ms) = (row.operation.get_or_insert_default(), tx.view().clock().now_ms);
    Ok(match sent {
        // Many controllers show a boot override only after the next start.
        Ok(()) if action == Action::NetworkBoot => Ok(complete(operation, now_ms)),
        Ok(()) => Ok(Next::Continue),
        Err(failure) if failure.reason.is_temporary() => {
            if failure.reason == Reason::Busy {
                operation.resend_at_ms = now_ms + BUSY_MS;
                if now_ms.saturating_sub(operation.since_ms) < BUSY_LIMIT_MS {
                    operation.sends = operation.sends.saturating_sub(1);
                }
            }
            operation.last_error.clone_from(&failure.message);
            Ok(Next::Wait(1000))
        }
        Err(failure) => Err(failure.clone()),
    })
}
