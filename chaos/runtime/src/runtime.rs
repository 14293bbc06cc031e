//! The product's two runtime interfaces, implemented on one simulated executor.

use std::{
    fmt,
    future::Future,
    ops::{Add, AddAssign, Sub, SubAssign},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use openraft::{AsyncRuntime, OptionalSend, async_runtime::Instant};
use palisade_raft::TokioExecutor;
use palisade_state::Runtime;
use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};
use tokio::sync::oneshot;

pub use super::executor::world_sleep;
use super::{
    executor::{self, Sleep},
    nodes::{Incarnation, Nodes, context, current, now},
    ordered_watch::OrderedWatch,
};

/// Wall time at the beginning of each run: 2026-01-01.
const WALL_MS: u64 = 1_767_225_600_000;

/// Wall time without any clock error.
pub fn true_wall_ms() -> u64 {
    WALL_MS + u64::try_from(now().as_millis()).unwrap_or(u64::MAX)
}

/// An instant on the calling node's clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeInstant(Duration);

impl fmt::Debug for NodeInstant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl Add<Duration> for NodeInstant {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self(self.0.saturating_add(time))
    }
}

impl AddAssign<Duration> for NodeInstant {
    fn add_assign(&mut self, time: Duration) {
        *self = *self + time;
    }
}

impl Sub<Duration> for NodeInstant {
    type Output = Self;

    fn sub(self, time: Duration) -> Self {
        Self(self.0.saturating_sub(time))
    }
}

impl SubAssign<Duration> for NodeInstant {
    fn sub_assign(&mut self, time: Duration) {
        *self = *self - time;
    }
}

impl Sub for NodeInstant {
    type Output = Duration;

    fn sub(self, other: Self) -> Duration {
        self.0.saturating_sub(other.0)
    }
}

/// The time on an incarnation's clock.
pub(crate) fn local_now(life: Incarnation) -> Duration {
    context().map_or(Duration::ZERO, |nodes| nodes.clock(life).local(now()))
}

/// The global time left until that clock reaches `local`.
fn until(life: Incarnation, local: Duration) -> Duration {
    let at = context().map_or(local, |nodes| nodes.clock(life).global(local));
    at.saturating_sub(now())
}

impl Instant for NodeInstant {
    fn now() -> Self {
        Self(local_now(current()))
    }

    fn checked_add(&self, time: Duration) -> Option<Self> {
        self.0.checked_add(time).map(Self)
    }

    fn checked_sub(&self, time: Duration) -> Option<Self> {
        self.0.checked_sub(time).map(Self)
    }
}

/// Why a task has no result.
#[derive(Debug, PartialEq, Eq)]
pub struct Ended;

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the task ended without a result")
    }
}

/// The result of a task, when it has one.
pub struct Join<T>(oneshot::Receiver<T>);

impl<T> Future for Join<T> {
    type Output = Result<T, Ended>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(cx).map_err(|_| Ended)
    }
}

/// A future with a deadline. If both are ready, the future wins.
pub struct Timeout<F>(Pin<Box<F>>, Sleep);

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, &'static str>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.0.poll_unpin(cx) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => self.1.poll_unpin(cx).map(|()| Err("timed out")),
        }
    }
}

/// openraft's runtime: tasks belong to the node that spawns them.
#[derive(Debug)]
pub struct NodesRt;

impl AsyncRuntime for NodesRt {
    type JoinError = Ended;
    type JoinHandle<T: OptionalSend + 'static> = Join<T>;
    type Sleep = Sleep;
    type Instant = NodeInstant;
    type TimeoutError = &'static str;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = Xoshiro256PlusPlus;
    type Mpsc = <TokioExecutor as AsyncRuntime>::Mpsc;
    type Watch = OrderedWatch;
    type Oneshot = <TokioExecutor as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioExecutor as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (result, joined) = oneshot::channel();
        if let Some(nodes) = context() {
            let work = async move {
                let _ = result.send(future.await);
            };
            nodes.spawn(current(), Box::pin(work));
        }
        Join(joined)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Self::sleep_until(NodeInstant::now() + duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        world_sleep(until(current(), deadline.0))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Self::timeout_at(NodeInstant::now() + duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout(Box::pin(future), Self::sleep_until(deadline))
    }

    fn is_panic(_: &Self::JoinError) -> bool {
        false
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Xoshiro256PlusPlus::seed_from_u64(context().map_or(0, |nodes| nodes.random()))
    }

    fn new(_: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        executor::block_on(future)
    }
}

/// Receives what the runtime port learns about its node.
pub trait Observe: Send + Sync {
    /// The node has passed an event to [`Runtime::trace`].
    fn traced(&self, node: u64, event: &[u64]);

    /// The node is in a busy loop, and is about to be killed.
    fn spins(&self, node: u64);
}

/// The product's runtime port for one incarnation of a node.
pub struct NodePort {
    /// All nodes of the run.
    pub nodes: Arc<Nodes>,
    /// The incarnation that owns the tasks and the clock.
    pub life: Incarnation,
    /// Receives its events.
    pub eyes: Arc<dyn Observe>,
}

impl Runtime for NodePort {
    fn now(&self) -> Duration {
        self.nodes.clock(self.life).local(now())
    }

    fn wall_ms(&self) -> u64 {
        true_wall_ms().saturating_add_signed(self.nodes.clock(self.life).wall_off_ms)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        if duration.is_zero() && self.nodes.spins(self.life) {
            let node = self.nodes.state().lives.get(&self.life).map_or(0, |life| life.node);
            self.eyes.spins(node);
            self.nodes.doom(self.life, "spin");
        }
        let at = self.nodes.clock(self.life).local(now()) + duration;
        Box::pin(world_sleep(until(self.life, at)))
    }

    fn spawn(&self, _: &'static str, task: BoxFuture<'static, ()>) {
        self.nodes.spawn(self.life, task);
    }

    fn random(&self) -> u64 {
        self.nodes.random()
    }

    fn crash_point(&self, name: &'static str) -> BoxFuture<'static, ()> {
        self.nodes.pass(self.life, name);
        let disk = self.nodes.state().lives.get(&self.life).and_then(|life| life.disk.clone());
        let nodes = self.nodes.clone();
        let life = self.life;
        Box::pin(async move {
            if name == "wal.sync"
                && let Some(disk) = disk
            {
                world_sleep(disk.sync_takes()).await;
            }
            if nodes.is_gone(life) {
                std::future::pending::<()>().await;
            }
        })
    }

    fn reach(&self, point: &'static str) {
        self.nodes.pass(self.life, point);
    }

    fn trace(&self, event: &[u64]) {
        let node = self.nodes.state().lives.get(&self.life).map_or(0, |life| life.node);
        if !self.nodes.is_gone(self.life) {
            self.eyes.traced(node, event);
        }
    }
}
