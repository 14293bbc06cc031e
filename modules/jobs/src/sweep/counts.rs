//! How many runners a sweep has at each stage.
//!
//! A runner is *new* until it gets its first task, and *placed* from then on. One that takes grants is also *starting*
//! until its agent has reported it. So `new + starting` never exceeds the total.

use serde::{Deserialize, Serialize};

use crate::process::runner::Runner;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunnerCounts {
    #[serde(rename = "runners")]
    total: u32,
    #[serde(rename = "newRunners")]
    new: u32,
    #[serde(rename = "startingRunners")]
    starting: u32,
}

impl RunnerCounts {
    pub fn total(self) -> u32 {
        self.total
    }

    /// Those that have had no task.
    pub fn waiting(self) -> u32 {
        self.new
    }

    /// Those that have had one.
    pub fn placed(self) -> u32 {
        self.total - self.new
    }

    pub fn starting(self) -> u32 {
        self.starting
    }

    /// Whether it has runners, and none of them has had a task.
    pub fn are_all_waiting(self) -> bool {
        self.new > 0 && self.new == self.total
    }

    pub fn add_new(&mut self) {
        self.total += 1;
        self.new += 1;
    }

    pub fn remove_new(&mut self) {
        self.total -= 1;
        self.new -= 1;
    }

    /// A new runner has got its first task.
    pub fn place(&mut self, runner: &mut Runner) {
        self.new -= 1;
        runner.is_starting = !runner.is_single;
        self.starting += u32::from(runner.is_starting);
    }

    /// A runner runs, or has ended.
    pub fn end_start(&mut self, runner: &mut Runner) {
        self.starting -= u32::from(runner.is_starting);
        runner.is_starting = false;
    }

    /// A runner has ended, after [`Self::end_start`].
    pub fn remove(&mut self, runner: &Runner) {
        self.total -= 1;
        self.new -= u32::from(runner.is_new());
    }
}
