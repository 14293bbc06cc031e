//! The session with the control plane: one stream to any replica, reconnected when it is lost.
//!
//! # Invariants
//! - `SESS-1` The agent sends `Hello` first, and accepts nothing before `Welcome`.
//! - `SESS-2` Every channel is bounded, and log data never delays a heartbeat.
//! - `SESS-3` A session is closed if its replica is silent for three heartbeats, if it leaves one unanswered for 4 s
//!   while there are other replicas, or if the replica's machine is silent for three probes.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::future::{Either, select};
use palisade_proto::agent::{
    Contact, Down, Goodbye, Heartbeat, Hello, Inventory, ReadmitRequest, Up, Welcome,
    WitnessOrders, WitnessReport, down, up,
};
use tokio::sync::{mpsc, watch};

use crate::{
    commands,
    driver::Drivers,
    engine::{Feature, Handle},
    fence::Fence,
    identity::{Identity, IdentityStore},
    port::{Rt, timeout},
    tls::ConnectError,
};

mod access;
mod deltas;
mod grpc;
mod logs;
mod renew;
mod retry;
mod witness;

use access::Access;
pub use deltas::Specs;
pub use grpc::GrpcTransport;
use logs::LogServer;
use renew::Renewal;
pub use retry::Servers;
pub use witness::Probe;
use witness::Witness;

const CONTROL_MAX: usize = 64;
const WELCOME_LIMIT: Duration = Duration::from_secs(5);
const HEARTBEAT_MS_MIN: u32 = 50;
const HEARTBEAT_MS_DEFAULT: u32 = 5_000;
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// How long a heartbeat may be unanswered. The agent of a frozen replica then moves before the others close its session.
const RESPONSE_MAX: Duration = Duration::from_secs(4);
const INVENTORY_EVERY: Duration = Duration::from_secs(60);

/// An open stream.
pub struct Link {
    /// Heartbeats, statuses and everything small.
    pub control: mpsc::Sender<Up>,
    /// Log bytes; waits while the network is busy.
    pub bulk: mpsc::Sender<Up>,
    /// Incoming messages. It yields an error or closes when the stream ends.
    pub down: mpsc::Receiver<Result<Down, String>>,
}

/// How streams are opened: gRPC in production, messages in the simulator.
pub trait Transport: Send + Sync + 'static {
    /// Opens a stream to one server.
    fn open(
        &self,
        server: String,
        identity: Identity,
    ) -> futures::future::BoxFuture<'static, Result<Link, ConnectError>>;

    /// Requests a certificate for the key of `csr_der` from one server. Returns the chain and the CAs.
    fn renew(
        &self,
        server: String,
        identity: Identity,
        csr_der: Vec<u8>,
    ) -> futures::future::BoxFuture<'static, Result<Renewed, String>>;

    /// Requests a certificate in place of one that the server may no longer accept. It also tells a clone that it is one.
    fn standing(
        &self,
        _server: String,
        _identity: Identity,
        _request: ReadmitRequest,
    ) -> futures::future::BoxFuture<'static, Result<Standing, String>> {
        Box::pin(std::future::ready(Ok(Standing::Accepted)))
    }

    /// Tests whether the machine at `host:port` answers. The caller limits the time.
    fn probe(&self, _address: String) -> futures::future::BoxFuture<'static, Probe> {
        Box::pin(std::future::ready(Probe::Unknown))
    }

    /// Reports silent machines to one server, and asks which to watch. The caller limits the time.
    fn witness(
        &self,
        _server: String,
        _identity: Identity,
        _report: WitnessReport,
    ) -> futures::future::BoxFuture<'static, Result<WitnessOrders, String>> {
        Box::pin(std::future::ready(Err("this transport watches no machines".to_owned())))
    }

    /// The features that serve its tunnels.
    fn features(&self) -> Vec<Arc<dyn Feature>> {
        Vec::new()
    }

    /// The uploads that its tunnels carry, if they carry any.
    fn uploads(&self) -> Option<&crate::uploads::Uploads> {
        None
    }

    /// Opens the tunnel that this server has asked for, on a connection of its own.
    fn tunnel(
        &self,
        _server: String,
        _identity: Identity,
        _id: u64,
    ) -> futures::future::BoxFuture<'static, Result<palisade_tunnel::Tunnel, String>> {
        Box::pin(std::future::ready(Err("this transport opens no tunnels".to_owned())))
    }
}

