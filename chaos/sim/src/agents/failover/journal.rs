//! Every write of the database, whatever the cluster's records say, and the checks of what each writer starts from.
//!
//! A write goes to all of the database's volumes, and is durable at once. It follows the last write that they had, so
//! the writes form a tree. A promotion that loses writes begins a new branch.

use std::{
    sync::{Arc, MutexGuard},
    time::Duration,
};

use palisade_instances::pairs::{End, PAIRS, PairRow, Stage};
use palisade_state::View;

use super::{trace, waits::stated_lag};
use crate::{
    agents::{Fleet, disks::Directory, machine::Machine},
    nodes::{lock, now},
};

/// The number of a write, from 1. An empty volume has 0.
pub(crate) type WriteId = usize;

/// The default `maxLag`.
pub(super) const LAG_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Default)]
struct Write {
    parent: WriteId,
    at: Duration,
    machine: u64,
}

/// See the module documentation. Only a run with a standby keeps it.
#[derive(Default)]
pub(crate) struct Journal {
    writes: Vec<Write>,
    /// How many volumes the database has.
    pub(super) volume_count: usize,
    /// The last write of each branch that was left behind.
    pub(super) stranded: Vec<WriteId>,
    /// What a takeover may lose, if that is not [`LAG_MAX`].
    pub(super) loss_max: Option<Duration>,
    /// Not even a takeover may lose a write.
    pub(super) must_keep_all: bool,
    /// Machines go down only by orderly shutdowns, so nothing may be lost.
    pub(super) is_orderly: bool,
    /// A takeover has changed the roles, and its new primary has not written yet.
    is_taken_over: bool,
    /// The lag that the cluster has stated for that takeover.
    stated_lag: Option<Duration>,
    /// The machine that answers its peer, but cannot call it.
    pub(super) calls_no_peer: Option<u64>,
    /// The newest record of the pair.
    pub(super) pair: Option<PairRow>,
    /// The epoch and the log index of that record.
    position: (u64, u64),
}

/// A process of the database.
pub(super) struct Writer {
    pub(super) machine: Arc<Machine>,
    /// When it started.
    pub(super) since: Duration,
    volumes: Vec<String>,
}

impl Writer {
    fn last_writes(&self) -> Vec<WriteId> {
        let state = self.machine.state();
        let last_write = |id: &String| state.volumes.get(id).and_then(|found| found.contents.live);
        self.volumes.iter().map(|id| last_write(id).unwrap_or(0)).collect()
    }
}

impl Journal {
    fn get(&self, id: WriteId) -> Write {
        id.checked_sub(1).map(|index| self.writes[index]).unwrap_or_default()
    }

    /// The first of the writes up to `wanted` that a volume lacks whose last write is `held`.
    pub(super) fn first_missing(&self, mut held: WriteId, mut wanted: WriteId) -> Option<WriteId> {
        let mut first = None;
        while held != wanted {
            if held > wanted {
                held = self.get(held).parent;
            } else {
                first = Some(wanted);
                wanted = self.get(wanted).parent;
            }
        }
        first
    }

    /// `HA-2`, `HA-3`, `HA-6`: checks the data of a writer that does not simply continue on the last one's volumes.
    fn check_successor(&mut self, fleet: &Fleet, name: &str, held: &[WriteId]) {
        let (own, last) = (held[0], self.writes.len());
        trace(fleet, name, || format!("writes on top of {held:?}; the last write was {last}"));
        fleet.eyes.verify("HA-2", own > 0 && held.iter().all(|other| *other == own), || {
            format!("{name} runs with volumes that end at the writes {held:?}, which is no round")
        });

        let first_lost = self.first_missing(own, last);
        let mut lost = Duration::ZERO;
        if let Some(first) = first_lost {
            lost = self.get(last).at - self.get(first).at;
            self.stranded.push(last);
        }

        let message = || format!("{name} continues from write {own} of {last}, and lacks {lost:?}");
        if let Some(stated) = self.stated_lag.take() {
            // The standby measures it, and its clock may be 5 % slow.
            fleet.eyes.verify("HA-11", lost * 95 / 100 <= stated, || {
                format!("{}, but the stated lag is {stated:?}", message())
            });
        }
        if self.is_orderly {
            fleet.eyes.verify("HA-9", first_lost.is_none(), message);
        } else if std::mem::take(&mut self.is_taken_over) && !self.must_keep_all {
            fleet.eyes.verify("HA-3", lost <= self.loss_max.unwrap_or(LAG_MAX), message);
        } else {
            fleet.eyes.verify("HA-6", first_lost.is_none(), message);
        }
    }

    fn append(&mut self, fleet: &Fleet, writer: &Writer) {
        let (held, last, machine) = (writer.last_writes(), self.writes.len(), &writer.machine);
        let continues =
            self.get(last).machine == machine.number && held.iter().all(|own| *own == last);
        if last > 0 && !continues {
            self.check_successor(fleet, &machine.name, &held);
        }

        self.writes.push(Write { parent: held[0], at: now(), machine: machine.number });
        for id in &writer.volumes {
            if let Some(directory) = machine.state().volumes.get_mut(id) {
                directory.contents.live = Some(self.writes.len());
            }
        }
    }
}

