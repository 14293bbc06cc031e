//! Starts the node's router, keeps it running with this agent's binary, and sends it the plan.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a real process and socket"
)]

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs, io,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    pin::pin,
    process::Stdio,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{
    StreamExt,
    future::{Either, select},
    stream::{self, BoxStream},
};
use palisade_backoff::doubled;
use palisade_node_config::ingress::{Report, RouteSample, Settings, TrafficQuery, Update};
use palisade_router::{
    control::{BINARY_VARIABLE, Dir, Event, Plan, Reader, Request, Served, Status, Writer},
    discovery::Identify,
    process,
};
use tokio::{
    process::Command,
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use crate::{driver::ShimCommand, system::lock};

const START_LIMIT: Duration = Duration::from_secs(60);
const RESPONSE_LIMIT: Duration = Duration::from_secs(10);
const METRICS_LIMIT: Duration = Duration::from_secs(3);
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// How long an older router is used after a new one has failed to start.
const REPLACE_AGAIN: Duration = Duration::from_secs(30);
const REQUESTS_MAX: usize = 1024;

/// What the agent knows of its router.
#[derive(Clone, Default)]
pub(crate) struct State {
    /// `None` while there is no connection to one.
    pub(crate) status: Option<Arc<Status>>,
    /// Why none runs, or why an older one does.
    pub(crate) problem: Option<String>,
    /// Where changes of the ingress's table go. Each new channel needs the whole table first.
    pub(crate) table: Option<mpsc::Sender<Vec<Update>>>,
}

impl State {
    /// Whether the ingress has its ports.
    pub(crate) fn is_listening(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.ingress.listening)
    }

    /// Whether no router runs, and none could be started.
    pub(crate) fn has_failed(&self) -> bool {
        self.status.is_none() && self.problem.is_some()
    }

    /// The report for the control plane; `None` while it is unknown.
    pub(crate) fn report(&self) -> Option<Report> {
        let known = self.status.as_ref().map(|status| status.ingress.clone());
        let mut report = known.or_else(|| self.problem.as_ref().map(|_| Report::default()))?;
        report.problems.extend(self.problem.clone());
        Some(report)
    }
}

/// The agent's side of the router.
#[derive(Default)]
pub(crate) struct Router {
    /// `None` until the agent has read its stored spec.
    pub(crate) plan: watch::Sender<Option<Arc<Plan>>>,
    pub(crate) state: watch::Sender<State>,
    /// What to report about the node's network; `None` until that is known.
    pub(crate) network: watch::Sender<Option<palisade_node_config::network::Report>>,
    /// The ingress's settings, and whether the plan lacks them for now.
    ingress: Mutex<(Option<Settings>, bool)>,
    requests: Mutex<Option<mpsc::Sender<Request>>>,
    scrapes: Questions<String>,
    traffic: Questions<Vec<RouteSample>>,
    served: Mutex<Option<oneshot::Sender<Served>>>,
}

/// The questions of one kind that wait for the router's response, by their numbers.
#[derive(Default)]
struct Questions<T> {
    last: AtomicU64,
    open: Mutex<BTreeMap<u64, oneshot::Sender<T>>>,
}

impl<T> Questions<T> {
    fn respond(&self, number: u64, response: T) {
        if let Some(asker) = lock(&self.open).remove(&number) {
            // The question may have been given up.
            let _ = asker.send(response);
        }
    }
}

/// How routers are started.
pub(crate) struct Launcher {
    pub(crate) dir: PathBuf,
    pub(crate) shim: ShimCommand,
    pub(crate) identify: Identify,
}

struct Connection {
    reader: Reader,
    writer: Writer,
    status: Status,
}

impl Launcher {
    /// Differs whenever the file does.
    fn binary(&self) -> String {
        match fs::metadata(&self.shim.program) {
            Ok(file) => format!("{}:{}:{}:{}", file.dev(), file.ino(), file.len(), file.mtime()),
            // It is found through PATH.
            Err(_) => self.shim.program.display().to_string(),
        }
    }

    async fn connect(&self) -> io::Result<Option<Connection>> {
        let Some(dir) = Dir::open(&self.dir)? else { return Ok(None) };
        let greet = async {
            let Some((mut reader, writer)) = dir.greet().await? else { return Ok(None) };
            match reader.receive().await? {
                Event::Status(status) if !status.is_finishing => {
                    io::Result::Ok(Some(Connection { reader, writer, status: *status }))
                }
                _ => Ok(None),
            }
        };
        match timeout(RESPONSE_LIMIT, greet).await {
            Ok(Err(error)) if has_ended(&error) => Ok(None),
            Ok(greeted) => greeted,
            Err(_) => {
                Err(io::Error::other("it does not respond; kill the process palisade-router"))
            }
        }
    }