/// A renewed certificate.
#[derive(Clone, Debug)]
pub struct Renewed {
    /// Leaf first.
    pub chain_der: Vec<Vec<u8>>,
    /// The CAs to trust; empty if they are unchanged.
    pub ca_der: Vec<Vec<u8>>,
}

/// What a replica says about a certificate after a refused session.
#[derive(Clone, Debug)]
pub enum Standing {
    /// It is still accepted.
    Accepted,
    /// This one replaces it.
    Renewed(Renewed),
    /// It is refused for this reason, and the node has connected with a newer one. So this machine is a copy.
    Superseded(String),
    /// It is refused for this reason: the node was removed, or its key is revoked or unknown.
    Refused(String),
}

/// A session's dependencies.
pub struct Session {
    /// Time and tasks.
    pub rt: Rt,
    /// How streams are opened.
    pub transport: Arc<dyn Transport>,
    /// The engine to feed.
    pub engine: Handle,
    /// Executes commands.
    pub commands: commands::Handle,
    /// For logs.
    pub drivers: Drivers,
    /// The node's identity.
    pub identity: Identity,
    /// Where the identity is kept.
    pub identities: Arc<dyn IdentityStore>,
    /// Tells the features whether the node still belongs to its cluster.
    pub is_member: watch::Sender<bool>,
    /// This program's version.
    pub agent_version: String,
    /// Random for each start of the agent.
    pub incarnation: String,
    /// Returns the current inventory.
    pub inventory: Arc<dyn Fn() -> Inventory + Send + Sync>,
}

/// Why a stream is over.
#[derive(Debug)]
enum End {
    /// It failed before the welcome, perhaps because of the certificate.
    Refused(String),
    Lost(String),
    Goodbye(Goodbye),
    Renewed,
}

/// The heartbeats of a session.
struct Beats {
    every: Duration,
    /// When the latest ones were sent, by number. The hello is number 0.
    sent: VecDeque<(u64, Duration)>,
}

impl Beats {
    const KEPT: usize = 8;

    fn new(every: Duration, greeted: Duration) -> Self {
        Self { every, sent: VecDeque::from([(0, greeted)]) }
    }

    fn next(&mut self, now: Duration) -> u64 {
        let seq = self.sent.front().map_or(0, |(last, _)| last + 1);
        self.sent.push_front((seq, now));
        self.sent.truncate(Self::KEPT);
        seq
    }

    /// When to leave a replica that was last heard at this time. The first heartbeat does not count, because its
    /// response may be behind a whole spec on a slow link.
    fn overdue_at(&self, heard: Duration) -> Option<Duration> {
        let (seq, sent) = self.sent.iter().rfind(|(_, sent)| *sent > heard)?;
        let defects = ["frozen-replica-keeps-agents", "dead-replica-keeps-agents"];
        let is_planted = defects.into_iter().any(palisade_state::planted::named);
        (*seq > 1 && !is_planted).then(|| *sent + RESPONSE_MAX)
    }
}

impl Session {
    /// Runs until the control plane revokes this node.
    pub async fn run(self) {
        let witness = Witness::new(self.rt.clone(), self.transport.clone());
        select(Box::pin(self.stay_connected(&witness)), Box::pin(witness.run())).await;
    }

