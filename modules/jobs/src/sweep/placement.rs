//! Which nodes the copies of a sweep keep off.
//!
//! # Invariants
//! - `SWEEP-3` A node is paused only while another node that could run the sweep does better.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use palisade_contract::Result;
use serde_json::json;

use super::{nodes::Allowance, poll::Poll};
use crate::{
    process::{
        Avoided, Phase, Process,
        avoid::{Candidates, REVIEW_MS},
        runner::Group,
    },
    retries::Setback,
};

/// A copy that has run so many times as long as a failed one has got further.
const LONGER_BY: u64 = 10;

/// What a copy thinks of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Liking {
    Excluded,
    /// It takes the node if no other copy wants it.
    Disliked,
    Welcome,
}

/// The nodes that copies avoid in one poll.
#[derive(Default)]
pub(super) struct Likings {
    /// No copy that has failed goes to these.
    paused: Vec<String>,
    known: BTreeMap<Vec<Setback>, Avoided>,
}

impl Likings {
    pub fn of(
        &mut self,
        candidates: &Candidates<'_>,
        setbacks: &[Setback],
        node: &String,
    ) -> Result<Liking> {
        let has_failed_there = setbacks.iter().any(|setback| setback.node == *node);
        if setbacks.is_empty() || !(has_failed_there || self.paused.contains(node)) {
            return Ok(Liking::Welcome);
        }
        let avoided = match self.known.entry(setbacks.to_vec()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(candidates.avoid(setbacks, &self.paused)?),
        };
        Ok(if avoided.excluded.contains(node) {
            Liking::Excluded
        } else if avoided.disliked.contains(node) {
            Liking::Disliked
        } else {
            Liking::Welcome
        })
    }
}

impl Poll<'_, '_> {
    /// `SWEEP-3`: pauses the nodes that fail while another does better, and resumes the others.
    pub(super) fn compare_nodes(&mut self) -> Result<()> {
        let suspects = self.row.nodes.suspects();
        if suspects.is_empty() {
            return Ok(());
        }
        let lead_ms =
            if self.has_succeeding_node()? { Some(u64::MAX) } else { self.longest_run_ms()? };

        for suspect in suspects {
            let node = suspect.node;
            if lead_ms.is_none_or(|ms| ms < suspect.failure_ms.saturating_mul(LONGER_BY)) {
                self.row.nodes.resume(&node);
                continue;
            }
            if self.row.nodes.pause(&node, self.step.now_ms) {
                self.announce_pause(&node)?;
            }
            self.outdone.insert(node);
        }
        self.likings.paused = self.row.nodes.paused();
        Ok(())
    }

    fn has_succeeding_node(&self) -> Result<bool> {
        for node in self.row.nodes.succeeding() {
            if self.candidates().includes(node)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// For how long the oldest copy has run, of those on open nodes whose last copy has not failed.
    pub(super) fn longest_run_ms(&self) -> Result<Option<u64>> {
        if self.row.nodes.is_full() {
            // A node without a record may have failed too.
            return Ok(None);
        }
        let mut running = Group::Working.read(&self.view, &self.step.reference)?;
        running.retain(|process| {
            process.phase == Phase::Running && !self.row.nodes.has_just_failed(&process.node_name)
        });
        running.sort_by_key(Process::task_began_ms);
        for process in running {
            if self.candidates().includes(&process.node_name)? {
                return Ok(process
                    .task_began_ms()
                    .map(|at_ms| self.step.now_ms.saturating_sub(at_ms)));
            }
        }
        Ok(None)
    }

    /// A runner has no task left.
    pub(super) fn end_probe(&mut self, process: &Process) -> Result<()> {
        if self.row.nodes.end_probe(&process.node_name, process.id(), self.step.now_ms) {
            self.announce_pause(&process.node_name)?;
        }
        Ok(())
    }

    /// Publishes the event that `palisade why NODE` shows.
    fn announce_pause(&mut self, name: &str) -> Result<()> {
        let counts = self.row.nodes.failing().into_iter().find(|failing| failing.node == name);
        let node = self.step.cx.ports.nodes.get()?.find(&self.view, name)?;
        let Some((counts, node)) = counts.zip(node) else { return Ok(()) };

        let job = &self.step.reference.job;
        let message = format!("in step {} of job {job}, {counts}", self.step.spec.id);
        let data = json!({ "node": node.id, "name": name, "job": job, "message": message });
        self.tx.publish("node.tasks.failing", &node.tenant, format!("node/{}", node.id), &data);
        Ok(())
    }

    /// The nodes on which a new runner would get no copy, or only one that prefers another node.
    fn useless_nodes(&mut self) -> Result<Avoided> {
        let now_ms = self.step.now_ms;
        let mut avoided = Avoided { excluded: self.row.nodes.paused(), disliked: Vec::new() };
        avoided
            .excluded
            .retain(|node| self.row.nodes.allowance(node, now_ms) == Allowance::Nothing);
        let lists = BTreeSet::from_iter(self.backlog.due_setbacks(now_ms));
        let Some(first) = lists.first().filter(|_| self.backlog.fresh_ready() == 0) else {
            return Ok(avoided);
        };

        let candidates =
            Candidates { cx: self.step.cx, view: &self.view, demand: &self.sweep.demand };
        let mut nodes = BTreeSet::from_iter(first.iter().map(|setback| setback.node.clone()));
        nodes.extend(self.row.nodes.paused());
        nodes.retain(|node| !avoided.excluded.contains(node));
        for node in nodes {
            let mut best = Liking::Excluded;
            for setbacks in &lists {
                best = best.max(self.likings.of(&candidates, setbacks, &node)?);
                if best == Liking::Welcome {
                    break;
                }
            }
            match best {
                Liking::Excluded => avoided.excluded.push(node),
                Liking::Disliked => avoided.disliked.push(node),
                Liking::Welcome => {}
            }
        }
        avoided.excluded.sort();
        Ok(avoided)
    }

    /// Has new runners keep off the nodes that are of no use now, also those that wait already.
    pub(super) fn steer_new_runners(&mut self) -> Result<()> {
        self.step.avoided = self.useless_nodes()?;
        if let Some(at_ms) = self.row.nodes.next_probe_ms(self.step.now_ms) {
            self.step.wake_at(at_ms);
        }
        if !self.step.avoided.excluded.is_empty() {
            self.step.poll_within(REVIEW_MS);
        }
        if self.row.excluded == self.step.avoided.excluded {
            return Ok(());
        }

        self.row.excluded.clone_from(&self.step.avoided.excluded);
        self.row.cpus = None;
        for process in Group::New.read_in(self.tx, &self.step.reference)? {
            if process.phase == Phase::Placing {
                process.exclude(self.step.cx, self.tx, &self.sweep.demand, &self.row.excluded)?;
            }
        }
        Ok(())
    }
}