    /// The router closes its standard error once it serves.
    async fn start(&self, binary: &str) -> io::Result<()> {
        let mut command = Command::new(&self.shim.program);
        command.args(&self.shim.args).arg("--dir").arg(&self.dir).args(["--", "router"]);
        command.env(BINARY_VARIABLE, binary).process_group(0);
        let child =
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let output = timeout(START_LIMIT, child.wait_with_output()).await??;
        match String::from_utf8_lossy(&output.stderr).trim() {
            "" => Ok(()),
            said => Err(io::Error::other(said.to_owned())),
        }
    }

    /// Connects to a router of this binary, or else to an older one, with the reason.
    async fn reach(&self) -> io::Result<(Connection, Option<io::Error>)> {
        let binary = self.binary();
        if let Some(running) = self.connect().await?.filter(|one| one.status.binary == binary) {
            return Ok((running, None));
        }
        tracing::info!("starting a router");
        let failure = self.start(&binary).await.err();
        let failure = failure.unwrap_or_else(|| io::Error::other("it ended during its start"));
        match self.connect().await? {
            Some(new) if new.status.binary == binary => Ok((new, None)),
            Some(old) => Ok((old, Some(failure))),
            None => Err(failure),
        }
    }

    /// Makes the router, if there is one, close its listeners and finish its connections.
    async fn retire(&self) -> io::Result<()> {
        let Some(Connection { mut reader, mut writer, .. }) = self.connect().await? else {
            return process::clear(&self.dir);
        };
        writer.send(&Request::Retire).await?;
        let confirmed = async {
            while let Ok(event) = reader.receive().await {
                if matches!(event, Event::Status(status) if status.is_finishing) {
                    break;
                }
            }
        };
        Ok(timeout(RESPONSE_LIMIT, confirmed).await?)
    }

    fn describe(&self, what: &str, error: &io::Error) -> String {
        format!("{what}: {error}; see {}", self.dir.join("router.log").display())
    }
}

