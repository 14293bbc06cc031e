//! The metrics of resource plugins. A node's are reported by the replica that places its pool.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Weak},
};

use palisade_contract::{Context, Result};
use palisade_scheduler::placement::index::Host;
use palisade_state::{Role, shard::shard_of};
use prometheus_client::{
    collector::Collector, encoding::DescriptorEncoder, metrics::MetricType, registry::Registry,
};

use crate::{Engine, lock};

type Labels = Vec<(String, String)>;

struct Family {
    name: String,
    help: String,
    is_counter: bool,
    samples: Vec<(Labels, f64)>,
}

struct Metrics(Weak<Engine>);

/// Adds `palisade_resource_<plugin>_<metric>` to a registry.
pub fn register_metrics(cx: &Context, registry: &mut Registry) {
    if let Ok(engine) = Engine::of(cx) {
        registry.register_collector(Box::new(Metrics(Arc::downgrade(&engine))));
    }
}

/// A plugin's text as part of a name.
fn word(text: &str) -> String {
    text.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

/// A plugin's text as a help line or a label's value, which the encoder does not escape.
fn line(text: &str) -> String {
    text.replace(|c: char| c.is_control() || matches!(c, '"' | '\\'), " ")
}

fn families(engine: &Engine) -> Result<Vec<Family>> {
    let (view, me) = (engine.store.view(), engine.store.replica().to_string());
    let mirror = engine.mirror(&view)?;
    let is_ours = |pool: &str| {
        let lease = view.lease(&Role::Scheduler.shard_lease(shard_of(pool)));
        lease.is_some_and(|lease| *lease.owner == *me)
    };
    let pools = mirror.pools.iter().filter(|(name, _)| is_ours(name));
    let hosts: Vec<(Labels, &Host)> = pools
        .flat_map(|(pool, state)| state.index.hosts().map(move |(_, host)| (pool, host)))
        .map(|(pool, host)| {
            let labels = [("podname", &**pool), ("nodename", &host.machine.name)];
            (labels.map(|(key, value)| (key.to_owned(), line(value))).into(), host)
        })
        .collect();
    let mut all = cpumem(&hosts);
    let nodes: BTreeSet<&String> = hosts.iter().map(|(_, host)| &host.machine.name).collect();
    let synced = lock(&engine.ledgers);
    for (plugin, one) in synced
        .descriptions
        .iter()
        .flat_map(|(plugin, all)| all.iter().map(move |one| (plugin, one)))
    {
        let own =
            synced.samples.iter().filter(|((node, of), _)| of == plugin && nodes.contains(node));
        let samples = own.flat_map(|(_, samples)| samples).filter(|sample| sample.name == one.name);
        let samples = samples.filter_map(|sample| {
            let labels =
                one.labels.iter().zip(&sample.labels).map(|(key, value)| (word(key), line(value)));
            Some((labels.collect(), sample.value.parse().ok()?))
        });
        let (name, help) = (word(&format!("{plugin}_{}", one.name)), line(&one.help));
        all.push(Family {
            name,
            help,
            is_counter: one.kind == "counter",
            samples: samples.collect(),
        });
    }
    Ok(all)
}

fn cpumem(hosts: &[(Labels, &Host)]) -> Vec<Family> {
    let family = |name: &str, help: &str, samples| Family {
        name: format!("cpumem_{name}"),
        help: help.to_owned(),
        is_counter: false,
        samples,
    };
    let each = |value: fn(&Host) -> f64| {
        hosts.iter().map(|(labels, host)| (labels.clone(), value(host))).collect()
    };
    let cores = hosts.iter().flat_map(|(labels, host)| {
        host.pinned.cores.iter().map(move |(core, pieces)| {
            ([&labels[..], &[("cpuid".to_owned(), core.to_string())]].concat(), f64::from(*pieces))
        })
    });
    vec![
        family(
            "cpu_capacity",
            "CPUs that the node offers.",
            each(|host| host.machine.offered.cpu_milli as f64 / 1000.0),
        ),
        family(
            "cpu_used",
            "CPUs that are allocated.",
            each(|host| host.machine.used.cpu_milli as f64 / 1000.0),
        ),
        family(
            "memory_capacity",
            "Bytes that the node offers.",
            each(|host| host.machine.offered.memory_bytes as f64),
        ),
        family(
            "memory_used",
            "Bytes that are allocated.",
            each(|host| host.machine.used.memory_bytes as f64),
        ),
        family("cpu_map", "Hundredths of a core that are pinned.", cores.collect()),
    ]
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("resource metrics")
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let Some(engine) = self.0.upgrade() else { return Ok(()) };
        let all = families(&engine).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot collect the metrics of resources");
            Vec::new()
        });
        for Family { name, help, is_counter, samples } in
            all.into_iter().filter(|one| !one.samples.is_empty())
        {
            let kind = if is_counter { MetricType::Counter } else { MetricType::Gauge };
            let name = format!("palisade_resource_{name}");
            let mut metric = encoder.encode_descriptor(&name, &help, None, kind)?;
            for (labels, value) in samples {
                let mut sample = metric.encode_family(&labels)?;
                match is_counter {
                    true => sample.encode_counter::<Labels, _, f64>(&value, None)?,
                    false => sample.encode_gauge(&value)?,
                }
            }
        }
        Ok(())
    }
}
