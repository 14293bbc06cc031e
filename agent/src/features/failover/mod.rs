//! Keeps a standby copy of volumes on another node, and lets it take over. See `docs/internals/failover.md`.
//!
//! This node has an `End` for each pair in its section, which `primary` or `standby` drives. They use only the runtime,
//! a [`Storage`] and a [`Transport`], so the simulator runs them as they are. `btrfs` and `network` are the real ones.

mod btrfs;
mod certificates;
mod end;
mod faults;
mod lag;
mod machine;
mod network;
mod primary;
mod reports;
mod shutdown;
mod standby;
pub mod storage;
#[cfg(test)]
mod tests;
mod wire;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{AbortHandle, BoxFuture, abortable},
    stream::BoxStream,
};
use palisade_node_config::{
    failover::{Answer, Fault, Pairs, Peer, Report, Role},
    section::{self, Section},
};
use tokio::sync::Notify;

pub use self::faults::Checks;
use self::{
    end::End,
    storage::Storage,
    wire::{Failure, Question, Reply, Request, Responder},
};
use super::{Agent, Hooks};
use crate::{
    config::Layout,
    engine::{Assignment, Feature, Handle},
    port::Rt,
    system::lock,
};

/// How a node reaches its peers and the replicas. Its callers set the time limits, and cancel by dropping.
pub trait Transport: Send + Sync {
    /// Opens a port, if possible `last_port`. Returns its number, and the work that passes its requests to
    /// [`Failover::serve`].
    fn listen(
        &self,
        last_port: u16,
        failover: Failover,
    ) -> BoxFuture<'_, io::Result<(u16, BoxFuture<'static, ()>)>>;

    /// Sends a request to a node that has proven to be `peer`, and yields the frames of its response in order.
    fn call(&self, peer: &Peer, request: Bytes) -> BoxStream<'static, io::Result<Bytes>>;

    /// The addresses of the replicas.
    fn replicas(&self) -> BoxFuture<'_, io::Result<Vec<String>>>;

    /// Sends a report to one of them.
    fn report(&self, replica: String, report: Report) -> BoxFuture<'_, io::Result<Answer>>;
}

/// What the feature works with.
pub struct Parts {
    rt: Rt,
    engine: Handle,
    storage: Arc<dyn Storage>,
    transport: Arc<dyn Transport>,
    /// How often a standby compares its copy with the primary's, which reads all data on both nodes.
    pub compare_interval: Duration,
    /// Without them, the node reports no failure of its disk or its container engine.
    pub checks: Option<Arc<dyn Checks>>,
}

impl Parts {
    /// With one comparison a day.
    #[must_use]
    pub fn new(
        rt: Rt,
        engine: Handle,
        storage: Arc<dyn Storage>,
        transport: Arc<dyn Transport>,
    ) -> Self {
        Self {
            rt,
            engine,
            storage,
            transport,
            checks: None,
            compare_interval: Duration::from_secs(24 * 3600),
        }
    }
}

/// A node's ends of its pairs.
#[derive(Clone)]
pub struct Failover {
    parts: Arc<Parts>,
    ends: Arc<Mutex<BTreeMap<String, Arc<End>>>>,
    /// Wakes the task that reports.
    news: Arc<Notify>,
    /// What has failed on this machine.
    fault: Arc<Mutex<Option<Fault>>>,
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let storage = Arc::new(btrfs::Btrfs::new(agent.content.volumes()));
    let network = Arc::new(network::Network::new(&agent.rt, &agent.config, &agent.address));
    let mut parts = Parts::new(agent.rt.clone(), agent.engine.clone(), storage, network);
    parts.checks = Some(Arc::new(machine::Machine {
        own_file: Layout::new(&agent.config.data_dir).identity(),
        volumes: agent.content.volumes(),
        drivers: agent.drivers.clone(),
    }));
    let failover = Failover::new(parts);
    agent.failover = Some(failover.clone());
    Some(failover.feature())
}

impl Failover {
    /// It does nothing until its [feature](Self::feature) is added to the engine.
    #[must_use]
    pub fn new(parts: Parts) -> Self {
        Self {
            parts: Arc::new(parts),
            ends: Arc::default(),
            news: Arc::default(),
            fault: Arc::default(),
        }
    }

    /// The hooks to add under the name `failover`. They start tasks while the node has a pair, and end them when they
    /// are dropped.
    #[must_use]
    pub fn feature(self) -> Arc<dyn Feature> {
        Arc::new(Supervisor { failover: self, tasks: Mutex::default() })
    }

