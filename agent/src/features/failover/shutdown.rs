//! What the agent does before it exits, if its machine is shutting down or it is stopped for good.
//!
//! # Invariants
//! - `STANDBY-9` A primary says that its standby has all writes only if that holds a round which was taken after the
//!   instances had stopped for good.

use std::{collections::BTreeSet, io, time::Duration};

use futures::{FutureExt, StreamExt, future::join_all, stream::FuturesUnordered};
use palisade_node_config::failover::{Answer, Report, Role, Shutdown};
use palisade_state::planted;

use super::{Failover, end::End};
use crate::port::timeout;

const POLL: Duration = Duration::from_millis(250);
/// When the next replica is asked too. The earlier call continues, because the cluster may only be slow.
const REPLICA_LIMIT: Duration = Duration::from_secs(3);
/// After so long without a response, the cluster is taken to have no quorum.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);
/// This and the next two limits must fit into `TimeoutStopSec` of the agent's unit.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(60);
const STOP_LIMIT: Duration = Duration::from_secs(90);
const LAST_ROUND_LIMIT: Duration = Duration::from_secs(30);

impl Failover {
    /// Hands the node's work to other nodes, and returns when the machine may go down. The engine and the session must
    /// keep running meanwhile. `agent` is the incarnation of that session.
    pub async fn shut_down(&self, agent: &str) {
        tracing::info!("handing over to other nodes before the agent stops");
        let mut shutdown = Shutdown::default();
        agent.clone_into(&mut shutdown.agent);
        self.await_cluster(&shutdown, HAND_OVER_LIMIT).await;

        self.parts.engine.close_pairs().await;
        shutdown.delivered = self.send_last_rounds().await;
        if !shutdown.delivered.is_empty() {
            self.await_cluster(&shutdown, SILENCE_LIMIT).await;
        }
    }

    /// Whether volumes here are written only under leases that this agent renews.
    pub(crate) fn is_primary_with_standby(&self) -> bool {
        self.ends().iter().any(|end| end.role == Role::Primary && end.pair().peer.is_some())
    }

    /// Repeats a report until the control plane has nothing left to wait for.
    async fn await_cluster(&self, shutdown: &Shutdown, limit: Duration) {
        let rt = self.parts.rt.as_ref();
        let deadline = rt.now() + limit;
        let mut position = 0;
        let mut awaited = String::new();
        while rt.now() < deadline {
            let asking = self.ask_replicas(shutdown, &mut position).boxed();
            let Some(answer) = timeout(rt, SILENCE_LIMIT, asking).await else {
                tracing::warn!("no replica responds, so the shutdown continues without them");
                return;
            };
            let Some(reason) = answer.awaited else { return };
            if reason != awaited {
                tracing::info!(reason, "delaying the shutdown");
                awaited = reason;
            }
            rt.sleep(POLL).await;
        }
        tracing::warn!(reason = awaited, "the hand-over did not finish in time");
    }

    /// Tries the replicas in turn, from `position`, until one responds.
    async fn ask_replicas(&self, shutdown: &Shutdown, position: &mut usize) -> Answer {
        let (rt, transport) = (self.parts.rt.as_ref(), &self.parts.transport);
        let report = Report { shutdown: Some(shutdown.clone()), ..Default::default() };
        let mut calls = FuturesUnordered::new();
        loop {
            let (asked, report) = (*position, report.clone());
            let call = async move {
                let replica = transport.replicas().await?.into_iter().cycle().nth(asked);
                let answer = transport.report(replica.ok_or(io::ErrorKind::NotFound)?, report);
                io::Result::Ok((asked, answer.await?))
            };
            calls.push(call.boxed());

            match timeout(rt, REPLICA_LIMIT, calls.next()).await.flatten() {
                Some(Ok((asked, answer))) => {
                    *position = asked;
                    return answer;
                }
                failure => tracing::debug!(?failure, "a replica has not taken the shutdown"),
            }
            *position += 1;
            rt.sleep(POLL).await;
        }
    }

    /// Returns the pairs whose standbys have all writes.
    async fn send_last_rounds(&self) -> BTreeSet<String> {
        let mut primaries = self.ends();
        primaries.retain(|end| end.role == Role::Primary);
        let mut sending = Vec::new();
        for end in &primaries {
            sending.push(end.until_retired(send_last_round(end).boxed()));
        }
        join_all(sending).await;

        primaries.retain(|end| end.state().has_sent_all);
        primaries.iter().map(|end| end.id.clone()).collect()
    }
}

/// `STANDBY-9`. The standby asks for rounds as always, and its next question shows which one it has.
async fn send_last_round(end: &End) {
    let rt = end.parts.rt.as_ref();
    let stopped = async {
        while !end.parts.engine.writers(&end.id, end.term).await.are_closed {
            rt.sleep(POLL).await;
        }
    };
    if timeout(rt, STOP_LIMIT, stopped.boxed()).await.is_none() {
        tracing::warn!(pair = end.id, "the volumes' instances did not stop in time");
        return;
    }
    if end.pair().peer.is_none() || planted::named("shutdown-without-last-round") {
        return;
    }

    let delivered = end.until(|state| state.has_sent_all);
    match timeout(rt, LAST_ROUND_LIMIT, delivered).await {
        Some(()) => tracing::info!(pair = end.id, "the standby has all writes"),
        None => tracing::warn!(pair = end.id, "the standby did not fetch the last writes in time"),
    }
}
