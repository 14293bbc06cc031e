//! When an instance that ended is started again.

use std::{collections::VecDeque, time::Duration};

use palisade_backoff::backoff;
use palisade_node_config::instance::Role;
use palisade_proto::agent::{InstanceSpec, RestartMode};

use crate::driver::{Cause, Details, End, Instance, Problem, Process, settings};

const BACKOFF_INITIAL_MS: u64 = 200;
const BACKOFF_MAX_MS: u64 = 30_000;
const CRASH_LOOP_THRESHOLD: u32 = 5;
const CRASH_LOOP_WINDOW_MS: u64 = 60_000;
/// How long a process without a health check must run to count as healthy. This keeps a program that exits at once from
/// being reported as healthy.
pub(crate) const SETTLES_AFTER: Duration = Duration::from_secs(1);
/// The most exits that are remembered.
const ENDS_MAX: usize = 64;

/// A restart policy with its defaults filled in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// When it is started again.
    pub mode: RestartMode,
    /// The first delay.
    pub backoff_initial: Duration,
    /// The longest delay.
    pub backoff_max: Duration,
    /// This many exits within the window are a crash loop.
    pub crash_loop_threshold: u32,
    /// The window; a run that lasted longer clears the count.
    pub crash_loop_window: Duration,
}

impl Policy {
    /// The restart policy of a spec.
    #[must_use]
    pub fn of(spec: &InstanceSpec) -> Self {
        let policy = spec.restart.unwrap_or_default();
        let or = |value: u64, default: u64| {
            Duration::from_millis(if value == 0 { default } else { value })
        };
        let initial = or(policy.backoff_initial_ms, BACKOFF_INITIAL_MS);
        let mode = match policy.mode() {
            RestartMode::Unspecified => RestartMode::Always,
            mode => mode,
        };
        Self {
            mode,
            backoff_initial: initial,
            backoff_max: or(policy.backoff_max_ms, BACKOFF_MAX_MS).max(initial),
            crash_loop_threshold: match policy.crash_loop_threshold {
                0 => CRASH_LOOP_THRESHOLD,
                threshold => threshold,
            },
            crash_loop_window: or(policy.crash_loop_window_ms, CRASH_LOOP_WINDOW_MS),
        }
    }

    /// The restart policy of a task that has been restarted so many times.
    pub(super) fn after(spec: &InstanceSpec, restarts: u32) -> Self {
        let (mut policy, settings) = (Self::of(spec), settings::of(spec));
        if settings.role == Role::Main
            && settings.max_restarts.is_some_and(|limit| restarts >= limit)
        {
            policy.mode = RestartMode::Never;
        }
        policy
    }

    /// Whether to restart after this exit. A reboot is not the program's fault, so every policy restarts after one.
    #[must_use]
    pub fn restarts(&self, end: &End) -> bool {
        match self.mode {
            _ if end.cause == Cause::Rebooted => true,
            RestartMode::Never => false,
            RestartMode::OnFailure => !end.success(),
            RestartMode::Always | RestartMode::Unspecified => true,
        }
    }
}

/// The agent's in-memory state for an instance. It is lost when the agent restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Track {
    /// An action on it is under way.
    pub busy: bool,
    /// The earliest time of the next attempt.
    pub next_try: Option<Duration>,
    /// When the grace period of its stop ends.
    pub kill_at: Option<Duration>,
    /// Why the last action failed.
    pub problem: Option<Problem>,
    /// What its start is waiting for.
    pub(crate) pending: Option<Problem>,
    /// It is in a crash loop.
    pub crash_loop: bool,
    /// The driver's details of the last observed run.
    pub(crate) details: Details,
    /// The last run that stayed unhealthy for `restartAfter`, and its check's output.
    pub(crate) unhealthy: Option<(u32, String)>,
    /// Why its state is unknown, and from when it no longer counts as healthy.
    pub(crate) unknown: Option<(Problem, Duration)>,
    /// The action that is under way began for an earlier revision.
    pub(crate) is_outdated: bool,
    failures: u32,
    ends: VecDeque<Duration>,
    counted_run: u32,
    version: u64,
    unwanted: bool,
    /// The current run, and when it settles.
    settles: Option<(u32, Duration)>,
}

