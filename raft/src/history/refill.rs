//! Fetches missing audit records and events from peers. A replica misses them if it is new, was down for longer than
//! the in-memory window covers, or had its store set aside. The newest are fetched first, so that each run can be
//! verified against adjacent trusted rows.

use std::{sync::Arc, time::Duration};

use palisade_backoff::doubled;
use palisade_state::port::timeout;
use tokio::sync::oneshot;

use super::{
    Gap, History, HistoryError, Part, Retention,
    archive::horizon,
    lock,
    run::{Filled, Run, Sequence},
};
use crate::{
    leadership::Leadership,
    peer::{PeerApi, Purpose, wire},
    peers::Peers,
};

/// The pause between checks. It doubles while no peer has the missing rows.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// After this many consecutive rounds with an unresponsive peer, readers stop waiting for the missing rows.
const UNANSWERED_MAX: u32 = 6;
/// The timeout for a peer to send a run, and for the local writer to store it.
const RUN_LIMIT: Duration = Duration::from_secs(10);

/// A run queued for the writer, and the channel for its result.
pub(super) type Offer = (Run, oneshot::Sender<Filled>);

/// The task that fetches missing history.
pub(crate) struct Refill {
    pub(crate) history: History,
    pub(crate) retention: Retention,
    pub(crate) me: u64,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) peers: Arc<Peers>,
}

impl History {
    /// Serves a peer's request for missing rows.
    pub(crate) async fn lend(
        &self,
        request: wire::HistoryRequest,
    ) -> Result<wire::HistoryReply, HistoryError> {
        let wire::HistoryRequest { part, from, to, since_ms } = request;
        let Some(of) = Sequence::ALL.into_iter().find(|of| i32::from(of.part()) == part) else {
            return Err(HistoryError::Unavailable(format!(
                "it does not serve history part {part}"
            )));
        };
        let run = self.read(move |reader| reader.run(of, from, to, since_ms)).await?;
        let rows = run.rows.into_iter().map(Into::into).collect();
        Ok(wire::HistoryReply { first: run.first, rows })
    }

    /// Whether this audit record or event is missing and may still arrive from a peer.
    #[must_use]
    pub fn awaits(&self, part: Part, seq: u64) -> bool {
        let has = |gap: &Gap| gap.part() == part && (gap.from..=gap.to).contains(&seq);
        self.lacking().iter().any(|(_, gap)| has(gap))
            && !lock(&self.shared.given_up).iter().any(has)
    }

    /// The missing ranges. Empty until history is open.
    fn lacking(&self) -> Vec<(Sequence, Gap)> {
        let Ok(reader) = self.reader() else { return vec![] };
        let lacking =
            |of: Sequence| of.lacking(&reader.progress).into_iter().map(move |gap| (of, gap));
        Sequence::ALL.into_iter().flat_map(lacking).collect()
    }

    /// Passes a run to the writer. `None` if the writer cannot write now, which it reports itself.
    async fn offer(&self, run: Run) -> Option<Filled> {
        let (answer, answered) = oneshot::channel();
        *lock(&self.shared.offer) = Some((run, answer));
        self.feed.wake();
        timeout(&*self.rt, RUN_LIMIT, answered).await?.ok()
    }
}

/// The intersection of two lists of gaps.
fn in_both(before: &[(Sequence, Gap)], after: &[(Sequence, Gap)]) -> Vec<Gap> {
    let pairs = before.iter().flat_map(|(_, one)| after.iter().map(move |(_, other)| (one, other)));
    pairs
        .filter(|(one, other)| one.part == other.part)
        .map(|(one, other)| Gap {
            from: one.from.max(other.from),
            to: one.to.min(other.to),
            ..*one
        })
        .filter(|gap| gap.from <= gap.to)
        .collect()
}

impl Refill {
    pub(crate) async fn run(self) {
        let (mut pause, mut unanswered) = (PAUSE_FIRST, 0);
        loop {
            self.history.rt.sleep(pause).await;
            let asked = self.history.lacking();
            let (misfits, all_answered) = self.ask_all().await;
            let lacking = self.history.lacking();
            unanswered += 1;
            if all_answered || unanswered == UNANSWERED_MAX {
                *lock(&self.history.shared.given_up) = in_both(&asked, &lacking);
                unanswered = 0;
            }
            self.tell(&lacking, &misfits);
            pause = if lacking.is_empty() { PAUSE_FIRST } else { doubled(pause, PAUSE_MAX) };
        }
    }

