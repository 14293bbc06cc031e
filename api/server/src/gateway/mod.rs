//! The agent gateway: joining, renewing, and the sessions of agents.

mod assignments;
mod commands;
mod companions;
mod contact;
pub mod convert;
mod cut_off;
mod deltas;
mod drained;
pub(crate) mod framing;
mod history;
mod identity;
mod ingress;
mod instance_options;
mod keys;
mod network;
mod refusals;
mod refused_machines;
mod relay;
mod renewal;
mod secrets;
mod sections;
mod session;
mod sessions;
mod stalls;
mod sweep;
pub(crate) mod tunnels;
pub(crate) mod usage;
mod volumes;
mod witnesses;

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{Stream, StreamExt, future::Either, stream::BoxStream};
use palisade_contract::{
    Code, Context, Error, NodeId, Result, SessionId, StatusHandler,
    access::{NodeHistory, UsageSource},
    node_spec::{HEADS, NODE_SPECS},
    pki::Leaf,
    ports,
};
use palisade_proto::agent::{
    Down, JoinRequest, JoinResponse, RenewRequest, RenewResponse, Up, gateway_server::Gateway,
};
use palisade_state::{Fence, Tx, View, WatchEvent, command::Idempotency, commit::CommitError};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tonic::{Request, Response, Status, Streaming};

use crate::{
    metrics::Metrics,
    pki::{self, Live, Peer, PeerRole, PkiError},
    problem,
    propose::{Once, WRITE_BUDGET, commit_once},
    rest::Origin,
    stop::Stop,
};

use cut_off::CutOff;
use refused_machines::Caller;
pub(crate) use sessions::Sessions;
use sessions::{Ending, SessionHandle};

/// The maximum number of messages queued for one agent.
const DOWN_MAX: usize = 64;
/// The maximum number of concurrent joins.
pub(crate) const JOINS_MAX: usize = 64;
/// How long an agent's request waits for this replica's worker. It is shorter than the agent's own timeout.
const WORKER_WAIT: Duration = Duration::from_secs(3);
const WORKER_POLL: Duration = Duration::from_millis(50);
/// The period over which agents are redirected, so that they do not all reach another replica at once.
const SPREAD: Duration = Duration::from_secs(2);
const SPREAD_STEPS_MAX: usize = 100;
/// The table of nodes, whose changes may end sessions.
const NODES_TABLE: &str = "nodes";
/// The table of revoked keys. Any change to it may end any session.
const REVOCATIONS_TABLE: &str = "pki_revocations";

/// The messages from an agent, over any transport.
pub type Inbound = BoxStream<'static, Result<Up, Status>>;
/// The messages to an agent.
pub type Outbound = Pin<Box<dyn Stream<Item = Result<Down, Status>> + Send>>;

/// Options of the gateway.
#[derive(Clone, Debug)]
pub struct GatewayOptions {
    /// The agents' heartbeat interval. Three missed heartbeats end a session.
    pub heartbeat: Duration,
}

impl Default for GatewayOptions {
    fn default() -> Self {
        Self { heartbeat: Duration::from_secs(5) }
    }
}

/// What all sessions share.
pub(crate) struct Core {
    pub(crate) context: Context,
    pub(crate) handlers: Vec<StatusHandler>,
    /// The current certificates.
    pub(crate) live: Arc<Live>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) metrics: Metrics,
    pub(crate) options: GatewayOptions,
    /// This replica's address, used if the membership has none for it.
    pub(crate) own_address: String,
    /// Whether the tables are up to date.
    pub(crate) open: Arc<AtomicBool>,
    pub(crate) stopping: Stop,
    /// Raised when agents must be redirected.
    pub(crate) draining: Stop,
    /// Whether an operator drained this replica.
    pub(crate) drained: AtomicBool,
    /// Whether this replica is cut off from the quorum (`GATE-8`).
    pub(crate) cut_off: Arc<CutOff>,
    /// Limits concurrent joins.
    pub(crate) joins: Semaphore,
}

