//! `bench services`: what resolving bundles and announcing a change cost, with the real modules on a state machine in
//! memory. It leaves out consensus, disks and the network.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use palisade_builtin::{Settings, assemble};
use palisade_chaos_common::clock::Clock;
use palisade_contract::{
    NodeId,
    node::{NodePhase, NodeStatus},
    node_spec::{NODE_SPEC_KIND, NODE_SPECS},
};
use palisade_testing::Bench;
use serde_json::{Value, json};

use crate::{Better, INCOMPLETE, Line, Meter, median, print};

/// Flags of `bench services`.
#[derive(Debug, clap::Args)]
pub(crate) struct Services {
    /// Number of bundles, and of nodes; the goals apply to the default
    #[arg(long, default_value_t = 1000, default_value_if("quick", "true", "30"), value_parser = clap::value_parser!(u16).range(30..=1000))]
    size: u16,
    /// Use few bundles and nodes, to check that it works
    #[arg(long)]
    quick: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

const ROUNDS: usize = 9;
const CONSUMERS: usize = 10;
const MODULES: [&str; 4] = ["node-controllers", "capacity", "workloads", "services"];

struct Cluster {
    bench: Bench,
    modules: Vec<Arc<dyn palisade_contract::Module>>,
    nodes: Vec<NodeId>,
    _registry: palisade_contract::Registry,
}

impl Cluster {
    fn new(nodes: usize) -> Result<Self> {
        let settings = Settings {
            version: "0",
            bootstrap: None,
            starts_network: false,
            node_lost: Duration::from_secs(30),
        };
        let registry = assemble(settings, vec![])?.registry;
        let mut modules = registry.modules().to_vec();
        modules.retain(|module| MODULES.contains(&module.name()));
        let bench = Bench::new(&modules.iter().map(|module| &**module).collect::<Vec<_>>());
        let node = |number| {
            let name = format!("n{number}");
            bench.node(&name, 4000, 1 << 32);
            bench.nodes.change(&name, |node| {
                node.phase = NodePhase::Ready;
                node.facts.drivers.push(palisade_node_config::Capabilities::file_root("/etc"));
            })
        };
        let nodes = (0..nodes).map(node).collect();
        Ok(Self { bench, modules, nodes, _registry: registry })
    }

    fn run(&self, name: &str, nodes: std::ops::Range<usize>, requires: &[&str]) -> Result<()> {
        let includes: Vec<String> = nodes.map(|number| format!("n{number}")).collect();
        let spec = json!({
            "name": name, "count": includes.len(), "task": {"command": ["server"]}, "requires": requires,
            "ports": [{"name": "main", "port": 80}], "placement": {"includes": includes},
        });
        self.bench.call("workloads.apply", spec)?;
        self.bench.settle();
        Ok(())
    }

    fn generations(&self) -> Result<Vec<u64>> {
        Ok(NODE_SPECS.all(&self.bench.view())?.iter().map(|row| row.1.value.generation).collect())
    }

