//! This node's end of one pair in one term: the state that its tasks share, and the work that both roles have.
//!
//! # Invariants
//! - `STANDBY-5` A node acts on no term below its disk's.
//! - `STANDBY-6` A node answers only its peer, in the current term, about their own volumes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::future::{BoxFuture, Either, pending, select};
use palisade_backoff::backoff;
use palisade_node_config::failover::{
    self as plan, Member, Pair, PairReport, Phase, Problem, ProblemKind, Progress, RENEW_INTERVAL,
    Role,
};
use tokio::sync::Notify;

use super::{
    Failover, Parts,
    lag::Grants,
    storage::{ErrorKind, Round, Stored, Volume},
    wire::{Failure, Question, Request, Response},
};
use crate::{port::timeout, system::lock};

/// How long the other node may be away or unprepared before that is a problem. Its agent may be restarting.
const PATIENCE: Duration = Duration::from_secs(20);
/// The first pause after a failure. The other node often gets its section a moment later.
pub(super) const RETRY_FIRST: Duration = Duration::from_millis(200);
const COPY_RETRY_MAX: Duration = Duration::from_secs(600);

pub(super) struct End {
    pub id: String,
    pub term: u64,
    pub role: Role,
    pub parts: Arc<Parts>,
    /// Held while a primary takes a round.
    pub taking: tokio::sync::Mutex<()>,
    state: Mutex<State>,
    changed: Notify,
    news: Arc<Notify>,
}

#[derive(Default)]
pub(super) struct State {
    pub pair: Pair,
    /// The disk has no higher term.
    pub is_current: bool,
    /// The disk is ready for its role.
    pub is_ready: bool,
    /// A standby's last whole round.
    pub round: Option<Round>,
    /// When it asked the question to which that round was the answer.
    pub asked_at: Option<Duration>,
    /// The attempt of a planned switch whose last round it is.
    pub switched: Option<u64>,
    /// This node has seen a takeover in this term.
    pub is_taking_over: bool,
    /// The age to report once it has sealed, as an earlier agent has recorded it.
    pub recorded_age: Option<Duration>,
    /// Once a standby has sealed: when the primary must have stopped.
    pub sealed_at: Option<Duration>,
    pub grants: Grants,
    /// When a primary asked for the last promise that it got.
    pub promised_at: Option<Duration>,
    pub comparison: Comparison,
    /// Since when a primary uses no lease, because its machine has a fault.
    pub yields_since: Option<Duration>,
    /// Its writers have been killed since, or have stopped for a shutdown, and the standby has what they wrote.
    pub has_sent_all: bool,
    /// The term and the role on a disk that is ahead of the section.
    ahead: Option<(u64, Role)>,
    has_kept_unsent: bool,
    is_retired: bool,
    /// With the time from which each is reported.
    problems: BTreeMap<Activity, (Problem, Duration)>,
}

/// How far a standby has come in comparing its copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Comparison {
    #[default]
    Idle,
    /// It waits for the next round.
    Due,
    /// Both nodes keep this round meanwhile.
    Reading(Round),
    /// The copy is not to be trusted until a full one has replaced it.
    Differs,
}

/// What can have a problem, the most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Preparation,
    Rounds,
    Comparison,
    Unsent,
    Members,
    Promises,
}

pub(super) fn volume_of(member: &Member) -> Volume {
    Volume {
        id: member.volume.clone(),
        label: member.label.clone(),
        size_bytes_max: member.size_bytes_max,
        unsent: member.unsent.clone().map(|unsent| (unsent.volume, unsent.label)),
    }
}

pub(super) fn group_of(pair: &Pair) -> Vec<Volume> {
    pair.members.iter().map(volume_of).collect()
}

/// The newest of the rounds that both nodes have.
pub(super) fn last_common(own: &[Round], theirs: &[Round]) -> Option<Round> {
    own.iter().copied().filter(|round| theirs.contains(round)).max()
}

impl End {
    pub(super) fn new(failover: &Failover, id: &str, pair: Pair) -> Self {
        let end = Self {
            id: id.to_owned(),
            term: pair.term,
            role: pair.role,
            parts: failover.parts.clone(),
            taking: tokio::sync::Mutex::new(()),
            state: Mutex::default(),
            changed: Notify::new(),
            news: failover.news.clone(),
        };
        end.follow(pair);
        end
    }

    /// For reading. Changes go through [`Self::update`].
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn pair(&self) -> Pair {
        self.state().pair.clone()
    }