fn describe_end(end: &End) -> String {
    let Some(report) = &end.reported else { return format!("{} (no report)", end.node_name) };
    let mut text = format!("{} ({:?}", end.node_name, report.progress);
    if report.round_term.is_some() {
        text.push_str(&format!(", lag {:?}", report.lag));
    }
    if let Some(problem) = &report.problem {
        text.push_str(&format!(", {}", problem.message));
    }
    text + ")"
}

/// The record of a pair in one line.
pub(super) fn describe(pair: Option<&PairRow>) -> String {
    let Some(pair) = pair else { return "no pair".to_owned() };
    let mut parts = vec![
        format!("term {}", pair.term),
        format!("{:?}", pair.stage),
        format!("{} volume(s)", pair.members.len()),
        format!("primary {}", describe_end(&pair.primary)),
        format!("standby {}", pair.standby.as_ref().map_or("none".to_owned(), describe_end)),
    ];

    let marks = [
        (pair.is_alone, "alone"),
        (pair.may_hold_unsent(), "may hold unsent writes"),
        (pair.requested_by.is_some(), "requested"),
        (pair.restored.is_some(), "restored"),
    ];
    for (applies, mark) in marks {
        if applies {
            parts.push(mark.to_owned());
        }
    }
    parts.extend(pair.lease_limit.map(|limit| format!("{limit:?}")));
    parts.extend(pair.obstacle.clone());
    parts.join(", ")
}

impl Fleet {
    pub(super) fn journal(&self) -> MutexGuard<'_, Journal> {
        lock(&self.journal)
    }

    pub(crate) fn machine_of(&self, node: &str) -> Option<Arc<Machine>> {
        self.machines().find(|machine| machine.node_id().as_deref() == Some(node)).cloned()
    }

    pub(super) fn writers(&self) -> Vec<Writer> {
        let mut writers = Vec::new();
        for machine in self.machines() {
            for proc in machine.state().procs.values().filter(|proc| proc.runs()) {
                // The process that prepares an update has no volumes.
                if self.is_paired(&proc.spec) && !proc.spec.mounts.is_empty() {
                    let volumes =
                        proc.spec.mounts.iter().map(|mount| mount.volume.clone()).collect();
                    writers.push(Writer { machine: machine.clone(), since: proc.since, volumes });
                }
            }
        }
        writers
    }

    /// Whether a directory has the database's last write.
    pub(crate) fn has_last_write(&self, directory: &Directory) -> bool {
        directory.contents.live == Some(self.journal().writes.len())
    }

    /// `HA-1`. Lets the database write once, if it runs.
    pub(crate) fn write_to_database(&self) {
        let writers = self.writers();
        self.eyes.verify("HA-1", writers.len() <= 1, || {
            let names = Vec::from_iter(writers.iter().map(|writer| writer.machine.name.as_str()));
            format!("the database runs on {}", names.join(" and "))
        });
        if let [writer] = writers.as_slice()
            && writer.machine.disk_works()
        {
            self.journal().append(self, writer);
        }
    }

    /// Reads the pair's record, unless a newer one is known.
    pub(crate) fn follow_pair(&self, view: &View) {
        let mut journal = self.journal();
        let epoch = view.formation().map_or(0, |formation| formation.epoch);
        let position = (epoch, view.applied().index);
        if position <= journal.position {
            return;
        }
        journal.position = position;

        let pair = match PAIRS.all(view) {
            Ok(mut pairs) => pairs.pop().map(|(_, row)| row.value),
            Err(error) => {
                return self.eyes.breach("operator", format!("a pair is corrupt: {error}"));
            }
        };
        if pair != journal.pair {
            trace(self, "record", || describe(pair.as_ref()));
        }
        if let (Some(before), Some(after)) = (journal.pair.take(), &pair) {
            if before.primary.node != after.primary.node {
                // The losses of two promotions without a write between them add up.
                let is_first = !journal.is_taken_over && before.restored.is_none();
                let is_stated = is_first && before.stage == Stage::Takeover;
                journal.stated_lag = stated_lag(view).filter(|_| is_stated);
            }
            journal.is_taken_over |= before.stage == Stage::Takeover
                && before.restored.is_none()
                && before.primary.node != after.primary.node;
        }
        journal.pair = pair;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_write_on_another_branch_does_not_replace_a_missing_one() {
        // Write 5 follows write 2, and leaves 3 and 4 behind.
        let writes = [0, 1, 2, 3, 2].map(|parent| Write { parent, ..Write::default() });
        let journal = Journal { writes: writes.to_vec(), ..Journal::default() };

        assert_eq!(journal.first_missing(5, 4), Some(3));
        assert_eq!(journal.first_missing(4, 5), Some(5));
        assert_eq!(journal.first_missing(0, 4), Some(1));
        assert_eq!(journal.first_missing(5, 2), None);
    }
}
