//! Decides which acknowledged writes the app must have after its restores, and which it must lack.

use std::{collections::BTreeSet, ops::Range};

use anyhow::{Result, ensure};
use palisade_chaos_common::history::Micros;

/// The volumes, in the order in which a write reaches them.
const VOLUMES: [&str; 4] = ["uploads", "postgres", "sqlite", "mariadb"];

/// The numbers in each of the [`VOLUMES`].
pub(super) type Contents = [BTreeSet<u64>; 4];

/// A write that has reached all volumes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub number: u64,
    /// The release that responded.
    pub release: u64,
    pub sent: Micros,
    pub acknowledged: Micros,
}

/// What the rig knows about a snapshot's moment.
#[derive(Clone, Debug)]
pub(super) struct Moment {
    /// The release that served.
    pub release: u64,
    /// The time of the job that took it.
    pub during: Range<Micros>,
}

#[derive(Clone, Default)]
pub(super) struct Timeline {
    /// The numbers that restores have set aside.
    undone: Contents,
}

impl Timeline {
    /// Records that the app has returned to a moment from a later release. Fails unless the volumes agree on one moment.
    pub(crate) fn go_back(
        &mut self,
        moment: &Moment,
        writes: &[Write],
        contents: &Contents,
    ) -> Result<()> {
        let replaced = writes
            .iter()
            .rposition(|write| write.release != moment.release)
            .map_or(0, |last| last + 1);
        self.set_aside(moment, &writes[..replaced], contents)
    }

    /// Fails unless a clone has the writes until one moment, and no later ones.
    pub(crate) fn check_clone(
        &self,
        moment: &Moment,
        writes: &[Write],
        contents: &Contents,
    ) -> Result<()> {
        let mut of_clone = self.clone();
        of_clone.set_aside(moment, writes, contents)?;
        of_clone.check(writes, contents)
    }

    fn set_aside(&mut self, moment: &Moment, writes: &[Write], contents: &Contents) -> Result<()> {
        let mut first_missing = None;
        let mut contradiction = None;

        for write in writes.iter().filter(|write| write.acknowledged >= moment.during.start) {
            let is_later = write.sent > moment.during.end || write.release != moment.release;
            for ((volume, found), undone) in VOLUMES.iter().zip(contents).zip(&mut self.undone) {
                if is_later || !found.contains(&write.number) {
                    undone.insert(write.number);
                    first_missing.get_or_insert((volume, write.number));
                } else if let Some((other, earlier)) = first_missing {
                    let number = write.number;
                    contradiction.get_or_insert(format!(
                        "{volume} has write {number}, but {other} lacks {earlier}"
                    ));
                }
            }
        }
        match contradiction {
            Some(contradiction) => Err(anyhow::Error::msg(contradiction)),
            None => Ok(()),
        }
    }

    /// Fails unless each volume has exactly those of the writes that no restore has set aside.
    pub fn check(&self, writes: &[Write], contents: &Contents) -> Result<()> {
        for ((volume, found), undone) in VOLUMES.iter().zip(contents).zip(&self.undone) {
            for Write { number, release, .. } in writes {
                if undone.contains(number) {
                    ensure!(
                        !found.contains(number),
                        "{volume} still has write {number} of release {release}"
                    );
                } else {
                    ensure!(
                        found.contains(number),
                        "{volume} lacks write {number} of release {release}"
                    );
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes 1 and 2 overlap the snapshot, 4 is of the next release, and 5 follows the restore. Returns whether the
    /// volumes show one moment, and whether they have the right writes.
    fn judge(contents: [&[u64]; 4]) -> (bool, bool) {
        let writes = Vec::from_iter((0..).zip([1, 1, 1, 1, 2, 1]).map(|(number, release)| Write {
            number,
            release,
            sent: number * 10,
            acknowledged: number * 10 + 5,
        }));
        let contents = contents.map(|numbers| numbers.iter().copied().collect());
        let mut timeline = Timeline::default();
        let moment = timeline.go_back(&Moment { release: 1, during: 12..22 }, &writes, &contents);
        (moment.is_ok(), timeline.check(&writes, &contents).is_ok())
    }

    #[test]
    fn a_moment_can_be_in_the_middle_of_a_write() {
        assert_eq!(judge([&[0, 5]; 4]), (true, true));
        assert_eq!(judge([&[0, 1, 2, 5], &[0, 1, 2, 5], &[0, 1, 5], &[0, 1, 5]]), (true, true));
    }

    #[test]
    fn a_volume_from_another_moment_is_found() {
        assert_eq!(judge([&[0, 5], &[0, 1, 5], &[0, 5], &[0, 5]]), (false, true));
        assert_eq!(judge([&[0, 1, 5], &[0, 5], &[0, 1, 5], &[0, 1, 5]]), (false, true));
        assert_eq!(judge([&[0, 1, 2, 5], &[0, 5], &[0, 5], &[0, 5]]), (false, true));
    }

    #[test]
    fn a_lost_write_and_one_that_was_not_set_aside_are_found() {
        for wrong in [&[5][..], &[0], &[0, 1, 2, 3, 5], &[0, 4, 5]] {
            assert_eq!(judge([wrong; 4]), (true, false), "{wrong:?}");
        }
    }
}
