//! The standby of a pair fetches rounds, promises not to take over, and seals its copy for a takeover.
//!
//! # Invariants
//! - `STANDBY-2` It promises nothing once it has seen a takeover, and seals only when every lease and promise has ended.
//! - `STANDBY-3` A round counts only once all volumes have it durably. Its reported age is never too low.
//! - `STANDBY-4` A former primary keeps the writes that it never sent.

use std::{slice, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{Either, join, join_all, select},
};
use palisade_backoff::backoff;
use palisade_node_config::failover::{Pair, Phase, Problem, ProblemKind, ROUND_INTERVAL};
use palisade_state::planted;

use super::{
    end::{Activity, Comparison, End, RETRY_FIRST, State, group_of, last_common, volume_of},
    lag,
    storage::{self, ErrorKind, Round, Stored, Takeover, Volume},
    wire::{Failure, Question, Reply, Wanted},
};
use crate::port::timeout;

/// After this many damaged rounds, it asks for a full one.
const DAMAGED_MAX: u32 = 2;
/// The longest pause after a failure of either storage. Each try may send a whole volume.
const STORAGE_RETRY_MAX: Duration = Duration::from_secs(30);
/// The first comparison, and one that could not finish, wait for this part of the interval.
const COMPARE_SOON_DIVISOR: u32 = 24;
/// How long a promise waits for the disk. The primary asks again, and can get a lease meanwhile.
const RECORD_LIMIT: Duration = Duration::from_millis(1500);

pub(super) async fn run(end: Arc<End>) {
    let follow = async {
        end.prepare(|end, group, stored| step_down(end, group, stored).boxed()).await;
        join(fetch_rounds(&end).boxed(), compare_regularly(&end).boxed()).await;
    };
    let follow_until_sealed = async {
        // Only the wait ends. That drops a round that is under way.
        let stopped_at = match select(wait_out_primary(&end).boxed(), follow.boxed()).await {
            Either::Left((stopped_at, _)) => stopped_at,
            Either::Right(((), wait)) => wait.await,
        };
        end.set_problem(Activity::Rounds, None);
        end.update(|state| state.sealed_at = Some(stopped_at));
        tracing::info!(pair = end.id, term = end.term, "the standby is sealed for a takeover");
    };
    join_all([
        follow_until_sealed.boxed(),
        end.follow_members().boxed(),
        end.keep_unsent().boxed(),
        remember_takeover(&end).boxed(),
        lag::keep_bound(&end).boxed(),
    ])
    .await;
}

/// Waits for a takeover, and returns when the primary must have stopped.
async fn await_takeover(end: &End) -> Duration {
    end.until(|state| state.is_taking_over && state.is_current).await;
    end.state().primary_stops_at(end.parts.rt.now())
}

/// `STANDBY-2`. A restarted agent waits again, because it does not know when it last promised.
async fn wait_out_primary(end: &End) -> Duration {
    let stops_at = await_takeover(end).await;
    if !planted::named("sealed-without-wait") {
        end.parts.rt.sleep(stops_at.saturating_sub(end.parts.rt.now())).await;
    }
    stops_at
}

/// `STANDBY-3`: lets a restarted agent report the final age, also if the leases had no limit.
async fn remember_takeover(end: &End) {
    let stops_at = await_takeover(end).await;
    let last = {
        let state = end.state();
        state.round.zip(state.asked_at)
    };
    if let Some((round, asked_at)) = last {
        let age_max = stops_at.saturating_sub(asked_at);
        record_takeover(end, Some(Takeover { round, age_max })).await;
    }

    end.until(|state| state.comparison == Comparison::Differs).await;
    record_takeover(end, None).await;
}

async fn record_takeover(end: &End, takeover: Option<Takeover>) {
    let group = group_of(&end.pair());
    if let Err(error) = end.parts.storage.record_takeover(&group, takeover).await {
        tracing::warn!(pair = end.id, %error, "cannot record the standby's lag for a restart");
    }
}

