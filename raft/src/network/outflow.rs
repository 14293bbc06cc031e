//! When requests go out on an append stream, and which replies openraft is given.
//!
//! openraft makes a request when it is asked for one: with the entries that there are, or else a *bare* one that only says
//! how far the log is committed. It takes a reply for that of every request which ends at the same entry, and the time at
//! which it made the last of them for a moment at which the follower still followed. Reads rest on those moments.
//!
//! # Invariants
//! - `READ-2` A reply is never taken for that of a later request. Else a deposed leader answers a read on the word of two
//!   replies that were long on their way: the first commits an entry, which makes a bare request, which the second seems
//!   to answer. So no request is asked for while replies are owed, unless the log has grown; and if it is bare all the
//!   same, the reply before it is left out: its own says the same.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{
    Stream, StreamExt,
    future::select,
    stream::{self, BoxStream},
};
use palisade_state::{
    Rt,
    planted::{self, Defect},
    port::timeout,
};

use crate::{peer::wire::AppendRequest, progress::Progress};

/// How long news of a commit waits for an entry to travel with: by itself it costs nearly as much as one.
const LINGER: Duration = Duration::from_millis(1);
/// For how long it does not wait after a follower has asked for something: that follower waits for it.
const URGENT_FOR: Duration = Duration::from_millis(20);

/// What all append streams of a replica go by.
pub(crate) struct Outflow {
    rt: Rt,
    /// How far the log has ever reached.
    appended: Arc<Progress>,
    urgent_until: Mutex<Duration>,
}

/// What went out on one stream, and what came back.
#[derive(Default)]
pub(super) struct Sent {
    state: Mutex<State>,
    /// How many replies openraft has dealt with.
    digested: Progress,
}

#[derive(Default)]
struct State {
    /// For each request without a reply, oldest first, whether it is bare.
    owed: VecDeque<bool>,
    replies: u64,
    /// Of the last request: the leader's term, what was committed, and the index behind its entries.
    term: u64,
    commit: u64,
    next: u64,
}

impl Sent {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, request: &AppendRequest) {
        let mut state = self.state();
        state.owed.push_back(request.entries.is_empty());
        state.term = request.vote.map_or(0, |vote| vote.term);
        state.commit = request.commit.map_or(state.commit, |commit| commit.index);
        state.next = request.prev.map_or(0, |prev| prev.index + 1) + request.entries.len() as u64;
    }

    /// The leader's term, and what was committed when the last request went out.
    pub(super) fn last(&self) -> (u64, u64) {
        let state = self.state();
        (state.term, state.commit)
    }

    pub(super) fn is_owed(&self) -> bool {
        !self.state().owed.is_empty()
    }

    pub(super) fn replies(&self) -> u64 {
        self.state().replies
    }

    /// A reply has come. Says whether it would be taken for that of the next request too (`READ-2`).
    pub(super) fn replied(&self) -> bool {
        let mut state = self.state();
        state.replies += 1;
        state.owed.pop_front();
        state.owed.front() == Some(&true) && !planted::is(Defect::LateReplyConfirms)
    }

    /// openraft asks for a reply: it is done with those before.
    pub(super) fn digest(&self) {
        self.digested.reached(self.replies());
    }
}

impl Outflow {
    pub(crate) fn new(rt: Rt, appended: Arc<Progress>) -> Self {
        Self { rt, appended, urgent_until: Mutex::default() }
    }

    fn urgent_until(&self) -> MutexGuard<'_, Duration> {
        self.urgent_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A follower has forwarded a write or asked for a read index.
    pub(crate) fn hurry(&self) {
        *self.urgent_until() = self.rt.now() + URGENT_FOR;
    }

