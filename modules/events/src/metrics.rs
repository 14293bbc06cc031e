//! Deliveries and dead letters, for Prometheus.

use palisade_contract::{Context, Result};
use palisade_metrics::{Collectors, Samples, Scrape};

use crate::records::{LETTERS, PROGRESS, QUEUE, SUBSCRIPTIONS};

pub(crate) fn register(cx: &Context) {
    if let Some(collectors) = cx.optional_service::<Collectors>() {
        collectors.cluster("events", collect);
    }
}

fn collect(Scrape { view, .. }: &Scrape, samples: &mut Samples) -> Result<()> {
    let mut states = Vec::new();
    for (key, row) in SUBSCRIPTIONS.all(view)? {
        let progress = PROGRESS.get(view, &key)?.map(|found| found.value).unwrap_or_default();
        states.push(match progress {
            _ if progress.disabled.is_some() => "disabled",
            _ if row.value.paused => "paused",
            _ if progress.blocked.is_some() || progress.failing_since_ms.is_some() => "failing",
            _ => "active",
        });
    }
    let known = ["active", "failing", "paused", "disabled"].map(|state| (state, state));
    samples
        .gauge("palisade_subscriptions", "Subscriptions by state.")
        .count("state", &known, states);
    samples
        .gauge("palisade_event_deliveries_queued", "Event deliveries that are queued or retrying.")
        .set(view.count(QUEUE.name()) as f64);
    samples
        .gauge("palisade_event_dead_letters", "Dead-lettered events of all subscriptions.")
        .set(view.count(LETTERS.name()) as f64);
    Ok(())
}
