//! One agent session: a task that owns the stream and everything that is sent on it.
//!
//! # Invariants
//! - `GATE-1` A node whose key is no longer accepted loses its session as soon as this replica applies that change.
//! - `GATE-2` A heartbeat costs no log entry, and neither does a report with nothing new.
//! - `GATE-3` An agent that sends too much, or does not read, delays only itself.
//! - `GATE-5` A connected agent is notified when the set of replicas changes, because its current replica may be the
//!   last one that it knows.
//! - `GATE-13` An agent whose release is too old gets no session. It is neither revoked nor quarantined, so it keeps its
//!   identity and its instances.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture};
use palisade_backoff::doubled;
use palisade_contract::{
    Code, NodeId, Result,
    node::{HostFacts, NodeSession},
    node_spec::{self, Head, NodeSpecRecord},
    pki::Leaf,
};
use palisade_proto::agent::{Down, Goodbye, Hello, Up, Welcome, down::Msg, up::Msg as UpMsg};
use palisade_state::{
    Fence, Tx, View,
    port::{jittered, timeout},
};
use palisade_values::release::{Peer, is_too_old};
use tonic::Status;

use self::reports::Reports;
use super::{
    Core, Inbound,
    commands::Handover,
    contact::Contacts,
    convert,
    deltas::Deltas,
    refusals::Refusals,
    secrets::{self, Wanted},
    sessions::{Ending, SessionHandle, lock},
    stalls::Stalls,
};
use crate::problem::chain;

mod reports;

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the newest status is reprocessed, even without a new message or change.
const RECHECK: Duration = Duration::from_secs(30);
/// With many sessions, the interval grows by this much for each, so that a replica rechecks at most ten a second.
const RECHECK_EACH: Duration = Duration::from_millis(100);
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a redirected agent may take to appear on another replica.
const DRAIN_WAIT: Duration = Duration::from_secs(2);
const BACKOFF_FIRST: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long an agent whose release is too old waits before it tries again.
const TOO_OLD_WAIT_MS: u64 = 15_000;
const CLOSE_TRIES: u32 = 12;
/// The message that an agent gets under `GATE-8`.
pub(super) const CUT_OFF: &str = "this replica is cut off from the quorum";

/// How a session ended.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// The stream ended.
    Gone,
    /// The agent was silent for too long.
    Silent,
    /// The node has another session.
    Replaced,
    /// The node or its key is no longer accepted.
    Revoked,
    /// The agent runs from a copy of another agent's data.
    Quarantined,
    /// The agent's release is too old. It has the refusal.
    TooOld(Box<str>),
    /// This replica is stopping or drained.
    Draining,
    /// This replica is cut off from the quorum.
    CutOff,
    /// It could not be opened.
    NotOpened,
    /// The agent broke the protocol.
    Malformed,
}

pub(super) struct Session {
    pub(super) core: Arc<Core>,
    pub(super) handle: Arc<SessionHandle>,
    pub(super) node: NodeId,
    /// The key of the certificate that opened it.
    pub(super) key: String,
    /// The details of that certificate. `None` if the session did not arrive over TLS.
    pub(super) leaf: Option<Leaf>,
    pub(super) inbound: Exclusive,
    /// The servers and CAs last sent to the agent. `None` before its welcome.
    pub(super) told: Option<(Vec<String>, Vec<Vec<u8>>)>,
    /// The fence of its commands. A later session has a higher one.
    pub(super) fence: Fence,
}

/// Wraps the inbound stream so that the session can be shared by reference.
pub(super) struct Exclusive(Mutex<Inbound>);

impl Exclusive {
    pub(super) fn new(inbound: Inbound) -> Self {
        Self(Mutex::new(inbound))
    }

    async fn next(&mut self) -> Option<Result<Up, Status>> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).next().await
    }
}

/// The spec that the agent has.
struct Has {
    generation: u64,
    fence: Fence,
    hash: Vec<u8>,
}

impl Has {
    fn lacks(&self, record: &Head) -> bool {
        let newer = record.generation > self.generation || record.fence > self.fence;
        let other = record.generation == self.generation
            && hex::encode(&self.hash) != record.hash
            && record.generation > 0;
        newer || other
    }
}

/// The state of an open session.
struct Opened {
    has: Has,
    deltas: Deltas,
    reports: Reports,
}

