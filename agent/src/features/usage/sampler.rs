//! Turns the counters of successive samples into rates. Pure.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use palisade_history_wire::usage::{Load, NODE, SAMPLE_MS};
use palisade_node_config::instance::instance_of;
use palisade_router::control::Served;

use super::frame::{self, Record};
use crate::{
    driver::access::Counters,
    engine::{Reading, Run},
};

/// The samples over which the load is averaged.
const LOAD_SAMPLES: usize = 3;

/// An instance's main task, init task or sidecar, or the machine.
#[derive(Clone, Default)]
pub(super) struct Task {
    pub(super) run: Run,
    pub(super) restarts: u32,
    pub(super) is_healthy: bool,
    /// Absent if it does not run, or could not be read.
    pub(super) reading: Option<Reading>,
}

/// What one sample adds to the load.
#[derive(Default)]
struct Recent {
    cpu_milli: BTreeMap<String, f32>,
    requests: Option<BTreeMap<String, f32>>,
}

/// Remembers the last sample.
#[derive(Default)]
pub(super) struct Sampler {
    /// By id. Absent before this agent's first sample.
    tasks: Option<BTreeMap<String, Task>>,
    at: Duration,
    recent: VecDeque<Recent>,
}

impl Sampler {
    /// The usage since the last sample, by key.
    pub(super) fn sample(
        &mut self,
        at: Duration,
        tasks: BTreeMap<String, Task>,
        served: Option<Served>,
    ) -> BTreeMap<u64, Record> {
        let (mut records, mut recent) = (BTreeMap::<u64, Record>::new(), Recent::default());
        let unseen = Task::default();
        for (id, task) in &tasks {
            let before = self.tasks.as_ref().map(|all| all.get(id).unwrap_or(&unseen));
            let (instance, mut record) = (instance_of(id), between(before, task));
            if instance != id {
                // An instance's restarts are those of its main task, as in its status.
                record.restarts = 0.0;
            }
            // What a program uses while it starts says nothing about its load.
            let is_healthy =
                |all: &BTreeMap<String, Task>| all.get(instance).is_some_and(|one| one.is_healthy);
            if let [Some(cpu_milli), ..] = record.averages
                && is_healthy(&tasks)
                && self.tasks.as_ref().is_some_and(is_healthy)
            {
                *recent.cpu_milli.entry(instance.to_owned()).or_default() += cpu_milli;
            }
            if record != Record::default() {
                add_task(records.entry(frame::key(instance)).or_default(), &record);
            }
        }
        recent.requests = served.map(|served| {
            let seconds = served.ms.max(1000) as f32 / 1000.0;
            served.requests.into_iter().map(|(id, count)| (id, count as f32 / seconds)).collect()
        });
        if let Some(requests) = &recent.requests {
            let each = requests.iter().map(|(id, rate)| (id.as_str(), *rate));
            for (id, rate) in each.chain([(NODE, requests.values().fold(0.0, |a, b| a + b))]) {
                records.entry(frame::key(id)).or_default().requests = Some(rate);
            }
        }
        if self.tasks.is_some() {
            self.recent.truncate(LOAD_SAMPLES - 1);
            self.recent.push_front(recent);
        }
        (self.tasks, self.at) = (Some(tasks), at);
        records
    }

    /// An instance counts as idle in the samples before its first. So the sum over a workload's instances is its whole
    /// load, also while that moves to new ones.
    pub(super) fn load(&self, now: Duration, ids: &[String]) -> Load {
        let mut load = Load::default();
        if now.saturating_sub(self.at) > Duration::from_millis(LOAD_SAMPLES as u64 * SAMPLE_MS) {
            return load;
        }
        let averages = |samples: &[&BTreeMap<String, f32>]| -> BTreeMap<String, f64> {
            let average = |id: &String| {
                let sum =
                    samples.iter().filter_map(|one| one.get(id).copied()).reduce(|a, b| a + b);
                Some((id.clone(), f64::from(sum?) / samples.len() as f64))
            };
            ids.iter().filter_map(average).collect()
        };
        let cpu = averages(&Vec::from_iter(self.recent.iter().map(|one| &one.cpu_milli)));
        load.cpu_milli = cpu.into_iter().map(|(id, milli)| (id, milli.round() as u64)).collect();
        let requests = Vec::from_iter(self.recent.iter().filter_map(|one| one.requests.as_ref()));
        load.requests_per_second = (!requests.is_empty()).then(|| averages(&requests));
        load
    }
}

