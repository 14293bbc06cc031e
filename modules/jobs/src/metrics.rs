//! Jobs by state, for Prometheus.

use palisade_contract::{Context, Result};
use palisade_metrics::{Collectors, Samples, Scrape, Tally};

use crate::{
    JobState,
    records::{JOBS, JobRow},
};

const STATES: [(JobState, &str); 5] = [
    (JobState::Queued, "queued"),
    (JobState::Running, "running"),
    (JobState::Done, "done"),
    (JobState::Failed, "failed"),
    (JobState::Cancelled, "cancelled"),
];

/// A job's state, and when it finished if it failed.
type Summary = (JobState, Option<u64>);

pub(crate) fn register(cx: &Context) {
    if let Some(collectors) = cx.optional_service::<Collectors>() {
        let mut tally = Tally::default();
        collectors.cluster("jobs", move |scrape, out| collect(&mut tally, scrape, out));
    }
}

fn collect(tally: &mut Tally<Summary>, scrape: &Scrape, samples: &mut Samples) -> Result<()> {
    let summarise = |row: JobRow| {
        let state = JobState::from(row.state.state());
        (state, row.finished_at_ms.filter(|_| state == JobState::Failed))
    };
    let jobs = tally.update(&scrape.view, &JOBS, summarise)?;
    samples
        .gauge("palisade_jobs", "Jobs by state, including finished ones that are still listed.")
        .count("state", &STATES, jobs.clone().map(|(state, _)| *state));
    let failed_ms = jobs.filter_map(|(_, failed_ms)| *failed_ms).max().unwrap_or(0);
    samples
        .gauge(
            "palisade_jobs_last_failure_timestamp_seconds",
            "When the latest failed job finished, in Unix seconds, or 0.",
        )
        .set(failed_ms as f64 / 1000.0);
    Ok(())
}
