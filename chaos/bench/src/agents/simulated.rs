//! Simulated agents. Each joins and keeps a session over the real agent's gRPC and TLS transport, but runs nothing: it
//! reports every instance as its spec wants it, and every command as succeeded.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use hyper_util::rt::TokioIo;
use palisade_agent::{
    Grant, Identity, TokioRuntime,
    session::{GrpcTransport, Link, Servers, Specs, Transport},
};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::http::{self, BASE, Http, Request};
use palisade_node_config::{Capability, wire::Level};
use palisade_proto::agent::{
    CommandOutcome, CommandUpdate, Heartbeat, Hello, InstancePhase, InstanceSpec, InstanceStatus,
    Inventory, JoinRequest, NodeSpec, Status, Up, Wanted, down, gateway_client::GatewayClient, up,
};
use rcgen::{CertificateParams, KeyPair};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tokio::{net::TcpStream, task::JoinHandle};
use tonic::transport::{Channel, Endpoint};

/// So many agents in a row have the same label `rack`: 0, 1, 2 and so on.
pub(crate) const RACK_NODES: usize = 25;
/// A join rewrites its token's record, so each token is used by a few agents in turn.
const TOKEN_USES: usize = 50;
const TOKENS_AT_ONCE: usize = 24;
/// A secret of 32 zero bytes, as tokens show it, and its SHA-256.
pub(crate) const SECRET: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
pub(crate) const SECRET_SHA256: &str =
    "66687aadf862bd776c8fc18b8e9f8e20089714856ee233b3902a591d0d5f2925";
const PATIENCE: Duration = Duration::from_secs(30);
const WELCOME_LIMIT: Duration = Duration::from_secs(5);
/// File descriptors for everything but the agents' connections.
const OTHER_FILES: usize = 256;

/// Called with an agent's name and each message that it receives.
pub(crate) type Observer = Arc<dyn Fn(&str, &down::Msg) + Send + Sync>;

/// What an agent is doing.
#[derive(Default)]
struct Counters {
    sessions: AtomicUsize,
    is_connected: AtomicUsize,
    running: AtomicUsize,
}

/// Simulated agents, named `sim-0`, `sim-1` and so on. They end when this is dropped.
pub(crate) struct Fleet {
    http: Http,
    observer: Option<Observer>,
    joined: usize,
    agents: Vec<(String, Arc<Counters>, JoinHandle<()>)>,
}

impl Fleet {
    pub(crate) fn new(http: Http, observer: Option<Observer>) -> Self {
        Self { http, observer, joined: 0, agents: Vec::new() }
    }

    /// Adds agents, spread evenly over the replicas, and waits until all are connected.
    pub(crate) async fn join(&mut self, count: usize) -> Result<()> {
        let numbers: Vec<usize> = (self.joined..self.joined + count).collect();
        self.joined += count;
        raise_open_files(self.joined + OTHER_FILES)?;
        let channel = self.channel().await?;
        let batches = numbers.chunks(TOKEN_USES).map(|batch| self.join_batch(&channel, batch));
        let joined: Vec<Vec<_>> =
            stream::iter(batches).buffer_unordered(TOKENS_AT_ONCE).try_collect().await?;
        self.agents.extend(joined.into_iter().flatten());
        self.until("all agents are connected", PATIENCE, |fleet| fleet.connected() == fleet.len())
            .await
    }

    pub(crate) fn len(&self) -> usize {
        self.agents.len()
    }

    /// Ends an agent, as if its machine had failed.
    pub(crate) fn end(&mut self, name: &str) {
        self.agents.extract_if(.., |agent| agent.0 == name).for_each(|agent| agent.2.abort());
    }

    fn sum(&self, counter: fn(&Counters) -> &AtomicUsize) -> usize {
        self.agents.iter().map(|agent| counter(&agent.1).load(Relaxed)).sum()
    }

    /// Agents that have a session.
    pub(crate) fn connected(&self) -> usize {
        self.sum(|counters| &counters.is_connected)
    }

    /// Sessions that the agents have opened so far.
    pub(crate) fn sessions(&self) -> usize {
        self.sum(|counters| &counters.sessions)
    }

    /// Instances that the agents' specs list.
    pub(crate) fn running(&self) -> usize {
        self.sum(|counters| &counters.running)
    }

