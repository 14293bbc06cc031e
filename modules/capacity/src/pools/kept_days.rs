//! Which days of usage are kept. The wall clock can be wrong in either direction, so nothing is deleted on its word
//! alone: elapsed time must agree, or the clock must have been steady for a day.

use palisade_contract::Result;
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use super::usage::{DAY_MS, DAYS_KEPT};

const JUMP_MS: u64 = 3_600_000;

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
#[non_exhaustive]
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
