//! The primary of a pair makes its volumes live, asks for promises, and serves rounds.
//!
//! # Invariants
//! - `STANDBY-7` It serves no round of a term before its watchdogs follow that term's leases. So a standby that has such a
//!   round knows when the primary has stopped.

use std::{slice, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, join_all},
};
use palisade_node_config::failover::{GRACE, RENEW_INTERVAL};
use palisade_state::planted;

use super::{
    end::{Activity, End, group_of, last_common, volume_of},
    storage::{Round, Stored, Volume},
    wire::{Failure, Question, Reply, Responder, Wanted},
};

/// Leaves time for three more tries within a lease.
const PROMISE_LIMIT: Duration = Duration::from_secs(4);
/// How long a watchdog may take to kill.
const KILL_TIME: Duration = Duration::from_secs(1);

pub(super) async fn run(end: Arc<End>) {
    let start = async {
        end.prepare(|end, group, stored| make_live(end, group, stored).boxed()).await;
        end.parts.engine.pair_is_live(&end.id, end.term).await;
    };
    // Promises do not wait for the disk, because instances may be running already.
    let work: [BoxFuture<'_, ()>; 4] = [
        start.boxed(),
        collect_promises(&end).boxed(),
        end.follow_members().boxed(),
        end.keep_unsent().boxed(),
    ];
    join_all(work).await;
}

/// `STANDBY-3`: promotes the last round that all volumes have.
async fn make_live(end: &End, group: &[Volume], stored: Stored) -> Result<(), Failure> {
    let storage = &end.parts.storage;
    if planted::named("partial-round-counted") {
        for volume in group.chunks(1) {
            if let Some(round) = storage.stored(volume).await?.rounds.pop() {
                storage.promote(volume, round).await?;
            }
        }
    }

    if stored.live_count == group.len() {
        return Ok(());
    }
    if let Some(round) = stored.rounds.last() {
        return Ok(storage.promote(group, *round).await?);
    }

    // A volume without rounds is new. It may have joined the pair before this node learned of its promotion.
    let mut copies = Vec::new();
    for volume in group {
        let own = storage.stored(slice::from_ref(volume)).await?;
        if own.live_count == 0 && !own.rounds.is_empty() {
            copies.push(volume.clone());
        }
    }
    if !copies.is_empty()
        && let Some(round) = storage.stored(&copies).await?.rounds.pop()
    {
        storage.promote(&copies, round).await?;
    }
    Ok(())
}

/// Uses a lease or a promise, unless the primary yields.
pub(super) async fn renew_lease(end: &End, asked_at: Duration) {
    if end.state().yields_since.is_none() {
        end.parts.engine.renew_lease(&end.id, end.term, asked_at).await;
    }
}

/// A primary that yields has no lease, so its watchdogs kill the writers that a failed engine cannot stop.
pub(super) async fn set_yielding(end: &End, yields: bool) {
    let before = end.state().yields_since;
    let since = yields.then(|| before.unwrap_or(end.parts.rt.now()));
    if since != before {
        end.update(|state| (state.yields_since, state.has_sent_all) = (since, false));
    }
    if let Some(since) = since {
        end.parts.engine.give_up_lease(&end.id, end.term, since).await;
    }
}

async fn collect_promises(end: &End) {
    end.until(|state| state.pair.peer.is_some()).await;
    loop {
        let pair = end.pair();
        let asked_at = end.parts.rt.now();
        let outcome = ask_for_promise(end).await;
        if outcome.is_ok() && !planted::named("promise-ignored") {
            renew_lease(end, asked_at).await;
            end.update(|state| state.promised_at = Some(asked_at));
        }

        end.note(Activity::Promises, &outcome);
        end.pause(&pair, (asked_at + RENEW_INTERVAL).saturating_sub(end.parts.rt.now())).await;
    }
}

async fn ask_for_promise(end: &End) -> Result<(), Failure> {
    match end.ask(Question::Promise)?.reply_within(PROMISE_LIMIT).await? {
        Reply::Promised => Ok(()),
        _ => Err(Failure::unexpected()),
    }
}

pub(super) async fn answer(
    end: &End,
    question: Question,
    mut responder: Responder,
) -> Result<Reply, Failure> {
    if !end.state().is_ready {
        return Err(Failure::refused("its volumes are not live yet"));
    }
    let storage = &end.parts.storage;
    let group = group_of(&end.pair());

    match question {
        Question::Promise => Err(Failure::refused("it is the primary")),
        Question::ListRounds => Ok(Reply::Rounds(storage.stored(&group).await?.rounds)),
        Question::TakeRound(wanted) => take_round(end, &group, wanted).await,
        Question::Digest { volume, round } => {
            let volume = member(end, &volume)?;
            Ok(Reply::Digest(storage.digest(&volume, round).await?))
        }
        Question::Read { volume, round, base } => {
            let volume = member(end, &volume)?;
            let mut chunks = storage.send(&volume, round, base);
            while let Some(chunk) = chunks.next().await {
                responder.send_data(&chunk?).await;
            }
            Ok(Reply::Sent)
        }
    }
}

/// `STANDBY-6`
fn member(end: &End, id: &str) -> Result<Volume, Failure> {
    let pair = end.pair();
    let found = pair.members.iter().find(|member| member.volume == id);
    found.map(volume_of).ok_or_else(|| Failure::refused("the pair has no such volume"))
}

async fn take_round(end: &End, group: &[Volume], wanted: Wanted) -> Result<Reply, Failure> {
    let _taking = end.taking.lock().await;
    let writers = end.parts.engine.writers(&end.id, end.term).await;
    if !writers.are_fenced {
        return Err(Failure::refused("its instances do not run under a lease yet"));
    }
    if wanted.switch.is_some() && writers.stopped_for != wanted.switch {
        return Err(Failure::refused("its instances have not stopped for the switch"));
    }

    // The last round stays too: if nothing has changed, it is the answer.
    let storage = &end.parts.storage;
    let rounds = storage.stored(group).await?.rounds;
    let mut kept = if wanted.is_full { Vec::new() } else { rounds.clone() };
    kept.retain(|round| wanted.held.contains(round) || rounds.last() == Some(round));
    if kept != rounds {
        storage.prune(group, &kept).await?;
    }

    let highest = rounds.iter().chain(&wanted.held).map(|round| round.number).max();
    let new = Round::new(end.term, highest.unwrap_or(0).saturating_add(1), end.parts.rt.random());
    let began = end.parts.rt.now();
    let round = storage.take_round(group, new).await?;
    // `PAIR-7`, `STANDBY-9`: the volumes still equal a round that the standby has.
    end.update(|state| {
        let are_killed = state.yields_since.is_some_and(|since| began >= since + GRACE + KILL_TIME);
        state.has_sent_all = (are_killed || writers.are_closed) && wanted.held.contains(&round);
    });
    Ok(Reply::Taken { round, base: last_common(&kept, &wanted.held) })
}
