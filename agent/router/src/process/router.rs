//! The router's main task, which applies requests one at a time.

use std::{fs, io, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::join,
    stream::{self, BoxStream, SelectAll},
};
use palisade_files::{Durability, Writer};
use palisade_node_config::ingress::{Report, Update};
use tokio::{
    net::{UnixListener, UnixStream},
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    time::{sleep, timeout},
};

use super::{
    clients::{Agent, Clients, Input},
    handover::{self, Inherited},
    log::AccessLog,
    predecessors::Predecessors,
    store::Store,
};
use crate::{
    control::{CURRENT, Dir, Event, Plan, Request, SOCKET_SUFFIX, Status},
    discovery::{self, Discovery},
    ingress::{self, Ingress},
    sockets::Sockets,
    tunnel,
};

/// How long a router without listeners keeps its connections.
const FINISH_LIMIT: Duration = Duration::from_secs(3600);
const CHECK_EVERY: Duration = Duration::from_secs(2);
const INPUTS_MAX: usize = 16;

/// Why the main task wakes.
enum Wake {
    Input(Input),
    /// A part of the status has changed.
    Changed,
    Check,
    /// A step of the routes' figures has ended.
    Step,
    Exit(&'static str),
}

pub(super) struct Router {
    dir: Dir,
    /// The name of its socket in `dir`.
    name: String,
    sockets: Sockets,
    store: Arc<Store>,
    agent: Arc<Agent>,
    discovery: Arc<Discovery>,
    ingress: Ingress,
    /// As it is stored.
    plan: Plan,
    tunnel: tunnel::Runner,
    access_log: Arc<AccessLog>,
    predecessors: Predecessors,
    status: watch::Sender<Status>,
    wakes: SelectAll<BoxStream<'static, Wake>>,
}

fn changes<T: Send + Sync + 'static>(receiver: watch::Receiver<T>) -> BoxStream<'static, Wake> {
    let next = |mut receiver: watch::Receiver<T>| async move {
        receiver.changed().await.ok().map(|()| (Wake::Changed, receiver))
    };
    stream::unfold(receiver, next).boxed()
}

fn reset() -> Update {
    Update { reset: true, ..Default::default() }
}

impl Router {
    /// Returns once it serves the stored plan and is the current router.
    pub(super) async fn start(dir: Dir, binary: String) -> io::Result<Self> {
        let _starting = handover::lock(&dir).await?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut predecessors = Predecessors::find(&dir).await?;
        let name = format!("{}-{:08x}{SOCKET_SUFFIX}", std::process::id(), rand::random::<u32>());
        let listener = UnixListener::bind(dir.short(&name))?;
        let Inherited { sockets, chosen, giver } = handover::take(&dir).await?;

        let (store, plan, table) = Store::open(dir.path());
        let (agent, access_log) = (Arc::new(Agent::default()), AccessLog::start(dir.path()));
        let (asked, log) = (agent.clone(), access_log.clone());
        let identify: discovery::Identify = Arc::new(move |ip| asked.clone().identify(ip).boxed());
        let discovery =
            Discovery::resume(plan.discovery.clone(), identify, sockets.clone(), chosen);
        let ingress = Ingress::new(sockets.clone(), Arc::new(move |line: &str| log.add(line)));
        predecessors.change_table(std::slice::from_ref(&table));
        ingress.apply(&[table]);
        ingress.resume(plan.ingress.clone(), plan.listened);

        let tunnel = tunnel::Runner::default();
        let (inputs, mut queue) = mpsc::channel(INPUTS_MAX);
        let wakes = stream::select_all([
            stream::poll_fn(move |cx| queue.poll_recv(cx)).map(Wake::Input).boxed(),
            stream::poll_fn(move |cx| terminate.poll_recv(cx))
                .map(|()| Wake::Exit("SIGTERM"))
                .boxed(),
            stream::repeat(CHECK_EVERY).then(sleep).map(|()| Wake::Check).boxed(),
            stream::repeat(ingress::STEP).then(sleep).map(|()| Wake::Step).boxed(),
            changes(discovery.status()),
            changes(ingress.reports()),
            changes(tunnel.status.subscribe()),
            changes(predecessors.drained.subscribe()),
            changes(store.problem.subscribe()),
        ]);
        let mut router = Self {
            dir,
            name,
            sockets,
            store,
            agent: agent.clone(),
            discovery: Arc::new(discovery),
            ingress,
            plan,
            tunnel,
            access_log,
            predecessors,
            status: watch::Sender::new(Status { binary, ..Status::default() }),
            wakes,
        };
        router.publish();
        tokio::spawn(Clients { inputs, status: router.status.subscribe(), agent }.accept(listener));
        router.become_current()?;
        tracing::info!(pid = std::process::id(), took_over = giver.is_some(), "router started");
        giver.into_iter().for_each(handover::confirm);
        router.tunnel.follow(router.plan.tunnel.clone());
        Ok(router)
    }

