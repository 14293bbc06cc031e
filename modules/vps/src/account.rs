//! Checks an account's credentials, and then sweeps it: one list of offers and one of machines, however many there are.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use palisade_contract::{ReconcileContext, Result, Run};
use palisade_provider::{
    self as provider, Call, Class, Machine, MemoryJournal, Offer, OfferQuery, State, capability,
};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    KIND,
    clients::{Clients, Connection, fingerprint},
    cost,
    machine::key_prefix,
    records::{ACCOUNTS, AccountRow, MACHINES, MachineRow, Orphan, POOLS, Standing, USAGE},
};

const SWEEP_EVERY_MS: u64 = 180_000;
const RETRY_MS: u64 = 60_000;
/// How often rejected credentials are compared with the current ones. This sends nothing.
const REJECTED_POLL: Duration = Duration::from_secs(10);
/// The provider's list leaves out adopted servers, so each check of one takes requests of its own.
const ADOPTED_EVERY_MS: u64 = 3_600_000;
const OFFERS_MAX: usize = 500;
/// Orphans that are stored, and machines that one sweep marks for a check.
const BATCH: usize = 200;
const USAGE_KEPT_MS: u64 = 400 * 24 * 3_600_000;

struct ProviderInventory {
    offers: Vec<Offer>,
    /// `None` if the adapter cannot list.
    machines: Option<Vec<Machine>>,
}

async fn look(
    connection: &Connection,
    account: &AccountRow,
    now_ms: u64,
) -> provider::Result<ProviderInventory> {
    let call = Call::new("sweep", now_ms, Arc::new(MemoryJournal::default()));
    let mut regions = vec![None];
    regions.extend(account.spec.regions.iter().cloned().map(Some));
    let mut offers = BTreeMap::new();
    for region in regions {
        let query = OfferQuery { region, ..OfferQuery::default() };
        for offer in connection.client.list_offers(&query, &call).await? {
            offers.insert(offer.id.clone(), offer);
        }
    }
    let mut seen = ProviderInventory {
        offers: offers.into_values().take(OFFERS_MAX).collect(),
        machines: None,
    };
    if connection.definition.can(capability::LIST) {
        seen.machines = Some(connection.client.list(&call).await?);
    }
    Ok(seen)
}

pub(crate) async fn run(clients: &Clients, cx: &ReconcileContext, name: &str) -> Result<Run> {
    let (view, name) = (cx.view(), name.to_owned());
    let Some(account) = ACCOUNTS.get(&view, &name)?.map(|row| row.value) else {
        return Ok(Run::Done);
    };
    let (current, now_ms) = (fingerprint(&cx.context, &view, &account)?, view.clock().now_ms);
    if account.checked == current && account.standing == Standing::Rejected {
        // VPS-2
        return Ok(Run::After(REJECTED_POLL));
    }
    if account.checked == current && now_ms < account.next_sync_ms {
        return Ok(Run::After(Duration::from_millis(account.next_sync_ms - now_ms)));
    }
    let connection = match clients.acquire(&cx.context, &account, now_ms)? {
        Ok(connection) => connection,
        Err(wait) => return Ok(Run::After(wait.min(REJECTED_POLL))),
    };
    let before = by_key(&view)?;
    let seen = connection.call(&cx.context, None, look(&connection, &account, now_ms)).await;
    cx.commit(|tx| {
        let found = tx.get(&ACCOUNTS, &name)?;
        let Some(mut row) = found.filter(|row| row.generation == account.generation) else {
            return Ok(());
        };
        if row.checked != current {
            (row.checked, row.standing) = (current.clone(), Standing::Checking);
        }
        match &seen {
            Ok(seen) => {
                (row.standing, row.message) = (Standing::Ready, String::new());
                row.offers.clone_from(&seen.offers);
                row.next_sync_ms = now_ms + SWEEP_EVERY_MS;
                sweep(tx, &mut row, seen.machines.as_deref(), &before)?;
            }
            Err(error) if error.class == Class::Unauthenticated => {
                reject(tx, &mut row, &error.message)
            }
            Err(error) => (row.message, row.next_sync_ms) = (error.to_string(), now_ms + RETRY_MS),
        }
        Ok(tx.put(&ACCOUNTS, &name, &row)?)
    })
    .await?;
    Ok(Run::Again)
}