impl Core {
    /// Fills the `agents` port and starts the background tasks.
    pub(crate) fn begin(self) -> Result<Arc<Self>> {
        let core = Arc::new(self);
        core.context.ports.agents.fill(Arc::new(relay::Relay(Arc::downgrade(&core))))?;
        // The simulator has no tunnels, and answers for its nodes itself.
        if core.context.optional_service::<dyn NodeHistory>().is_none() {
            let source = history::Source(Arc::downgrade(&core));
            core.context.provide::<dyn NodeHistory>(Arc::new(source))?;
        }
        core.context.provide::<dyn UsageSource>(Arc::new(usage::Source(Arc::downgrade(&core))))?;
        let rt = &core.context.rt;
        rt.spawn("gateway-watch", Box::pin(core.clone().watch()));
        rt.spawn("gateway-sweep", Box::pin(core.clone().sweep()));
        rt.spawn("gateway-drained", Box::pin(core.clone().follow_drain()));
        rt.spawn("gateway-cut-off", Box::pin(core.clone().follow_quorum()));
        Ok(core)
    }

    /// Rejects requests before the tables are up to date, and once this replica is stopping. A node that is not loaded
    /// yet must not be reported as unknown.
    fn check_open(&self) -> Result<(), Status> {
        if self.stopping.is_raised() {
            return Err(Status::unavailable("this replica is stopping"));
        }
        if !self.open.load(Ordering::Acquire) {
            return Err(Status::unavailable("this replica is starting"));
        }
        Ok(())
    }