impl Session {
    /// Opening and closing are boxed, so that an open session does not hold their memory.
    pub(super) async fn run(mut self) {
        let _alive = self.core.sessions.alive(&self.handle.id);
        let mut stalls = Stalls::default();
        let end = match Box::pin(self.open()).await {
            Ok(opened) => self.serve(opened, &mut stalls).await,
            Err(end) => end,
        };
        let agent_left = matches!(end, End::Gone | End::Silent)
            && self.core.sends_away().is_none()
            && !stalls.is_recent(self.core.context.rt.now());
        tracing::info!(node = %self.node, session = %self.handle.id, ?end, "agent session ended");
        self.core.sessions.remove(&self.handle);
        Box::pin(self.say_goodbye(&end)).await;
        self.handle.finish();
        if matches!(end, End::Draining | End::CutOff) {
            self.core.context.rt.sleep(DRAIN_WAIT).await;
        }
        Box::pin(self.close(agent_left)).await;
    }

    async fn say_goodbye(&self, end: &End) {
        let (reason, reconnect_after_ms) = match end {
            End::Gone => return,
            End::Silent => ("no heartbeat arrived in time", 0),
            End::Replaced => ("the node has opened another session", 5_000),
            End::Revoked => ("the node or its certificate is no longer accepted", 0),
            End::Quarantined => ("another agent with this node's identity connected first", 15_000),
            End::TooOld(refusal) => (&**refusal, TOO_OLD_WAIT_MS),
            End::Draining => ("this replica is stopping", 0),
            End::CutOff => (CUT_OFF, 0),
            End::NotOpened => ("this replica cannot open a session now", 1_000),
            End::Malformed => ("the first message of a session must be a hello", 30_000),
        };
        let goodbye = Goodbye {
            reason: reason.to_owned(),
            reconnect_after_ms,
            revoked: *end == End::Revoked,
            quarantined: *end == End::Quarantined,
        };
        let down = Down { msg: Some(Msg::Goodbye(goodbye)) };
        timeout(&*self.core.context.rt, GOODBYE_TIMEOUT, self.handle.down().send(down)).await;
    }

    /// Reads the hello, records the session in the state, and welcomes the agent.
    async fn open(&mut self) -> Result<Box<Opened>, End> {
        let rt = self.core.context.rt.clone();
        let first = timeout(&*rt, HELLO_TIMEOUT, self.inbound.next()).await;
        let mut hello = match first {
            None => return Err(End::Silent),
            Some(Some(Ok(Up { msg: Some(UpMsg::Hello(hello)) }))) => hello,
            Some(Some(Ok(_))) => return Err(End::Malformed),
            Some(None | Some(Err(_))) => return Err(End::Gone),
        };
        if is_too_old(&hello.agent_version) {
            return Err(Box::pin(self.refuse_too_old(&hello.agent_version)).await);
        }

        let facts = convert::facts_from_wire(hello.inventory.take().unwrap_or_default());
        let contacts = Contacts::new(&facts, rt.now(), hello.hash.clone());
        let opened = self.write_opened(&hello, &facts).await.map_err(|error| {
            let error = chain(&error);
            tracing::warn!(node = %self.node, %error, "failed to open an agent session");
            End::NotOpened
        })?;
        self.fence = opened.ok_or_else(|| {
            let (host, address) = (&facts.hostname, &facts.address);
            tracing::warn!(node = %self.node, host, address, "refused the session of a cloned agent");
            End::Quarantined
        })?;
        self.core.sessions.insert(self.handle.clone());
        if let Some(why) = self.core.sends_away() {
            // The redirect of all sessions may have happened before this one was registered.
            self.handle.end(why);
        }
        self.welcome();
        tracing::info!(node = %self.node, session = %self.handle.id, "agent session opened");
        let has = Has {
            generation: hello.generation,
            fence: convert::fence_from_wire(hello.fence.as_ref()),
            hash: std::mem::take(&mut hello.hash),
        };
        let refusals = Refusals::new(self.fence.epoch, has.fence);
        let mut reports = Reports::new(Handover::new(self.fence), contacts, refusals);
        if let Some(status) = hello.status {
            reports.take_status(convert::status_from_wire(status));
        }
        Ok(Box::new(Opened { has, deltas: Deltas::default(), reports }))
    }

    /// `GATE-13`
    async fn refuse_too_old(&self, version: &str) -> End {
        match self.note_too_old(version).await {
            Ok(name) => End::TooOld(Peer::Agent(&name).refusal(Some(version)).into()),
            Err(error) => {
                tracing::warn!(node = %self.node, error = %chain(&error), "failed to record a refused agent");
                End::NotOpened
            }
        }
    }

