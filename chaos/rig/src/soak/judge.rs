//! Detects resource leaks, as a pure function of the samples.

use serde::{Deserialize, Serialize};

/// What was measured of one process at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sample {
    /// Milliseconds since the soak began.
    pub at_ms: u64,
    /// Samples are comparable only if they have the same PID.
    pub pid: u32,
    /// Anonymous resident memory, in bytes.
    pub memory: u64,
    /// Open files.
    pub files: u64,
    /// Threads.
    pub threads: u64,
    /// Disk usage of its directory, in bytes.
    pub disk: u64,
    /// Size of its diagnostic log, in bytes.
    pub log: u64,
    /// Writes that were acknowledged by then, by all clients.
    pub writes: u64,
    /// For an agent, the workloads that had been created and removed by then. For a replica, 0.
    pub workloads: u64,
}

/// A monitored resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Measure {
    /// Anonymous resident memory.
    Memory,
    /// Open files.
    Files,
    /// Threads.
    Threads,
    /// The directory's size.
    Disk,
    /// The diagnostic log's size.
    Log,
}

/// The allowed growth after warm-up: a fixed amount, plus allowances per write, minute and workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Bound {
    pub measure: Measure,
    /// The fixed allowance.
    pub once: u64,
    /// Allowed for each acknowledged write.
    pub each_write: u64,
    /// Allowed for each minute.
    pub each_minute: u64,
    /// Allowed to an agent for each workload.
    pub each_workload: u64,
}

impl Bound {
    const fn once(measure: Measure, once: u64) -> Self {
        Self { measure, once, each_write: 0, each_minute: 0, each_workload: 0 }
    }
}

const MIB: u64 = 1 << 20;
const KIB: u64 = 1 << 10;

/// The bounds, stated before anything is measured.
pub(crate) const BOUNDS: [Bound; 5] = [
    // Two caches that a short soak still fills: the newest 16 MiB of the log, and 32 MiB of history.
    // Each write retains a record, an event, an audit record and the response for its idempotency key.
    Bound { each_write: 8 * KIB, ..Bound::once(Measure::Memory, 48 * MIB) },
    // Connections come and go.
    Bound::once(Measure::Files, 12),
    Bound::once(Measure::Threads, 4),
    // Log segments are preallocated, up to 64 MiB at once. The slope overestimates such a step by half if it occurs
    // mid-run, and the history store grows at the same time.
    Bound { each_write: 8 * KIB, ..Bound::once(Measure::Disk, 128 * MIB) },
    // An agent logs the start, stop and removal of each instance, and may run both instances of a workload.
    Bound { each_minute: 16 * KIB, each_workload: KIB, ..Bound::once(Measure::Log, 16 * KIB) },
];

/// The growth of one resource in one process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Growth {
    pub process: String,
    pub measure: Measure,
    /// The value of the first sample after warm-up.
    pub first: u64,
    /// The value of the last sample.
    pub last: u64,
    /// The growth after warm-up, estimated from the slope.
    pub grew: f64,
    /// The allowed growth.
    pub bound: f64,
}

impl Growth {
    /// Whether it grew more than it may.
    #[must_use]
    pub(crate) fn is_too_much(&self) -> bool {
        self.grew > self.bound
    }
}

impl Measure {
    fn of(self, sample: &Sample) -> u64 {
        match self {
            Self::Memory => sample.memory,
            Self::Files => sample.files,
            Self::Threads => sample.threads,
            Self::Disk => sample.disk,
            Self::Log => sample.log,
        }
    }
}

/// The median of the slopes between all pairs of points (Theil-Sen estimator), which ignores brief outliers.
fn slope(points: &[(f64, f64)]) -> f64 {
    let mut slopes = Vec::new();
    for (index, (x, y)) in points.iter().enumerate() {
        for (later_x, later_y) in points.iter().skip(index + 1) {
            if later_x > x {
                slopes.push((later_y - y) / (later_x - x));
            }
        }
    }
    slopes.sort_unstable_by(f64::total_cmp);
    slopes.get(slopes.len() / 2).copied().unwrap_or(0.0)
}