    /// Limits the concurrent requests that need no client certificate.
    fn join_permit(&self) -> Result<SemaphorePermit<'_>, Status> {
        self.joins.try_acquire().map_err(|_| {
            self.metrics.refused_busy.inc();
            Status::resource_exhausted(
                "this replica has reached its limit of concurrent joins; try again in a second",
            )
        })
    }

    /// Authenticates a node against the latest state, and returns that state.
    async fn authenticated(&self, node: &NodeId, key: &str) -> Result<View, Status> {
        let view = self.context.store.linearizable().await.map_err(|e| refused(&e.into()))?;
        self.authenticate(&view, node, key).map_err(|e| refused(&e))?;
        Ok(view)
    }

    /// Refuses a session that this replica would not keep.
    fn check_keeps(&self) -> Result<(), Status> {
        self.check_open()?;
        match self.sends_away() {
            Some(Ending::CutOff) => Err(Status::unavailable(session::CUT_OFF)),
            Some(_) => {
                Err(Status::unavailable("this replica is redirecting its agents to other replicas"))
            }
            None => Ok(()),
        }
    }

    /// Why agents must be redirected, if they must: this replica is stopping, drained or cut off.
    fn sends_away(&self) -> Option<Ending> {
        if self.draining.is_raised() || self.drained.load(Ordering::Acquire) {
            return Some(Ending::Draining);
        }
        self.cut_off.is_set().then_some(Ending::CutOff)
    }

    /// Waits until this replica's worker has a session. Until then, other replicas would close its agent sessions as
    /// those of a dead replica.
    async fn worker_lives(&self) -> Result<(), Status> {
        let rt = &self.context.rt;
        let worker = self.context.store.replica().to_string();
        let deadline = rt.now() + WORKER_WAIT;
        loop {
            self.check_keeps()?;
            if self.context.store.view().worker_lives(&worker) {
                return Ok(());
            }
            if rt.now() >= deadline {
                return Err(Status::unavailable("this replica's worker is not running yet"));
            }
            rt.sleep(WORKER_POLL).await;
        }
    }

    fn heartbeat_ms(&self) -> u32 {
        u32::try_from(self.options.heartbeat.as_millis()).unwrap_or(u32::MAX)
    }

    fn ca_der(&self) -> Vec<Vec<u8>> {
        self.live.roots().iter().map(|ca| ca.to_vec()).collect()
    }

    /// Gateways of all members, this one's first.
    fn servers(&self) -> Vec<String> {
        let own = self.context.store.replica();
        let mut members = self.context.store.status().members;
        members.sort_by_key(|member| (member.id != own, member.id));
        let mut servers: Vec<String> = vec![];
        for member in members {
            let known = if member.id == own && member.api_addr.is_empty() {
                self.own_address.clone()
            } else {
                member.api_addr
            };
            if !known.is_empty() && !servers.contains(&known) {
                servers.push(known);
            }
        }
        servers
    }

    /// Whether the node's session is this one.
    fn holds(&self, view: &View, node: &NodeId, session: &SessionId) -> bool {
        let found = self.context.ports.nodes.get().and_then(|n| n.find(view, node.as_str()));
        found.is_ok_and(|node| {
            node.and_then(|node| node.session).is_some_and(|present| present.id == *session)
        })
    }

    /// Wakes the sessions that a change concerns, until this replica stops.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut watch = self.context.store.watch();
        loop {
            let stopped = std::pin::pin!(self.stopping.raised());
            let event = match futures::future::select(watch.next(), stopped).await {
                Either::Left((Some(event), _)) => event,
                Either::Left((None, _)) | Either::Right(_) => return,
            };
            match event {
                WatchEvent::Changed(changes)
                    if !changes.everything
                        && changes.keys_of(REVOCATIONS_TABLE).next().is_none() =>
                {
                    let specs =
                        changes.keys_of(NODE_SPECS.name()).chain(changes.keys_of(HEADS.name()));
                    let commands = changes.keys_of(commands::COMMANDS_TABLE);
                    let nodes = specs.chain(changes.keys_of(NODES_TABLE));
                    for key in nodes.chain(commands) {
                        let id = std::str::from_utf8(key).ok().and_then(|key| {
                            NodeId::parse(key.split_once('/').map_or(key, |(node, _)| node))
                        });
                        if let Some(session) = id.and_then(|id| self.sessions.get(&id)) {
                            session.changed.notify_one();
                        }
                    }
                }
                WatchEvent::Changed(_) | WatchEvent::Reset => {
                    for session in self.sessions.all() {
                        session.changed.notify_one();
                    }
                }
            }
        }
    }

    /// Redirects all agents to other replicas, spread over `grace`, and accepts no new ones.
    pub(crate) async fn drain(&self, grace: Duration) {
        self.draining.raise();
        self.send_away(Ending::Draining, grace).await;
    }

    async fn send_away(&self, why: Ending, grace: Duration) {
        let sessions = self.sessions.all();
        // Redirect in groups. A timer takes at least a millisecond, so one timer for each of thousands of agents would
        // exceed the grace period.
        let groups = sessions.chunks(sessions.len().div_ceil(SPREAD_STEPS_MAX).max(1));
        let step = grace / u32::try_from(groups.len()).unwrap_or(u32::MAX).max(1);
        for group in groups {
            group.iter().for_each(|session| session.end(why));
            self.context.rt.sleep(step).await;
        }
    }
}

/// The gateway's gRPC service.
pub(crate) struct Service(pub(crate) Arc<Core>);

/// The response that a join stores in its idempotency record.
#[derive(Serialize, Deserialize)]
pub(crate) struct Joined {
    pub(crate) id: NodeId,
    pub(crate) name: String,
}

fn pki_status(error: &PkiError) -> Status {
    match error {
        PkiError::Request(_) => Status::invalid_argument(error.to_string()),
        _ => {
            tracing::error!(error = %problem::chain(error), "failed to issue a certificate");
            Status::internal("failed to issue the certificate; see the replica's log for the cause")
        }
    }
}

fn commit_status(error: CommitError<Error>) -> Status {
    match error {
        // This is only contention, so a retry may succeed.
        CommitError::Conflict(_) => Status::aborted("the state kept changing; try again"),
        other => {
            let error = Error::from(other);
            problem::log(&error, "gateway", "");
            problem::to_status(&error)
        }
    }
}

fn refused(error: &Error) -> Status {
    problem::log(error, "gateway", "");
    problem::to_status(error)
}