    /// Records the agent's version, and returns its node's name. A repeated attempt costs no log entry.
    async fn note_too_old(&self, version: &str) -> Result<String> {
        let context = &self.core.context;
        let nodes = context.ports.nodes.get()?.clone();
        let view = context.store.view();
        let name = nodes.authenticate(&view, &self.node, &self.key)?.name;

        let mut trial = Tx::new(view);
        nodes.note_too_old(&mut trial, &self.node, version)?;
        if !trial.is_empty() {
            context.commit(|tx| nodes.note_too_old(tx, &self.node, version)).await?;
        }
        Ok(name)
    }

    /// Welcomes the agent, and sends a new welcome whenever the replicas change.
    fn welcome(&mut self) {
        // Every session checks every few heartbeats, so they share a cached list.
        let max_age =
            if self.told.is_some() { self.core.options.heartbeat } else { Duration::ZERO };
        let servers = self.core.sessions.servers(max_age, || self.core.servers());
        let ca_der = self.core.ca_der();
        if self.told.as_ref() == Some(&(servers.clone(), ca_der.clone())) {
            return;
        }
        let welcome = Welcome {
            node_id: self.node.to_string(),
            session_id: self.handle.id.to_string(),
            heartbeat_interval_ms: self.core.heartbeat_ms(),
            servers: servers.clone(),
            ca_der: ca_der.clone(),
        };
        if self.handle.try_send(Msg::Welcome(welcome)) {
            self.told = Some((servers, ca_der));
        }
    }

    /// Records the session and returns its fence, or nothing if the agent is quarantined.
    async fn write_opened(&self, hello: &Hello, facts: &HostFacts) -> Result<Option<Fence>> {
        let core = &self.core;
        let nodes = core.context.ports.nodes.get()?.clone();
        let session = NodeSession {
            id: self.handle.id.clone(),
            replica: core.context.store.replica().0,
            agent_incarnation: hello.agent_incarnation.clone(),
        };
        let mut is_quarantined = false;
        let committed = core
            .context
            .commit(|tx| {
                is_quarantined =
                    nodes.check_quarantine(tx, &self.node, &hello.agent_incarnation)?;
                if is_quarantined {
                    return Ok(());
                }
                if let (Some(certificates), Some(leaf)) =
                    (core.context.ports.certificates.filled(), &self.leaf)
                {
                    certificates.node_seen(tx, &self.node, leaf)?;
                }
                nodes.session_opened(tx, &self.node, &session, facts, &hello.agent_version)
            })
            .await?;
        if is_quarantined {
            return Ok(None);
        }
        let view = core.context.store.at_revision(committed.revision).await?;
        let epoch = view.formation().map_or(0, |formation| formation.epoch);
        // Within one epoch, the revision alone orders sessions.
        Ok(Some(Fence { epoch, term: 0, index: committed.revision }))
    }

    async fn serve(&mut self, mut opened: Box<Opened>, stalls: &mut Stalls) -> End {
        let Opened { has, deltas, reports } = &mut *opened;
        let rt = self.core.context.rt.clone();
        let silence_max = self.core.options.heartbeat.saturating_mul(3);
        let mut spec: Option<Box<NodeSpecRecord>> = None;
        let (mut heard, mut checked, mut asked) = (rt.now(), rt.now(), rt.now());
        // Trigger the first check of the node and its spec.
        self.handle.changed.notify_one();
        loop {
            *lock(&self.handle.heard) = Some(heard);
            if rt.now().saturating_sub(heard) >= silence_max {
                return End::Silent;
            }
            if self.is_recheck_due(rt.now().saturating_sub(checked)) {
                checked = rt.now();
                reports.again();
            }
            if rt.now().saturating_sub(asked) >= silence_max {
                asked = rt.now();
                self.welcome();
            }
            self.start_writing(reports);
            let wake = silence_max.saturating_sub(rt.now().saturating_sub(heard)).min(RECHECK);
            stalls.tick(rt.now(), wake);
            tokio::select! {
                biased;
                () = self.handle.end.raised() => return self.asked(),
                () = self.handle.changed.notified() => match self.look(has, reports) {
                    Err(end) => return end,
                    Ok(lacking) => spec = lacking.map(Box::new),
                },
                Ok(permit) = self.handle.down().reserve(), if spec.is_some() || !reports.secrets.is_empty() => {
                    if let Some(secret) = self.secret(&mut reports.secrets) {
                        permit.send(Box::new(secret));
                    } else if let Some(record) = spec.take() {
                        permit.send(Box::new(Down { msg: Some(Msg::NodeSpec(deltas.message(&record))) }));
                        self.core.metrics.specs_sent.inc();
                        tracing::debug!(node = %self.node, generation = record.generation, fence = %record.fence, "node spec sent");
                        reports.refusals.sent(record.generation, record.fence);
                        *has = Has::of(&record);
                    }
                },
                written = reports.commands.written() => reports.commands.after(&self.handle, written),
                written = maybe(&mut reports.writing) => self.written(reports, written),
                up = self.inbound.next() => match up {
                    Some(Ok(up)) => {
                        heard = rt.now();
                        self.received(up, reports);
                    }
                    None | Some(Err(_)) => return End::Gone,
                },
                () = rt.sleep(wake) => {}
            }
        }
    }