/// Evaluates a process's samples from `warm_ms` on. Returns `None` if its latest PID has too few samples.
#[must_use]
pub(crate) fn judge(process: &str, samples: &[Sample], warm_ms: u64) -> Option<Vec<Growth>> {
    let pid = samples.last()?.pid;
    let warm: Vec<&Sample> =
        samples.iter().filter(|sample| sample.at_ms >= warm_ms && sample.pid == pid).collect();
    let (first, last) = (warm.first()?, warm.last()?);
    if warm.len() < 8 {
        return None;
    }
    let minutes = (last.at_ms - first.at_ms) as f64 / 60_000.0;
    let writes = last.writes.saturating_sub(first.writes) as f64;
    let workloads = last.workloads.saturating_sub(first.workloads) as f64;
    let growth = |bound: Bound| {
        let point =
            |sample: &&Sample| (sample.at_ms as f64 / 60_000.0, bound.measure.of(sample) as f64);
        let points: Vec<(f64, f64)> = warm.iter().map(point).collect();
        Growth {
            process: process.to_owned(),
            measure: bound.measure,
            first: bound.measure.of(first),
            last: bound.measure.of(last),
            grew: slope(&points) * minutes,
            bound: bound.once as f64
                + bound.each_write as f64 * writes
                + bound.each_workload as f64 * workloads
                + bound.each_minute as f64 * minutes,
        }
    };
    Some(BOUNDS.into_iter().map(growth).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three minutes, a sample each 5 s, 20 writes a second.
    fn samples(change: impl Fn(u64, &mut Sample)) -> Vec<Sample> {
        let sample = |number: u64| {
            let mut sample = Sample {
                at_ms: number * 5000,
                pid: 7,
                memory: 80 * MIB + number * 100 * KIB,
                files: 90 + number % 3,
                threads: 12,
                disk: 20 * MIB + number * 100 * KIB,
                log: 4 * KIB,
                writes: number * 100,
                workloads: 0,
            };
            change(number, &mut sample);
            sample
        };
        (0..36).map(sample).collect()
    }

    fn too_much(samples: &[Sample]) -> Vec<Measure> {
        let judged = judge("replica 1", samples, 60_000).unwrap();
        judged.iter().filter(|one| one.is_too_much()).map(|one| one.measure).collect()
    }

    #[test]
    fn steady_work_passes() {
        assert_eq!(too_much(&samples(|_, _| {})), []);
    }

    #[test]
    fn a_leak_of_memory_is_found() {
        let leaks = samples(|number, sample| sample.memory += number * 3 * MIB);
        assert_eq!(too_much(&leaks), [Measure::Memory]);
    }

    #[test]
    fn a_leak_of_open_files_is_found() {
        assert_eq!(too_much(&samples(|number, sample| sample.files += number)), [Measure::Files]);
    }

    #[test]
    fn a_leak_of_threads_is_found() {
        let leaks = samples(|number, sample| sample.threads += number / 3);
        assert_eq!(too_much(&leaks), [Measure::Threads]);
    }

    #[test]
    fn disk_growth_and_excessive_logging_are_found() {
        let leaks = samples(|number, sample| sample.disk += number * 8 * MIB);
        assert_eq!(too_much(&leaks), [Measure::Disk]);
        let talks = samples(|number, sample| sample.log += number * 8 * KIB);
        assert_eq!(too_much(&talks), [Measure::Log]);
    }

    #[test]
    fn an_agent_may_log_a_few_lines_for_each_workload() {
        let logging = |bytes: u64| {
            samples(move |number, sample| {
                sample.workloads = number * 12;
                sample.log += sample.workloads * bytes;
            })
        };
        assert_eq!(too_much(&logging(600)), []);
        assert_eq!(too_much(&logging(2 * KIB)), [Measure::Log]);
    }

    #[test]
    fn a_single_step_or_brief_spike_is_not_a_leak() {
        let late =
            samples(|number, sample| sample.memory += if number > 30 { 90 * MIB } else { 0 });
        assert_eq!(too_much(&late), []);
        // A 64 MiB segment is allocated mid-run while the history store grows by 24 MiB.
        let segment = samples(|number, sample| {
            sample.disk += number * MIB + if number > 24 { 64 * MIB } else { 0 };
        });
        assert_eq!(too_much(&segment), []);
        let moment = samples(|number, sample| sample.files += if number == 30 { 500 } else { 0 });
        assert_eq!(too_much(&moment), []);
    }

    #[test]
    fn growth_during_warm_up_is_ignored() {
        let warms = samples(|number, sample| sample.memory += number.min(12) * 30 * MIB);
        assert_eq!(too_much(&warms), []);
    }

    #[test]
    fn a_process_that_was_just_started_cannot_be_judged() {
        let fresh = samples(|number, sample| sample.pid = if number > 30 { 8 } else { 7 });
        assert_eq!(judge("replica 1", &fresh, 60_000), None);
    }
}
