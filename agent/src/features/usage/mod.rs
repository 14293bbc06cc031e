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

use futures::future::join;
use palisade_history_wire::usage::{Load, NODE, Query, SAMPLE_MS, Series};
use palisade_proto::agent::InstancePhase;

use self::{
    sampler::{Sampler, Task},
    store::Store,
};
use super::{Agent, Hooks};
use crate::{
    driver::{Drivers, machine},
    engine::{Extra, Handle, Listed, Reading},
    port::Rt,
    router::Router,
    system::{blocking, lock},
};

/// How long drivers may take in one sample, so that an engine that hangs does not hide the rest.
const DRIVER_LIMIT: Duration = Duration::from_secs(3);

/// The node's usage history. Clones share it.
#[derive(Clone)]
pub(crate) struct UsageHistory {
    rt: Rt,
    dir: PathBuf,
    store: Arc<Mutex<Store>>,
    sampler: Arc<Mutex<Sampler>>,
}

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
        let mut is_failing = false;
        loop {
            // All nodes sample at the same multiples of the wall clock, so that their steps line up.
            let wait_ms = SAMPLE_MS - self.rt.wall_ms() % SAMPLE_MS;
            let wait_ms = if wait_ms < SAMPLE_MS / 10 { wait_ms + SAMPLE_MS } else { wait_ms };
            self.rt.sleep(Duration::from_millis(wait_ms)).await;
            let step_ms = self.rt.wall_ms().saturating_sub(SAMPLE_MS / 2) / SAMPLE_MS * SAMPLE_MS;
            let (tasks, served) = join(self.read(&engine, &drivers), router.served()).await;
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

    /// The tasks by id, and the machine.
    async fn read(&self, engine: &Handle, drivers: &Drivers) -> BTreeMap<String, Task> {
        let listed = engine.instances().await;
        let readings =
            engine.meters.read(&self.rt, drivers, &listed, Extra::PeakMemory, DRIVER_LIMIT).await;
        let task = |one: &Listed| Task {
            run: one.run(),
            restarts: one.status.restarts,
            is_healthy: one.status.phase() == InstancePhase::Healthy,
            reading: readings.tasks.get(&one.status.id).copied(),
        };
        let mut tasks: BTreeMap<String, Task> =
            listed.iter().map(|one| (one.status.id.clone(), task(one))).collect();

        match blocking(machine::counters).await {
            Ok(counters) => {
                let at = self.rt.now();
                let reading = counters.map(|counters| Reading { at, counters, peak_bytes: None });
                tasks.insert(NODE.to_owned(), Task { reading, ..Task::default() });
            }
            Err(error) => tracing::warn!(%error, "cannot sample the machine's usage"),
        }
        tasks
    }
}
