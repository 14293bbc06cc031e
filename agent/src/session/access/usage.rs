//! Usage on demand: two readings of the counters, a short time apart. Nothing is read unless a replica asks.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join;
use palisade_node_config::instance::instance_of;
use palisade_proto::agent::{Up, Usage, UsageReport, up};
use tokio::sync::mpsc;

use crate::{
    driver::{Drivers, access::Counters, machine},
    engine::{Extra, Handle},
    port::Rt,
    system::blocking,
};

const INTERVAL: Duration = Duration::from_millis(500);
/// How long the drivers may take in each of the two readings. Replicas wait 4 s.
const DRIVER_LIMIT: Duration = Duration::from_millis(1250);

/// Counters, and when they were read.
type Reading = (Duration, Counters);

/// Answers requests until the session ends. Those that arrive during a measurement share its report.
pub(super) async fn serve(
    rt: Rt,
    engine: Handle,
    drivers: Drivers,
    mut requests: mpsc::UnboundedReceiver<u64>,
    bulk: mpsc::Sender<Up>,
) {
    while let Some(mut id) = requests.recv().await {
        let (node, instances) = join(of_machine(&rt), of_tasks(&rt, &engine, &drivers)).await;
        while let Ok(next) = requests.try_recv() {
            id = id.max(next);
        }
        let mut tasks: BTreeMap<String, Usage> = BTreeMap::new();
        for (id, usage) in instances {
            add(tasks.entry(instance_of(&id).to_owned()).or_default(), &usage);
        }
        let instances = tasks.into_iter().collect();
        let report = up::Msg::UsageReport(UsageReport { id, node, instances });
        if bulk.send(Up { msg: Some(report) }).await.is_err() {
            return;
        }
    }
}

/// Adds a task's usage to its instance's. The tasks share one network, whose traffic each may report.
fn add(all: &mut Usage, task: &Usage) {
    let sum = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).reduce(u64::saturating_add);
    *all = Usage {
        cpu_milli: sum(all.cpu_milli, task.cpu_milli),
        memory_bytes: sum(all.memory_bytes, task.memory_bytes),
        received_bytes_per_second: all
            .received_bytes_per_second
            .max(task.received_bytes_per_second),
        sent_bytes_per_second: all.sent_bytes_per_second.max(task.sent_bytes_per_second),
        read_bytes_per_second: sum(all.read_bytes_per_second, task.read_bytes_per_second),
        written_bytes_per_second: sum(all.written_bytes_per_second, task.written_bytes_per_second),
    };
}

async fn of_machine(rt: &Rt) -> Option<Usage> {
    let before = (rt.now(), blocking(machine::counters).await.ok()??);
    rt.sleep(INTERVAL).await;
    Some(rates(before, (rt.now(), blocking(machine::counters).await.ok()??)))
}

async fn of_tasks(rt: &Rt, engine: &Handle, drivers: &Drivers) -> Vec<(String, Usage)> {
    let listed = engine.instances().await;
    let before = engine.meters.read(rt, drivers, &listed, Extra::Disk, DRIVER_LIMIT).await;
    rt.sleep(INTERVAL).await;
    let after = engine.meters.read(rt, drivers, &listed, Extra::Disk, DRIVER_LIMIT).await;

    let mut tasks = Vec::new();
    for (id, after) in after.tasks {
        if let Some(before) = before.tasks.get(&id) {
            tasks.push((id, rates((before.at, before.counters), (after.at, after.counters))));
        }
    }
    tasks
}

/// A counter that went back, as after a restart, gives a rate of zero.
fn rates((from, before): Reading, (to, after): Reading) -> Usage {
    let micros = to.saturating_sub(from).as_micros().max(1);
    let narrow = |number: u128| u64::try_from(number).unwrap_or(u64::MAX);
    let rate =
        |old: u64, new: u64| narrow(u128::from(new.saturating_sub(old)) * 1_000_000 / micros);
    let both = |old: Option<(u64, u64)>, new: Option<(u64, u64)>| {
        old.zip(new).map(|(old, new)| (rate(old.0, new.0), rate(old.1, new.1))).unzip()
    };
    let (received_bytes_per_second, sent_bytes_per_second) = both(before.network, after.network);
    let (read_bytes_per_second, written_bytes_per_second) = both(before.disk, after.disk);
    Usage {
        cpu_milli: Some(narrow(after.cpu.saturating_sub(before.cpu).as_micros() * 1000 / micros)),
        memory_bytes: Some(after.memory_bytes),
        received_bytes_per_second,
        sent_bytes_per_second,
        read_bytes_per_second,
        written_bytes_per_second,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_per_second_and_never_negative() {
        let at = |ms, cpu_ms, disk| {
            let cpu = Duration::from_millis(cpu_ms);
            let counters = Counters { cpu, memory_bytes: ms, network: None, disk: Some(disk) };
            (Duration::from_millis(ms), counters)
        };
        let expected = Usage {
            cpu_milli: Some(1500),
            memory_bytes: Some(1500),
            read_bytes_per_second: Some(200),
            written_bytes_per_second: Some(0),
            ..Usage::default()
        };
        assert_eq!(rates(at(1000, 50, (100, 900)), at(1500, 800, (200, 10))), expected);
    }
}
