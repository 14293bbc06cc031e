//! What replicas give to the runner of a sweep, and what tasks report back. The small shim links this crate too.
//!
//! A *runner* is one instance that runs copies of a task, one after another. Its spec has a [`Grant`] with the tasks
//! that have no stored result, and its status has a [`Report`] with their ends. Both describe a state, so a message can
//! be lost or repeated.

use serde::{Deserialize, Serialize};

/// The label of a runner, which has its [`Grant`] as JSON. It changes without a restart.
pub const GRANT_LABEL: &str = "palisade.grant";
/// The label of a task that gets a file for its outputs.
pub const OUTPUT_LABEL: &str = "palisade.output";
/// The variable with the path of that file.
pub const OUTPUT_VARIABLE: &str = "PALISADE_OUTPUT";
/// The most bytes of outputs of one step, with all its copies.
pub const OUTPUT_BYTES_MAX: usize = 64 * 1024;

/// The label of a task that has no retry left.
pub const LAST_ATTEMPT_LABEL: &str = "palisade.last-attempt";
/// The code of a task that exited, but whose files could not be written to the disk.
pub const SYNC_FAILED: &str = "SYNC_FAILED";
/// The longest that an attempt waits for news of its end.
const PATIENCE_MS_MAX: u64 = 10 * 60 * 1000;

/// For how long an attempt waits for a silent node or container engine. The longer it has run, the more is lost by giving
/// it up.
#[must_use]
pub fn patience_ms(ran_ms: u64, is_last_attempt: bool) -> u64 {
    if is_last_attempt { PATIENCE_MS_MAX } else { ran_ms.min(PATIENCE_MS_MAX) }
}

/// One attempt of one copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Task {
    /// Its number within its runner, which starts tasks in this order, and each once.
    pub serial: u32,
    /// Which copy it is, from 0.
    pub index: u32,
    /// Which attempt of that copy it is, from 1.
    pub attempt: u32,
    /// Its item of `forEach`.
    pub item: Option<String>,
}

impl Task {
    /// The variables in which it differs from other copies.
    #[must_use]
    pub fn variables(&self) -> Vec<(&'static str, String)> {
        let mut variables = vec![
            ("PALISADE_TASK_INDEX", self.index.to_string()),
            ("PALISADE_ATTEMPT", self.attempt.to_string()),
        ];
        variables.extend(self.item.clone().map(|item| ("PALISADE_ITEM", item)));
        variables
    }
}

/// Tasks with consecutive numbers.
#[derive(Serialize, Deserialize)]
struct Span {
    serial: u32,
    index: u32,
    attempt: u32,
    count: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    items: Vec<String>,
}

/// Tasks in the order of their serial numbers. They are encoded as ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Span>", into = "Vec<Span>")]
pub struct Tasks(pub Vec<Task>);

impl From<Tasks> for Vec<Span> {
    fn from(tasks: Tasks) -> Self {
        let mut spans = Self::new();
        for Task { serial, index, attempt, item } in tasks.0 {
            let next =
                |span: &Span| (span.serial + span.count, span.index + span.count, span.attempt);
            match spans.last_mut().filter(|span| next(span) == (serial, index, attempt)) {
                Some(span) => {
                    span.count += 1;
                    span.items.extend(item);
                }
                None => {
                    spans.push(Span {
                        serial,
                        index,
                        attempt,
                        count: 1,
                        items: Vec::from_iter(item),
                    });
                }
            }
        }
        spans
    }
}

impl From<Vec<Span>> for Tasks {
    fn from(spans: Vec<Span>) -> Self {
        let mut tasks = Vec::new();
        for Span { serial, index, attempt, count, items } in spans {
            let mut items = items.into_iter();
            tasks.extend((0..count).map(|offset| Task {
                serial: serial + offset,
                index: index + offset,
                attempt,
                item: items.next(),
            }));
        }
        Self(tasks)
    }
}

/// The tasks of a runner that have no stored result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Grant {
    /// The tasks.
    pub tasks: Tasks,
    /// The time limit of each.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

impl Grant {
    /// Whether the result of a task that has ended is yet to be stored.
    #[must_use]
    pub fn awaits(&self, end: &End) -> bool {
        self.tasks.0.binary_search_by_key(&end.serial, |task| task.serial).is_ok()
    }
}

/// The text of a task's file of outputs, or why it cannot be used.
pub type Output = Result<String, String>;

/// What became of a task of a runner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// It exited with this code.
    Exited(i32),
    /// This signal ended it.
    Signaled(i32),
    /// It failed after the kernel had killed one of its processes. This is its exit code, or 128 plus its signal.
    OutOfMemory(i32),
    /// It was stopped at its time limit. This is its exit code, or 128 plus its signal.
    TimedOut(i32),
    /// It could not be started, with this code and message.
    NotStarted(String, String),
    /// The runner has not started it, and never will.
    Returned,
}

/// The end of a task of a runner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct End {
    /// See [`Task::serial`].
    pub serial: u32,
    /// What became of it.
    pub outcome: Outcome,
    /// When it started and ended, in Unix milliseconds by the node's clock.
    pub ms: (u64, u64),
    /// Where its output ends in the runner's log, and that of the next task begins. See [`log_position`].
    pub log_end: u64,
    /// Its outputs, if it has succeeded and written any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<Output>,
}

/// A place in a log as one number, from the number of its file and the offset in that.
#[must_use]
pub fn log_position(file: u64, offset: u64) -> u64 {
    (file << 32) + offset
}

/// The reverse of [`log_position`].
#[must_use]
pub fn split_log_position(position: u64) -> (u64, u64) {
    (position >> 32, position & u64::from(u32::MAX))
}

/// What the status of an instance says about its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The ends of a runner's granted tasks. They are on its disk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ends: Vec<End>,
    /// The outputs of an instance that was a single task, if it has succeeded and written any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output: Option<Output>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_tasks_are_one_range() {
        let task = |serial, index, attempt| Task {
            serial,
            index,
            attempt,
            item: Some(format!("i{index}")),
        };
        let mut tasks = Vec::from_iter((0..100).map(|at| task(at, at + 7, 1)));
        tasks.extend([task(100, 3, 2), task(101, 4, 1), task(103, 5, 1)]);

        let encoded = serde_json::to_value(Tasks(tasks.clone())).unwrap();
        assert_eq!(encoded.as_array().unwrap().len(), 4);
        assert_eq!(serde_json::from_value::<Tasks>(encoded).unwrap().0, tasks);
    }
}
