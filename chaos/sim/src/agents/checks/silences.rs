//! `DEAD-2` beside any other fault: a node is lost only if it has been silent.
//!
//! Witnesses may report a node after a short silence. If it has answered all their probes, it gets its grace period.

use std::{sync::atomic::Ordering, time::Duration};

use crate::{agents::Fleet, nodes::now};

/// Longer than the interval between heartbeats, and shorter than witnesses wait, also on a fast clock.
const WITH_WITNESSES: Duration = Duration::from_millis(5_500);
/// Half of the grace period. A replica that is cut off acknowledges heartbeats for a while, and those do not count.
const WITHOUT_WITNESSES: Duration = Duration::from_secs(15);
/// How long after its cause a loss may be seen.
const MEMORY: Duration = Duration::from_secs(30);
/// A witness does not wait for an answer that takes longer.
const SLOW_ANSWER: Duration = Duration::from_millis(500);

/// What the replicas and the witnesses have heard of one machine.
#[derive(Default)]
pub(crate) struct Contact {
    /// When its heartbeats were acknowledged. Only the last one from before [`MEMORY`] is kept.
    heartbeats: Vec<Duration>,
    /// When the probes were sent that have no timely answer.
    unanswered: Vec<Duration>,
    /// Its disk or its engine has failed. The agent then reports that, and its node is given up although it answers.
    pub(crate) has_had_fault: bool,
}

impl Contact {
    pub(crate) fn acknowledged(&mut self) {
        let old = self.heartbeats.partition_point(|at| *at + MEMORY < now());
        self.heartbeats.drain(..old.saturating_sub(1));
        self.heartbeats.push(now());
    }

    pub(crate) fn probed(&mut self, sent: Duration) {
        self.unanswered.retain(|earlier| *earlier + MEMORY >= sent);
        self.unanswered.push(sent);
    }

    pub(crate) fn answered(&mut self, sent: Duration) {
        let probe = self.unanswered.iter().position(|one| *one == sent);
        if let Some(probe) = probe.filter(|_| now() < sent + SLOW_ANSWER) {
            self.unanswered.remove(probe);
        }
    }

    fn longest_silence(&self) -> Duration {
        let ends = self.heartbeats.iter().skip(1).copied().chain([now()]);
        let silences = self.heartbeats.iter().zip(ends).map(|(start, end)| end - *start);
        silences.max().unwrap_or(Duration::MAX)
    }
}

impl Fleet {
    /// Checks a node that has just been lost.
    pub(super) fn check_loss(&self, node: &str) {
        // With short timers, the grace period ends before witnesses would report.
        let has_witnesses = self.has_default_timers.load(Ordering::Relaxed);
        let Some(machine) = self.machine_of(node).filter(|_| has_witnesses) else { return };
        let (silence, unanswered) = {
            let contact = &machine.state().contact;
            if contact.has_had_fault {
                return;
            }
            (contact.longest_silence(), contact.unanswered.len())
        };

        let required = if unanswered == 0 { WITHOUT_WITNESSES } else { WITH_WITNESSES };
        self.eyes.verify("DEAD-2", silence >= required, || {
            let name = &machine.name;
            format!(
                "{name} is lost after a silence of {silence:.1?} and {unanswered} unanswered probes"
            )
        });
    }
}