    /// Fetches from every member, the leader last. Returns the mismatches, and whether all members responded.
    async fn ask_all(&self) -> (Vec<String>, bool) {
        let seen = self.leadership.seen();
        let mut others: Vec<_> =
            seen.membership.membership().nodes().filter(|(id, _)| **id != self.me).collect();
        others.sort_by_key(|(id, _)| seen.leader == Some(**id));
        let (mut misfits, mut all_answered) = (vec![], true);
        for (id, node) in others {
            for (of, gap) in self.history.lacking().into_iter().rev() {
                let peer = self.peers.get(*id, node, Purpose::Bulk);
                match self.take(*id, &*peer, of, gap).await {
                    Some(Filled::Taken | Filled::NotLacking) => {}
                    Some(Filled::Misfit(why)) => misfits.push(format!("replica {id}: {why}")),
                    None => {
                        all_answered = false;
                        break;
                    }
                }
            }
        }
        (misfits, all_answered)
    }

    /// Fetches all that one peer has of one gap. `None` if the peer or the local writer does not respond.
    async fn take(&self, id: u64, peer: &dyn PeerApi, of: Sequence, gap: Gap) -> Option<Filled> {
        let kept = match of {
            Sequence::Audit => self.retention.audit,
            Sequence::Events => self.retention.events,
        };
        let Gap { part, from, mut to } = gap;
        let mut count = 0;
        while to >= from {
            let since_ms = horizon(self.history.published.view().clock().wall_ms, kept);
            let asked = peer.history(wire::HistoryRequest { part, from, to, since_ms });
            let reply = timeout(&*self.history.rt, RUN_LIMIT, asked).await?;
            let said =
                |error: &_| tracing::debug!(peer = id, %error, "cannot fetch history from a peer");
            let wire::HistoryReply { first, rows } = reply.inspect_err(said).ok()?;
            if rows.is_empty() {
                break;
            }
            count += rows.len();
            let rows = rows.into_iter().map(Into::into).collect();
            match self.history.offer(Run { of, first, rows }).await? {
                Filled::Taken => to = first.min(to) - 1,
                refused => return Some(refused),
            }
        }
        if count > 0 {
            tracing::info!(peer = id, part = %of.part(), from = to + 1, to = gap.to, count, "history was backfilled from a peer");
        }
        Some(Filled::Taken)
    }

    /// Reports the remaining gaps. Rows before the first stored one are not reported, because retention removes those
    /// too.
    fn tell(&self, lacking: &[(Sequence, Gap)], misfits: &[String]) {
        let shared = &self.history.shared;
        let mut holes = lacking.iter().map(|(_, gap)| gap).filter(|gap| gap.from > 1);
        match holes.next() {
            None => shared.lost("gaps"),
            Some(gap) => shared.find(
                "gaps",
                format!(
                    "history is missing {} {} to {} (total gaps: {}), and no responding replica has them; start \
                     the replicas that are down, and they are queried again automatically",
                    gap.part(),
                    gap.from,
                    gap.to,
                    holes.count() + 1
                ),
            ),
        }
        if misfits.is_empty() {
            return shared.lost("misfit");
        }
        shared.find(
            "misfit",
            format!(
                "a peer's history conflicts with this replica's and was not copied ({}); run `palisade audit \
                 verify` with each replica's --addr to find which was altered",
                misfits.join("; ")
            ),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_asked_for_and_did_not_come_is_given_up() {
        let gap = |of: Sequence, from, to| (of, Gap::new(of.part(), from, to));
        let asked = [gap(Sequence::Audit, 1, 9), gap(Sequence::Events, 20, 29)];
        let left = [gap(Sequence::Audit, 5, 25), gap(Sequence::Events, 1, 3)];
        assert_eq!(in_both(&asked, &left), [Gap::new(Part::Audit, 5, 9)]);
    }
}
