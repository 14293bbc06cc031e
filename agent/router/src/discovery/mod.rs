//! DNS and local addresses. What cannot be served is reported in the [`Status`], and retried.
//!
//! # Invariants
//! - `PLAN-1` A container's queries and connections are served only with its own links and its own tenant's services.
//! - `PLAN-2` DNS queries are forwarded only for this node's containers and for loopback clients.
//! - `PLAN-6` An instance starts only while the router listens on the ports of its `SERVICE_` variables.
//! - `PLAN-7` A local address serves no other tenant's user, if either of the two tenants is isolated.

mod answer;
mod balance;
mod caller;
mod dns;
mod handshake;
mod listeners;
mod network;
mod plan;
mod published;
mod queue;
mod reach;
mod redirect;
mod resolv_conf;
mod routes;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr, SocketAddrV4},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::{BoxFuture, select};
pub use plan::{Holder, Member, Plan, Problem, Status, hash, local_port, port_names};
pub use redirect::LOCAL_ADDRESSES;
pub use resolv_conf::{container_resolv_conf, search_domains};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::AbortHandle,
    time::{Instant, timeout},
};

use self::{
    listeners::Listeners,
    redirect::{Ports, Redirect},
};
use crate::{lock, sockets::Sockets};

const RETRY_AFTER: Duration = Duration::from_secs(2);
const CHECK_EVERY: Duration = Duration::from_secs(30);
const QUERIES_MAX: usize = 1024;
const CONNECTIONS_MAX: usize = 16_384;

/// Asks the agent which container has an address. `None`: the agent does not respond.
pub type Identify = Arc<dyn Fn(IpAddr) -> BoxFuture<'static, Option<Holder>> + Send + Sync>;

/// See the module documentation. Dropping it ends its tasks.
pub struct Discovery {
    inner: Arc<Inner>,
}

/// The addresses that a router has chosen, and that its successor keeps.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Chosen {
    /// [`Plan::dns`], and the address that it led to.
    dns: Option<(String, SocketAddr)>,
    redirect: Option<Ports>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Serving,
    /// The listeners are closed.
    Finishing,
    Closed,
}

struct Inner {
    plan: Mutex<Arc<Plan>>,
    sockets: Sockets,
    chosen: Mutex<Chosen>,
    identify: Identify,
    listeners: Mutex<Listeners>,
    redirect: tokio::sync::Mutex<Option<Redirect>>,
    /// How many connections each instance has made to each of its links.
    turns: Mutex<BTreeMap<(String, String), usize>>,
    pending: Mutex<handshake::Pending>,
    reach: reach::Reach,
    /// When endpoints on the loopback address were last found to listen.
    accepted: Mutex<BTreeMap<SocketAddrV4, Instant>>,
    status: watch::Sender<Status>,
    plan_changed: Notify,
    queries: Arc<Semaphore>,
    connections: Semaphore,
    /// Each task has a receiver.
    phase: watch::Sender<Phase>,
}

impl Discovery {
    /// Serves a plan in this process.
    #[must_use]
    pub fn open(plan: Plan, identify: Identify) -> Self {
        Self::resume(plan, identify, Sockets::default(), Chosen::default())
    }

    pub(crate) fn resume(plan: Plan, identify: Identify, sockets: Sockets, chosen: Chosen) -> Self {
        let inner = Arc::new(Inner {
            plan: Mutex::new(Arc::new(plan)),
            sockets,
            chosen: Mutex::new(chosen),
            identify,
            listeners: Mutex::default(),
            redirect: tokio::sync::Mutex::default(),
            turns: Mutex::default(),
            pending: Mutex::default(),
            reach: reach::Reach::default(),
            accepted: Mutex::default(),
            status: watch::Sender::default(),
            plan_changed: Notify::new(),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            connections: Semaphore::new(CONNECTIONS_MAX),
            phase: watch::Sender::new(Phase::Serving),
        });
        inner.status.send_replace(inner.listen().1);
        inner.resume_redirect();
        inner.spawn_until(Phase::Finishing, inner.clone().maintain());
        inner.spawn_until(Phase::Finishing, inner.clone().probe_endpoints());
        Self { inner }
    }

    /// Replaces the plan. Its sockets open at once, and the [`Status`] follows once its firewall rules are there.
    pub fn follow(&self, plan: Plan) {
        lock(&self.inner.turns).retain(|(id, _), _| plan.members.contains_key(id));
        *lock(&self.inner.plan) = Arc::new(plan);
        if *self.inner.phase.borrow() == Phase::Serving {
            self.inner.listen();
        }
        self.inner.plan_changed.notify_one();
    }

    /// Follows the status.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.inner.status.subscribe()
    }

    /// Closes the listeners, and removes the firewall rules that lead to them.
    pub async fn close(&self) {
        self.stop_listening();
        if let Some(redirect) = self.inner.redirect.lock().await.take() {
            redirect.remove().await;
        }
    }

    pub(crate) fn chosen(&self) -> Chosen {
        lock(&self.inner.chosen).clone()
    }

    /// Closes the listeners, and leaves the firewall rules to the next router.
    pub(crate) fn stop_listening(&self) {
        self.inner.phase.send_replace(Phase::Finishing);
        lock(&self.inner.pending).clear();
    }

    /// Returns when the listeners are closed and all connections have ended.
    pub(crate) async fn finished(&self) {
        self.inner.phase.closed().await;
    }
}

impl Drop for Discovery {
    fn drop(&mut self) {
        self.inner.phase.send_replace(Phase::Closed);
        self.inner.sockets.close();
    }
}

impl Inner {
    fn plan(&self) -> Arc<Plan> {
        lock(&self.plan).clone()
    }

    /// Runs a task until it ends or the phase `end` begins.
    fn spawn_until(
        &self,
        end: Phase,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let (mut phase, task): (_, BoxFuture<'static, ()>) =
            (self.phase.subscribe(), Box::pin(task));
        let run = async move {
            let ended = async { drop(phase.wait_for(|phase| *phase >= end).await) };
            select(pin!(ended), task).await;
        };
        tokio::spawn(run).abort_handle()
    }

    /// Follows the plan, retries listeners, and restores firewall rules that another program has removed.
    async fn maintain(self: Arc<Self>) {
        loop {
            let (plan, mut status) = self.listen();
            self.maintain_redirect(&plan, &mut status).await;
            let pause = if status.problems.is_empty() { CHECK_EVERY } else { RETRY_AFTER };
            self.status.send_if_modified(|old| std::mem::replace(old, status) != *old);
            drop(plan);
            let _ = timeout(pause, self.plan_changed.notified()).await;
        }
    }
}
