//! Follows the node's plan: DNS, local addresses, and the files of instances and bundles.
//!
//! The plan is part of the stored spec, so all of this works without a control plane. Failures are reported as
//! conditions whose code starts with `PLAN_`, and are retried.
//!
//! # Invariants
//! - `PLAN-1` A container's queries and connections are served only with its own links and its own tenant's services.
//! - `PLAN-2` DNS queries are forwarded only for this node's containers and for loopback clients.
//! - `PLAN-3` A bundle's file is written or removed only below an allowed root, and through no symbolic link.
//! - `PLAN-4` A reload follows every change of files, also across a crash, and nothing else.
//! - `PLAN-5` A host file that a bundle replaces is restored when the bundle leaves.
#![allow(clippy::disallowed_methods, reason = "real sockets and files, which are never simulated")]

mod answer;
mod balance;
mod dns;
mod files;
mod listeners;
mod originals;
mod redirect;
mod start;
mod sync;
mod view;

pub(crate) use start::MOUNT_PATH;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicUsize},
    time::Duration,
};

use futures::{
    FutureExt,
    channel::oneshot,
    future::{BoxFuture, Shared, select},
};
use palisade_plan::Plan;
use palisade_proto::agent::{Condition, NodeSpec};
use sha2::{Digest, Sha256};
use tokio::{
    sync::{Notify, Semaphore},
    task::AbortHandle,
    time::timeout,
};

use self::{
    listeners::Listeners,
    redirect::Redirect,
    sync::{Target, Worker},
    view::View,
};
use crate::{config::Config, driver::Problem, engine::Drivers};

const RETRY_AFTER: Duration = Duration::from_secs(2);
const CHECK_EVERY: Duration = Duration::from_secs(30);
/// Conditions in one report. They end up in the cluster's state.
const CONDITIONS_MAX: usize = 20;
const QUERIES_MAX: usize = 1024;
const CONNECTIONS_MAX: usize = 16_384;

/// See the module documentation. Dropping the last clone ends its tasks.
#[derive(Clone)]
pub struct Services {
    inner: Arc<Inner>,
    _open: Arc<oneshot::Sender<()>>,
}

struct Inner {
    config: Config,
    data_dir: PathBuf,
    /// The node's address.
    address: String,
    drivers: Drivers,
    view: Mutex<View>,
    listeners: Mutex<Listeners>,
    redirect: tokio::sync::Mutex<Option<Redirect>>,
    workers: Mutex<BTreeMap<Target, Arc<Worker>>>,
    /// By what they are about.
    problems: Mutex<BTreeMap<String, Problem>>,
    problems_changed: Notify,
    plan_changed: Notify,
    /// Containers whose address the driver may not know yet.
    starting: AtomicUsize,
    /// Rotates endpoints in DNS responses.
    turn: AtomicUsize,
    queries: Arc<Semaphore>,
    connections: Arc<Semaphore>,
    closed: Shared<oneshot::Receiver<()>>,
}

impl Services {
    /// Starts the node's DNS server, without a plan. `address` is the node's.
    #[must_use]
    pub fn open(config: &Config, address: &str, drivers: Drivers) -> Self {
        let (open, closed) = oneshot::channel();
        let dir = &config.data_dir;
        let inner = Arc::new(Inner {
            config: config.clone(),
            data_dir: std::path::absolute(dir).unwrap_or_else(|_| dir.clone()),
            address: address.to_owned(),
            drivers,
            view: Mutex::default(),
            listeners: Mutex::default(),
            redirect: tokio::sync::Mutex::default(),
            workers: Mutex::default(),
            problems: Mutex::default(),
            problems_changed: Notify::new(),
            plan_changed: Notify::new(),
            starting: AtomicUsize::new(0),
            turn: AtomicUsize::new(0),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            closed: closed.shared(),
        });
        inner.listen();
        inner.spawn(inner.clone().maintain());
        Self { inner, _open: Arc::new(open) }
    }

    /// Where the node's DNS server listens.
    #[must_use]
    pub fn dns_address(&self) -> Option<SocketAddr> {
        lock(&self.inner.listeners).dns
    }

    /// Removes the firewall rules that it has added.
    pub async fn close(&self) {
        if let Some(redirect) = self.inner.redirect.lock().await.take() {
            redirect.remove().await;
        }
    }

    /// Puts a spec's plan in force. `present` are the instances that are wanted or still on the node.
    pub(crate) fn follow(&self, spec: &NodeSpec, present: BTreeSet<String>) {
        let inner = &self.inner;
        let plan = Plan::parse(&spec.plan).map_err(|error| {
            let why = format!(
                "the agent cannot read its plan and keeps the previous one ({error}); check that it runs the same \
                 release as the replicas"
            );
            Problem::new("PLAN_INVALID", why)
        });
        inner.report("plan", plan.as_ref().err().cloned());
        let Ok(plan) = plan else { return };
        let old = {
            let mut view = lock(&inner.view);
            let new = View::new(plan, spec, present, &view, &inner.data_dir);
            std::mem::replace(&mut *view, new)
        };
        inner.listen();
        inner.sync_changes(&old);
        inner.plan_changed.notify_one();
    }

    /// An instance has left the node.
    pub(crate) fn forget(&self, id: &str) {
        let was_member = {
            let mut view = lock(&self.inner.view);
            view.present.remove(id);
            view.members.remove(id).is_some()
        };
        if let Some(worker) = lock(&self.inner.workers).get(&Target::Instance(id.to_owned())) {
            worker.wake.notify_one();
        }
        if was_member {
            self.inner.plan_changed.notify_one();
        }
    }

    /// What is wrong now.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let condition = |problem: &Problem| Condition {
            code: problem.code.clone(),
            message: problem.message.clone(),
            next_try_in_ms: 0,
        };
        lock(&self.inner.problems).values().take(CONDITIONS_MAX).map(condition).collect()
    }

    /// Runs what `tell` returns after each change of the conditions.
    pub(crate) fn on_change(
        &self,
        tell: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        let inner = self.inner.clone();
        self.inner.spawn(async move {
            loop {
                inner.problems_changed.notified().await;
                tell().await;
            }
        });
    }
}

impl Inner {
    /// Runs a task until it ends or [`Services`] is dropped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let task: BoxFuture<'static, ()> = Box::pin(task);
        tokio::spawn(select(self.closed.clone(), task).map(drop)).abort_handle()
    }

    /// Sets or clears the condition about `subject`.
    fn report(&self, subject: &str, problem: Option<Problem>) {
        let mut problems = lock(&self.problems);
        if problems.get(subject) == problem.as_ref() {
            return;
        }
        match problem {
            Some(problem) => {
                tracing::warn!(code = %problem.code, reason = %problem.message, "plan not applied");
                problems.insert(subject.to_owned(), problem)
            }
            None => problems.remove(subject),
        };
        self.problems_changed.notify_one();
    }

    /// Retries listeners, and restores firewall rules that another program has removed.
    async fn maintain(self: Arc<Self>) {
        loop {
            let is_listening = self.listen();
            let is_redirecting = self.maintain_redirect().await;
            let pause = if is_listening && is_redirecting { CHECK_EVERY } else { RETRY_AFTER };
            let _ = timeout(pause, self.plan_changed.notified()).await;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A hash that stays the same in every release, because running instances keep what is derived from it.
fn hash(parts: &[&str]) -> u64 {
    let sum = Sha256::digest(parts.join("\0"));
    sum.first_chunk().copied().map_or(0, u64::from_be_bytes)
}
