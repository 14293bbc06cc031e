//! How long syncs of the log take: measured once after the start, and from then on at each real one.

use std::{
    collections::VecDeque,
    io,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use palisade_state::Rt;

use crate::disk::Files;

/// The number of recent syncs that are kept.
const KEPT: usize = 1000;
/// The minimum number of samples for a meaningful p99.
const ENOUGH: usize = 50;
const PROBES: u64 = 100;
const PROBE_LIMIT: Duration = Duration::from_secs(1);
const PROBE_BYTES: u64 = 512;

#[derive(Debug, Default)]
struct Times {
    /// Since when one is under way.
    begun: Option<Duration>,
    /// The same for a write. On a frozen file system, that blocks, and no sync begins.
    write_begun: Option<Duration>,
    /// When each ended, and how long it took.
    took: VecDeque<(Duration, Duration)>,
    /// The cached quantiles, valid until the next sync ends.
    known: Option<Quantiles>,
}

/// The sync latencies of one replica's log.
pub(crate) struct SyncTimes {
    rt: Rt,
    times: Mutex<Times>,
}

/// The median and 99th percentile of sync latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quantiles {
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
}

fn quantiles(mut took: Vec<Duration>) -> Option<Quantiles> {
    let last = took.len().checked_sub(1)?;
    let mut at = |permille: usize| *took.select_nth_unstable(last * permille / 1000).1;
    Some(Quantiles { p50: at(500), p99: at(990) })
}

impl SyncTimes {
    pub(crate) fn new(rt: Rt) -> Self {
        Self { rt, times: Mutex::default() }
    }

    fn times(&self) -> MutexGuard<'_, Times> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, took: Duration) {
        let now = self.rt.now();
        let mut times = self.times();
        if times.took.len() >= KEPT {
            times.took.pop_front();
        }
        times.took.push_back((now, took));
        times.known = None;
    }

    /// How long the write or sync that is under way has taken so far.
    pub(crate) fn pending(&self) -> Option<Duration> {
        let times = self.times();
        let begun = times.begun.or(times.write_begun)?;
        Some(self.rt.now().saturating_sub(begun))
    }

    /// The quantiles of the last thousand syncs. `None` while there are too few.
    pub(crate) fn quantiles(&self) -> Option<Quantiles> {
        let mut times = self.times();
        if times.known.is_none() && times.took.len() >= ENOUGH {
            times.known = quantiles(times.took.iter().map(|(_, took)| *took).collect());
        }
        times.known
    }

    /// The number of syncs within `window` that took longer than `limit`, if they are at least 1% of all.
    pub(crate) fn slow(&self, limit: Duration, window: Duration) -> Option<usize> {
        let since = self.rt.now().saturating_sub(window);
        let times = self.times();
        let recent = || times.took.iter().filter(|(ended, _)| *ended >= since);
        let slow = recent().filter(|(_, took)| *took > limit).count();
        (slow > 0 && slow * 100 >= recent().count()).then_some(slow)
    }

    /// Measures latency with small writes and syncs to a separate file. This call blocks.
    pub(crate) fn probe(&self, files: &dyn Files, dir: &Path) -> io::Result<()> {
        let path = dir.join("log").join("sync-probe.tmp");
        // Remove any file left by a crash.
        let _ = files.remove(&path);
        let file = files.create(&path)?;
        let until = self.rt.now() + PROBE_LIMIT;
        let probed = file.allocate(PROBES * PROBE_BYTES).and_then(|()| {
            file.sync_data()?;
            for probe in 0..PROBES {
                let begun = self.rt.now();
                if begun >= until {
                    break;
                }
                file.write_all_at(probe * PROBE_BYTES, &[1; PROBE_BYTES as usize])?;
                file.sync_data()?;
                self.add(self.rt.now().saturating_sub(begun));
            }
            Ok(())
        });
        files.remove(&path)?;
        probed
    }
}

impl SyncTimes {
    /// Follows the log through its named points.
    pub(crate) fn on_point(&self, point: &'static str) {
        match point {
            "wal.before_write" => self.times().write_begun = Some(self.rt.now()),
            "wal.after_write" => self.times().write_begun = None,
            // Keep the first of several reports: a simulated disk delays before the actual sync call.
            "wal.before_sync" => {
                self.times().begun.get_or_insert(self.rt.now());
            }
            "wal.after_sync" => {
                let begun = self.times().begun.take();
                if let Some(begun) = begun {
                    self.add(self.rt.now().saturating_sub(begun));
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_state::step::StepRuntime;

    use super::*;

    #[test]
    fn the_slowest_of_a_hundred_is_found() {
        let took = |slow: usize| {
            let fast = std::iter::repeat_n(Duration::from_millis(1), 1000 - slow);
            fast.chain(std::iter::repeat_n(Duration::from_millis(80), slow)).collect()
        };
        let p99 = |slow| quantiles(took(slow)).unwrap().p99.as_millis();
        assert_eq!((p99(5), p99(20)), (1, 80));
        assert_eq!(quantiles(vec![]), None);
    }

    #[test]
    fn a_slow_spell_is_forgotten_after_a_while() {
        let rt = StepRuntime::new(1);
        let times = SyncTimes::new(rt.clone());
        let (limit, minute) = (Duration::from_millis(500), Duration::from_secs(60));
        for _ in 0..8 {
            times.add(Duration::from_secs(1));
        }
        assert_eq!(times.slow(limit, minute), Some(8));
        for _ in 0..792 {
            times.add(Duration::from_millis(1));
        }
        assert_eq!(times.slow(limit, minute), Some(8), "p99");
        times.add(Duration::from_millis(1));
        assert_eq!(times.slow(limit, minute), None);
        rt.advance(minute * 2);
        times.add(Duration::from_secs(1));
        assert_eq!(times.slow(limit, minute), Some(1), "the others are old");
    }

    #[test]
    fn a_write_that_hangs_is_pending_and_is_reported() {
        let rt = StepRuntime::new(1);
        let (times, tuning) = (SyncTimes::new(rt.clone()), crate::Tuning::default());
        times.on_point("wal.before_write");
        rt.advance(Duration::from_secs(9));
        assert_eq!(times.pending(), Some(Duration::from_secs(9)));
        assert!(crate::disk_watch::warning(&times, &tuning).unwrap().contains("for 9 s"));

        times.on_point("wal.after_write");
        assert_eq!((times.pending(), crate::disk_watch::warning(&times, &tuning)), (None, None));
    }

    #[test]
    fn a_probe_leaves_nothing() {
        let rt: Rt = StepRuntime::new(1);
        let times = SyncTimes::new(rt);
        let files = crate::disk::MemFiles::new();
        files.create_dir_all(Path::new("/d/log")).unwrap();
        times.probe(&files, Path::new("/d")).unwrap();
        assert_eq!(files.list(Path::new("/d/log")).unwrap(), Vec::<String>::new());
        assert!(times.quantiles().is_some());
        times.on_point("wal.before_sync");
        assert_eq!(times.pending(), Some(Duration::ZERO));
        times.on_point("wal.after_sync");
        assert_eq!(times.pending(), None);
    }
}