    async fn stay_connected(mut self, witness: &Witness) {
        let mut servers = Servers::new(self.identity.servers.clone());
        let mut renewal = Renewal::new(&self.identity, self.rt.as_ref());
        loop {
            let Some(server) = servers.turn() else {
                tracing::error!("no server is known; join again or pass --server");
                return;
            };
            self.engine.session_stats().certificate_ends_s =
                self.identity.validity().map(|validity| validity.not_after_s);
            let opened = self.transport.open(server.clone(), self.identity.clone()).await;
            let mut wait = None;
            // In TLS 1.3, a client learns that its certificate was rejected only after its handshake.
            let mut is_refused = matches!(opened, Err(ConnectError::Http2 { .. }));
            match opened {
                Err(error) => not_opened(&server, &error),
                Ok(link) => {
                    match self.serve(&server, link, &mut servers, &mut renewal, witness).await {
                        End::Goodbye(goodbye) if goodbye.revoked => return self.revoked(&goodbye),
                        End::Goodbye(goodbye) if goodbye.quarantined => {
                            self.quarantined(&goodbye.reason).await;
                            wait = Some(Duration::from_millis(goodbye.reconnect_after_ms));
                        }
                        End::Goodbye(goodbye) => {
                            tracing::info!(server, reason = %goodbye.reason, "session ended by the replica");
                            wait = Some(Duration::from_millis(goodbye.reconnect_after_ms));
                        }
                        End::Renewed => servers.stay(),
                        End::Lost(reason) => tracing::warn!(server, reason, "session lost"),
                        End::Refused(reason) => {
                            tracing::warn!(server, reason, "session lost");
                            is_refused = true;
                        }
                    }
                }
            }
            if is_refused && self.readmit(&server, &mut renewal).await {
                servers.stay();
            }
            let pause = servers.pause(self.rt.as_ref());
            self.rt.sleep(wait.map_or(pause, |wait| wait.max(pause))).await;
        }
    }

    fn revoked(&mut self, goodbye: &Goodbye) {
        tracing::error!(
            node = %self.identity.node_id,
            reason = %goodbye.reason,
            "the control plane has revoked this node, so the agent no longer reconnects. Instances keep running; \
             to bring the node back with its volumes, stop the agent and run `palisade agent join` with a new token"
        );
        self.identity.revoked = true;
        self.save();
        self.is_member.send_replace(false);
    }

    fn set_refused(&mut self, is_refused: bool) {
        if self.identity.refused != is_refused {
            self.identity.refused = is_refused;
            self.save();
            self.is_member.send_replace(self.identity.is_member());
        }
    }

    async fn quarantined(&self, reason: &str) {
        tracing::error!(
            node = %self.identity.node_id,
            agent = format!("{:.8}", self.incarnation),
            %reason,
            "this agent is quarantined as a clone and runs no instances; stop it, and run `palisade agent join --new-identity` with a new token and another --name"
        );
        self.engine.suspend().await;
    }

    fn save(&self) {
        if let Err(error) = self.identities.save(&self.identity) {
            tracing::error!(error = %error, "cannot save the node identity");
        }
    }

    async fn serve(
        &mut self,
        server: &str,
        Link { control, bulk, down }: Link,
        servers: &mut Servers,
        renewal: &mut Renewal,
        witness: &Witness,
    ) -> End {
        // `SEC-16`
        let [control, bulk] = [control, bulk].map(|out| self.engine.mask.guard(&self.rt, out));
        let mut link = Link { control, bulk, down };
        let inventory = (self.inventory)();
        let hello = self.hello(inventory.clone()).await;
        let epoch = Fence::of(hello.fence.as_ref()).epoch;
        let greeted = self.rt.now();
        if !say(&link, up::Msg::Hello(hello)).await {
            return End::Refused("the stream closed immediately".to_owned());
        }
        let welcome = match timeout(self.rt.as_ref(), WELCOME_LIMIT, link.down.recv()).await {
            None => return End::Lost("timed out waiting for the welcome message".to_owned()),
            Some(None) => {
                return End::Refused("the stream closed before the welcome message".to_owned());
            }
            Some(Some(Err(reason))) => return End::Refused(reason),
            Some(Some(Ok(Down { msg: Some(down::Msg::Welcome(welcome)) }))) => welcome,
            Some(Some(Ok(Down { msg: Some(down::Msg::Goodbye(goodbye)) }))) => {
                return End::Goodbye(goodbye);
            }
            Some(Some(Ok(_))) => {
                return End::Lost("the first message was not a welcome message".to_owned());
            }
        };
        tracing::info!(server, session = %welcome.session_id, "session open");
        servers.opened();
        self.set_refused(false);
        renewal.readmit_at = None;
        self.transport.uploads().inspect(|uploads| uploads.connected(server));
        self.welcome(&welcome, servers, renewal);
        self.engine.attach(link.control.clone()).await;
        self.commands.attach(link.control.clone(), epoch).await;
        let interval_ms = match welcome.heartbeat_interval_ms {
            0 => HEARTBEAT_MS_DEFAULT,
            ms => ms.max(HEARTBEAT_MS_MIN),
        };
        let beat = Duration::from_millis(u64::from(interval_ms));
        self.engine.session_stats().opened += 1;
        self.engine.session_stats().is_open = true;
        let beats = Beats::new(beat, greeted);
        let replica_died = witness.connected(server, &self.identity, beat);
        let exchange = self.exchange(server, link, beats, inventory, (servers, renewal), witness);
        let end = match select(Box::pin(exchange), replica_died).await {
            Either::Left((end, _)) => end,
            Either::Right(_) => End::Lost("the replica's machine does not answer".to_owned()),
        };
        witness.disconnected();
        self.engine.session_stats().is_open = false;
        end
    }

