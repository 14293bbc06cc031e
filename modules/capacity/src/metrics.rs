//! Capacity and allocations by pool, for Prometheus. The totals are those of `palisade pool ls`.

use std::sync::Arc;

use palisade_contract::{Context, Result};
use palisade_metrics::{Collectors, Samples, Scrape};
use palisade_scheduler::placement::Amount;

use crate::Engine;

struct Totals {
    pool: Arc<str>,
    capacity: Amount,
    allocated: Amount,
    pending: usize,
}

pub(crate) fn register(cx: &Context, engine: Arc<Engine>) {
    if let Some(collectors) = cx.optional_service::<Collectors>() {
        collectors.cluster("capacity", move |scrape, out| collect(&engine, scrape, out));
    }
}

fn totals(engine: &Engine, scrape: &Scrape) -> Result<Vec<Totals>> {
    let mirror = engine.mirror(&scrape.view)?;
    let mut all = Vec::new();
    for (pool, state) in &mirror.pools {
        let (mut capacity, mut allocated) = (Amount::default(), Amount::default());
        for (_, host) in state.index.hosts() {
            capacity = capacity.plus(host.machine.offered);
            allocated = allocated.plus(host.machine.used);
        }
        let pending = state.queues.values().map(|queue| queue.ids.len()).sum();
        // The mirror keeps the names of pools that are gone.
        if state.index.hosts().len() > 0 || pending > 0 {
            all.push(Totals { pool: pool.clone(), capacity, allocated, pending });
        }
    }
    Ok(all)
}

fn collect(engine: &Engine, scrape: &Scrape, samples: &mut Samples) -> Result<()> {
    let pools = totals(engine, scrape)?;
    let mut gauge = |name, help, value: fn(&Totals) -> f64| {
        let metric = samples.gauge(name, help);
        pools.iter().for_each(|one| metric.add(&[("pool", &one.pool)], value(one)));
    };
    gauge("palisade_pool_cpu_capacity_cores", "CPUs that the pool's nodes offer.", |pool| {
        pool.capacity.cpu_milli as f64 / 1000.0
    });
    gauge("palisade_pool_cpu_allocated_cores", "CPUs that are allocated in the pool.", |pool| {
        pool.allocated.cpu_milli as f64 / 1000.0
    });
    gauge("palisade_pool_memory_capacity_bytes", "Memory that the pool's nodes offer.", |pool| {
        pool.capacity.memory_bytes as f64
    });
    gauge(
        "palisade_pool_memory_allocated_bytes",
        "Memory that is allocated in the pool.",
        |pool| pool.allocated.memory_bytes as f64,
    );
    gauge("palisade_pool_pending_requests", "Allocation requests that are not placed.", |pool| {
        pool.pending as f64
    });
    Ok(())
}