    /// The node's agent reports that its instances are healthy.
    fn report(&self, node: &NodeId) -> Result<()> {
        let spec = NODE_SPECS.get(&self.bench.view(), &node.key())?.context("no spec")?.value;
        let ids = spec.spec.instances.keys();
        let instances: Vec<Value> =
            ids.map(|id| json!({"id": id, "phase": "healthy", "pid": 1})).collect();
        let status: NodeStatus =
            serde_json::from_value(json!({"generation": spec.generation, "instances": instances}))?;
        for handler in self.modules.iter().flat_map(|module| module.status_handlers()) {
            self.bench.commit(|tx| (handler.handle)(&self.bench.context, tx, node, &status));
        }
        Ok(())
    }
}

/// Bundles in a tree of requirements, each with a setting, a file and a contribution.
fn resolving(size: usize) -> Result<Vec<Line>> {
    let cluster = Cluster::new(1)?;
    let bench = &cluster.bench;
    bench.call(
        "bundles.apply",
        json!({"name": "proxy", "receives": {"proxy": "/etc/proxy.json"}}),
    )?;
    for number in 1..size {
        let children = [2 * number, 2 * number + 1].into_iter().filter(|child| *child < size);
        let bundle = json!({
            "name": format!("b{number}"), "requires": Vec::from_iter(children.map(|child| format!("b{child}"))),
            "settings": {"host": format!("h{number}")}, "contributes": {"proxy": {"host": "${setting.host}"}},
            "files": {format!("/etc/b{number}.conf"): "host = ${setting.host}\n"},
        });
        bench.call("bundles.apply", bundle)?;
    }
    let (meter, mut times) = (Meter::start(), Vec::new());
    for round in 0..ROUNDS {
        bench.call(
            "bundles.assign",
            json!({"bundle": "b1", "node": "n0", "settings": [format!("host=r{round}")]}),
        )?;
        let clock = Clock::start();
        bench.step_only("services.nodes");
        times.push(clock.elapsed().as_secs_f64() * 1000.0);
        bench.settle();
    }
    let plan = bench.call("plans.get", json!({"node": "n0"}))?;
    let resolved = plan["plan"]["bundles"].as_object().map_or(0, serde_json::Map::len);
    ensure!(resolved == size, "{resolved} of {size} bundles resolved: {}", plan["refusals"]);
    let measure = format!("resolve and store {size} bundles on one node");
    Ok(vec![Line::milliseconds(
        measure,
        median(&times),
        (size == 1000).then_some(50.0),
        meter.foreign(),
    )])
}

/// One node runs a database, ten run its consumers, and each other node runs an unrelated service.
fn announcing(size: usize) -> Result<Vec<Line>> {
    let cluster = Cluster::new(size)?;
    cluster.run("db", 0..1, &[])?;
    cluster.run("web", 1..1 + CONSUMERS, &["db"])?;
    for first in (1 + CONSUMERS..size).step_by(50) {
        cluster.run(&format!("other{first}"), first..size.min(first + 50), &[])?;
    }
    let (before, meter) = (cluster.generations()?, Meter::start());
    ensure!(before.len() == size, "{} of {size} nodes have a spec", before.len());
    cluster.report(cluster.nodes.first().context("no node")?)?;
    cluster.bench.step_only("services.publish");
    let rebuilt = cluster.bench.step_only(NODE_SPEC_KIND);
    cluster.bench.settle();
    let sent = before.iter().zip(cluster.generations()?).filter(|(old, new)| *old != new).count();
    ensure!(sent > CONSUMERS, "only {sent} nodes heard of the change");
    let line = |what: &str, count: usize| {
        let measure = format!("nodes of {size} {what} after one change");
        let line = Line::milliseconds(
            measure,
            count as f64,
            Some((1 + CONSUMERS) as f64),
            meter.foreign(),
        );
        Line { unit: "nodes", better: Better::Lower, ..line }
    };
    Ok(vec![line("whose spec is rebuilt", rebuilt), line("that get a spec", sent)])
}

impl Services {
    pub(crate) fn run(self) -> u8 {
        let mut exit = 0;
        for measure in [resolving, announcing] {
            match measure(self.size.into()) {
                Ok(lines) => lines
                    .into_iter()
                    .for_each(|line| print(&Line { bench: "services", ..line }, self.json)),
                Err(error) => {
                    eprintln!("could not measure: {error:#}");
                    exit = INCOMPLETE;
                }
            }
        }
        exit
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_change_reaches_its_provider_and_consumers_and_no_other_node() {
        let counts = super::announcing(30).unwrap().into_iter().map(|line| line.ours);
        assert_eq!(counts.collect::<Vec<_>>(), [11.0, 11.0]);
        assert_eq!(super::resolving(30).unwrap().len(), 1);
    }
}