    fn is_recheck_due(&self, waited: Duration) -> bool {
        let sessions = || u32::try_from(self.core.sessions.count()).unwrap_or(u32::MAX);
        waited >= RECHECK && waited >= RECHECK_EACH.saturating_mul(sessions())
    }

    fn asked(&self) -> End {
        match self.handle.ending() {
            Some(Ending::Draining) => End::Draining,
            Some(Ending::CutOff) => End::CutOff,
            Some(Ending::Replaced) | None => End::Replaced,
        }
    }

    /// Checks in this replica's view that the node still has this session, and returns any spec that its agent lacks.
    fn look(&self, has: &Has, reports: &mut Reports) -> Result<Option<NodeSpecRecord>, End> {
        reports.again();
        let view = self.core.context.store.view();
        match self.authenticate(&view) {
            Ok(()) => {}
            Err(error) if error.code == Code::Internal || error.code == Code::InvalidConfig => {
                tracing::error!(node = %self.node, error = %chain(&error), "failed to read a node");
                return Ok(None);
            }
            Err(_) => return Err(End::Revoked),
        }
        if !self.core.holds(&view, &self.node, &self.handle.id) {
            return Err(End::Replaced);
        }
        reports.contacts.send_first(&self.core, &self.handle);
        let lacking = node_spec::head(&view, self.node.as_str()).and_then(|head| {
            let Some(head) = head else { return Ok(None) };
            reports.refusals.stored(head.fence);
            if has.lacks(&head) { node_spec::read(&view, self.node.as_str()) } else { Ok(None) }
        });
        match lacking {
            Ok(record) => Ok(record),
            Err(error) => {
                tracing::error!(node = %self.node, error = %chain(&error), "failed to read a node spec");
                Ok(None)
            }
        }
    }

    /// The next secret that the agent requested. `None` if the node no longer has this session.
    fn secret(&self, wanted: &mut Wanted) -> Option<Down> {
        let view = self.core.context.store.view();
        let asked = wanted.next()?;
        let is_ours = self.core.holds(&view, &self.node, &self.handle.id);
        if !is_ours || self.authenticate(&view).is_err() {
            return None;
        }
        let secret = secrets::answer(&self.core.context.ports, &view, &self.node, asked);
        Some(Down { msg: Some(Msg::Secret(secret)) })
    }

    fn authenticate(&self, view: &View) -> Result<()> {
        self.core.authenticate(view, &self.node, &self.key)
    }

    /// Removes the session from the state, if it is there. [`Core::sweep`] handles a removal that fails for lack of a
    /// quorum, and an opening with an unknown outcome that commits later.
    async fn close(&self, agent_left: bool) {
        let mut wait = BACKOFF_FIRST;
        for _ in 0..CLOSE_TRIES {
            match self.try_close(agent_left).await {
                Ok(()) => return,
                Err(error) if error.retryable => {
                    let rt = &self.core.context.rt;
                    rt.sleep(jittered(&**rt, wait)).await;
                    wait = doubled(wait, BACKOFF_MAX);
                }
                Err(error) => {
                    tracing::error!(node = %self.node, error = %chain(&error), "failed to close a session");
                    return;
                }
            }
        }
        tracing::warn!(node = %self.node, "cannot close a session yet, because there has been no quorum for too long");
    }

    /// Uses a linearizable view, because the local one may not yet include an opening that was abandoned.
    async fn try_close(&self, agent_left: bool) -> Result<()> {
        let view = self.core.context.store.linearizable().await?;
        let session = (self.node.clone(), self.handle.id.clone());
        self.core.close_sessions(view, &[session], agent_left).await
    }
}

impl Has {
    fn of(record: &NodeSpecRecord) -> Self {
        Self {
            generation: record.generation,
            fence: record.fence,
            hash: hex::decode(&record.hash).unwrap_or_default(),
        }
    }
}

async fn maybe<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_session_has_a_small_task() {
        fn size<F>(_: impl Fn(Session) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = size(Session::run) + size_of::<Opened>();
        assert!(bytes <= 3 << 10, "{bytes} bytes for each agent");
    }
}
