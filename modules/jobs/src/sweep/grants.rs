//! How many runners a sweep has, and how many tasks each is granted.

use palisade_contract::{Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_runner::Task;

use super::{
    CpuCount, Pace,
    backlog::Next,
    poll::{LiveRunner, Poll, Start},
};
use crate::process::{
    self, Process,
    runner::{Group, Runner},
};

/// A runner holds about so much work, and asks for more when half is left.
const GRANT_MS: u64 = 2000;
/// Near the end it gets its share of what is left, but work for at least this long.
const GRANT_MS_MIN: u64 = 100;
const GRANT_TASKS_MAX: u64 = 1000;
/// Tasks that take this long are granted one at a time. Starting a runner costs little beside them.
const LONG_TASK_MS: u64 = 500;
/// So many runners may wait for a node or for their start, or as many as work. Their number can thus double in each round.
const PENDING_RUNNERS: u32 = 32;
/// The most runners that one poll asks for. Each is stored with its spec.
const STARTS_MAX: u32 = 16;
/// The most runners that one poll stops.
const STOPS_MAX: usize = 64;
/// How often the CPUs of a pool are counted.
const COUNT_CPUS_MS: u64 = 10_000;

impl Poll<'_, '_> {
    /// Takes in how long some tasks took. Tasks are returned behind a long one.
    pub(super) fn note_pace(&mut self, durations: &[u64], has_returned: bool) {
        let mean = durations.iter().sum::<u64>().checked_div(durations.len() as u64);
        let Some(latest) = has_returned.then_some(GRANT_MS).or(mean) else { return };
        let earlier = self.row.pace.map_or(latest, |pace| pace.task_ms);
        let task_ms = earlier.midpoint(latest).max(1);
        self.row.pace = Some(Pace { task_ms, last_end_ms: self.step.now_ms });
    }

    /// How long a task takes, if that is short and those that run have lately ended as quickly.
    fn short_task_ms(&self) -> Option<u64> {
        let Pace { task_ms, last_end_ms } = self.row.pace?;
        (task_ms < LONG_TASK_MS && self.step.now_ms < last_end_ms + GRANT_MS).then_some(task_ms)
    }

    /// How many tasks a runner that holds `held` should get.
    fn grant_size(&self, held: usize) -> u64 {
        let Some(task_ms) = self.short_task_ms() else { return u64::from(held == 0) };
        let ready = self.backlog.ready(self.step.now_ms);
        let share =
            u64::from(ready.div_ceil(self.row.runners.total().max(1))).max(GRANT_MS_MIN / task_ms);
        (GRANT_MS / task_ms).min(GRANT_TASKS_MAX).saturating_sub(held as u64).min(share)
    }

    fn grant(&mut self, runner: &mut Runner, count: u64) -> Result<()> {
        let now_ms = self.step.now_ms;
        let reference = &self.step.reference;
        if runner.grant.tasks.0.is_empty() {
            runner.since_ms = self.tx.view().clock().wall_ms;
        }
        for _ in 0..count {
            let has_succeeded = |index| -> Result<bool> {
                let is_rerun = self.sweep.earlier_job.is_some();
                Ok(is_rerun && self.pages.last(self.tx, reference, index)?.is_some())
            };
            let Some(Next { index, attempt }) = self.backlog.take(now_ms, has_succeeded)? else {
                break;
            };
            let item = self.sweep.items.get(index as usize).cloned();
            runner.grant.tasks.0.push(Task { serial: runner.next_serial, index, attempt, item });
            runner.next_serial += 1;
        }
        Ok(())
    }

    fn is_closed(&self) -> bool {
        self.step.cancelling || !self.row.refusal.is_empty()
    }

    /// Grants a runner more tasks, or gives it back once it has none.
    pub(super) fn supply(&mut self, live: LiveRunner) -> Result<()> {
        let LiveRunner { mut process, mut runner, has_progress } = live;
        let cx = self.step.cx;
        let view = self.tx.view().clone();
        let node = process.node.as_ref().map(|id| cx.ports.nodes.get()?.find(&view, id.as_str()));
        let node = node.transpose()?.flatten().filter(|_| process.is_wanted() && !self.is_closed());
        let held = runner.grant.tasks.0.len();
        if runner.is_new() && process.is_wanted() {
            if let Some(node) = node {
                self.grant_first(&mut process, &mut runner, &node)?;
            }
            if runner.is_new() {
                self.row.runners.remove_new();
                return process.withdraw(cx, self.tx);
            }
        } else if let Some(node) = node.filter(|_| has_progress || held == 0)
            && !self.step.must_yield_slot
            && !process.must_give_back(cx, &view, &node)?
        {
            self.grant(&mut runner, self.grant_size(held))?;
        }

        let is_idle = runner.grant.tasks.0.is_empty();
        process.runner = Some(runner);
        let is_late = process.times_out_at_ms().is_some_and(|at_ms| self.step.is_due(at_ms));
        if process.is_wanted() && (is_idle || is_late) {
            let why = if is_idle { "it has no more tasks" } else { process::TIMED_OUT };
            process.switch_off(cx, self.tx, why, false)?;
        }
        process.publish(self.tx)
    }

    fn grant_first(
        &mut self,
        process: &mut Process,
        runner: &mut Runner,
        node: &Node,
    ) -> Result<()> {
        runner.is_single = !process.can_take_grants(node);
        runner.grant.timeout_ms = self.sweep.timeout_ms;
        self.grant(runner, if runner.is_single { 1 } else { self.grant_size(0) })?;
        let Some(first) = runner.grant.tasks.0.first() else { return Ok(()) };
        if runner.is_single {
            process.become_task(first);
        }
        self.row.runners.place(runner);
        Ok(())
    }

    /// How many runners should wait for their first task.
    fn new_runners_wanted(&mut self) -> Result<u32> {
        let ready = if self.is_closed() { 0 } else { self.backlog.ready(self.step.now_ms) };
        let placed = self.row.runners.placed();
        let starting = self.row.runners.starting();
        let mut wanted = ready.min(PENDING_RUNNERS.max(placed - starting).saturating_sub(starting));
        if let Some(task_ms) = self.short_task_ms() {
            // A runner should find a whole grant.
            let useful = u32::try_from(u64::from(ready) * task_ms / GRANT_MS).unwrap_or(u32::MAX);
            wanted = wanted.min(useful.max(1).saturating_sub(placed));
            self.step.poll_within(GRANT_MS);
        }
        if let Some(pool) = &self.sweep.per_cpu_of {
            wanted = wanted.min(self.cpus_of(pool)?.saturating_sub(placed));
        }
        Ok(wanted)
    }

    /// At least 1, so that a pool without a node has a request that says so.
    fn cpus_of(&mut self, pool: &str) -> Result<u32> {
        let now_ms = self.step.now_ms;
        if let Some(known) = self.row.cpus
            && now_ms < known.counted_at_ms + COUNT_CPUS_MS
        {
            return Ok(known.cpus);
        }
        let nodes = self.step.cx.ports.nodes.get()?.list(self.tx.view())?;
        let open = nodes.iter().filter(|node| node.pool == pool && node.can_take_work());
        let cpus = open.map(|node| node.facts.threads).sum::<u32>().max(1);
        self.row.cpus = Some(CpuCount { cpus, counted_at_ms: now_ms });
        Ok(cpus)
    }

    /// Asks for more runners, or withdraws requests.
    pub(super) fn adjust_runners(&mut self, spare_slots: u32, start: Start<'_>) -> Result<()> {
        let cx = self.step.cx;
        let reference = self.step.reference.clone();
        let wanted = self.new_runners_wanted()?;
        if self.row.runners.waiting() > wanted {
            let mut requests = Group::New.read_in(self.tx, &reference)?;
            let surplus = requests.split_off(requests.len().min(wanted as usize));
            if surplus.len() > STOPS_MAX {
                self.again()?;
            }
            for process in surplus.into_iter().rev().take(STOPS_MAX) {
                process.withdraw(cx, self.tx)?;
                self.row.runners.remove_new();
            }
        }
        if self.step.cancelling {
            // Each stop wakes the step again.
            for process in Group::Working.read_in(self.tx, &reference)?.iter().take(STOPS_MAX) {
                process::stop(cx, self.tx, process.id(), "the job was cancelled")?;
            }
        }
        if let Some(due_ms) = self.backlog.next_due_ms(self.step.now_ms) {
            self.step.wake_at(due_ms);
        }

        let missing = wanted.saturating_sub(self.row.runners.waiting());
        let allowed = if self.step.spec.slot.is_some() { spare_slots } else { u32::MAX };
        let count = missing.min(STARTS_MAX).min(allowed);
        let started = self.start_runners(count, start);
        if started == STARTS_MAX && missing > started {
            self.again()?;
        }
        let lacking = if started < count { 0 } else { missing.min(STARTS_MAX) - started };
        let used = self.row.runners.total();
        self.step.row.slots = (used, used + lacking);
        Ok(())
    }

    /// Returns how many it has asked for. Those that run are not stopped when the cluster refuses another.
    fn start_runners(&mut self, count: u32, start: Start<'_>) -> u32 {
        for started in 0..count {
            let before = self.step.runners_started;
            if let Err(error) = self.tx.attempt(|tx| start(self.step, tx)) {
                self.row.refusal = crate::step::failure_of(&error);
                self.step.poll_within(1);
                return started;
            }
            if self.step.runners_started == before {
                return started;
            }
            self.row.runners.add_new();
        }
        count
    }
}
