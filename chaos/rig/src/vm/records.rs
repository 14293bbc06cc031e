//! Which of its synced records the guest may lack.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use palisade_chaos_common::history::Micros;

use crate::failover::Write;

/// What a step does to the records.
#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    KeepsAll,
    /// The guest continues from a copy of its disk. That was taken between the first two moments, and the guest ran
    /// on the old disk at least until the third.
    GoesBack {
        earliest: Micros,
        latest: Micros,
        old_disk_until: Micros,
    },
}

/// The records that earlier steps have dropped.
#[derive(Default)]
pub(super) struct Records {
    dropped: BTreeSet<u64>,
}

impl Records {
    /// Compares the acknowledged writes with what the guest has after a step, and returns those that it has dropped.
    pub(crate) fn judge(
        &mut self,
        writes: &[Write],
        present: &BTreeSet<u64>,
        effect: Effect,
    ) -> Result<Vec<Write>> {
        let returned = Vec::from_iter(self.dropped.intersection(present));
        ensure!(returned.is_empty(), "the dropped records {returned:?} are back");

        let expected = writes.iter().filter(|write| !self.dropped.contains(&write.number));
        let (kept, missing): (Vec<Write>, Vec<Write>) =
            expected.partition(|write| present.contains(&write.number));

        match effect {
            Effect::KeepsAll => ensure!(missing.is_empty(), "records are missing: {missing:?}"),
            Effect::GoesBack { earliest, latest, old_disk_until } => {
                for write in &missing {
                    let number = write.number;
                    ensure!(write.acknowledged >= earliest, "record {number} predates the copy");
                }
                for Write { number, sent, acknowledged } in kept {
                    let is_after_copy = sent > latest && acknowledged < old_disk_until;
                    ensure!(!is_after_copy, "record {number} is there, but is newer than the copy");
                    let is_in_gap = missing.first().is_some_and(|first| first.number < number)
                        && missing.last().is_some_and(|last| number < last.number);
                    ensure!(!is_in_gap, "record {number} is there, between missing ones");
                }
            }
        }

        self.dropped.extend(missing.iter().map(|write| write.number));
        Ok(missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESTORE: Effect = Effect::GoesBack { earliest: 30, latest: 50, old_disk_until: 80 };

    /// Of ten writes, number N is acknowledged at 10 times N.
    fn judge(records: &mut Records, missing: &[u64], effect: Effect) -> Result<usize> {
        let write = |number| Write { number, sent: number * 10 - 1, acknowledged: number * 10 };
        let writes = Vec::from_iter((1..=10).map(write));
        let present = (1..=10).filter(|number| !missing.contains(number)).collect();
        Ok(records.judge(&writes, &present, effect)?.len())
    }

    #[test]
    fn the_records_after_a_copy_are_dropped_once_and_for_good() {
        let mut records = Records::default();
        assert_eq!(judge(&mut records, &[5, 6, 7, 8], RESTORE).unwrap(), 4);
        assert_eq!(judge(&mut records, &[5, 6, 7, 8], Effect::KeepsAll).unwrap(), 0);
        assert!(judge(&mut records, &[5, 6, 7], Effect::KeepsAll).is_err());
    }

    #[test]
    fn any_other_result_is_a_violation() {
        let error = |missing: &[u64], effect| {
            judge(&mut Records::default(), missing, effect).unwrap_err().to_string()
        };
        assert!(error(&[9], Effect::KeepsAll).contains("missing"));
        assert!(error(&[2, 3, 4, 5, 6, 7], RESTORE).contains("record 2 predates"));
        assert!(error(&[], RESTORE).contains("record 6 is there"));
        assert!(error(&[4, 6, 7], RESTORE).contains("between missing ones"));
    }
}