    /// Changes the state, wakes those that wait for it, and reports at once what the control plane may be waiting for.
    pub(super) fn update(&self, change: impl FnOnce(&mut State)) {
        let summary = |state: &State| {
            (
                state.progress(),
                state.asked_at.is_some(),
                state.ahead,
                state.has_kept_unsent,
                state.has_sent_all,
            )
        };
        let mut state = self.state();
        let before = summary(&state);
        change(&mut state);
        let is_news = summary(&state) != before;
        drop(state);

        self.changed.notify_waiters();
        if is_news {
            self.news.notify_one();
        }
    }

    pub(super) fn follow(&self, pair: Pair) {
        self.update(|state| {
            state.is_taking_over |= pair.phase == Phase::Takeover;
            let limit_id = |pair: &Pair| pair.lease_limit.map(|limit| limit.id);
            if limit_id(&pair) != limit_id(&state.pair) {
                state.grants.last_at = self.parts.rt.now();
            }
            state.pair = pair;
        });
    }

    pub(super) fn retire(&self) {
        self.update(|state| state.is_retired = true);
    }

    pub(super) fn until<'a>(
        &'a self,
        holds: impl Fn(&State) -> bool + Send + 'a,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                let changed = self.changed.notified();
                if holds(&self.state()) {
                    return;
                }
                changed.await;
            }
        })
    }

    /// Runs `work`, unless the term ends first.
    pub(super) async fn until_retired<T>(&self, work: BoxFuture<'_, T>) -> Option<T> {
        match select(self.until(|state| state.is_retired), work).await {
            Either::Left(_) => None,
            Either::Right((outcome, _)) => Some(outcome),
        }
    }

    /// Waits for `duration`, or until the section differs from `seen`.
    pub(super) async fn pause(&self, seen: &Pair, duration: Duration) {
        let changed = self.until(|state| state.pair != *seen);
        timeout(self.parts.rt.as_ref(), duration, changed).await;
    }

    pub(super) fn ask(&self, question: Question) -> Result<Response, Failure> {
        let Some(peer) = self.pair().peer.filter(|peer| peer.port != 0) else {
            return Err(Failure::refused("it has not reported a port"));
        };
        let request = Request { pair: self.id.clone(), term: self.term, question };
        // Text and numbers always encode.
        let request = serde_json::to_vec(&request).unwrap_or_default();
        Ok(Response {
            rt: self.parts.rt.clone(),
            from: format!("{} on TCP port {}", peer.address, peer.port),
            frames: self.parts.transport.call(&peer, request.into()),
        })
    }

    /// Records how the last try of an activity ended.
    pub(super) fn note(&self, activity: Activity, outcome: &Result<(), Failure>) {
        self.set_problem(activity, outcome.as_ref().err().and_then(problem_of));
    }

    pub(super) fn set_problem(&self, activity: Activity, problem: Option<Problem>) {
        let now = self.parts.rt.now();
        let mut state = self.state();
        let before = state.problems.remove(&activity);
        let Some(problem) = problem else { return };

        let is_remote = matches!(problem.kind, ProblemKind::Unreachable | ProblemKind::Refused);
        if !is_remote && before.as_ref().is_none_or(|(known, _)| known.kind != problem.kind) {
            tracing::warn!(pair = self.id, reason = problem.message, "a pair has a problem");
        }
        let shown_from = match before {
            _ if !is_remote => now,
            Some((_, shown_from)) => shown_from,
            None => now + PATIENCE,
        };
        state.problems.insert(activity, (problem, shown_from));
    }

    /// Tries until the disk is ready for this term. `take_role` changes it, given what it holds.
    ///
    /// `STANDBY-5` It never returns if the disk has a higher term.
    pub(super) async fn prepare(&self, take_role: TakeRole) {
        let mut failures = 0;
        loop {
            let pair = self.pair();
            let outcome = self.try_prepare(&group_of(&pair), take_role).await;
            self.note(Activity::Preparation, &outcome);
            if outcome.is_ok() {
                return self.update(|state| state.is_ready = true);
            }
            self.pause(&pair, backoff(RETRY_FIRST, failures, RENEW_INTERVAL)).await;
            failures += 1;
        }
    }

    async fn try_prepare(&self, group: &[Volume], take_role: TakeRole) -> Result<(), Failure> {
        let stored = self.parts.storage.stored(group).await?;
        if stored.term > self.term {
            let role = if stored.live_count > 0 { Role::Primary } else { Role::Standby };
            let message = "this node's copy is from a later term than the cluster's records";
            let problem = Problem::new(ProblemKind::StaleTerm, message);
            self.set_problem(Activity::Preparation, Some(problem));
            self.update(|state| state.ahead = Some((stored.term, role)));
            return pending().await;
        }

        let takeover = stored.takeover.filter(|takeover| {
            takeover.round.term == self.term && stored.rounds.last() >= Some(&takeover.round)
        });
        self.update(|state| {
            if !state.is_current {
                let promises = stored.promises.filter(|promises| promises.term == self.term);
                state.grants = Grants::new(self.parts.rt.now(), promises);
            }
            state.is_current = true;
            // The recorded age holds only if no promise follows it.
            state.is_taking_over |= takeover.is_some();
            state.recorded_age = takeover.map(|takeover| takeover.age_max);
        });

        // The term comes last, so that live data on a disk means that it was the primary in the disk's term.
        take_role(self, group, stored).await?;
        Ok(self.parts.storage.enter_term(group, self.term).await?)
    }

    /// Applies the changes to members that need no new term.
    pub(super) async fn follow_members(&self) {
        self.until(|state| state.is_ready).await;
        loop {
            let pair = self.pair();
            let outcome = self.apply_members(&pair).await;
            self.note(Activity::Members, &outcome);
            if outcome.is_ok() {
                self.until(|state| state.pair.members != pair.members).await;
            } else {
                self.pause(&pair, PATIENCE).await;
            }
        }
    }

    async fn apply_members(&self, pair: &Pair) -> Result<(), Failure> {
        // This also records the limits on size.
        let group = group_of(pair);
        self.parts.storage.enter_term(&group, self.term).await?;

        // A copy on a lost node may return, and then needs the last common round.
        let has_copy = pair.members.iter().any(|member| !member.peer_volume.is_empty());
        if self.role == Role::Primary && !has_copy {
            self.parts.storage.prune(&group, &[]).await?;
        }
        Ok(())
    }

    /// `STANDBY-4`: turns the writes that a demotion has set aside into volumes. The role may have changed again since.
    pub(super) async fn keep_unsent(&self) {
        self.until(|state| state.is_ready).await;
        let mut failures = 0;
        loop {
            let pair = self.pair();
            let outcome = self.copy_unsent(&group_of(&pair)).await;
            self.note(Activity::Unsent, &outcome);
            if outcome.is_ok() {
                return self.update(|state| state.has_kept_unsent = true);
            }
            self.pause(&pair, backoff(RENEW_INTERVAL, failures, COPY_RETRY_MAX)).await;
            failures += 1;
        }
    }

    async fn copy_unsent(&self, group: &[Volume]) -> Result<(), Failure> {
        if self.parts.storage.stored(group).await?.has_unsent {
            self.parts.storage.copy_unsent(group).await?;
        }
        Ok(())
    }

    pub(super) fn report(&self) -> PairReport {
        let now = self.parts.rt.now();
        let state = self.state();
        let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let age = match state.sealed_at {
            Some(stopped_at) => state.final_age(stopped_at),
            None => state.asked_at.map(|asked_at| now.saturating_sub(asked_at)),
        };
        let shown = state.problems.values().find(|(_, shown_from)| now >= *shown_from);

        let mut report = PairReport::default();
        (report.term, report.role) = state.ahead.unwrap_or((self.term, self.role));
        report.progress = state.progress();
        report.round = state.round.map(|round| plan::Round::new(round.term, round.number));
        report.age_ms = age.map(millis);
        report.promise_age_ms = state.promised_at.map(|at| millis(now.saturating_sub(at)));
        report.has_sent_all = state.has_sent_all;
        report.has_unsent = !state.has_kept_unsent;
        report.problem = shown.map(|(problem, _)| problem.clone());
        report
    }
}

type TakeRole = for<'a> fn(&'a End, &'a [Volume], Stored) -> BoxFuture<'a, Result<(), Failure>>;

impl State {
    fn progress(&self) -> Progress {
        match self.switched {
            _ if self.sealed_at.is_some() => Progress::Sealed,
            _ if !self.is_ready => Progress::Preparing,
            Some(attempt) if self.pair.phase == Phase::Switch(attempt) => {
                Progress::Switched(attempt)
            }
            _ => Progress::Ready,
        }
    }
}

fn problem_of(failure: &Failure) -> Option<Problem> {
    let kind = match failure {
        Failure::Unreachable(_) => ProblemKind::Unreachable,
        Failure::Refused(_) | Failure::PeerStorage(_) => ProblemKind::Refused,
        Failure::Storage(error) => match error.kind {
            ErrorKind::Full => ProblemKind::NoSpace,
            ErrorKind::Damaged | ErrorKind::NoRound => ProblemKind::Damaged,
            _ => ProblemKind::Other,
        },
    };
    // A primary has no data until its first instance starts.
    let is_normal = failure.storage_kind() == Some(ErrorKind::NoData);
    (!is_normal).then(|| Problem::new(kind, failure.to_string()))
}
