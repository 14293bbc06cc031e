//! Meters the size of each tenant's volumes. A meter is added to its days when the size changes.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use futures::future::BoxFuture;
use palisade_capacity::pools::{Jumped, KeptDays, drop_future_usage};
use palisade_contract::{
    ReconcileContext, Reconciler, Result, Run, ShardBy, Sweep, module::Periodic, tenants::sweep,
};
use palisade_instances::volumes::VOLUMES;
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::report::{CLOSED, DAY_MS, by_day, date};

const EVERY: Duration = Duration::from_mins(5);
/// Days that one transaction writes, after which the remaining meters wait for the next.
const WRITES_MAX: usize = 500;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Meter {
    pub tenant: String,
    bytes: u64,
    /// Wall-clock milliseconds.
    since_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Day {
    pub tenant: String,
    pub day: String,
    pub gib_hours: f64,
}

/// By `<tenant>/`.
pub(crate) const METERS: Table<String, Meter> = Table::new("usage_volume_meters", &[]);
/// By the key of the meter.
pub(crate) const JUMPED: Table<String, Jumped<Meter>> = Table::new("usage_volume_jumps", &[]);
/// By `<tenant>/<date>`.
pub(crate) const DAYS: Table<String, Day> = Table::new("usage_volume_days", &[]);

impl Meter {
    fn days(&self, now_ms: u64) -> impl Iterator<Item = Day> {
        let gib = self.bytes as f64 / f64::from(1 << 30);
        by_day(self.since_ms, now_ms).map(move |(day, hours)| Day {
            tenant: self.tenant.clone(),
            day,
            gib_hours: gib * hours,
        })
    }
}

/// What is recorded, and what the meters have run up since. A day can occur twice.
pub(crate) fn days(view: &View) -> Result<Vec<Day>> {
    let mut all = Vec::from_iter(DAYS.all(view)?.into_iter().map(|(_, row)| row.value));
    for (_, meter) in METERS.all(view)? {
        all.extend(meter.value.days(view.clock().wall_ms));
    }
    Ok(all)
}

/// Takes back what a meter has booked for a period.
fn unbook(tx: &mut Tx, key: &str, meter: Meter, period: Range<u64>) -> Result<()> {
    let (key, meter) = (key.to_owned(), Meter { since_ms: period.start, ..meter });
    for wrong in meter.days(period.end) {
        let key = format!("{key}{}", wrong.day);
        let Some(mut day) = tx.get(&DAYS, &key)? else { continue };
        day.gib_hours = (day.gib_hours - wrong.gib_hours).max(0.0);
        tx.put(&DAYS, &key, &day)?;
    }
    if let Some(now) = tx.get(&METERS, &key)? {
        let since_ms = KeptDays::of(tx.view())?.rewind(now.since_ms, &period);
        tx.put(&METERS, &key, &Meter { since_ms, ..now })?;
    }
    Ok(())
}

fn settle(tx: &mut Tx) -> Result<Run> {
    if Jumped::take_back(tx, &JUMPED, unbook)? {
        return Ok(Run::Again);
    }
    let (view, mut sizes, mut writes) = (tx.view().clone(), BTreeMap::<String, u64>::new(), 0);
    let (now_ms, kept) = (view.clock().wall_ms, KeptDays::of(&view)?);
    let end_ms = kept.end * DAY_MS;
    sizes.extend(METERS.all(&view)?.into_iter().map(|(_, meter)| (meter.value.tenant, 0)));
    for row in VOLUMES.behind(&view, "") {
        let volume = row?.1.value;
        if let Some(bytes) = volume.upkeep.bytes.filter(|_| volume.deletion.is_none()) {
            let sum = sizes.entry(volume.tenant).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }
    for (tenant, bytes) in sizes {
        let key = format!("{tenant}/");
        let before = tx.get(&METERS, &key)?;
        let since_ms = before.as_ref().map_or(0, |meter| meter.since_ms);
        if before.as_ref().map_or(0, |meter| meter.bytes) == bytes && since_ms <= end_ms {
            continue;
        }
        if writes >= WRITES_MAX {
            return Ok(Run::Again);
        }
        if let Some(meter) = &before {
            Jumped::note(tx, &JUMPED, &key, meter, since_ms)?;
        }
        let periods = before.iter().flat_map(|meter| kept.book_until_ms.map(|ms| meter.days(ms)));
        for mut day in periods.flatten() {
            let key = format!("{key}{}", day.day);
            day.gib_hours += tx.get(&DAYS, &key)?.map_or(0.0, |earlier| earlier.gib_hours);
            tx.put(&DAYS, &key, &day)?;
            writes += 1;
        }
        // A wall clock that steps back must not count a time twice.
        let since_ms = now_ms.max(since_ms.min(end_ms));
        match bytes {
            0 => tx.delete(&METERS, &key)?,
            _ => tx.put(&METERS, &key, &Meter { tenant, bytes, since_ms })?,
        }
    }
    prune(tx, &(date(kept.first)..date(kept.end)))
}

/// Deletes the days that have expired, and those that were booked while the clock was ahead.
fn prune(tx: &mut Tx, kept: &Range<String>) -> Result<Run> {
    for (tenant, row) in CLOSED.all(tx.view())? {
        let mut closed = row.value;
        if closed.days.iter().all(|one| one.day < kept.start) {
            tx.delete(&CLOSED, &tenant)?;
        } else if closed.days.iter().any(|one| one.day >= kept.end) {
            closed.days.retain(|one| one.day < kept.end);
            tx.put(&CLOSED, &tenant, &closed)?;
            return Ok(Run::Again);
        }
    }
    let left = drop_future_usage(tx)?.and(sweep(tx, &DAYS, |one| !kept.contains(&one.day))?);
    Ok(if left == Sweep::Done { Run::Done } else { Run::Again })
}

pub(crate) struct Sampler;

impl Reconciler for Sampler {
    fn name(&self) -> &'static str {
        "usage.volumes"
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn periodic(&self) -> Vec<Periodic> {
        vec![Periodic { key: "sample".to_owned(), every: EVERY }]
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let mut next = Run::Done;
            cx.commit(|tx| settle(tx).map(|run| next = run)).await?;
            Ok(next)
        })
    }
}