    /// Waits for a condition.
    pub(crate) async fn until(
        &self,
        what: &str,
        limit: Duration,
        is: impl Fn(&Self) -> bool,
    ) -> Result<()> {
        let is_so = || std::future::ready(is(self).then_some(()));
        clock::poll(limit, Duration::from_millis(4), is_so).await.with_context(|| {
            let (connected, running) = (self.connected(), self.running());
            format!("timed out waiting until {what}: {connected} connected, {running} instances")
        })
    }

    /// A connection without a client certificate, for joins.
    async fn channel(&self) -> Result<Channel> {
        let access = self.http.access();
        let address = access.addresses[0].trim_start_matches("https://").to_owned();
        let mut config = http::tls(&access.ca_pem)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        let tls = tokio_rustls::TlsConnector::from(Arc::new(config));
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        let connect = tower::service_fn(move |_| {
            let (address, tls) = (address.clone(), tls.clone());
            async move {
                let tcp = TcpStream::connect(address).await?;
                tcp.set_nodelay(true)?;
                let name = tcp.peer_addr()?.ip().into();
                std::io::Result::Ok(TokioIo::new(tls.connect(name, tcp).await?))
            }
        });
        endpoint.connect_with_connector(connect).await.context("cannot connect to the gateway")
    }

    async fn join_batch(
        &self,
        channel: &Channel,
        numbers: &[usize],
    ) -> Result<Vec<(String, Arc<Counters>, JoinHandle<()>)>> {
        let body = json!({ "secretSha256": SECRET_SHA256, "uses": numbers.len() });
        let key = format!("simulated-{}", numbers[0]);
        let create = Request::post(format!("{BASE}/join-tokens"), key, body);
        let created = self.http.ask(&create, PATIENCE).await?.body;
        let token = format!("palj1.{}.{SECRET}", created["id"].as_str().context("no token")?);
        let mut agents = Vec::new();
        for number in numbers {
            let name = format!("sim-{number}");
            let mut identity = join(channel, &token, &name).await?;
            let first = number % identity.servers.len().max(1);
            identity.servers.rotate_left(first);
            let (counters, observer) = (Arc::<Counters>::default(), self.observer.clone());
            let agent =
                Agent { identity, counters: counters.clone(), observer, spec: NodeSpec::default() };
            agents.push((name, counters, clock::spawn(agent.run())));
        }
        Ok(agents)
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.agents.iter().for_each(|agent| agent.2.abort());
    }
}

fn raise_open_files(needed: usize) -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    ensure!(
        maximum.is_none_or(|maximum| maximum >= needed as u64),
        "so many agents need {needed} open files; raise `ulimit -Hn`, or use fewer agents"
    );
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

fn inventory(name: &str) -> Inventory {
    let number: usize = name.trim_start_matches("sim-").parse().unwrap_or(0);
    let drivers = Level::ALL.iter().map(|level| level.name("process"));
    let capabilities =
        palisade_agent::BASELINE.iter().copied().chain([Capability::Release0_9.name()]);
    Inventory {
        labels: [("rack".to_owned(), (number / RACK_NODES).to_string())].into_iter().collect(),
        hostname: name.to_owned(),
        os: "simulated".to_owned(),
        threads: 64,
        memory_bytes: 256 << 30,
        drivers: drivers.chain(capabilities.map(str::to_owned)).collect(),
        port_first: 20_000,
        port_last: 30_000,
        address: "127.0.0.1".to_owned(),
        ..Inventory::default()
    }
}