    pub(super) async fn run(mut self) {
        while let Some(wake) = self.wakes.next().await {
            match wake {
                Wake::Input(Input::Request(request, events)) => self.obey(request, events).await,
                Wake::Input(Input::Handover(stream)) => self.hand_over(stream).await,
                Wake::Changed => {
                    if self.plan.listened != self.ingress.proven_place() {
                        self.store_plan();
                    }
                    self.publish();
                }
                // Nobody could reach it or end it any more.
                Wake::Check
                    if matches!(fs::exists(self.dir.path().join(&self.name)), Ok(false)) =>
                {
                    return self.exit("its directory was removed").await;
                }
                Wake::Check => self.sockets.close_unused(),
                Wake::Step => self.ingress.end_step(),
                Wake::Exit(reason) => return self.exit(reason).await,
            }
        }
    }

    fn is_finishing(&self) -> bool {
        self.status.borrow().is_finishing
    }

    fn publish(&self) {
        let mut report: Report = self.ingress.reports().borrow().clone();
        self.predecessors.restrict(&mut report);
        report.problems.extend(self.store.problem.borrow().clone());
        let discovery = self.discovery.status().borrow().clone();
        let tunnel = self.tunnel.status.borrow().clone();
        self.status.send_if_modified(|status| {
            let differs = status.ingress != report
                || status.discovery != discovery
                || status.tunnel != tunnel;
            (status.ingress, status.discovery, status.tunnel) = (report, discovery, tunnel);
            differs
        });
    }

    async fn obey(&mut self, request: Request, events: mpsc::Sender<Event>) {
        match request {
            Request::Table(updates) if self.is_finishing() => self.ingress.apply(&updates),
            Request::Metrics(number) => {
                let text = self.plan.ingress.as_ref().map(|_| self.ingress.metrics());
                if events.try_send(Event::Metrics(number, text.unwrap_or_default())).is_err() {
                    tracing::warn!("the agent does not take its metrics");
                }
            }
            Request::TakeServed => {
                if events.try_send(Event::Served(self.ingress.take_served())).is_err() {
                    tracing::warn!("the agent does not take its counts of requests");
                }
            }
            Request::Traffic(number, query) => {
                if events.try_send(Event::Traffic(number, self.ingress.traffic(&query))).is_err() {
                    tracing::warn!("the agent does not take the figures of routes");
                }
            }
            _ if self.is_finishing() => {}
            Request::Table(updates) if self.plan.ingress.is_some() => {
                self.predecessors.change_table(&updates);
                self.ingress.apply(&updates);
                self.store.change_table(updates);
            }
            Request::Plan(plan) => {
                self.agent.attach(events);
                self.follow(*plan);
            }
            Request::Retire => {
                tracing::info!("the node needs no router any more");
                self.ingress.release_addresses();
                self.store.set_plan(Plan::default());
                self.store.flush().await;
                self.discovery.close().await;
                self.tunnel.remove().await;
                self.remove(CURRENT);
                self.finish();
            }
            Request::Table(_) | Request::Hello | Request::Handover | Request::Identified(..) => {}
        }
    }

    fn follow(&mut self, plan: Plan) {
        self.discovery.follow(plan.discovery.clone());
        self.tunnel.follow(plan.tunnel.clone());
        if self.plan.ingress != plan.ingress {
            self.ingress.configure(plan.ingress.clone());
            if plan.ingress.is_none() {
                self.ingress.apply(&[reset()]);
            }
        }
        self.plan = plan;
        self.store_plan();
    }

    fn store_plan(&mut self) {
        self.plan.listened = self.ingress.proven_place();
        self.store.set_plan(self.plan.clone());
    }

    /// `ROUTER-1`
    async fn hand_over(&mut self, stream: UnixStream) {
        if self.is_finishing() {
            return;
        }
        self.store.flush().await;
        match handover::give(stream, &self.sockets, self.discovery.chosen()).await {
            Ok(()) => {
                tracing::info!(pid = std::process::id(), "a new router has taken over");
                self.finish();
            }
            Err(error) => {
                tracing::error!(%error, "a new router failed to take over; this one keeps serving");
                if let Err(error) = self.become_current() {
                    tracing::error!(%error, "cannot restore the link to this router's socket");
                }
            }
        }
    }

    /// Closes the listeners, and exits when the connections have ended.
    fn finish(&mut self) {
        self.tunnel.leave();
        self.store.close();
        self.sockets.close();
        self.discovery.stop_listening();
        self.status.send_modify(|status| status.is_finishing = true);
        let (discovery, ingress) = (self.discovery.clone(), self.ingress.clone());
        let finished = async move {
            match timeout(FINISH_LIMIT, join(discovery.finished(), ingress.finish())).await {
                Ok(_) => Wake::Exit("its connections have ended"),
                Err(_) => Wake::Exit("its connections have not ended in time"),
            }
        };
        self.wakes.push(stream::once(finished).boxed());
    }

    async fn exit(mut self, reason: &str) {
        tracing::info!(pid = std::process::id(), reason, "router exiting");
        if !self.is_finishing() {
            self.store.flush().await;
            self.discovery.close().await;
            self.tunnel.remove().await;
        }
        self.access_log.flush().await;
        self.remove(&self.name);
    }

    fn become_current(&self) -> io::Result<()> {
        let aside = format!("{}.link", self.name);
        let writer = Writer::new(0o777).temporary(&aside).durability(Durability::None);
        writer.link(&self.dir.path().join(CURRENT), self.name.as_ref())
    }

    fn remove(&self, name: &str) {
        if let Err(error) = fs::remove_file(self.dir.path().join(name)) {
            tracing::debug!(name, %error, "cannot remove a file");
        }
    }
}