    /// The frames of the response to a request. The transport has authenticated `caller`, the id of a node.
    pub fn serve(&self, caller: &str, request: &[u8]) -> BoxStream<'static, Bytes> {
        let admitted = self.admit(caller, request);
        wire::respond(self.parts.rt.clone(), |responder| answer(admitted, responder).boxed())
    }

    /// `STANDBY-6` A node answers only its peer, in the current term, about their own volumes.
    fn admit(&self, caller: &str, request: &[u8]) -> Result<(Arc<End>, Question), Failure> {
        let request: Request = serde_json::from_slice(request)
            .map_err(|error| Failure::refused(format!("it cannot read the request: {error}")))?;
        let end = lock(&self.ends).get(&request.pair).cloned();
        let is_peer = |end: &End| end.pair().peer.is_some_and(|peer| peer.node == caller);
        match end {
            Some(end) if end.term == request.term && is_peer(&end) => Ok((end, request.question)),
            _ => Err(Failure::refused("it is not this node's peer in this term")),
        }
    }

    fn ends(&self) -> Vec<Arc<End>> {
        lock(&self.ends).values().cloned().collect()
    }
}

async fn answer(
    admitted: Result<(Arc<End>, Question), Failure>,
    responder: Responder,
) -> Result<Reply, Failure> {
    let (end, question) = admitted?;
    if end.role == Role::Standby {
        return standby::answer(&end, &question).await;
    }
    let answered = end.until_retired(primary::answer(&end, question, responder).boxed()).await;
    answered.unwrap_or_else(|| Err(Failure::refused("its term has ended")))
}

/// A task that ends when this is dropped.
struct Task(AbortHandle);

impl Task {
    fn spawn(rt: &Rt, name: &'static str, work: BoxFuture<'static, ()>) -> Self {
        let (work, handle) = abortable(work);
        rt.spawn(name, work.map(drop).boxed());
        Self(handle)
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Default)]
struct Tasks {
    by_pair: BTreeMap<String, Task>,
    /// Listens and reports.
    node: Option<Task>,
    /// Runs also without a pair, because services without volumes fail over too.
    checks: Option<Task>,
}

struct Supervisor {
    failover: Failover,
    tasks: Mutex<Tasks>,
}

impl Feature for Supervisor {
    fn follow(&self, node: &Assignment<'_>) {
        // A quarantined agent is a clone, and must not speak for the node.
        if node.is_suspended {
            lock(&self.tasks).checks = None;
            return self.apply(Pairs::default());
        }
        if let Some(checks) = &self.failover.parts.checks {
            lock(&self.tasks).checks.get_or_insert_with(|| {
                let work = faults::watch(self.failover.clone(), checks.clone()).boxed();
                Task::spawn(&self.failover.parts.rt, "check the machine", work)
            });
        }
        // The engine logs a section that cannot be read, and keeps the last one too.
        let sections = self.failover.parts.engine.sections().current();
        if let Ok(section) = section::Failover::read(&sections.host_config) {
            self.apply(section.unwrap_or_default());
        }
    }
}

impl Supervisor {
    fn apply(&self, section: Pairs) {
        let rt = &self.failover.parts.rt;
        let mut tasks = lock(&self.tasks);
        let mut ends = lock(&self.failover.ends);

        ends.retain(|id, end| {
            let pair = section.pairs.get(id);
            let continues = pair.is_some_and(|pair| (pair.term, pair.role) == (end.term, end.role));
            if !continues {
                end.retire();
                tasks.by_pair.remove(id);
            }
            continues
        });

        for (id, pair) in section.pairs {
            if let Some(end) = ends.get(&id) {
                end.follow(pair);
                continue;
            }
            tracing::info!(pair = id, term = pair.term, role = ?pair.role, "entering a pair's term");
            let end = Arc::new(End::new(&self.failover, &id, pair));
            let work = match end.role {
                Role::Standby => standby::run(end.clone()).boxed(),
                _ => primary::run(end.clone()).boxed(),
            };
            tasks.by_pair.insert(id.clone(), Task::spawn(rt, "keep a pair", work));
            ends.insert(id, end);
        }

        if ends.is_empty() {
            tasks.node = None;
        } else if tasks.node.is_none() {
            let work = reports::run(self.failover.clone(), section.port).boxed();
            tasks.node = Some(Task::spawn(rt, "report pairs", work));
        }
    }
}
