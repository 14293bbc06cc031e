//! Nodes by pool and phase, for Prometheus.

use std::collections::BTreeMap;

use palisade_contract::{Context, Result, node::NodePhase};
use palisade_metrics::{Collectors, Samples, Scrape, Tally};

use crate::records::{NODES, NodeRow, phase_word};

const PHASES: [NodePhase; 5] = [
    NodePhase::Joining,
    NodePhase::Ready,
    NodePhase::Unhealthy,
    NodePhase::Lost,
    NodePhase::Draining,
];

struct Summary {
    pool: String,
    phase: NodePhase,
    schedulable: bool,
    is_disk_low: bool,
}

pub(crate) fn register(cx: &Context) {
    if let Some(collectors) = cx.optional_service::<Collectors>() {
        let mut tally = Tally::default();
        collectors.cluster("inventory", move |scrape, out| collect(&mut tally, scrape, out));
    }
}

fn collect(tally: &mut Tally<Summary>, scrape: &Scrape, samples: &mut Samples) -> Result<()> {
    let summarise = |NodeRow { node, file_systems, .. }: NodeRow| Summary {
        is_disk_low: node.session.is_some() && file_systems.iter().any(|one| one.low),
        pool: node.pool,
        phase: node.phase,
        schedulable: node.schedulable,
    };
    let mut pools = BTreeMap::<&str, Vec<&Summary>>::new();
    for node in tally.update(&scrape.view, &NODES, summarise)? {
        if node.phase != NodePhase::Retired {
            pools.entry(&node.pool).or_default().push(node);
        }
    }
    let by_phase = samples.gauge("palisade_nodes", "Nodes by pool and phase.");
    for (pool, nodes) in &pools {
        for phase in PHASES {
            let count = nodes.iter().filter(|node| node.phase == phase).count();
            by_phase.add(&[("pool", pool), ("phase", phase_word(phase))], count as f64);
        }
    }
    let cordoned = samples.gauge("palisade_nodes_cordoned", "Cordoned nodes by pool.");
    for (pool, nodes) in &pools {
        let count = nodes.iter().filter(|node| !node.schedulable).count();
        cordoned.add(&[("pool", pool)], count as f64);
    }
    let low = samples.gauge("palisade_nodes_disk_low", "Nodes with a nearly full disk, by pool.");
    for (pool, nodes) in &pools {
        low.add(&[("pool", pool)], nodes.iter().filter(|node| node.is_disk_low).count() as f64);
    }
    Ok(())
}
