//! When a task is tried again, and which nodes its next attempt avoids.

use serde::{Deserialize, Serialize};

use crate::records::is_default;

/// The most nodes that are asked to start a task before that counts as its failure.
pub(crate) const START_NODES_MAX: usize = 3;
/// A task that fails after running for this long has probably failed by itself.
const LONG_RUN_MS: u64 = 60_000;

/// When a task that has failed is tried again.
#[derive(Clone, Debug, Default)]
pub struct Retries {
    /// How often at most.
    pub count: u32,
    /// The exit codes after which it is. Empty: any.
    pub exit_codes: Vec<u8>,
    /// The pause before it is.
    pub delay_ms: u64,
}

/// A node on which an attempt of a task has failed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Setback {
    /// Its name.
    pub node: String,
    /// The node is probably not at fault, so the next attempt only prefers another.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_mild: bool,
}

/// What is known of a failed attempt.
pub(crate) struct FailedAttempt<'a> {
    pub node: &'a str,
    /// Empty if it has not failed by itself, as at its time limit.
    pub code: &'a str,
    pub exit_code: Option<i32>,
    pub ran_ms: u64,
}

impl Retries {
    /// Whether a task gets another attempt after so many failures. One without an exit code, as on a lost node, does.
    #[must_use]
    pub fn allow(&self, failures: u32, exit_code: Option<i32>) -> bool {
        failures <= self.count
            && (self.exit_codes.is_empty() || exit_code.is_none_or(|code| self.lists(code)))
    }

    /// The message of a task after so many failures.
    #[must_use]
    pub fn explain(&self, failures: u32, why: &str) -> String {
        match self.count {
            0 => why.to_owned(),
            count => format!("attempt {failures} of {} failed: {why}", count + 1),
        }
    }

    fn lists(&self, exit_code: i32) -> bool {
        self.exit_codes.iter().any(|listed| i32::from(*listed) == exit_code)
    }

    pub(crate) fn setback(&self, attempt: &FailedAttempt<'_>) -> Setback {
        let is_mild = attempt.code.is_empty()
            || attempt
                .exit_code
                .is_some_and(|code| self.lists(code) || attempt.ran_ms >= LONG_RUN_MS);
        Setback { node: attempt.node.to_owned(), is_mild }
    }
}
