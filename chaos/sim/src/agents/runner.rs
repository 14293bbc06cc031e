//! A simulated runner: it runs the tasks of its grant one after another, and syncs their ends in groups.
//!
//! Its process shows the variables of the task that runs, so the checks of single tasks apply to each.

use std::{sync::Arc, time::Duration};

use palisade_agent::driver::Details;
use palisade_proto::agent::InstanceSpec;
use palisade_runner::{End, GRANT_LABEL, Grant, Outcome, Task};

use super::{
    super::{nodes::now, runtime::world_sleep},
    Fleet,
    machine::{Machine, State},
    programs::own_end,
};

/// How often a runner checks for tasks, and its agent for ends.
const POLL: Duration = Duration::from_millis(100);

/// How many ends a runner leaves unsynced at most.
const PENDING_MAX: usize = 8;

/// A line of a runner's log, which also stands for the files of the task that has written it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Written {
    pub(super) index: u64,
    pub(super) attempt: u64,
}

/// What a runner has on its machine's disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    log: Vec<Written>,
    /// How many lines of the log a power cut is sure to keep.
    synced_lines: usize,
    /// The ends that are synced, which alone are reported.
    journal: Vec<End>,
    pending: Vec<End>,
    /// The tasks that have started and have no synced end.
    unsynced: Vec<Arc<InstanceSpec>>,
}

impl Disk {
    pub(super) fn synced(&self) -> &[Written] {
        &self.log[..self.synced_lines]
    }

    pub(super) fn sync(&mut self) {
        self.synced_lines = self.log.len();
        self.journal.append(&mut self.pending);
        self.unsynced.clear();
    }
}

impl State {
    /// A power cut drops the pending ends, and any part of the logs that is not synced.
    pub(super) fn lose_unsynced_tasks(&mut self) {
        for disk in self.runners.values_mut().filter(|disk| !disk.unsynced.is_empty()) {
            let kept = self.random.within(disk.synced_lines as u64, disk.log.len() as u64);
            disk.log.truncate(kept as usize);
            disk.pending.clear();
            self.lost_tasks.append(&mut disk.unsynced);
        }
    }
}

pub(super) fn is_runner(spec: &InstanceSpec) -> bool {
    spec.labels.contains_key(GRANT_LABEL)
}

/// Whether a process is a runner between two tasks. It then shows its own id as the index.
pub(super) fn is_idle(spec: &InstanceSpec) -> bool {
    spec.env.get("PALISADE_TASK_INDEX") == Some(&spec.id)
}

fn now_ms() -> u64 {
    u64::try_from(now().as_millis()).unwrap_or(u64::MAX)
}

impl Machine {
    /// The granted tasks that have no end.
    fn queue(&self, id: &str) -> Vec<Task> {
        let state = self.state();
        let spec = state.spec.iter().flat_map(|spec| &spec.instances).find(|spec| spec.id == id);
        let grant =
            spec.and_then(|spec| serde_json::from_str::<Grant>(spec.labels.get(GRANT_LABEL)?).ok());
        let last =
            state.runners.get(id).and_then(|disk| disk.pending.last().or(disk.journal.last()));
        let mut tasks = grant.unwrap_or_default().tasks.0;
        tasks.retain(|task| last.is_none_or(|end| task.serial > end.serial));
        tasks
    }

    fn on_disk<T>(&self, id: &str, change: impl FnOnce(&mut Disk) -> T) -> T {
        change(self.state().runners.entry(id.to_owned()).or_default())
    }

    /// Whether a run continues, and no agent has called for its stop.
    fn goes_on(&self, id: &str, run: u32) -> bool {
        self.state()
            .procs
            .get(id)
            .is_some_and(|proc| proc.run == run && proc.runs() && !proc.is_leaving)
    }

    /// Shows the variables of a task, or those of none. Returns the spec with them.
    fn show_task(&self, id: &str, task: Option<&Task>) -> Option<Arc<InstanceSpec>> {
        let mut state = self.state();
        let proc = state.procs.get_mut(id)?;
        let variables =
            task.map_or_else(|| vec![("PALISADE_TASK_INDEX", id.to_owned())], Task::variables);
        let env = &mut Arc::make_mut(&mut proc.spec).env;
        env.extend(variables.into_iter().map(|(name, value)| (name.to_owned(), value)));
        Some(proc.spec.clone())
    }

    pub(super) fn details(&self, id: &str) -> Details {
        let mut details = Details::default();
        details.tasks.ends =
            self.state().runners.get(id).map(|disk| disk.journal.clone()).unwrap_or_default();
        details
    }

    /// Waits until a runner has more than `known` ends. For another instance, it never completes.
    pub(super) async fn more_ends(&self, id: &str, known: usize) {
        loop {
            let is_runner = self.state().procs.get(id).is_some_and(|proc| is_runner(&proc.spec));
            let ends = is_runner.then(|| self.on_disk(id, |disk| disk.journal.len()));
            match ends {
                Some(count) if count > known => return,
                Some(_) => world_sleep(POLL).await,
                None => std::future::pending().await,
            }
        }
    }
}

/// One run of a runner. After a reboot, it continues only if a single task can have written the end of its log.
pub(super) async fn run(fleet: Arc<Fleet>, machine: Arc<Machine>, id: String, run: u32) {
    machine.show_task(&id, None);
    if run > 1 && machine.queue(&id).len() > 1 {
        return machine.end(&id, run, 0);
    }
    while machine.goes_on(&id, run) {
        let task = machine.queue(&id).into_iter().next();
        let Some((spec, task)) = machine.show_task(&id, task.as_ref()).zip(task) else {
            world_sleep(POLL).await;
            continue;
        };
        let started_ms = now_ms();
        fleet.check_begun(&machine, &id);
        machine.on_disk(&id, |disk| {
            disk.log.push(Written { index: task.index.into(), attempt: task.attempt.into() });
            disk.unsynced.push(spec.clone());
        });
        let Some((after, signal)) = own_end(&spec, &machine.name) else { return };
        world_sleep(after).await;
        if signal == 0 {
            fleet.record_success(&machine, &id, run);
        }
        if !machine.goes_on(&id, run) {
            return;
        }

        let outcome = if signal == 0 { Outcome::Exited(0) } else { Outcome::Signaled(signal) };
        // An exclusive task must not be repeated, and a slow one is worth a sync of its own.
        let is_due = spec.stop_after_ms > 0 || after >= POLL || machine.queue(&id).len() <= 1;
        machine.on_disk(&id, |disk| {
            let (ms, log_end) = ((started_ms, now_ms()), disk.log.len() as u64);
            disk.pending.push(End { serial: task.serial, outcome, ms, log_end, output: None });
            if is_due || disk.pending.len() >= PENDING_MAX {
                disk.sync();
            }
        });
    }
}
