//! Which days of usage are kept. The wall clock can be wrong in either direction, so nothing is deleted on its word
//! alone: elapsed time must agree, or the clock must have been steady for a day.

use std::ops::Range;

use palisade_contract::Result;
use palisade_state::{Table, Tx, View, wall_clock};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::usage::{DAY_MS, DAYS_KEPT};

const JUMP_MS: u64 = 3_600_000;
/// Bookings that one transaction takes back or forgets.
const JUMPS_MAX: usize = 100;

/// How far the wall clock is ahead of logical time.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Offsets {
    /// The highest offset that has lasted a day, or else the first, in milliseconds.
    trusted: u64,
    /// The offset after the last jump.
    latest: u64,
    /// The logical time of that jump.
    since_ms: u64,
}

/// One row, under [`KEY`].
pub(super) const CLOCK: Table<String, Offsets> = Table::new("capacity_usage_clock", &[]);
const KEY: &str = "cluster";

/// Records a jump of the wall clock, or that it has lasted.
pub(super) fn observe(tx: &mut Tx) -> Result<()> {
    let (clock, key) = (tx.view().clock(), KEY.to_owned());
    let (offset, before) = (clock.wall_ms.saturating_sub(clock.now_ms), tx.get(&CLOCK, &key)?);
    let mut row =
        before.unwrap_or(Offsets { trusted: offset, latest: offset, since_ms: clock.now_ms });
    if offset.abs_diff(row.latest) > JUMP_MS {
        (row.latest, row.since_ms) = (offset, clock.now_ms);
    } else if clock.now_ms >= row.since_ms + DAY_MS {
        row.trusted = row.trusted.max(row.latest);
    }
    if before != Some(row) {
        tx.put(&CLOCK, &key, &row)?;
    }
    Ok(())
}

/// The days that can have usage, counted from 1970.
#[derive(Clone, Copy, Debug)]
pub struct KeptDays {
    /// Earlier days have expired.
    pub first: u64,
    /// This day and later ones have not begun.
    pub end: u64,
    /// A meter is booked for the 400 days before each of these times. The second is now. The first is 0, unless the
    /// clock has jumped over days that are still kept.
    pub book_until_ms: [u64; 2],
}

impl KeptDays {
    /// The days as of a view.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn of(view: &View) -> Result<Self> {
        let (clock, row) = (view.clock(), CLOCK.get(view, &KEY.to_owned())?);
        let trusted = row.map_or(clock.wall_ms, |row| clock.now_ms + row.value.trusted) / DAY_MS;
        let today = clock.wall_ms / DAY_MS;
        let earlier =
            if trusted < today { today.saturating_sub(DAYS_KEPT).min(trusted + 1) } else { 0 };
        Ok(Self {
            first: today.min(trusted).saturating_sub(DAYS_KEPT),
            end: today.max(trusted) + 1,
            book_until_ms: [earlier * DAY_MS, clock.wall_ms],
        })
    }

    /// The new start of a meter, so that it counts a period again that was taken back.
    #[must_use]
    pub fn rewind(self, since_ms: u64, undone: &Range<u64>) -> u64 {
        let past_end = since_ms.min(self.end * DAY_MS).checked_sub(undone.end);
        past_end.map_or(since_ms, |ms| undone.start + ms)
    }
}

/// A meter that was booked across a jump of the wall clock. Only a later correction tells a wrong clock from an outage.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Jumped<M> {
    meter: M,
    /// The period that was booked, in wall-clock time.
    period: Range<u64>,
    /// The logical time of the booking.
    at_ms: u64,
}

impl<M: Clone + Serialize + DeserializeOwned + 'static> Jumped<M> {
    /// Records a meter that is booked from `since_ms` until now, if the clock has jumped in between.
    ///
    /// # Errors
    /// A record cannot be read or written.
    pub fn note(
        tx: &mut Tx,
        table: &Table<String, Self>,
        key: &str,
        meter: &M,
        since_ms: u64,
    ) -> Result<()> {
        let clock = tx.view().clock();
        let Some(row) = CLOCK.get(tx.view(), &KEY.to_owned())? else { return Ok(()) };
        let period = since_ms..clock.wall_ms;
        if since_ms + JUMP_MS < period.end
            && period.contains(&(clock.now_ms + row.value.trusted + JUMP_MS))
        {
            tx.put(
                table,
                &key.to_owned(),
                &Self { meter: meter.clone(), period, at_ms: clock.now_ms },
            )?;
        }
        Ok(())
    }

    /// Calls `undo` with the key, the meter and the period of each booking that a correction has disproved. The period
    /// ends with the present day, because later days are deleted whole. Forgets the bookings that have stood for a day.
    /// Returns whether it has changed anything, after which the caller continues in another transaction.
    ///
    /// # Errors
    /// A record cannot be read or written.
    pub fn take_back(
        tx: &mut Tx,
        table: &Table<String, Self>,
        undo: impl Fn(&mut Tx, &str, M, Range<u64>) -> Result<()>,
    ) -> Result<bool> {
        let (view, mut count) = (tx.view().clone(), 0);
        let (end_ms, last) =
            (KeptDays::of(&view)?.end * DAY_MS, wall_clock::last_correction(&view)?);
        // The days of a clock that has become trusted stay.
        let last = last.filter(|last| end_ms <= last.to_ms + 2 * DAY_MS);
        for (key, _) in table.all(&view)? {
            let Some(Self { meter, period, at_ms }) = tx.get(table, &key)? else { continue };
            match last.filter(|last| last.at_ms >= at_ms) {
                _ if count == JUMPS_MAX => break,
                Some(last) => {
                    let wrong = period.start.max(last.to_ms)..period.end.min(end_ms);
                    if !wrong.is_empty() {
                        undo(tx, &key, meter, wrong)?;
                    }
                }
                None if view.clock().now_ms < at_ms + DAY_MS => continue,
                None => {}
            }
            tx.delete(table, &key)?;
            count += 1;
        }
        Ok(count > 0)
    }
}

#[cfg(test)]
mod tests {
    use palisade_testing::Bench;

    use super::*;

    #[test]
    fn a_jump_expires_days_once_it_has_lasted_and_a_step_back_then_drops_none() {
        let bench = Bench::new(&[]);
        let kept = || {
            bench.commit(observe);
            KeptDays::of(&bench.view()).unwrap()
        };
        let start = kept();
        bench.store.set_clock_ahead(30 * DAY_MS);
        assert_eq!(kept().first, start.first);
        bench.store.advance(DAY_MS);
        assert_eq!(kept().first, start.first + 31);
        bench.store.correct_clock().unwrap();
        assert_eq!(kept().end, start.end + 31);
    }
}