fn has_ended(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// What is to be sent to the router.
enum Outgoing {
    Plan(Arc<Plan>),
    Request(Request),
}

fn drain<T: Send + 'static>(mut queue: mpsc::Receiver<T>) -> BoxStream<'static, T> {
    stream::poll_fn(move |context| queue.poll_recv(context)).boxed()
}

impl Router {
    /// Notes the ingress's settings, and returns what the plan gets of them.
    pub(crate) fn want_ingress(&self, settings: Option<Settings>) -> Option<Settings> {
        let (wanted, is_withheld) = &mut *lock(&self.ingress);
        wanted.clone_from(&settings);
        settings.filter(|_| !*is_withheld)
    }

    fn withhold_ingress(&self, withholds: bool) {
        self.plan.send_modify(|plan| {
            let (wanted, is_withheld) = &mut *lock(&self.ingress);
            *is_withheld = withholds;
            if let Some(plan) = plan {
                Arc::make_mut(plan).ingress = wanted.clone().filter(|_| !withholds);
            }
        });
    }

    /// Frees the ingress's ports while their former owner takes them back.
    pub(crate) async fn without_ingress<T>(&self, work: impl Future<Output = T>) -> T {
        self.withhold_ingress(true);
        let mut states = self.state.subscribe();
        if timeout(RESPONSE_LIMIT, states.wait_for(|state| !state.is_listening())).await.is_err() {
            tracing::warn!("the router does not close the ports of the ingress");
        }
        let outcome = work.await;
        self.withhold_ingress(false);
        outcome
    }

    pub(crate) fn is_ingress(&self) -> bool {
        self.plan.borrow().iter().any(|plan| plan.ingress.is_some())
    }

    /// The ingress's metrics as OpenMetrics text; empty on other nodes, and `None` if the router does not respond.
    pub(crate) async fn metrics(&self) -> Option<String> {
        if !self.is_ingress() {
            return Some(String::new());
        }
        self.ask(&self.scrapes, Request::Metrics).await
    }

    /// The recent requests of routes; none on other nodes, and `None` if the router does not respond.
    pub(crate) async fn traffic(&self, query: TrafficQuery) -> Option<Vec<RouteSample>> {
        if !self.is_ingress() {
            return Some(Vec::new());
        }
        self.ask(&self.traffic, |number| Request::Traffic(number, query)).await
    }

    async fn ask<T>(
        &self,
        questions: &Questions<T>,
        request: impl FnOnce(u64) -> Request,
    ) -> Option<T> {
        let (respond, response) = oneshot::channel();
        let number = questions.last.fetch_add(1, Relaxed);
        {
            let mut open = lock(&questions.open);
            open.retain(|_, asker| !asker.is_closed());
            open.insert(number, respond);
        }
        lock(&self.requests).as_ref()?.try_send(request(number)).ok()?;
        timeout(METRICS_LIMIT, response).await.ok()?.ok()
    }

    /// The ingress's requests since the last call; `None` on other nodes, and if the router does not respond.
    pub(crate) async fn served(&self) -> Option<Served> {
        if !self.is_ingress() {
            return None;
        }
        let (respond, response) = oneshot::channel();
        *lock(&self.served) = Some(respond);
        lock(&self.requests).as_ref()?.try_send(Request::TakeServed).ok()?;
        timeout(METRICS_LIMIT, response).await.ok()?.ok()
    }

    pub(crate) async fn supervise(self: Arc<Self>, launcher: Launcher) {
        let (mut plans, mut pause) = (self.plan.subscribe(), RETRY_MIN);
        loop {
            let known = plans.wait_for(Option::is_some).await;
            let Ok(is_needed) = known.map(|plan| plan.iter().any(|plan| plan.is_needed())) else {
                return;
            };
            let began = Instant::now();
            let outcome =
                if is_needed { self.run(&launcher).await } else { launcher.retire().await };
            let what = if is_needed { "the router cannot start" } else { "cannot stop the router" };
            let problem = outcome.err().map(|error| launcher.describe(what, &error));
            let is_idle = !is_needed && problem.is_none();
            *lock(&self.requests) = None;
            self.state.send_replace(State { problem, ..State::default() });
            if is_idle {
                pause = RETRY_MIN;
                drop(plans.wait_for(|plan| plan.iter().any(|plan| plan.is_needed())).await);
                continue;
            }
            pause = if began.elapsed() > RETRY_MAX { RETRY_MIN } else { doubled(pause, RETRY_MAX) };
            sleep(pause).await;
        }
    }

    /// Returns when the router has ended, is to be replaced, or is no longer needed.
    async fn run(&self, launcher: &Launcher) -> io::Result<()> {
        let (Connection { reader, writer, status }, failure) = launcher.reach().await?;
        let what =
            "a router of the agent's release cannot start, so the previous one keeps serving";
        let problem = failure.map(|error| launcher.describe(what, &error));
        let limit = if problem.is_some() { REPLACE_AGAIN } else { Duration::MAX };
        self.state.send_replace(State { status: Some(Arc::new(status)), problem, table: None });
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        *lock(&self.requests) = Some(requests.clone());
        let send = pin!(self.send(writer, queue));
        let receive = pin!(self.receive(reader, &launcher.identify, requests));
        if let Ok(Either::Left((Err(error), _)) | Either::Right((Err(error), _))) =
            timeout(limit, select(send, receive)).await
        {
            tracing::warn!(%error, "lost the router");
        }
        Ok(())
    }

    async fn send(&self, mut writer: Writer, queue: mpsc::Receiver<Request>) -> io::Result<()> {
        let mut plans = self.plan.subscribe();
        plans.mark_changed();
        let plans = stream::unfold(plans, |mut plans| async move {
            plans.changed().await.ok()?;
            let plan = plans.borrow_and_update().clone()?;
            Some((Outgoing::Plan(plan), plans))
        });
        let mut others = stream::select(plans.boxed(), drain(queue).map(Outgoing::Request));
        let mut table: Option<BoxStream<'static, Vec<Update>>> = None;
        loop {
            let next = match &mut table {
                None => others.next().await,
                Some(table) => match select(others.next(), table.next()).await {
                    Either::Left((next, _)) => next,
                    Either::Right((next, _)) => next.map(Request::Table).map(Outgoing::Request),
                },
            };
            match next {
                Some(Outgoing::Request(request)) => writer.send(&request).await?,
                Some(Outgoing::Plan(plan)) if plan.is_needed() => {
                    writer.send(&Request::Plan(Box::new(Plan::clone(&plan)))).await?;
                    if plan.ingress.is_some() != table.is_some() {
                        let (sender, changes) =
                            plan.ingress.as_ref().map(|_| mpsc::channel(1)).unzip();
                        table = changes.map(drain);
                        self.state.send_modify(|state| state.table = sender);
                    }
                }
                Some(Outgoing::Plan(_)) | None => return Ok(()),
            }
        }
    }

    async fn receive(
        &self,
        mut reader: Reader,
        identify: &Identify,
        requests: mpsc::Sender<Request>,
    ) -> io::Result<Infallible> {
        loop {
            match reader.receive().await? {
                Event::Status(status) if status.is_finishing => {
                    return Err(io::Error::other("another one has replaced it"));
                }
                Event::Status(status) => {
                    self.state.send_modify(|state| state.status = Some(status.into()))
                }
                Event::Identify(number, address) => {
                    let holder = identify(address).await.unwrap_or_default();
                    // Without a response the router uses the addresses in its plan.
                    let _ = requests.try_send(Request::Identified(number, holder));
                }
                Event::Served(served) => {
                    if let Some(sample) = lock(&self.served).take() {
                        // The sample may have been given up.
                        let _ = sample.send(served);
                    }
                }
                Event::Metrics(number, text) => self.scrapes.respond(number, text),
                Event::Traffic(number, samples) => self.traffic.respond(number, samples),
            }
        }
    }
}
