//! Node certificates that are overdue for renewal, for Prometheus.

use palisade_contract::{Context, Result};
use palisade_metrics::{Collectors, Samples, Scrape, Tally};

use crate::{check::NODE_WARNING_MS, records::NODES};

pub(crate) fn register(cx: &Context) {
    if let Some(collectors) = cx.optional_service::<Collectors>() {
        let mut tally = Tally::default();
        collectors.cluster("pki", move |scrape, out| collect(&mut tally, scrape, out));
    }
}

fn collect(tally: &mut Tally<u64>, scrape: &Scrape, samples: &mut Samples) -> Result<()> {
    // A node whose certificate has expired cannot connect, and is counted as lost.
    let soon = scrape.wall_ms..scrape.wall_ms.saturating_add(NODE_WARNING_MS);
    let ends = tally.update(&scrape.view, &NODES, |leaf| leaf.not_after_ms)?;
    samples
        .gauge(
            "palisade_node_certificates_expiring",
            "Node certificates that expire within 4 hours.",
        )
        .set(ends.filter(|end| soon.contains(*end)).count() as f64);
    Ok(())
}