pub(super) async fn answer(end: &End, question: &Question) -> Result<Reply, Failure> {
    if !matches!(question, Question::Promise) {
        return Err(Failure::refused("it is the standby"));
    }

    // One lock covers the check and the record, so a takeover misses no promise.
    let mut refusal = None;
    end.update(|state| {
        if !state.is_current {
            refusal = Some("its disk is not known to be in this term");
        } else if state.is_taking_over && !planted::named("promise-during-takeover") {
            refusal = Some("it is taking over");
        } else {
            state.grants.last_at = end.parts.rt.now();
            state.grants.inherited = None;
        }
    });
    if let Some(reason) = refusal {
        return Err(Failure::refused(reason));
    }

    let recorded = end.until(State::disk_covers_promises);
    match timeout(end.parts.rt.as_ref(), RECORD_LIMIT, recorded).await {
        Some(()) => Ok(Reply::Promised),
        None => Err(Failure::refused("its disk has not recorded its lag")),
    }
}

/// `STANDBY-4`: gives up live data, but only once the new primary has answered with its own.
async fn step_down(end: &End, group: &[Volume], stored: Stored) -> Result<(), Failure> {
    if stored.live_count == 0 {
        end.update(|state| state.round = stored.rounds.last().copied());
        return Ok(());
    }

    let Reply::Rounds(theirs) = end.ask(Question::ListRounds)?.reply().await? else {
        return Err(Failure::unexpected());
    };
    let mut common = last_common(&stored.rounds, &theirs);
    if planted::named("unsent-writes-dropped") {
        let new = Round::new(stored.term, u64::from(u32::MAX), 0);
        common = Some(end.parts.storage.take_round(group, new).await?);
    }

    end.parts.storage.demote(group, common).await?;
    end.update(|state| state.round = common);
    Ok(())
}

async fn fetch_rounds(end: &End) {
    let mut failures = 0;
    let mut damaged = 0;
    loop {
        let pair = end.pair();
        let asked_at = end.parts.rt.now();
        let is_full = damaged >= DAMAGED_MAX || end.state().comparison == Comparison::Differs;
        let outcome = fetch_round(end, &pair, asked_at, is_full).boxed().await;
        end.note(Activity::Rounds, &outcome);

        let pause = match outcome {
            Ok(()) => {
                (failures, damaged) = (0, 0);
                (asked_at + ROUND_INTERVAL).saturating_sub(end.parts.rt.now())
            }
            Err(failure) => {
                if matches!(failure.storage_kind(), Some(ErrorKind::Damaged | ErrorKind::NoRound)) {
                    damaged += 1;
                }
                failures += 1;
                retry_pause(&failure, pair.phase, failures - 1)
            }
        };
        end.pause(&pair, pause).await;
    }
}

fn retry_pause(failure: &Failure, phase: Phase, doublings: u32) -> Duration {
    match failure.storage_kind() {
        // The app is down during a switch.
        None if matches!(phase, Phase::Switch(_)) => RETRY_FIRST,
        None | Some(ErrorKind::NoData) => backoff(RETRY_FIRST, doublings, ROUND_INTERVAL),
        Some(_) => backoff(RETRY_FIRST, doublings, STORAGE_RETRY_MAX),
    }
}