    fn open_tunnel(&self, server: &str, id: u64) -> access::Opening {
        self.transport.tunnel(server.to_owned(), self.identity.clone(), id)
    }

    /// Whether a driver has become available or unavailable since this inventory.
    fn is_stale(&self, told: &Inventory) -> bool {
        self.drivers.values().any(|driver| {
            driver.is_available() != told.drivers.iter().any(|name| name == driver.name())
        })
    }

    async fn hello(&self, inventory: Inventory) -> Hello {
        let snapshot = self.engine.snapshot().await;
        Hello {
            agent_version: self.agent_version.clone(),
            boot_id: inventory.boot_id.clone(),
            agent_incarnation: self.incarnation.clone(),
            inventory: Some(inventory),
            generation: snapshot.generation,
            hash: snapshot.hash,
            fence: Some(snapshot.fence.to_wire()),
            status: Some(snapshot.status),
            lacks_sections: self.engine.sections().current() == Default::default(),
        }
    }

    /// Replaces the known servers and CAs with those of a welcome.
    fn welcome(&mut self, welcome: &Welcome, servers: &mut Servers, renewal: &mut Renewal) {
        let mut changed = self.identity.trust(&welcome.ca_der);
        if !welcome.servers.is_empty() && welcome.servers != self.identity.servers {
            self.identity.servers.clone_from(&welcome.servers);
            servers.replace(welcome.servers.clone());
            changed = true;
        }
        if changed {
            self.save();
        }
        if !self.identity.is_of_the_issuing() {
            renewal.soon(self.rt.as_ref());
        }
    }

