//! Applies the rules after each snapshot of random histories, and compares what is left with all that was taken.

use super::*;

const MINUTE_MS: u64 = 60_000;
const WEEK_MS: u64 = 7 * DAY_MS;

struct Random(u64);

impl Random {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        choices[usize::try_from(self.0 >> 33).unwrap() % choices.len()]
    }
}

/// Why a user can count on a snapshot, judging by the whole history. That has the oldest first.
fn promise(history: &[Candidate], position: usize) -> Option<&'static str> {
    let (one, now_ms) = (history[position], history.last()?.at_ms);
    let (older, newer) = (&history[..position], &history[position + 1..]);
    let is_alike = |other: &&Candidate| other.occasion == one.occasion;
    let is_recent = |other: &&Candidate| other.is_history() && now_ms - other.at_ms < DAY_MS;
    let is_of_same_day =
        |other: &Candidate| other.is_history() && other.at_ms / DAY_MS == one.at_ms / DAY_MS;

    if one.occasion == Occasion::Restore {
        Some("a restore has set it aside")
    } else if now_ms - one.at_ms >= WEEK_MS {
        None
    } else if newer.iter().filter(is_alike).count() < kept_on_nodes(one.occasion) {
        Some("it is among the newest of its kind")
    } else if one.occasion == Occasion::Backup {
        None
    } else if one.occasion == Occasion::Deploy
        && older.iter().rfind(is_alike).is_none_or(|last| one.at_ms - last.at_ms >= BURST_GAP_MS)
    {
        Some("it is from before a burst of deploys")
    } else if one.occasion == Occasion::Deploy && now_ms - one.at_ms < REPAIR_MS {
        Some("the deploys since may be attempts at a repair")
    } else if !older.iter().any(is_of_same_day) {
        Some("it is the first of its day")
    } else {
        // This also counts the day before it, which may have used up the space at the time.
        let near = history.iter().filter(|other| other.at_ms + DAY_MS > one.at_ms);
        let is_small = near.clone().map(|other| other.bytes).sum::<u64>() <= RECENT_BYTES_MAX
            && near.count() <= RECENT_COUNT_MAX;
        (is_recent(&&one) && is_small).then_some("the last day takes little space")
    }
}

#[test]
fn a_snapshot_is_kept_until_its_stated_limit_passes() {
    use Occasion::{Backup, Deploy, Hourly, Manual, Restore};

    let mut promises = BTreeSet::new();
    for seed in 0..24 {
        let mut random = Random(seed);
        let bytes = random.pick(&[1 << 20, 300 << 20, 5 << 30]);
        let longest_gap = random.pick(&[10, 200, 1500]);
        let (mut history, mut left) = (Vec::new(), Vec::<Candidate>::new());
        let mut at_ms = 0;
        for _ in 0..90 {
            at_ms += random.pick(&[1, 1, 2, 5, 29, 31, longest_gap]) * MINUTE_MS;
            let occasion = random
                .pick(&[Deploy, Deploy, Deploy, Deploy, Hourly, Manual, Manual, Backup, Restore]);
            history.push(Candidate { occasion, at_ms, bytes, is_on_nodes: true });
            left.insert(0, Candidate { occasion, at_ms, bytes, is_on_nodes: true });
            left.retain(|one| one.occasion == Restore || at_ms - one.at_ms < WEEK_MS);
            left = kept(&left, at_ms).into_iter().map(|position| left[position]).collect();

            for (position, one) in history.iter().enumerate() {
                let Some(why) = promise(&history, position) else { continue };
                let is_kept = left.iter().any(|other| other.at_ms == one.at_ms);
                assert!(is_kept, "seed {seed}: {one:?} is gone at {at_ms}, although {why}");
                promises.insert(why);
            }
        }
    }
    assert_eq!(promises.len(), 6, "{promises:?}");
}

/// Snapshots of one size, a minute apart, with the newest first.
fn series(occasions: &[Occasion], bytes: u64) -> Vec<Candidate> {
    let numbered = (0..100_u64).rev().zip(occasions);
    numbered
        .map(|(minute, &occasion)| Candidate {
            occasion,
            at_ms: minute * MINUTE_MS,
            bytes,
            is_on_nodes: true,
        })
        .collect()
}

#[test]
fn a_large_app_keeps_a_whole_burst_and_later_only_the_counts_and_its_start() {
    let all = series(&[Occasion::Deploy; 9], 3 << 30);
    assert_eq!(kept(&all, all[0].at_ms).len(), 9);
    assert_eq!(Vec::from_iter(kept(&all, DAY_MS)), [0, 1, 2, 3, 4, 8]);
}

#[test]
fn manual_snapshots_get_the_space_of_the_last_day_first() {
    let occasions = [[Occasion::Deploy; 7].as_slice(), &[Occasion::Manual; 22]].concat();
    let kept = kept(&series(&occasions, RECENT_BYTES_MAX), DAY_MS);
    assert_eq!(Vec::from_iter((0..29).filter(|position| !kept.contains(position))), [5]);
}

#[test]
fn a_snapshot_that_has_lost_a_part_pushes_out_no_whole_one() {
    let mut all = series(&[Occasion::Deploy; 9], 3 << 30);
    all[1].is_on_nodes = false;
    all[8].is_on_nodes = false;
    assert_eq!(Vec::from_iter(kept(&all, DAY_MS)), [0, 1, 2, 3, 4, 5, 7]);
}
