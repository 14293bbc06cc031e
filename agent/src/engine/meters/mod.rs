//! Reads the counters of all running tasks, for `palisade top`, the agent's metrics and the usage history.
//!
//! A driver is asked once for each run where its counters are. After that, a reading opens only those files.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, stream};

use super::Listed;
use crate::{
    driver::{Drivers, Meter, SharedDriver, access::Counters},
    port::{Rt, timeout},
    system::{blocking, lock},
};

/// Tasks of one driver that are asked about at once.
const ASKS_MAX: usize = 16;

/// Identifies a run of a task by its process id and start time.
pub(crate) type Run = (u32, u64);

/// Counters, and when they were read.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) at: Duration,
    pub(crate) counters: Counters,
    /// The most memory since the start of the run.
    pub(crate) peak_bytes: Option<u64>,
}

/// What to read besides CPU, memory and network. Each takes more files, and no caller needs both.
#[derive(Clone, Copy)]
pub(crate) enum Extra {
    PeakMemory,
    Disk,
}

/// The result of one pass over the tasks.
#[derive(Default)]
pub(crate) struct Readings {
    /// By id. A task that does not run, or could not be read, has none.
    pub(crate) tasks: BTreeMap<String, Reading>,
    /// Whether some are missing because a driver was too slow, or the files were not read.
    pub(crate) is_partial: bool,
}

/// The meter of each running task that has one, by id.
#[derive(Default)]
pub(crate) struct Meters(Mutex<BTreeMap<String, (Run, Arc<Meter>)>>);

/// What a driver offers for a task.
enum Answer {
    Meter(Meter),
    Reading(Reading),
}

impl Meters {
    /// Reads the running ones of `listed`, which has all tasks of the node. The drivers may take `driver_limit`, so
    /// that one that hangs does not hide the tasks of the others.
    pub(crate) async fn read(
        &self,
        rt: &Rt,
        drivers: &Drivers,
        listed: &[Listed],
        extra: Extra,
        driver_limit: Duration,
    ) -> Readings {
        let mut answers = Vec::new();
        for (name, driver) in drivers.iter() {
            let mut asks = Vec::new();
            for task in self.unmetered(listed, name) {
                asks.push(ask(rt.clone(), driver.clone(), task.status.id.clone(), task.run()));
            }
            answers.push(stream::iter(asks).buffer_unordered(ASKS_MAX).boxed());
        }

        let mut answers = stream::select_all(answers);
        let mut readings = Readings::default();
        let take_answers = async {
            while let Some((id, run, answer)) = answers.next().await {
                match answer {
                    Some(Answer::Meter(meter)) => {
                        lock(&self.0).insert(id, (run, Arc::new(meter)));
                    }
                    Some(Answer::Reading(reading)) => {
                        readings.tasks.insert(id, reading);
                    }
                    None => {}
                }
            }
        };
        if timeout(&**rt, driver_limit, take_answers).await.is_none() {
            tracing::debug!("a driver is too slow for this reading of usage");
            readings.is_partial = true;
        }

        let meters = self.keep_running(listed);
        let rt = rt.clone();
        match blocking(move || read_files(&rt, meters, extra)).await {
            Ok(read) => readings.tasks.extend(read),
            Err(error) => {
                tracing::warn!(%error, "cannot read the usage of instances");
                readings.is_partial = true;
            }
        }
        readings
    }

    /// The running tasks of a driver that have no meter for their present run.
    fn unmetered<'a>(&self, listed: &'a [Listed], driver: &str) -> Vec<&'a Listed> {
        let known = lock(&self.0);
        let has_meter =
            |task: &Listed| known.get(&task.status.id).is_some_and(|(run, _)| *run == task.run());
        let running = listed.iter().filter(|task| task.is_running && task.driver == driver);
        running.filter(|task| !has_meter(task)).collect()
    }

    /// Forgets the meters of runs that have ended, and returns the others.
    fn keep_running(&self, listed: &[Listed]) -> Vec<(String, Arc<Meter>)> {
        let running = listed.iter().filter(|task| task.is_running);
        let runs = BTreeMap::from_iter(running.map(|task| (&task.status.id, task.run())));

        let mut known = lock(&self.0);
        known.retain(|id, (run, _)| runs.get(id) == Some(&*run));
        known.iter().map(|(id, (_, meter))| (id.clone(), meter.clone())).collect()
    }
}

/// A task without a meter, such as a process without cgroups, is read through its driver each time.
async fn ask(rt: Rt, driver: SharedDriver, id: String, run: Run) -> (String, Run, Option<Answer>) {
    if let Some(meter) = driver.meter(&id).await {
        return (id, run, Some(Answer::Meter(meter)));
    }
    let counters = driver.counters(&id).await;
    let reading = counters.map(|counters| Reading { at: rt.now(), counters, peak_bytes: None });
    (id, run, reading.map(Answer::Reading))
}

fn read_files(rt: &Rt, meters: Vec<(String, Arc<Meter>)>, extra: Extra) -> Vec<(String, Reading)> {
    let mut buffer = Vec::new();
    let mut readings = Vec::new();
    for (id, meter) in meters {
        let Some(counters) = meter.read(&mut buffer) else { continue };
        let mut reading = Reading { at: rt.now(), counters, peak_bytes: None };
        match extra {
            Extra::PeakMemory => reading.peak_bytes = meter.peak_bytes(&mut buffer),
            Extra::Disk => reading.counters.disk = meter.disk(&mut buffer),
        }
        readings.push((id, reading));
    }
    readings
}

#[cfg(test)]
mod tests;
