//! Applies the result of a call to the machine's record.

use palisade_backoff::backoff_ms;
use palisade_contract::{Context, Result};
use palisade_inventory::Provisioning;
use palisade_provider::{self as provider, Class, Machine, Offer, Power, State, capability};
use palisade_state::Tx;

use super::{
    Step,
    call::Outcome,
    plan::{Job, forget, release},
    poll_delay,
};
use crate::{
    KIND, account,
    clients::millis,
    cost,
    records::{self, ACCOUNTS, MACHINES, MachineRow, POOLS, Stage, Standing},
};

/// The least time between the two reports of absence that make a machine lost.
const LOST_AFTER_MS: u64 = 60_000;
/// How long a machine is polled for a power state or an address.
const SETTLE_MS: u64 = 300_000;
const BACKOFF_MAX_MS: u64 = 300_000;

pub(crate) fn apply(
    cx: &Context,
    tx: &mut Tx,
    job: &Job,
    outcome: &provider::Result<Outcome>,
) -> Result<()> {
    if let Err(error) = outcome
        && error.class == Class::Unauthenticated
    {
        let mut account = records::account(tx, &job.row.account)?;
        if account.checked == job.fingerprint && account.standing != Standing::Rejected {
            account::reject(tx, &mut account, &error.message);
            tx.put(&ACCOUNTS, &job.row.account, &account)?;
            tx.enqueue(KIND, &format!("account/{}", job.row.account))?;
        }
    }
    let found = tx.get(&MACHINES, &job.row.id())?;
    let is_current = |row: &MachineRow| (&row.key, row.version) == (&job.row.key, job.row.version);
    let Some(mut row) = found.filter(is_current) else { return Ok(()) };
    let now_ms = tx.view().clock().now_ms;
    if !outcome.as_ref().is_err_and(|error| error.class == Class::ProviderError) {
        // This call had its response. An earlier one may still be on its way.
        row.create_open_until_ms = job.open_before_ms;
    }
    match (job.step, outcome) {
        (_, Err(error)) => failed(cx, tx, &mut row, job, error)?,
        (Step::Find, Ok(Outcome::Machine(None))) if job.now_ms >= row.create_open_until_ms => {
            return forget(cx, tx, &row);
        }
        (Step::Find | Step::Delete, Ok(Outcome::Machine(None))) => {
            (row.external, row.retry_at_ms) = (None, row.create_open_until_ms);
            release(cx, tx, &row)?;
            row.set_condition("", "making sure that no earlier request still creates the machine");
        }
        (Step::Check, Ok(Outcome::Machine(None))) => missing(tx, &mut row)?,
        (_, Ok(Outcome::Machine(Some(machine)))) => observed(tx, &mut row, job, machine)?,
        (_, Ok(Outcome::Uuid(uuid))) => {
            (row.stage, row.product_uuid) =
                (Some(Stage::Installing), uuid.chars().take(64).collect());
            row.begin_step(now_ms);
        }
        (Step::Power(action), Ok(_)) if !job.connection.definition.can(capability::POWER_STATE) => {
            row.power = None;
            row.set_condition(
                "",
                &format!("{action:?} was sent; the provider does not report power states"),
            );
        }
        (Step::Power(_), Ok(_)) => (row.power_sent, row.needs_check) = (true, true),
        (Step::Install, Ok(_)) => {
            row.install_started = true;
            row.begin_step(now_ms);
        }
        (_, Ok(_)) => {
            row.stage = Some(Stage::Joining);
            row.begin_step(now_ms);
            row.publish(tx, "provider.bootstrap.installed");
        }
    }
    row.save(tx)
}

fn observed(tx: &mut Tx, row: &mut MachineRow, job: &Job, machine: &Machine) -> Result<()> {
    let now_ms = tx.view().clock().now_ms;
    let before = row.external.replace(machine.clone());
    if job.step == Step::Adopt {
        row.offer = offer_of(tx, &row.account, machine)?;
        row.flavor.offer.clone_from(&machine.offer);
    }
    cost::record_usage(tx, row, true)?;
    if matches!(job.step, Step::Create | Step::Adopt) {
        row.begin_step(now_ms);
        row.publish(
            tx,
            if job.step == Step::Adopt { "machine.adopted" } else { "machine.created" },
        );
        if let Some(bootstrap) = tx.get(&POOLS, &row.pool)?.and_then(|pool| pool.spec.bootstrap) {
            row.stage = Some(Stage::Identifying);
            row.join_deadline_ms = now_ms + bootstrap.join_timeout_seconds * 1000;
        }
    }
    if !row.failed {
        row.set_condition("", "");
    }
    (row.lost, row.missing_since_ms, row.failures) = (false, None, 0);
    let is_late = now_ms > row.since_ms + SETTLE_MS;
    if let Some(action) = row.power.filter(|_| row.power_sent) {
        let wanted = if action == Power::On { State::Running } else { State::Stopped };
        if machine.state != wanted && is_late {
            row.set_condition(
                "POWER_TIMEOUT",
                "the power state did not change; `machine stop --force` cuts the power",
            );
        }
        row.power = row.power.filter(|_| machine.state != wanted && !is_late);
    }
    if before.is_some_and(|before| before.state != machine.state) {
        row.publish(tx, "machine.changed");
    }
    let is_unready = machine.state == State::Pending
        || machine.state == State::Running && machine.addresses.is_empty();
    row.needs_check = row.power.is_some() || is_unready && !is_late;
    if row.removal.is_none() && (row.needs_check || is_unready) {
        row.retry_at_ms = now_ms + millis(poll_delay(row, now_ms)).max(1000);
    }
    Ok(())
}

