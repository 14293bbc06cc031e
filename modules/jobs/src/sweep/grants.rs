//! How many runners a sweep has, and how many tasks each is granted.

use palisade_capacity::service::Pools;
use palisade_contract::{Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_runner::Task;

use super::{
    CpuCount, Pace,
    backlog::Next,
    nodes::Allowance,
    placement::Liking,
    poll::{LiveRunner, Poll, Start},
};
use crate::process::{
    self, Patience, Process,
    avoid::Candidates,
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

    /// How many more tasks a runner on this node should get.
    fn grant_size(&self, runner: &Runner, node: &String) -> u64 {
        let held = runner.grant.tasks.0.len() as u64;
        if self.row.nodes.allowance(node, self.step.now_ms) == Allowance::Nothing {
            return 0;
        }
        let takes_several = !runner.is_single && !self.outdone.contains(node);
        let Some(task_ms) = self.short_task_ms().filter(|_| takes_several) else {
            return u64::from(held == 0);
        };

        let ready = self.backlog.ready(self.step.now_ms);
        let share =
            u64::from(ready.div_ceil(self.row.runners.total().max(1))).max(GRANT_MS_MIN / task_ms);
        // Grants start at one task and at most double, so a node that fails everything shows that at little cost.
        let proven = u64::from(runner.next_serial) - held;
        (GRANT_MS / task_ms).min(GRANT_TASKS_MAX).min(proven + 1).saturating_sub(held).min(share)
    }

    /// Takes up to `most` copies for a node. Those that would rather run elsewhere come last.
    fn take_copies(&mut self, node: &String, most: usize) -> Result<Vec<Next>> {
        let now_ms = self.step.now_ms;
        let candidates =
            Candidates { cx: self.step.cx, view: &self.view, demand: &self.sweep.demand };
        let mut taken = self.backlog.take_again(now_ms, most, |setbacks| {
            Ok(self.likings.of(&candidates, setbacks, node)? == Liking::Welcome)
        })?;
        taken.extend(self.backlog.take_fresh(most - taken.len(), |index| {
            let is_rerun = self.sweep.earlier_job.is_some();
            Ok(is_rerun && !self.pages.of(self.tx, &self.step.reference, index)?.is_empty())
        })?);
        taken.extend(self.backlog.take_again(now_ms, most - taken.len(), |setbacks| {
            Ok(self.likings.of(&candidates, setbacks, node)? == Liking::Disliked)
        })?);
        Ok(taken)
    }

    fn grant(&mut self, process: &Process, runner: &mut Runner) -> Result<()> {
        let node = &process.node_name;
        let most = usize::try_from(self.grant_size(runner, node)).unwrap_or(0);
        let copies = self.take_copies(node, most)?;
        if copies.is_empty() {
            return Ok(());
        }

        if runner.grant.tasks.0.is_empty() {
            runner.since_ms = self.view.clock().wall_ms;
            runner.progress_ms = Some(self.step.now_ms);
        }
        self.row.nodes.begin_probe(node, process.id());
        for Next { index, attempt } in copies {
            let item = self.sweep.items.get(index as usize).cloned();
            runner.grant.tasks.0.push(Task { serial: runner.next_serial, index, attempt, item });
            runner.next_serial += 1;
        }
        Ok(())
    }

    /// Whether any task of a runner has no retry left.
    fn has_last_attempt(&mut self, runner: &Runner) -> Result<bool> {
        let retries = self.sweep.retries.count;
        for task in runner.grant.tasks.0.iter().filter(|task| task.attempt > retries) {
            if retries == 0 || self.failures_of(task.index)? >= retries {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_closed(&self) -> bool {
        self.step.cancelling || !self.row.refusal.is_empty()
    }

    /// Grants a runner more tasks, or gives it back once it has none.
    pub(super) fn supply(&mut self, live: LiveRunner) -> Result<()> {
        let LiveRunner { mut process, mut runner, has_progress } = live;
        let cx = self.step.cx;
        let view = self.view.clone();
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
            self.grant(&process, &mut runner)?;
        }

        let is_idle = runner.grant.tasks.0.is_empty();
        process.set_patience(Patience::of_attempt(self.has_last_attempt(&runner)?));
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
        self.grant(process, runner)?;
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
        if self.sweep.is_per_cpu && wanted > 0 {
            wanted = wanted.min(self.usable_cpus()?.saturating_sub(placed));
            // A node may join, or come back.
            self.step.poll_within(COUNT_CPUS_MS);
        }
        Ok(wanted)
    }

    /// The CPUs of the nodes that new runners may use. It is at least 1, so that a pool without a node has a request that
    /// says so.
    fn usable_cpus(&mut self) -> Result<u32> {
        let now_ms = self.step.now_ms;
        let demand = &self.sweep.demand;
        // A workspace gets its node with the first runner, so the count of a few named nodes is not reused.
        if let Some(known) = self.row.cpus.filter(|_| demand.includes.is_empty())
            && now_ms < known.counted_at_ms + COUNT_CPUS_MS
        {
            return Ok(known.cpus);
        }

        let pools = self.step.cx.service::<dyn Pools>()?;
        let nodes = self.step.cx.ports.nodes.get()?;
        let named =
            demand.includes.iter().filter_map(|name| nodes.find(&self.view, name).transpose());
        let all = if demand.includes.is_empty() {
            nodes.list(&self.view)?
        } else {
            named.collect::<Result<_>>()?
        };
        let mut cpus = 0;
        for node in all.iter().filter(|node| node.can_take_work()) {
            if !self.row.excluded.contains(&node.name) && pools.allows(demand, node)? {
                cpus += node.facts.threads;
            }
        }
        let cpus = cpus.max(1);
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
