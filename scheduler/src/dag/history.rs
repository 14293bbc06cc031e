//! Which finished DAGs are kept.

/// How many finished DAGs of each template are kept, however old they are.
pub const KEPT: usize = 5;
/// For how long every finished DAG is kept.
pub const KEPT_MS: u64 = 24 * 60 * 60 * 1000;

/// Takes the finished DAGs of one template with their end times. Returns those to forget, and the time at which the next
/// one expires.
#[must_use]
pub fn expired<T: Ord>(mut finished: Vec<(u64, T)>, now_ms: u64) -> (Vec<T>, Option<u64>) {
    finished.sort();
    finished.truncate(finished.len().saturating_sub(KEPT));
    let old = finished.partition_point(|(ended_ms, _)| ended_ms + KEPT_MS <= now_ms);
    let next = finished.get(old).map(|(ended_ms, _)| ended_ms + KEPT_MS);
    (finished.into_iter().take(old).map(|(_, id)| id).collect(), next)
}