fn node_peer<T>(request: &Request<T>) -> Result<(NodeId, Leaf), Status> {
    match request.extensions().get::<Peer>() {
        Some(peer @ Peer { role: PeerRole::Node(node), .. }) => Ok((node.clone(), peer.leaf())),
        _ => Err(Status::unauthenticated("a node client certificate is required")),
    }
}

impl Service {
    /// Commits what a node reports beside its session, unless it says nothing new.
    async fn store_report(
        &self,
        (node, key): (&NodeId, &str),
        write: &(dyn Fn(&mut Tx) -> Result<()> + Sync),
    ) -> Result<(), Status> {
        self.0.check_keeps()?;
        // A view that lags could make an older report look current.
        let mut trial = Tx::new(self.0.authenticated(node, key).await?);
        write(&mut trial).map_err(|error| refused(&error))?;
        if !trial.is_empty() {
            let build =
                |tx: &mut Tx| self.0.authenticate(tx.view(), node, key).and_then(|()| write(tx));
            self.0.context.commit(build).await.map_err(|error| refused(&error))?;
        }
        Ok(())
    }

    async fn note_replay(&self, request: &ports::JoinRequest) -> Result<()> {
        let context = &self.0.context;
        let nodes = context.ports.nodes.get()?.clone();
        let view = context.store.linearizable().await?;
        let mut trial = Tx::new(view);
        nodes.note_replay(&mut trial, request)?;
        if !trial.is_empty() {
            context.commit(|tx| nodes.note_replay(tx, request)).await?;
        }
        Ok(())
    }

    pub(crate) async fn redeem(&self, request: &ports::JoinRequest) -> Result<Joined, Status> {
        let context = &self.0.context;
        let nodes = context.ports.nodes.get().map_err(|e| refused(&e))?.clone();
        let deadline = context.rt.now() + WRITE_BUDGET;
        let view = context.store.linearizable().await.map_err(|e| refused(&e.into()))?;
        let token_hash = Sha256::digest(request.token.as_bytes()).to_vec();
        let once = Once {
            // The join itself finds a node that this key created earlier.
            may_be_known: false,
            key: Idempotency {
                scope: "gateway.join".to_owned(),
                key: format!("{}/{}", request.key, hex::encode(&token_hash)),
                request_hash: token_hash,
            },
        };
        let ended = commit_once(context, view, once, deadline, |tx| {
            let node = nodes.join(context, tx, request)?;
            let joined = Joined { id: node.id, name: node.name };
            tx.respond(serde_json::to_vec(&joined).map_err(Error::internal)?);
            Ok(())
        })
        .await;
        let committed = match ended {
            Ok(committed) => committed,
            Err(error) => {
                if matches!(error, CommitError::Refused(_))
                    && let Err(error) = self.note_replay(request).await
                {
                    tracing::warn!(error = %problem::chain(&error), "failed to record a refused join");
                }
                return Err(commit_status(error));
            }
        };
        let joined: Joined = serde_json::from_slice(&committed.response)
            .map_err(|e| refused(&Error::internal(e)))?;
        // A replayed response may refer to a node that has since been removed.
        let view = context.store.at_revision(committed.revision).await;
        let view = view.map_err(|e| refused(&e.into()))?;
        nodes.authenticate(&view, &joined.id, &request.key).map_err(|e| refused(&e))?;
        Ok(joined)
    }

    fn certify(&self, csr_der: &[u8], node: &NodeId) -> Result<Vec<Vec<u8>>, Status> {
        let core = &self.0;
        let leaf = core
            .live
            .authority()
            .issue_node(csr_der, node, core.context.rt.wall_ms())
            .map_err(|error| pki_status(&error))?;
        let issuers = core.live.issuers();
        Ok(std::iter::once(leaf).chain(issuers.iter().map(|ca| ca.to_vec())).collect())
    }
}

