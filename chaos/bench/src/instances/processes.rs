//! The process table of the benchmark's PID namespace: instances, and what the rest costs.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::proc::Stat;

use super::{Figure, PROGRAM, Version};
use crate::{Meter, etcd::system::TICKS};

/// The numbered entries of a directory in `/proc`.
fn numbered(dir: &str) -> std::io::Result<Vec<u32>> {
    let entries = fs::read_dir(dir)?.flatten();
    Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

/// The command line of every other process. One that has exited has none and is left out.
fn command_lines() -> Result<impl Iterator<Item = (u32, Vec<u8>)>> {
    let pids = numbered("/proc").context("cannot list /proc")?;
    let others = pids.into_iter().filter(|pid| *pid != std::process::id());
    let read = others.filter_map(|pid| Some((pid, fs::read(format!("/proc/{pid}/cmdline")).ok()?)));
    Ok(read.filter(|(_, line)| !line.is_empty()))
}

/// The version that a process runs, if it is an instance.
fn version_of(command_line: &[u8]) -> Option<&[u8]> {
    command_line.strip_prefix(PROGRAM.as_bytes())?.strip_prefix(b"\0")?.strip_suffix(b"\0")
}

/// How many instances run `version`, and how many run another.
pub(super) fn count(version: Version) -> Result<(usize, usize)> {
    let (mut current, mut other) = (0, 0);
    for (_, line) in command_lines()? {
        match version_of(&line) {
            Some(found) if found == version.as_bytes() => current += 1,
            Some(_) => other += 1,
            None => {}
        }
    }
    Ok((current, other))
}

/// The processes of the system under test: all but the instances and the benchmark.
pub(super) fn overhead() -> Result<Vec<u32>> {
    let lines = command_lines()?;
    Ok(lines.filter(|(_, line)| version_of(line).is_none()).map(|(pid, _)| pid).collect())
}

/// The proportional set size (PSS) of these processes together, in MiB.
pub(super) fn memory(pids: &[u32]) -> Result<f64> {
    let read = |pid| parse_pss(&fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?);
    let kib: u64 = pids.iter().filter_map(read).sum();
    ensure!(kib > 0, "cannot read memory use from /proc/PID/smaps_rollup");
    Ok(kib as f64 / 1024.0)
}

fn parse_pss(text: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix("Pss:"))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// The growth of memory for each instance. Load on the machine does not affect it.
pub(super) fn for_each_instance(empty: f64, full: f64, instances: usize) -> Figure {
    Figure { value: (full - empty) / instances as f64, foreign: 0.0 }
}

/// The CPU time that one process has used.
#[derive(Clone, Debug, Default)]
struct CpuTime {
    /// Nanoseconds of each live thread.
    threads: BTreeMap<u32, u64>,
    /// Clock ticks, including those of threads and children that have exited.
    ticks: u64,
}

impl CpuTime {
    fn read(pid: u32) -> Option<Self> {
        let thread = |id| {
            let text = fs::read_to_string(format!("/proc/{pid}/task/{id}/schedstat")).ok()?;
            Some((id, text.split_ascii_whitespace().next()?.parse().ok()?))
        };
        let ids = numbered(&format!("/proc/{pid}/task")).ok()?;
        let threads = ids.into_iter().filter_map(thread).collect();
        Some(Self { threads, ticks: Stat::read(pid)?.cpu_ticks })
    }

    /// The seconds used since `before`. Ticks are too coarse for a process that rarely wakes, and
    /// the threads' times miss threads that have exited, so this takes the larger of the two.
    fn since(&self, before: &Self) -> f64 {
        /// The ticks are the sum of four rounded counters.
        const ROUNDING: u64 = 4;
        let grown = |(id, now): (&u32, &u64)| {
            now.saturating_sub(before.threads.get(id).copied().unwrap_or(0))
        };
        let nanoseconds: u64 = self.threads.iter().map(grown).sum();
        let ticks = self.ticks.saturating_sub(before.ticks + ROUNDING);
        (nanoseconds as f64 / 1e9).max(ticks as f64 / TICKS)
    }
}

fn cpu_times() -> Result<BTreeMap<u32, CpuTime>> {
    let times: BTreeMap<u32, CpuTime> =
        overhead()?.into_iter().filter_map(|pid| Some((pid, CpuTime::read(pid)?))).collect();
    ensure!(
        times.values().flat_map(|time| time.threads.values()).any(|used| *used > 0),
        "cannot read CPU time from /proc/PID/task/TID/schedstat"
    );
    Ok(times)
}

/// The CPU that each process of the system under test used during a window.
pub(super) struct CpuUse {
    percent: BTreeMap<u32, f64>,
    foreign: f64,
}

impl CpuUse {
    pub(super) async fn during(window: Duration) -> Result<Self> {
        let (meter, clock) = (Meter::start(), Clock::start());
        let before = cpu_times()?;
        clock::sleep(window).await;
        // Both scans read the processes in the same order, so each process has this long.
        let seconds = clock.elapsed().as_secs_f64();
        let new = CpuTime::default();
        let share = |(pid, now): (u32, CpuTime)| {
            (pid, now.since(before.get(&pid).unwrap_or(&new)) / seconds * 100.0)
        };
        let percent = cpu_times()?.into_iter().map(share).collect();
        Ok(Self { percent, foreign: meter.foreign() })
    }

    /// The percentage of one core that the selected processes used together.
    pub(super) fn of(&self, selected: impl Fn(u32) -> bool) -> Figure {
        let shares = self.percent.iter().filter(|(pid, _)| selected(**pid));
        Figure { value: shares.map(|(_, share)| share).sum(), foreign: self.foreign }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapper_that_names_the_program_is_not_an_instance() {
        assert_eq!(version_of(b"/bin/sleep\x0086401\0"), Some(&b"86401"[..]));
        assert_eq!(version_of(b"shim\0/bin/sleep\x0086401\0"), None);
        assert_eq!(version_of(b"/bin/sleepy\x0086401\0"), None);
    }

    #[test]
    fn pss_is_the_total_and_not_one_of_its_parts() {
        assert_eq!(parse_pss("Rss:  900 kB\nPss_Anon:  100 kB\nPss:   300 kB\n"), Some(300));
        assert_eq!(parse_pss("Rss:  900 kB\n"), None);
    }

    #[test]
    fn memory_that_cannot_be_read_is_an_error() {
        assert!(memory(&[std::process::id()]).unwrap() > 0.0);
        assert!(memory(&[u32::MAX]).is_err());
    }

    #[test]
    fn the_empty_cluster_is_not_charged_to_the_instances() {
        assert_eq!(for_each_instance(100.0, 150.0, 100).value, 0.5);
    }

    fn time(threads: &[(u32, u64)], ticks: u64) -> CpuTime {
        CpuTime { threads: threads.iter().copied().collect(), ticks }
    }

    #[test]
    fn cpu_time_below_a_tick_counts_and_rounding_does_not() {
        let before = time(&[(1, 1_000_000), (2, 900_000_000)], 90);
        let after = time(&[(1, 2_000_000), (3, 1_000_000)], 92);
        assert_eq!(after.since(&before), 0.002);
    }

    #[test]
    fn cpu_time_of_threads_that_exited_counts() {
        assert_eq!(time(&[(1, 5)], 64).since(&time(&[(1, 5)], 10)), 0.5);
    }

    #[test]
    fn only_the_selected_processes_are_summed() {
        let used = CpuUse { percent: [(1, 0.5), (2, 4.0), (3, 0.25)].into(), foreign: 0.1 };
        assert_eq!(used.of(|pid| pid != 2), Figure { value: 0.75, foreign: 0.1 });
    }
}