/// The offer of an adopted server. It has no size or price if the account does not list it.
fn offer_of(tx: &mut Tx, account: &str, machine: &Machine) -> Result<Offer> {
    let offers = records::account(tx, account)?.offers;
    let listed = offers.into_iter().find(|offer| offer.id == machine.offer);
    Ok(listed.unwrap_or_else(|| Offer {
        id: machine.offer.clone(),
        region: machine.region.clone(),
        ..Offer::default()
    }))
}

fn missing(tx: &mut Tx, row: &mut MachineRow) -> Result<()> {
    let now_ms = tx.view().clock().now_ms;
    let lost_at_ms = *row.missing_since_ms.get_or_insert(now_ms) + LOST_AFTER_MS;
    if now_ms < lost_at_ms {
        (row.needs_check, row.retry_at_ms) = (true, lost_at_ms);
        return Ok(());
    }
    (row.needs_check, row.power) = (false, None);
    if std::mem::replace(&mut row.lost, true) {
        return Ok(());
    }
    row.set_condition("NOT_FOUND", "the provider no longer has this machine");
    row.publish(tx, "machine.lost");
    cost::record_usage(tx, row, false)?;
    row.wake_pool(tx)
}

fn failed(
    cx: &Context,
    tx: &mut Tx,
    row: &mut MachineRow,
    job: &Job,
    error: &provider::Error,
) -> Result<()> {
    let (class, now_ms) = (error.class, tx.view().clock().now_ms);
    let hint_ms = error.retry_after.map_or(0, millis).min(3_600_000);
    if class == Class::InProgress {
        // There is no deadline: a create that is given up would have to be paid for twice.
        row.retry_at_ms = now_ms + hint_ms.max(millis(poll_delay(row, now_ms)));
        row.set_condition("", &error.message);
        return Ok(());
    }
    let is_unavailable = matches!(class, Class::SoldOut | Class::LimitExceeded);
    // Deleting never gives up, and a machine does not fail because it could not be read.
    let may_fail = !matches!(job.step, Step::Delete | Step::Find | Step::Check);
    if may_fail && (class.is_permanent() || is_unavailable && row.autoscaled) {
        return fail(cx, tx, row, class.code(), &error.message);
    }
    let backoff_ms = match class {
        _ if is_unavailable || class.is_permanent() => BACKOFF_MAX_MS,
        Class::Locked => backoff_ms(1000, row.failures, 15_000),
        _ => backoff_ms(2000, row.failures, BACKOFF_MAX_MS),
    };
    (row.failures, row.retry_at_ms) =
        (row.failures.saturating_add(1), now_ms + backoff_ms.max(hint_ms));
    row.install_started &= class != Class::InstallFailed;
    row.needs_check |= class == Class::NotFound;
    row.power_sent |= class == Class::NotFound;
    if !row.failed || row.removal.is_some() {
        row.set_condition(class.code(), &error.message);
    }
    Ok(())
}

/// Gives up on a machine. It stays at the provider until it is deleted.
pub(crate) fn fail(
    cx: &Context,
    tx: &mut Tx,
    row: &mut MachineRow,
    reason: &str,
    message: &str,
) -> Result<()> {
    (row.failed, row.power) = (true, None);
    row.set_condition(reason, message);
    row.publish(tx, "machine.failed");
    if row.stage.is_some_and(|stage| stage != Stage::Joined) {
        row.stage = Some(Stage::Failed);
        row.publish(tx, "provider.bootstrap.failed");
        if let Some(token) = &row.token {
            cx.service::<dyn Provisioning>()?.revoke(tx, token)?;
        }
    }
    row.wake_pool(tx)
}
