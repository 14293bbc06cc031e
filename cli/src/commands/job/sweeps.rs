//! The sweeps of a job. One can have a million copies, so they are summarized, or read a page at a time.

use palisade_client::{Client, typed::Request};
use palisade_contract::Page;
use palisade_jobs::api::{JobRecord, LIST_STEPS, ListSteps, Selection, StepRecord, SweepRecord};

use super::tenant_of;
use crate::output::{Outcome, human, shown};

/// The most ranges of failed indexes on a summary's line.
const RANGES_MAX: usize = 16;
/// The longest reason in a summary.
const REASON_CHARS_MAX: usize = 160;

/// Whether a step stands for the copies of a sweep.
pub(super) fn is_sweep(job: &JobRecord, step: &str) -> bool {
    job.sweeps.iter().any(|sweep| sweep.step == step)
}

/// Whether a name has the form of a copy of one of the job's sweeps.
pub(super) fn is_copy(job: &JobRecord, name: &str) -> bool {
    name.rsplit_once('.').is_some_and(|(step, _)| is_sweep(job, step))
}

/// The request for a job's steps, and some copies of its sweeps. A replica knows `step` and `copies` only if there is one.
pub(in crate::commands) fn steps(job: &JobRecord, copies: Selection) -> ListSteps {
    let copies = (!job.sweeps.is_empty()).then_some(copies);
    ListSteps { job: job.id.clone(), tenant: tenant_of(job), step: None, copies }
}

/// The request for one sweep, or for one of its copies.
pub(super) fn copies(job: &JobRecord, step: &str, copies: Selection) -> ListSteps {
    ListSteps { step: Some(step.to_owned()), ..steps(job, copies) }
}

/// One page of steps.
pub(in crate::commands) async fn page(
    client: &Client,
    steps: &ListSteps,
    limit: Option<usize>,
    cursor: Option<&str>,
) -> Outcome<Page<StepRecord>> {
    let request = Request::new(LIST_STEPS, steps)?;
    let request = request.with(|call| call.query_some("limit", limit).query_some("cursor", cursor));
    Ok(client.request(request).await?.value)
}

/// A sweep's counts, its failed indexes, their commonest reasons and the nodes to blame, in a few lines.
pub(super) fn summary(sweep: &SweepRecord) -> Vec<String> {
    let all = &sweep.copies;
    let (leading, count) = if all.failed > 0 { ("failed", all.failed) } else { ("done", all.done) };
    let mut counts = format!("{}: {count} of {} copies {leading}", shown(&sweep.step), all.total);
    for (state, count) in [
        ("done", all.done),
        ("running", all.running),
        ("queued", all.queued),
        ("cancelled", all.cancelled),
    ] {
        if state != leading && count > 0 {
            counts.push_str(&format!(", {count} {state}"));
        }
    }

    let mut lines = vec![counts];
    if !sweep.failed_indexes.is_empty() {
        lines.push(format!("  failed indexes: {}", ranges(&sweep.failed_indexes, all.failed)));
    }
    for reason in &sweep.reasons {
        let copies = reason.count as usize;
        let mut why = shown(&reason.reason);
        if let Some((end, _)) = why.char_indices().nth(REASON_CHARS_MAX) {
            why.replace_range(end.., "…");
        }
        lines.push(format!("  {}: {why}", human::count(copies, "copy", "copies")));
    }
    for failing in &sweep.failing_nodes {
        let line = format!("{failing}; `palisade node cordon {}` keeps work off it", failing.node);
        lines.push(format!("  {}", shown(&line)));
    }
    lines
}

/// The lowest of `total` indexes, as in `1, 5-7 and 20 more`.
fn ranges(lowest: &[u32], total: u32) -> String {
    let mut parts = Vec::new();
    let mut rest = total;
    for run in lowest.chunk_by(|index, next| index + 1 == *next).take(RANGES_MAX) {
        match run {
            [first, .., last] => parts.push(format!("{first}-{last}")),
            _ => parts.extend(run.iter().map(u32::to_string)),
        }
        rest = rest.saturating_sub(run.len() as u32);
    }
    match rest {
        0 => parts.join(", "),
        _ => format!("{} and {rest} more", parts.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_summary_has_the_counts_the_failed_indexes_and_their_reasons() {
        let sweep = json!({
            "step": "t",
            "copies": {"total": 1000, "done": 800, "running": 2, "queued": 98, "failed": 100},
            "failedIndexes": [1, 5, 6, 7, 9],
            "reasons": [{"reason": "exited with code 1", "count": 99}, {"reason": "timed\nout", "count": 1}],
            "failingNodes": [{"node": "n3", "failed": 99, "succeeded": 0}],
        });
        let lines = summary(&crate::samples::sample(sweep));
        assert_eq!(lines[0], "t: 100 of 1000 copies failed, 800 done, 2 running, 98 queued");
        assert_eq!(lines[1], "  failed indexes: 1, 5-7, 9 and 95 more");
        assert_eq!(lines[2], "  99 copies: exited with code 1");
        assert!(lines[3].starts_with("  1 copy: timed") && !lines[3].contains('\n'));
        assert!(lines[4].starts_with("  99 attempts failed on node n3, and 0 succeeded;"));

        let sweep = json!({"step": "t", "copies": {"total": 2, "done": 2}});
        assert_eq!(summary(&crate::samples::sample(sweep)), ["t: 2 of 2 copies done"]);
    }

    #[test]
    fn scattered_failures_fit_on_one_line() {
        let line = ranges(&Vec::from_iter((0..100).map(|index| index * 10)), 100_000);
        assert!(line.ends_with("140, 150 and 99984 more"), "{line}");
    }
}