async fn join(channel: &Channel, token: &str, name: &str) -> Result<Identity> {
    let key = KeyPair::generate()?;
    let request = JoinRequest {
        token: token.to_owned(),
        csr_der: CertificateParams::default().serialize_request(&key)?.der().to_vec(),
        name: name.to_owned(),
        inventory: Some(inventory(name)),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let (mut client, clock) = (GatewayClient::new(channel.clone()), Clock::start());
    let joined = loop {
        match client.join(request.clone()).await {
            Ok(joined) => break joined.into_inner(),
            Err(status) if clock.elapsed() > PATIENCE => bail!("{name} cannot join: {status}"),
            Err(_) => clock::sleep_ms(100).await,
        }
    };
    let grant = Grant {
        node_id: joined.node_id,
        node_name: joined.node_name,
        lineage: joined.lineage,
        servers: joined.servers,
        chain_der: joined.chain_der,
        ca_der: joined.ca_der,
    };
    Ok(Identity::new(grant, &key)?)
}

struct Agent {
    identity: Identity,
    counters: Arc<Counters>,
    observer: Option<Observer>,
    spec: NodeSpec,
}

impl Agent {
    /// Reconnects with the real agent's order of servers and pauses.
    async fn run(mut self) {
        let rt = TokioRuntime::shared();
        let transport = GrpcTransport::new(rt.clone());
        let mut servers = Servers::new(self.identity.servers.clone());
        while let Some(server) = servers.turn() {
            if let Ok(link) = transport.open(server, self.identity.clone()).await {
                self.session(link, &mut servers).await;
                self.counters.is_connected.store(0, Relaxed);
            }
            clock::sleep(servers.pause(&*rt)).await;
        }
    }

    fn status(&self) -> Status {
        let status = |spec: &InstanceSpec| {
            let is_up = spec.wanted() != Wanted::Offline;
            InstanceStatus {
                id: spec.id.clone(),
                phase: if is_up { InstancePhase::Healthy } else { InstancePhase::Stopped }.into(),
                pid: u32::from(is_up),
                started_at_ms: if is_up { spec.spec_version } else { 0 },
                spec_version: spec.spec_version,
                ..InstanceStatus::default()
            }
        };
        Status {
            generation: self.spec.generation,
            hash: self.spec.hash.clone(),
            instances: self.spec.instances.iter().map(status).collect(),
            ..Status::default()
        }
    }

    /// Returns when the session is over.
    async fn session(&mut self, mut link: Link, servers: &mut Servers) -> Option<()> {
        let hello = Hello {
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            agent_incarnation: self.identity.node_id.clone(),
            inventory: Some(inventory(&self.identity.node_name)),
            generation: self.spec.generation,
            hash: self.spec.hash.clone(),
            fence: self.spec.fence,
            status: Some(self.status()),
            ..Hello::default()
        };
        link.control.send(Up { msg: Some(up::Msg::Hello(hello)) }).await.ok()?;
        let first = clock::within(WELCOME_LIMIT, link.down.recv()).await??.ok()?;
        let down::Msg::Welcome(welcome) = first.msg? else { return None };
        servers.opened();
        servers.replace(welcome.servers);
        self.counters.sessions.fetch_add(1, Relaxed);
        self.counters.is_connected.store(1, Relaxed);
        let every = Duration::from_millis(welcome.heartbeat_interval_ms.into());
        let (mut beaten, mut heard, mut seq) = (Clock::start(), Clock::start(), 0);
        let mut specs = Specs::default();
        while heard.elapsed() < every * 3 {
            let wait = every.saturating_sub(beaten.elapsed());
            let reply = match clock::within(wait, link.down.recv()).await {
                Some(received) => {
                    heard = Clock::start();
                    match received?.ok()?.msg {
                        Some(down::Msg::Goodbye(_)) => return None,
                        Some(down::Msg::NodeSpec(spec)) => {
                            self.reply(down::Msg::NodeSpec(specs.rebuild(spec).ok()?))
                        }
                        message => message.and_then(|message| self.reply(message)),
                    }
                }
                None => {
                    (beaten, seq) = (Clock::start(), seq + 1);
                    Some(up::Msg::Heartbeat(Heartbeat { seq }))
                }
            };
            if reply.is_some() {
                link.control.send(Up { msg: reply }).await.ok()?;
            }
        }
        None
    }

    fn reply(&mut self, message: down::Msg) -> Option<up::Msg> {
        if let Some(observer) = &self.observer {
            observer(&self.identity.node_name, &message);
        }
        let (id, fence) = match message {
            down::Msg::NodeSpec(spec) => {
                let up = spec.instances.iter().filter(|one| one.wanted() != Wanted::Offline);
                self.counters.running.store(up.count(), Relaxed);
                self.spec = spec;
                return Some(up::Msg::Status(self.status()));
            }
            down::Msg::Command(command) => (command.id, command.fence),
            down::Msg::CommandQuery(query) => (query.id, query.fence),
            _ => return None,
        };
        let outcome = CommandOutcome::CommandSucceeded.into();
        Some(up::Msg::CommandUpdate(CommandUpdate { id, outcome, fence, ..Default::default() }))
    }
}