impl Track {
    /// Forgets the history of another revision.
    pub fn follow(&mut self, spec_version: u64) {
        if self.version != spec_version {
            let (busy, kill_at) = (self.busy, self.kill_at);
            let (counted_run, settles, version) = (self.counted_run, self.settles, spec_version);
            let details = std::mem::take(&mut self.details);
            let unknown = self.unknown.take();
            *self = Self {
                busy,
                is_outdated: busy,
                kill_at,
                details,
                unknown,
                counted_run,
                settles,
                version,
                ..Self::default()
            };
        }
    }

    /// Called when the instance leaves the spec, so that restart backoff does not delay its removal.
    pub fn leave(&mut self) {
        if !std::mem::replace(&mut self.unwanted, true) {
            self.forget_failures();
        }
    }

    /// Ends its restart backoff.
    pub(crate) fn forget_failures(&mut self) {
        (self.next_try, self.failures, self.crash_loop) = (None, 0, false);
        self.ends.clear();
    }

    /// Its record has been removed, so its runs are counted from 1 again.
    pub(crate) fn forget_runs(&mut self) {
        (self.counted_run, self.settles) = (0, None);
    }

    /// When the current run will have lasted [`SETTLES_AFTER`]; `None` if it is not running.
    #[must_use]
    pub(crate) fn settles_at(&self) -> Option<Duration> {
        self.settles.map(|(_, at)| at)
    }

    fn settle(&mut self, instance: &Instance, now: Duration) {
        if !matches!(instance.process, Process::Running { .. }) {
            self.settles = None;
        } else if self.settles.is_none_or(|(run, _)| run != instance.run) {
            // Use the process's age, so that an agent that adopts it does not restart the timer.
            let left = SETTLES_AFTER.saturating_sub(instance.ran_for);
            self.settles = Some((instance.run, now + left));
        }
    }

    /// Records an observation. Each run's exit is counted once.
    pub fn saw(&mut self, instance: &Instance, policy: &Policy, now: Duration) {
        self.settle(instance, now);
        match &instance.process {
            Process::Prepared => {}
            Process::Running { .. } => {
                self.problem = None;
                if instance.stop_asked.is_none() {
                    self.kill_at = None;
                    self.next_try = None;
                }
            }
            Process::Ended(end) => {
                self.kill_at = None;
                if instance.run > self.counted_run {
                    self.counted_run = instance.run;
                    self.problem = None;
                    self.ended(instance, end, policy, now);
                }
            }
        }
    }

    fn ended(&mut self, instance: &Instance, end: &End, policy: &Policy, now: Duration) {
        let not_its_fault = instance.stop_asked.is_some() || end.cause == Cause::Rebooted;
        // A run of another revision says nothing about this one.
        if not_its_fault || instance.spec_version != self.version {
            return self.forget_failures();
        }
        if end.ran_for >= policy.crash_loop_window {
            self.failures = 0;
            self.ends.clear();
        }
        self.failed(policy, now);
    }

    /// Counts a failure and sets when the next try is due.
    pub fn failed(&mut self, policy: &Policy, now: Duration) {
        self.failures = self.failures.saturating_add(1);
        self.ends.push_back(now);
        while self.ends.len() > ENDS_MAX
            || self.ends.front().is_some_and(|end| *end + policy.crash_loop_window < now)
        {
            self.ends.pop_front();
        }
        self.crash_loop = self.ends.len() >= policy.crash_loop_threshold as usize;
        let delay = backoff(policy.backoff_initial, self.failures - 1, policy.backoff_max);
        self.next_try = Some(now + if self.crash_loop { policy.backoff_max } else { delay });
    }
}
