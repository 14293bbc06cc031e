//! Computes the agent's metrics for one scrape.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use palisade_metrics::{Format, Samples, process};
use palisade_proto::agent::InstancePhase;

use super::Telemetry;
use crate::{
    driver::access::Counters,
    engine::{Extra, Listed, Reading},
};

/// How long the drivers may take. Prometheus waits 10 s by default.
const USAGE_LIMIT: Duration = Duration::from_secs(5);

const PHASES: [(InstancePhase, &str); 9] = [
    (InstancePhase::Pending, "pending"),
    (InstancePhase::Starting, "starting"),
    (InstancePhase::Healthy, "healthy"),
    (InstancePhase::Unhealthy, "unhealthy"),
    (InstancePhase::Stopping, "stopping"),
    (InstancePhase::Exited, "exited"),
    (InstancePhase::Failed, "failed"),
    (InstancePhase::CrashLoop, "crashLoop"),
    (InstancePhase::Stopped, "stopped"),
];

pub(super) async fn body(agent: &Telemetry, format: Format) -> Result<String, fmt::Error> {
    let ingress = agent.router.metrics().await;
    let own = samples(agent, ingress.is_some()).await.into_body(format)?;
    Ok(in_format(ingress.unwrap_or_default(), format) + &own)
}

/// Converts OpenMetrics text. The older format has no units, and its comments name a counter with its suffix.
fn in_format(text: String, format: Format) -> String {
    if format == Format::OpenMetrics {
        return text;
    }
    let counter = |line| str::strip_prefix(line, "# TYPE ")?.strip_suffix(" counter");
    let counters: BTreeSet<&str> = text.lines().filter_map(counter).collect();
    let convert = |line: &str| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        ["#", "UNIT", ..] => String::new(),
        ["#", kind, name, rest] if counters.contains(name) => {
            format!("# {kind} {name}_total {rest}\n")
        }
        _ => format!("{line}\n"),
    };
    text.lines().map(convert).collect()
}

async fn samples(agent: &Telemetry, has_ingress: bool) -> Samples {
    let mut samples = Samples::default();
    process::build_info(&mut samples, "agent", &agent.version);
    let read = process::collect(&mut samples);
    if let Err(error) = &read {
        tracing::warn!(%error, "cannot collect the metrics of the process");
    }
    session(agent, &mut samples);
    agent.shipping.collect(&mut samples);
    if let Some(failover) = &agent.failover {
        failover.collect(&mut samples);
    }
    let instances = agent.engine.instances().await;
    let meters = &agent.engine.meters;
    let usage = meters.read(&agent.rt, &agent.drivers, &instances, Extra::Disk, USAGE_LIMIT).await;
    of_instances(&instances, &usage.tasks, &mut samples);
    let help = "Whether a group of metrics could be computed for this scrape.";
    let success = samples.gauge("palisade_collector_success", help);
    success.add(&[("collector", "process")], read.is_ok().into());
    success.add(&[("collector", "usage")], (!usage.is_partial).into());
    if agent.router.is_ingress() {
        success.add(&[("collector", "ingress")], has_ingress.into());
    }
    samples
}

fn session(agent: &Telemetry, samples: &mut Samples) {
    let stats = *agent.engine.session_stats();
    samples
        .gauge("palisade_agent_connected", "Whether the agent has a session with a replica.")
        .set(stats.is_open.into());
    samples.counter("palisade_agent_sessions", "Sessions opened.").set(stats.opened as f64);
    if let Some(ends_s) = stats.certificate_ends_s {
        let help = "When the node's certificate expires, in Unix seconds.";
        samples
            .gauge("palisade_agent_certificate_expiry_timestamp_seconds", help)
            .set(ends_s as f64);
    }
    let help = "Whether a driver can start instances.";
    let available = samples.gauge("palisade_agent_driver_available", help);
    for (name, driver) in agent.drivers.iter() {
        available.add(&[("driver", name)], driver.is_available().into());
    }
}

type Value = fn(&Listed, Option<&Counters>) -> Option<f64>;

const GAUGES: [(&str, &str, Value); 2] = [
    ("palisade_instance_memory_bytes", "Memory in use.", |_, used| Some(used?.memory_bytes as f64)),
    ("palisade_instance_memory_limit_bytes", "The memory limit, if there is one.", |one, _| {
        (one.memory_limit_bytes > 0).then_some(one.memory_limit_bytes as f64)
    }),
];

const COUNTERS: [(&str, &str, Value); 6] = [
    ("palisade_instance_cpu_seconds", "CPU time.", |_, used| Some(used?.cpu.as_secs_f64())),
    ("palisade_instance_restarts", "Restarts.", |one, _| Some(one.status.restarts.into())),
    ("palisade_instance_network_receive_bytes", "Bytes received.", |_, used| {
        Some(used?.network?.0 as f64)
    }),
    ("palisade_instance_network_transmit_bytes", "Bytes sent.", |_, used| {
        Some(used?.network?.1 as f64)
    }),
    ("palisade_instance_disk_read_bytes", "Bytes read from disks.", |_, used| {
        Some(used?.disk?.0 as f64)
    }),
    ("palisade_instance_disk_written_bytes", "Bytes written to disks.", |_, used| {
        Some(used?.disk?.1 as f64)
    }),
];

fn of_instances(instances: &[Listed], usage: &BTreeMap<String, Reading>, samples: &mut Samples) {
    let is_main = |one: &&Listed| {
        palisade_node_config::instance::instance_of(&one.status.id) == one.status.id
    };
    let phases = instances.iter().filter(is_main).map(|one| one.status.phase());
    let by_phase = samples.gauge("palisade_agent_instances", "Instances on this node by phase.");
    by_phase.count("phase", &PHASES, phases);
    let all = GAUGES.iter().map(|one| (false, one)).chain(COUNTERS.iter().map(|one| (true, one)));
    for (is_counter, &(name, help, value)) in all {
        let metric =
            if is_counter { samples.counter(name, help) } else { samples.gauge(name, help) };
        for one in instances {
            // Prometheus uses the label `instance` for the target.
            let labels = [
                ("workload", one.workload.as_str()),
                ("instance_name", &one.name),
                ("instance_id", &one.status.id),
            ];
            let counters = usage.get(&one.status.id).map(|reading| &reading.counters);
            if let Some(value) = value(one, counters) {
                metric.add(&labels, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_format_names_counters_with_their_suffix() {
        let text =
            "# HELP a Two words.\n# TYPE a counter\n# UNIT a x\na_total 1\n# TYPE b gauge\nb 2\n";
        let older =
            "# HELP a_total Two words.\n# TYPE a_total counter\na_total 1\n# TYPE b gauge\nb 2\n";
        assert_eq!(in_format(text.to_owned(), Format::Text), older);
        assert_eq!(in_format(text.to_owned(), Format::OpenMetrics), text);
    }
}
