//! Samples what the machine and its instances use, and keeps that for a week in `usage/` of the data directory.

mod frame;
mod sampler;
mod store;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, future::join, stream};
use palisade_history_wire::usage::{Load, NODE, Query, SAMPLE_MS, Series};
use palisade_proto::agent::InstancePhase;

use self::{
    sampler::{Reading, Run, Sampler, Task},
    store::Store,
};
use super::{Agent, Hooks};
use crate::{
    driver::{Drivers, Meter, SharedDriver, machine},
    engine::{Handle, Listed},
    port::{Rt, timeout},
    router::Router,
    system::{blocking, lock},
};

/// How long drivers may take in one sample, so that an engine that hangs does not hide the rest.
const DRIVER_LIMIT: Duration = Duration::from_secs(3);
/// Instances of one driver that are asked about at once.
const READS_MAX: usize = 16;

/// The node's usage history. Clones share it.
#[derive(Clone)]
pub(crate) struct UsageHistory {
    rt: Rt,
    dir: PathBuf,
    store: Arc<Mutex<Store>>,
    sampler: Arc<Mutex<Sampler>>,
}

/// For each running task, the meter of its run. Without one, its driver is asked for each sample.
type Meters = BTreeMap<String, (Run, Option<Arc<Meter>>)>;

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let (engine, drivers) = (agent.engine.clone(), agent.drivers.clone());
    let usage = agent.history.usage.clone();
    agent.tasks.push(Box::pin(usage.run(engine, drivers, agent.router.clone())));
    None
}

impl UsageHistory {
    pub(crate) fn new(rt: &Rt, data_dir: &Path) -> Self {
        let dir = data_dir.join("usage");
        let store = Arc::new(Mutex::new(Store::new(&dir)));
        Self { rt: rt.clone(), dir, store, sampler: Arc::default() }
    }

    /// The stored usage of the ids that have any. It blocks.
    pub(crate) fn series(&self, query: &Query) -> io::Result<Vec<Series>> {
        let snapshot = lock(&self.store).snapshot(query);
        snapshot.series(query)
    }

    /// The recent load of these instances.
    pub(crate) fn load(&self, ids: &[String]) -> Load {
        lock(&self.sampler).load(self.rt.now(), ids)
    }

    /// Takes samples. It never returns.
    pub(crate) async fn run(self, engine: Handle, drivers: Drivers, router: Arc<Router>) {
        let (store, dir) = (self.store.clone(), self.dir.display());
        if let Err(error) = blocking(move || lock(&store).load()).await.flatten() {
            tracing::warn!(%dir, %error, "cannot read the earlier usage history");
        }
        let (mut meters, mut is_failing) = (Meters::new(), false);
        loop {
            // All nodes sample at the same multiples of the wall clock, so that their steps line up.
            let wait_ms = SAMPLE_MS - self.rt.wall_ms() % SAMPLE_MS;
            let wait_ms = if wait_ms < SAMPLE_MS / 10 { wait_ms + SAMPLE_MS } else { wait_ms };
            self.rt.sleep(Duration::from_millis(wait_ms)).await;
            let step_ms = self.rt.wall_ms().saturating_sub(SAMPLE_MS / 2) / SAMPLE_MS * SAMPLE_MS;
            let listed = engine.instances().await;
            let (tasks, served) =
                join(self.read(&listed, &drivers, &mut meters), router.served()).await;
            let records = lock(&self.sampler).sample(self.rt.now(), tasks, served);
            let store = self.store.clone();
            let added = blocking(move || lock(&store).add(step_ms, &records)).await;
            let failure = added.flatten().err();
            match (&failure, is_failing) {
                (Some(error), false) => {
                    tracing::warn!(%dir, %error, "cannot write the usage history; recent samples are kept in memory");
                }
                (None, true) => tracing::info!(%dir, "the usage history is being written again"),
                _ => {}
            }
            is_failing = failure.is_some();
        }
    }

    async fn read(
        &self,
        listed: &[Listed],
        drivers: &Drivers,
        meters: &mut Meters,
    ) -> BTreeMap<String, Task> {
        let task = |one: &Listed| Task {
            run: (one.status.pid, one.status.started_at_ms),
            restarts: one.status.restarts,
            is_healthy: one.status.phase() == InstancePhase::Healthy,
            reading: None,
        };
        let mut tasks: BTreeMap<String, Task> =
            listed.iter().map(|one| (one.status.id.clone(), task(one))).collect();
        meters.retain(|id, (run, _)| tasks.get(id).is_some_and(|task| task.run == *run));
        let running = listed.iter().filter(|one| one.is_running);
        let without =
            running.filter(|one| meters.get(&one.status.id).is_none_or(|known| known.1.is_none()));
        for (id, meter, reading) in self.ask_drivers(drivers, without.collect()).await {
            if let Some(task) = tasks.get_mut(&id) {
                task.reading = reading;
                meters.insert(id, (task.run, meter.map(Arc::new)));
            }
        }
        let metered =
            meters.iter().filter_map(|(id, (_, meter))| Some((id.clone(), meter.clone()?)));
        let (rt, metered) = (self.rt.clone(), metered.collect());
        match blocking(move || read_files(&rt, metered)).await {
            Ok(readings) => {
                readings
                    .into_iter()
                    .for_each(|(id, one)| tasks.entry(id).or_default().reading = one);
            }
            Err(error) => tracing::warn!(%error, "cannot sample usage"),
        }
        tasks
    }

    /// For each task a meter, or else a reading.
    async fn ask_drivers(&self, drivers: &Drivers, tasks: Vec<&Listed>) -> Vec<Asked> {
        let mut asks = Vec::new();
        for (name, driver) in drivers.iter() {
            let own = tasks.iter().filter(|one| one.driver == *name);
            let own: Vec<_> = own
                .map(|one| ask(self.rt.clone(), driver.clone(), one.status.id.clone()))
                .collect();
            asks.push(stream::iter(own).buffer_unordered(READS_MAX).boxed());
        }
        let (mut asks, mut found) = (stream::select_all(asks), Vec::new());
        let all = async {
            while let Some(one) = asks.next().await {
                found.push(one);
            }
        };
        if timeout(&*self.rt, DRIVER_LIMIT, all).await.is_none() {
            tracing::debug!("a driver is too slow for this sample of usage");
        }
        found
    }
}

type Asked = (String, Option<Meter>, Option<Reading>);

async fn ask(rt: Rt, driver: SharedDriver, id: String) -> Asked {
    if let Some(meter) = driver.meter(&id).await {
        return (id, Some(meter), None);
    }
    let counters = driver.counters(&id).await;
    (id, None, counters.map(|counters| Reading { at: rt.now(), counters, peak_bytes: None }))
}

/// Reads the meters and the machine.
fn read_files(rt: &Rt, meters: Vec<(String, Arc<Meter>)>) -> Vec<(String, Option<Reading>)> {
    let reading = |(counters, peak_bytes)| Reading { at: rt.now(), counters, peak_bytes };
    let machine = (NODE.to_owned(), machine::counters().map(|all| reading((all, None))));
    let mut buffer = Vec::new();
    let each = meters.into_iter().map(|(id, meter)| (id, meter.read(&mut buffer).map(reading)));
    each.chain([machine]).collect()
}