    /// Sends heartbeats and handles incoming messages until the session ends.
    async fn exchange(
        &mut self,
        server: &str,
        mut link: Link,
        mut beats: Beats,
        mut told: Inventory,
        (servers, renewal): (&mut Servers, &mut Renewal),
        witness: &Witness,
    ) -> End {
        let rt = self.rt.clone();
        let mut logs = LogServer::new(rt.clone(), self.drivers.clone(), link.bulk.clone());
        let mut access =
            Access::new(rt.clone(), self.engine.clone(), self.drivers.clone(), link.bulk.clone());
        let mut specs = Specs::default();
        let (silence, mut heard) = ((beats.every * 3).max(SILENCE_MIN), rt.now());
        let mut next_beat = rt.now() + beats.every;
        let mut next_inventory = rt.now() + INVENTORY_EVERY;
        loop {
            let now = rt.now();
            if now >= heard + silence {
                return End::Lost(format!("nothing received for {} ms", silence.as_millis()));
            }
            if now >= next_beat {
                let seq = beats.next(now);
                next_beat = now + beats.every;
                if link.control.try_send(message(up::Msg::Heartbeat(Heartbeat { seq }))).is_err() {
                    return End::Lost("the stream no longer accepts messages".to_owned());
                }
            }
            if now >= next_inventory || self.is_stale(&told) {
                next_inventory = now + INVENTORY_EVERY;
                self.send_inventory(&link, &mut told);
            }
            if renewal.due(rt.as_ref()) && self.renew(server, renewal).await {
                return End::Renewed;
            }
            let overdue = beats.overdue_at(heard).filter(|_| self.identity.servers.len() > 1);
            let others = [heard + silence, next_inventory, now + renewal.wait(rt.as_ref())];
            let until = others.into_iter().chain(overdue).fold(next_beat, Duration::min);
            let sleep = rt.sleep(until.saturating_sub(rt.now()));
            let received = match select(std::pin::pin!(link.down.recv()), sleep).await {
                Either::Left((received, _)) => received,
                Either::Right(_) if overdue.is_none_or(|at| rt.now() < at) => continue,
                Either::Right(_) => return End::Lost("a heartbeat got no response".to_owned()),
            };
            match received {
                None => return End::Lost("the stream is closed".to_owned()),
                Some(Err(reason)) => return End::Lost(reason),
                Some(Ok(down)) => {
                    heard = rt.now();
                    witness.heard(heard);
                    match down.msg {
                        Some(down::Msg::NodeSpec(spec)) => match specs.rebuild(spec) {
                            Ok(spec) => self.engine.offer(spec).await,
                            Err(reason) => return End::Lost(reason),
                        },
                        Some(down::Msg::Secret(secret)) => self.engine.secret(secret).await,
                        Some(down::Msg::Contact(contact)) => self.contact(&beats, contact).await,
                        Some(down::Msg::LogRequest(request)) => logs.request(request),
                        Some(down::Msg::LogCancel(cancel)) => logs.cancel(cancel.request_id),
                        Some(down::Msg::TunnelRequest(request)) => {
                            let opening = self.open_tunnel(server, request.id);
                            access.tunnel(opening, request, self.transport.features());
                        }
                        Some(down::Msg::UsageRequest(request)) => access.usage(request.id),
                        Some(down::Msg::Command(command)) => self.commands.command(command).await,
                        Some(down::Msg::CommandQuery(query)) => self.commands.query(query).await,
                        Some(down::Msg::CommandTaken(taken)) => self.commands.taken(taken).await,
                        Some(down::Msg::Goodbye(goodbye)) => return End::Goodbye(goodbye),
                        // The set of replicas has changed.
                        Some(down::Msg::Welcome(new)) => self.welcome(&new, servers, renewal),
                        // Ignore unknown messages, which come from a later version.
                        Some(down::Msg::HeartbeatAck(_)) | None => {}
                    }
                }
            }
        }
    }

    /// Sends the inventory if it differs from the one that was sent last.
    fn send_inventory(&self, link: &Link, told: &mut Inventory) {
        let facts = (self.inventory)();
        if facts != *told
            && link.control.try_send(message(up::Msg::Inventory(facts.clone()))).is_ok()
        {
            *told = facts;
        }
    }

    async fn contact(&self, beats: &Beats, contact: Contact) {
        if let Some((_, sent)) = beats.sent.iter().find(|(seq, _)| *seq == contact.seq) {
            self.engine.contact(*sent, Duration::from_millis(contact.age_ms)).await;
        }
    }
}

fn not_opened(server: &str, error: &ConnectError) {
    let cause = std::error::Error::source(error).map(ToString::to_string);
    tracing::warn!(server, error = %error, cause, "no session");
    if let ConnectError::Tls { source, .. } = error
        && let Some(rustls::Error::InvalidCertificate(_)) =
            source.get_ref().and_then(|inner| inner.downcast_ref())
    {
        tracing::warn!(
            "cannot verify the replica: check its address and this machine's clock. If the CA was rotated more than once \
             while this node was away, stop the agent and run the command that `palisade join-token create` prints; the \
             node keeps its identity and its volumes. If the cluster was restored from before a rotation, run `palisade \
             node readmit NODE` first"
        );
    }
}

fn message(msg: up::Msg) -> Up {
    Up { msg: Some(msg) }
}

async fn say(link: &Link, msg: up::Msg) -> bool {
    link.control.send(message(msg)).await.is_ok()
}