async fn fetch_round(
    end: &End,
    pair: &Pair,
    asked_at: Duration,
    is_full: bool,
) -> Result<(), Failure> {
    let storage = &end.parts.storage;
    let group = group_of(pair);
    let held = storage.stored(&group).await?.rounds;
    let last = held.last().copied();
    let switch = match pair.phase {
        Phase::Switch(attempt) => Some(attempt),
        _ => None,
    };

    let question = Question::TakeRound(Wanted { held: held.clone(), is_full, switch });
    let Reply::Taken { round, base } = end.ask(question)?.reply().await? else {
        return Err(Failure::unexpected());
    };
    if Some(round) < last {
        let message = "the primary's disk has gone back in time, so the standby keeps its copy";
        return Err(storage::Error::new(ErrorKind::WentBack, message).into());
    }

    if Some(round) != last {
        // This frees what failed tries have left. But a group that has gained a volume has no round, and its other
        // volumes keep theirs until the new one is whole.
        if !held.is_empty() {
            storage.prune(&group, &held).await?;
        }
        receive(end, pair, round, base).await?;
        storage.commit(&group, round).await?;
    }

    if is_full {
        end.set_problem(Activity::Comparison, None);
    }
    let mut kept = vec![round];
    end.update(|state| {
        state.round = Some(round);
        state.grants.inherited = None;
        match state.comparison {
            Comparison::Idle => {}
            Comparison::Due => state.comparison = Comparison::Reading(round),
            Comparison::Reading(compared) => kept.push(compared),
            Comparison::Differs if is_full => state.comparison = Comparison::Idle,
            Comparison::Differs => return,
        }
        state.asked_at = Some(asked_at);
        state.switched = switch;
    });

    if held.is_empty() || held.iter().any(|old| !kept.contains(old)) {
        storage.prune(&group, &kept).await?;
    }
    Ok(())
}

async fn receive(end: &End, pair: &Pair, round: Round, base: Option<Round>) -> Result<(), Failure> {
    for member in &pair.members {
        let volume = volume_of(member);
        let response =
            end.ask(Question::Read { volume: member.peer_volume.clone(), round, base })?;
        let mut cause = None;
        let chunks = response.into_chunks(&mut cause);
        let received = end.parts.storage.receive(&volume, round, base, chunks).await;
        if let Some(failure) = cause {
            return Err(failure);
        }
        received?;

        if planted::named("partial-round-counted") {
            end.parts.storage.commit(slice::from_ref(&volume), round).await?;
        }
    }
    Ok(())
}

/// An incremental round builds on all earlier ones, so damage would otherwise stay until a promotion.
async fn compare_regularly(end: &End) {
    let interval = end.parts.compare_interval;
    let mut pause = interval / COMPARE_SOON_DIVISOR;
    loop {
        end.parts.rt.sleep(pause).await;
        end.update(|state| state.comparison = Comparison::Due);
        end.until(|state| state.comparison != Comparison::Due).await;
        let comparison = end.state().comparison;
        let Comparison::Reading(round) = comparison else { continue };

        pause = interval;
        match is_equal(end, round).await {
            Ok(true) => end.update(|state| state.comparison = Comparison::Idle),
            Ok(false) => replace_copy(end).await,
            Err(error) => {
                tracing::warn!(pair = end.id, %error, "cannot compare the standby with its primary");
                end.update(|state| state.comparison = Comparison::Idle);
                pause = interval / COMPARE_SOON_DIVISOR;
            }
        }
    }
}

async fn is_equal(end: &End, round: Round) -> Result<bool, Failure> {
    for member in end.pair().members {
        // The primary goes first, so that a copy is never replaced by one that cannot be read.
        let question = Question::Digest { volume: member.peer_volume.clone(), round };
        let Reply::Digest(theirs) = end.ask(question)?.reply().await? else {
            return Err(Failure::unexpected());
        };
        match end.parts.storage.digest(&volume_of(&member), round).await {
            Ok(own) if own == theirs => {}
            Ok(_) => return Ok(false),
            Err(error) => {
                tracing::warn!(volume = member.volume, %error, "cannot read the standby's copy");
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Waits for a full round. Until then the copy has no age, so only a user can promote it.
async fn replace_copy(end: &End) {
    let message = "the standby's copy differs from the primary's, and is being sent again in full";
    end.set_problem(Activity::Comparison, Some(Problem::new(ProblemKind::Damaged, message)));
    end.update(|state| {
        state.comparison = Comparison::Differs;
        state.asked_at = None;
        state.recorded_age = None;
        state.switched = None;
    });
    end.until(|state| state.comparison == Comparison::Idle).await;
}