    /// Takes requests from `input`, which goes as soon as it has ended.
    pub(super) fn requests(
        self: Arc<Self>,
        input: impl Stream<Item = AppendRequest> + Send + Unpin + 'static,
        sent: Arc<Sent>,
    ) -> BoxStream<'static, AppendRequest> {
        stream::unfold((self, input, sent), |(this, mut input, sent)| async move {
            let request = this.next(&mut input, &sent).await?;
            sent.note(&request);
            Some((request, (this, input, sent)))
        })
        .boxed()
    }

    async fn next(
        &self,
        input: &mut (impl Stream<Item = AppendRequest> + Unpin),
        sent: &Sent,
    ) -> Option<AppendRequest> {
        if planted::is(Defect::LateReplyConfirms) {
            return input.next().await;
        }
        let (requests, next) = {
            let state = sent.state();
            (state.replies + state.owed.len() as u64, state.next)
        };
        let (answered, grown) =
            (pin!(sent.digested.wait(requests)), pin!(self.appended.wait(next)));
        select(answered, grown).await.factor_first().0.ok()?;
        let request = input.next().await?;
        let may_wait = request.entries.is_empty()
            && requests > 0
            && !sent.is_owed()
            && self.appended.applied() < next
            && self.rt.now() >= *self.urgent_until();
        if may_wait && timeout(&*self.rt, LINGER, self.appended.wait(next)).await.is_some() {
            // The next one says what is committed, too.
            return input.next().await;
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, channel::mpsc};
    use palisade_state::step::StepRuntime;

    use super::*;
    use crate::peer::wire::{LogEntry, LogId};

    /// A stream on which entry 1 has gone out, and a bare request waits to be asked for.
    struct Rig {
        rt: Arc<StepRuntime>,
        outflow: Arc<Outflow>,
        sent: Arc<Sent>,
        input: mpsc::UnboundedSender<AppendRequest>,
        out: BoxStream<'static, AppendRequest>,
    }

    impl Rig {
        fn new() -> Self {
            let (rt, sent) = (StepRuntime::new(1), Arc::<Sent>::default());
            let outflow = Arc::new(Outflow::new(rt.clone(), Arc::default()));
            let (input, made) = mpsc::unbounded();
            let out = outflow.clone().requests(made, sent.clone());
            let mut rig = Self { rt, outflow, sent, input, out };
            rig.make(0, 1);
            assert_eq!(rig.goes(), Some(1));
            rig.make(1, 0);
            assert_eq!(rig.goes(), None, "READ-2");
            rig
        }

        fn make(&self, prev: u64, entries: usize) {
            self.outflow.appended.reached(prev + entries as u64);
            let (prev, entries) =
                (Some(LogId { term: 1, index: prev }), vec![LogEntry::default(); entries]);
            self.input
                .unbounded_send(AppendRequest { prev, entries, ..AppendRequest::default() })
                .unwrap();
        }

        /// The number of entries in what goes out now.
        fn goes(&mut self) -> Option<usize> {
            Some(self.out.next().now_or_never()?.unwrap().entries.len())
        }

        fn answered(self) -> Self {
            assert!(!self.sent.replied());
            self.sent.digest();
            self
        }
    }

    #[test]
    fn a_commit_travels_with_the_next_entry_or_a_moment_later() {
        let mut busy = Rig::new().answered();
        assert_eq!(busy.goes(), None);
        busy.make(1, 2);
        assert_eq!(busy.goes(), Some(2));
        let mut idle = Rig::new().answered();
        assert_eq!(idle.goes(), None);
        idle.rt.advance(LINGER);
        assert_eq!(idle.goes(), Some(0));
    }

    #[test]
    fn a_follower_that_waits_is_told_at_once() {
        let mut rig = Rig::new().answered();
        rig.outflow.hurry();
        assert_eq!(rig.goes(), Some(0));
    }

    #[test]
    fn the_reply_before_a_bare_request_is_left_out() {
        let mut rig = Rig::new();
        // As after a truncation.
        rig.outflow.appended.reached(9);
        assert_eq!(rig.goes(), Some(0));
        assert_eq!([rig.sent.replied(), rig.sent.replied()], [true, false]);
    }
}