#[tonic::async_trait]
impl Gateway for Service {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        self.0.check_open()?;
        let _permit = self.0.join_permit()?;
        let request = request.into_inner();
        let key = pki::request_key(&request.csr_der).map_err(|error| pki_status(&error))?;
        self.0.check_key(&self.0.context.store.view(), &key).map_err(|e| refused(&e))?;
        let wanted = ports::JoinRequest {
            token: request.token,
            key,
            name: request.name,
            facts: convert::facts_from_wire(request.inventory.unwrap_or_default()),
            agent_version: request.agent_version,
        };
        let Joined { id, name } = self.redeem(&wanted).await?;
        let chain_der = self.certify(&request.csr_der, &id)?;
        tracing::info!(node = %id, name, "node joined");
        self.0.metrics.count("gateway.join", "OK");
        Ok(Response::new(JoinResponse {
            node_id: id.to_string(),
            node_name: name,
            chain_der,
            ca_der: self.0.ca_der(),
            lineage: self.0.live.authority().lineage().to_owned(),
            servers: self.0.servers(),
        }))
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<RenewResponse>, Status> {
        self.0.check_open()?;
        let (node, Leaf { key: old_key, .. }) = node_peer(&request)?;
        let view = self.0.authenticated(&node, &old_key).await?;
        self.rekey(view, (&node, &old_key), &request.into_inner().csr_der, renewal::Kind::Renew)
            .await
    }

    type SessionStream = Outbound;

    async fn session(
        &self,
        request: Request<Streaming<Up>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (node, leaf) = node_peer(&request)?;
        self.0.recover_key(&node, &leaf).await.map_err(|error| refused(&error))?;
        let origin = request.extensions().get::<Origin>().copied();
        let caller = Caller { node: node.clone(), leaf: leaf.clone(), origin, name: None };
        let (key, inbound) = (leaf.key.clone(), Box::pin(request.into_inner()));
        match self.open(node, key, Some(leaf), inbound).await {
            Ok(opened) => Ok(Response::new(opened)),
            Err(status) => Err(self.0.turn_away(caller, status).await),
        }
    }
}

impl Service {
    /// Opens the session of a node that has proven to hold `key`.
    pub(crate) async fn open(
        &self,
        node: NodeId,
        key: String,
        leaf: Option<Leaf>,
        inbound: Inbound,
    ) -> Result<Outbound, Status> {
        let core = &self.0;
        core.check_keeps()?;
        self.admit(&node, &key).await?;
        core.worker_lives().await?;
        let (sender, receiver) = mpsc::channel(DOWN_MAX);
        let id = SessionId::mint(&*core.context.rt);
        let handle = Arc::new(SessionHandle::new(id, node.clone(), sender));
        let over = handle.over.clone();
        let inbound = session::Exclusive::new(inbound);
        let core = core.clone();
        let fence = Fence::NONE;
        let task = session::Session { core, handle, node, key, leaf, inbound, told: None, fence };
        self.0.context.rt.spawn("agent-session", Box::pin(task.run()));
        Ok(Box::pin(outgoing(receiver, over)))
    }

    /// Authenticates a node by its key. A node that just joined may not be in this replica's view yet.
    async fn admit(&self, node: &NodeId, key: &str) -> Result<(), Status> {
        let store = &self.0.context.store;
        let known = self.0.authenticate(&store.view(), node, key);
        if known.as_ref().is_err_and(|error| error.code == Code::Unauthenticated) {
            return self.0.authenticated(node, key).await.map(drop);
        }
        known.map_err(|e| refused(&e))
    }
}

/// The stream of messages to an agent. It ends once the session is over and the queue is empty.
fn outgoing(
    receiver: mpsc::Receiver<Box<Down>>,
    over: Stop,
) -> impl Stream<Item = Result<Down, Status>> + Send {
    futures::stream::unfold((receiver, over), |(mut receiver, over)| async move {
        let next = {
            let received = std::pin::pin!(receiver.recv());
            let ended = std::pin::pin!(over.raised());
            match futures::future::select(received, ended).await {
                Either::Left((next, _)) => next,
                Either::Right(_) => None,
            }
        };
        next.map(|down| (Ok(*down), (receiver, over)))
    })
}