pub(crate) fn reject(tx: &mut Tx, row: &mut AccountRow, message: &str) {
    (row.standing, row.message) = (Standing::Rejected, message.to_owned());
    let data = json!({"message": message});
    tx.publish("provider.rejected", "", format!("provider/{}", row.spec.name), &data);
}

/// The machines of all accounts, since two accounts may lead to one project.
fn by_key(view: &View) -> Result<BTreeMap<String, MachineRow>> {
    Ok(MACHINES.all(view)?.into_iter().map(|(_, row)| (row.value.key.clone(), row.value)).collect())
}

/// Compares the provider's list with the records from before and after it was read.
fn sweep(
    tx: &mut Tx,
    account: &mut AccountRow,
    listed: Option<&[Machine]>,
    before: &BTreeMap<String, MachineRow>,
) -> Result<()> {
    let view = tx.view().clone();
    let (now, prefix) = (by_key(&view)?, key_prefix(&view));
    let is_there = |machine: &&Machine| !matches!(machine.state, State::Deleting | State::Deleted);
    let listed: Option<BTreeMap<&str, &Machine>> =
        listed.map(|all| all.iter().filter(is_there).map(|one| (one.id.as_str(), one)).collect());
    let has_record = |machine: &Machine| {
        let record = now.get(&machine.key).or(before.get(&machine.key));
        record.is_some_and(|row| row.external.as_ref().is_none_or(|known| known.id == machine.id))
    };
    let orphan = |machine: &&Machine| Orphan {
        id: machine.id.clone(),
        name: machine.name.clone(),
        price: cost::monthly_text(account.offers.iter().find(|offer| offer.id == machine.offer)),
        foreign: !machine.key.starts_with(&prefix),
    };
    let all = listed.iter().flat_map(BTreeMap::values);
    let mut orphans: Vec<Orphan> = all.filter(|one| !has_record(one)).map(orphan).collect();
    orphans.sort_by_key(|orphan| orphan.foreign);
    orphans.truncate(BATCH);
    let subject = format!("provider/{}", account.spec.name);
    for new in orphans.iter().filter(|one| !one.foreign && !account.orphans.contains(one)).take(20)
    {
        tx.publish("provider.orphan", "", subject.clone(), &json!(new));
    }
    account.orphans = orphans;

    let differs = |row: &MachineRow| {
        let Some(known) = row.external.as_ref().filter(|_| !row.needs_check) else { return false };
        if let Some(adoption) = &row.adoption {
            return view.clock().now_ms >= adoption.checked_ms + ADOPTED_EVERY_MS;
        }
        let Some(listed) = &listed else { return !row.lost };
        match listed.get(known.id.as_str()).filter(|one| one.key == row.key) {
            Some(one) => row.lost || one.state != known.state,
            None => !row.lost,
        }
    };
    let mut own: Vec<&MachineRow> =
        now.values().filter(|row| row.account == account.spec.name).collect();
    own.sort_by_key(|row| row.calls);
    for stale in own.iter().filter(|row| differs(row)).take(BATCH) {
        if let Some(row) = tx.get(&MACHINES, &stale.id())? {
            MachineRow { needs_check: true, ..row }.save(tx)?;
            tx.enqueue(KIND, &stale.work_key())?;
        }
    }
    for (pool, _) in POOLS.by_index(&view, "account", &account.spec.name)? {
        tx.enqueue(KIND, &pool)?;
    }
    let ended_before = view.clock().wall_ms.saturating_sub(USAGE_KEPT_MS);
    let is_old =
        |window: &crate::records::Window| window.end_wall_ms.is_some_and(|end| end < ended_before);
    palisade_contract::tenants::sweep(tx, &USAGE, is_old).map(drop)
}
