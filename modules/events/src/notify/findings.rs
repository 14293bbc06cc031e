//! The problems that have been announced, and what makes one worth announcing again.

use std::collections::BTreeMap;

use palisade_contract::{
    Finding, Severity,
    doctor::{Check, Source},
};
use palisade_state::{Table, shard::fnv1a_32};
use serde::{Deserialize, Serialize};

use super::message::one_line;

/// Announced problems by `<check>`, or by `<check>/<replica>` for those of one replica.
pub(crate) const ANNOUNCED: Table<String, ProblemRow> = Table::new("announced_findings", &[]);

/// A problem that changes without getting worse is announced at most this often, in logical milliseconds.
const UPDATE_MS: u64 = 60 * 60 * 1000;

/// All errors and warnings of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ProblemRow {
    pub check: String,
    /// The only replica that can see it. `None` if the leader does.
    pub replica: Option<u64>,
    pub severity: Severity,
    pub message: String,
    pub fix: String,
    /// How many resources are affected.
    pub count: u64,
    /// A hash of the messages without their numbers.
    pub fingerprint: u32,
    /// When it was seen, in logical milliseconds.
    pub seen_at: u64,
}

impl ProblemRow {
    /// Whether to announce it, although `before` has been announced.
    pub(crate) fn supersedes(&self, before: &Self) -> bool {
        if self.severity == before.severity && self.fingerprint == before.fingerprint {
            return false;
        }
        // The worst severity sorts first.
        let is_worse = self.severity < before.severity || self.count > before.count;
        is_worse || self.seen_at.saturating_sub(before.seen_at) >= UPDATE_MS
    }
}

/// Groups a replica's findings, which come worst first, under the keys of [`ANNOUNCED`].
pub(super) fn problems(
    findings: Vec<Finding>,
    replica: u64,
    now_ms: u64,
) -> BTreeMap<String, ProblemRow> {
    let mut problems: BTreeMap<String, ProblemRow> = BTreeMap::new();
    for Finding { check, severity, message, fix, count } in findings {
        if severity == Severity::Info {
            continue;
        }
        let is_local = matches!(Check::source_of(&check), Source::OwnReplica | Source::EachReplica);
        let key = if is_local { format!("{check}/{replica}") } else { check.clone() };
        let (count, fingerprint) = (count.unwrap_or(1), fingerprint_of(&message));

        if let Some(problem) = problems.get_mut(&key) {
            problem.message = one_line(&format!("{}; {message}", problem.message));
            problem.count = problem.count.saturating_add(count);
            problem.fingerprint = problem.fingerprint.wrapping_add(fingerprint);
            continue;
        }
        let problem = ProblemRow {
            check,
            replica: is_local.then_some(replica),
            severity,
            message: one_line(&message),
            fix: one_line(&fix),
            count,
            fingerprint,
            seen_at: now_ms,
        };
        problems.insert(key, problem);
    }
    problems
}

/// Leaves out numbers and their units, so that `59 min` equals `1 h`. A name such as `node-2` is not a number.
fn fingerprint_of(message: &str) -> u32 {
    let mut kept = String::new();
    let mut is_unit = false;
    for word in message.split_whitespace() {
        let is_number = word.chars().find(|c| c.is_alphanumeric()).is_some_and(char::is_numeric);
        if !is_number && !is_unit {
            kept.push_str(word);
        }
        is_unit = is_number && word.ends_with(char::is_numeric);
    }
    fnv1a_32(kept.as_bytes())
}