/// The usage of a task between two samples. `before` is absent if nothing is known of the time before `now`.
fn between(before: Option<&Task>, now: &Task) -> Record {
    let restarts = before.map_or(0, |before| now.restarts.saturating_sub(before.restarts)) as f32;
    let Some(new) = now.reading else { return Record { restarts, ..Record::default() } };
    let is_same_run = before.is_none_or(|before| before.run == now.run);
    let old = before.filter(|_| is_same_run).and_then(|before| before.reading);
    let rate = |of: fn(&Counters) -> Option<u64>| {
        let old = old.filter(|old| old.at < new.at)?;
        let grown = of(&new.counters)?.checked_sub(of(&old.counters)?)?;
        Some(grown as f32 / (new.at - old.at).as_secs_f32())
    };
    // The kernel's high-water mark shows a peak between two samples, if that is the highest of the run.
    let has_risen = |peak: &u64| {
        !is_same_run || old.and_then(|old| old.peak_bytes).is_some_and(|known| *peak > known)
    };
    let memory_bytes = new.counters.memory_bytes;
    Record {
        share: 1.0,
        averages: [
            rate(|all| u64::try_from(all.cpu.as_micros()).ok()).map(|micros| micros / 1000.0),
            Some(memory_bytes as f32),
            rate(|all| Some(all.network?.0)),
            rate(|all| Some(all.network?.1)),
        ],
        peak_bytes: Some(new.peak_bytes.filter(has_risen).unwrap_or(0).max(memory_bytes) as f32),
        requests: None,
        restarts,
    }
}

/// The tasks of an instance share one network, whose traffic each may report.
fn add_task(all: &mut Record, task: &Record) {
    let sum = |a: Option<f32>, b: Option<f32>| a.into_iter().chain(b).reduce(|a, b| a + b);
    let most = |a: Option<f32>, b: Option<f32>| a.into_iter().chain(b).reduce(f32::max);
    let (a, b) = (all.averages, task.averages);
    all.averages = [sum(a[0], b[0]), sum(a[1], b[1]), most(a[2], b[2]), most(a[3], b[3])];
    all.peak_bytes = sum(all.peak_bytes, task.peak_bytes);
    all.share = all.share.max(task.share);
    all.restarts += task.restarts;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(second: u64, pid: u32, cpu_s: u64, (memory_bytes, peak): (u64, u64)) -> Task {
        let (cpu, network) = (Duration::from_secs(cpu_s), Some((second * 7, 0)));
        let counters = Counters { cpu, memory_bytes, network, disk: None };
        let reading = Reading { at: Duration::from_secs(second), counters, peak_bytes: Some(peak) };
        Task { run: (pid, 0), restarts: pid - 1, is_healthy: true, reading: Some(reading) }
    }

    fn sample(sampler: &mut Sampler, second: u64, tasks: &[(&str, Task)]) -> Record {
        let tasks = tasks.iter().map(|(id, task)| ((*id).to_owned(), task.clone())).collect();
        let mut served = Served::default();
        (served.ms, served.requests) = (10_000, [("remote".to_owned(), second)].into());
        sampler.sample(Duration::from_secs(second), tasks, Some(served))[&frame::key("a")]
    }

    #[test]
    fn peaks_and_restarts_are_counted_once_and_a_new_run_has_no_rate() {
        let sampler = &mut Sampler::default();
        let mut next = |second, pid, cpu_s, memory| {
            let record = sample(sampler, second, &[("a", task(second, pid, cpu_s, memory))]);
            (record.averages[0], record.peak_bytes, record.restarts)
        };
        assert_eq!(next(10, 3, 500, (10, 90)), (None, Some(10.0), 0.0), "before this agent");
        assert_eq!(next(20, 3, 505, (20, 95)), (Some(500.0), Some(95.0), 0.0));
        assert_eq!(next(30, 3, 505, (30, 95)), (Some(0.0), Some(30.0), 0.0));
        assert_eq!(next(40, 5, 1, (5, 8)), (None, Some(8.0), 2.0));
    }

    #[test]
    fn sidecars_add_their_cpu_and_memory_but_not_the_shared_network() {
        let sampler = &mut Sampler::default();
        let both = |second| ["a", "a.proxy"].map(|id| (id, task(second, 1, second / 10, (4, 4))));
        sample(sampler, 10, &both(10));
        let averages = sample(sampler, 20, &both(20)).averages;
        assert_eq!(averages, [Some(200.0), Some(8.0), Some(7.0), Some(0.0)]);
    }

    #[test]
    fn the_load_leaves_out_start_up_and_is_never_stale() {
        let sampler = &mut Sampler::default();
        for second in [10, 20, 30, 40, 50] {
            let late =
                Task { is_healthy: second >= 40, ..task(second, 1, second * 3 / 10, (1, 1)) };
            sample(sampler, second, &[("a", task(second, 1, second, (1, 1))), ("late", late)]);
        }
        let ids = ["a", "late", "remote"].map(String::from);
        let load = sampler.load(Duration::from_secs(55), &ids);
        assert_eq!(load.cpu_milli, [("a".to_owned(), 1000), ("late".to_owned(), 100)].into());
        assert_eq!(load.requests_per_second, Some([("remote".to_owned(), 4.0)].into()));
        assert_eq!(sampler.load(Duration::from_secs(90), &ids), Load::default());
    }
}
