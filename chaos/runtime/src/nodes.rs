//! Simulated nodes. A node's tasks use its clock and are frozen and killed with it.
//!
//! # Invariants
//! - `SIM-1` The seed determines everything in a run. No host thread, clock or random number is
//!   used, and nothing depends on a memory address.
//! - `SIM-2` After a kill, no task of the node is polled again, and nothing that it did after its
//!   crash point is observable.

use std::{
    any::Any,
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use futures::future::BoxFuture;
use palisade_chaos_common::random::Random;

pub use super::executor::now;
use super::{clock::NodeClock, disk::SimDisk, executor, points::Armed};

/// One run of a node's process, from start to stop. 0 is the simulator itself.
pub type Incarnation = u32;

/// The limit on zero-length sleeps by one incarnation.
const SPINS_MAX: u64 = 50_000;

/// Locks a mutex, ignoring poisoning: no panic can leave this data half updated.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

thread_local! {
    static CONTEXT: RefCell<Option<Arc<Nodes>>> = const { RefCell::new(None) };
    static CURRENT: Cell<Incarnation> = const { Cell::new(0) };
}

/// The incarnation whose task is being polled.
pub fn current() -> Incarnation {
    CURRENT.get()
}

/// The nodes of the simulation that runs on this thread.
pub fn context() -> Option<Arc<Nodes>> {
    CONTEXT.with(|context| context.borrow().clone())
}

/// Keeps `nodes` installed as this thread's context until dropped.
pub struct Entered(());

impl Entered {
    /// Installs `nodes` as the context.
    pub fn new(nodes: Arc<Nodes>) -> Self {
        CONTEXT.with(|context| *context.borrow_mut() = Some(nodes));
        Self(())
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        CONTEXT.with(|context| *context.borrow_mut() = None);
    }
}

type Work = Option<BoxFuture<'static, ()>>;

/// Holds a task's future. Taking the future out ends the task.
#[derive(Default)]
struct Slot {
    work: Mutex<Work>,
    waker: Mutex<Option<Waker>>,
}

/// The state of one incarnation.
#[derive(Default)]
pub struct IncarnationState {
    /// The node that it runs on.
    pub node: u64,
    /// Its clock.
    pub clock: NodeClock,
    /// Its disk, if it has one.
    pub disk: Option<SimDisk>,
    dead: bool,
    /// If set, why it will be killed as soon as its running task yields.
    dying: Option<&'static str>,
    frozen: bool,
    /// The number of zero-length sleeps.
    spins: u64,
    waiting: Vec<Waker>,
}

/// The mutable state of all nodes.
#[derive(Default)]
pub struct State {
    next: u64,
    slots: BTreeMap<(Incarnation, u64), Arc<Slot>>,
    /// Every incarnation that has started.
    pub lives: BTreeMap<Incarnation, IncarnationState>,
    /// The crash points that have yet to fire.
    pub armed: Vec<Armed>,
    /// How many nodes died at each crash point.
    pub died_at: BTreeMap<&'static str, u64>,
    panics: Vec<String>,
    hash: u64,
    events: u64,
    ended: BTreeSet<Incarnation>,
}

/// All nodes of a simulation and their tasks.
pub struct Nodes {
    state: Mutex<State>,
    noise: Mutex<Random>,
    random: Mutex<Random>,
    is_traced: bool,
}

impl Nodes {
    /// A simulation without nodes. With `is_traced`, it prints a trace.
    pub fn new(seed: u64, is_traced: bool) -> Arc<Self> {
        let state = State { hash: 0xcbf2_9ce4_8422_2325, ..State::default() };
        Arc::new(Self {
            state: Mutex::new(state),
            noise: Mutex::new(Random::part(seed, "noise")),
            random: Mutex::new(Random::part(seed, "random")),
            is_traced,
        })
    }

    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The next random number of the run.
    pub fn random(&self) -> u64 {
        lock(&self.random).next()
    }

    /// Adds to the trace's hash.
    pub fn note(&self, words: &[u64]) {
        let mut state = self.state();
        let at = u64::try_from(now().as_nanos()).unwrap_or(u64::MAX);
        for word in words.iter().chain(&[at]) {
            for byte in word.to_le_bytes() {
                state.hash = (state.hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
            }
        }
        state.events += 1;
    }

    /// The trace hash and the number of events in it.
    pub fn hash(&self) -> (u64, u64) {
        let state = self.state();
        (state.hash, state.events)
    }

    /// Adds a line to the human-readable trace.
    pub fn tell(&self, line: impl FnOnce() -> String) {
        if self.is_traced {
            let at = now();
            println!("{:>4}.{:06} {}", at.as_secs(), at.subsec_micros(), line());
        }
    }

    /// Adds several lines to the human-readable trace.
    pub fn tell_all(&self, lines: impl FnOnce() -> Vec<String>) {
        if self.is_traced {
            lines().into_iter().for_each(|line| self.tell(|| line));
        }
    }

    /// Starts an incarnation of `node`.
    pub fn begin(&self, life: Incarnation, node: u64, clock: NodeClock, disk: Option<SimDisk>) {
        let begun = IncarnationState { node, clock, disk, ..IncarnationState::default() };
        self.state().lives.insert(life, begun);
    }

    /// Whether this incarnation's actions no longer have any effect.
    pub fn is_gone(&self, life: Incarnation) -> bool {
        let state = self.state();
        state.lives.get(&life).is_some_and(|life| life.dead || life.dying.is_some())
    }

    /// Whether any incarnation has ended.
    pub fn has_ended(&self) -> bool {
        !self.state().ended.is_empty()
    }

    /// An incarnation's clock.
    pub fn clock(&self, life: Incarnation) -> NodeClock {
        self.state().lives.get(&life).map(|life| life.clock).unwrap_or_default()
    }

    /// The messages of the tasks that have panicked.
    pub fn panics(&self) -> Vec<String> {
        self.state().panics.clone()
    }

    /// Spawns a task of `life`. Does nothing if that incarnation has ended.
    pub fn spawn(self: &Arc<Self>, life: Incarnation, work: BoxFuture<'static, ()>) {
        let (id, slot) = {
            let mut state = self.state();
            if state.lives.get(&life).is_some_and(|life| life.dead) {
                drop(state);
                drop(work);
                return;
            }
            state.next += 1;
            let id = state.next;
            let slot = Arc::new(Slot { work: Mutex::new(Some(work)), ..Slot::default() });
            state.slots.insert((life, id), slot.clone());
            (id, slot)
        };
        let member = Member { nodes: self.clone(), life, id, slot };
        executor::spawn(Box::pin(member));
    }

    /// Kills an incarnation immediately. Its futures still see its clock while they are dropped.
    pub fn kill(&self, life: Incarnation) {
        let slots: Vec<Arc<Slot>> = {
            let mut state = self.state();
            let Some(known) = state.lives.get_mut(&life) else { return };
            if known.dead {
                return;
            }
            known.dead = true;
            known.waiting.clear();
            state.ended.insert(life);
            let of = (life, 0)..=(life, u64::MAX);
            let ids: Vec<(Incarnation, u64)> = state.slots.range(of).map(|(id, _)| *id).collect();
            ids.iter().filter_map(|id| state.slots.remove(id)).collect()
        };
        let before = CURRENT.replace(life);
        for slot in slots {
            let work = lock(&slot.work).take();
            drop(work);
            if let Some(waker) = lock(&slot.waker).take() {
                waker.wake();
            }
        }
        CURRENT.set(before);
    }

    /// Marks an incarnation to be killed as soon as its running task yields.
    pub(crate) fn doom(&self, life: Incarnation, why: &'static str) {
        let mut state = self.state();
        if let Some(known) = state.lives.get_mut(&life) {
            known.dying.get_or_insert(why);
        }
        *state.died_at.entry(why).or_default() += 1;
    }

    /// Counts a zero-length sleep. Returns true if the incarnation is busy-looping.
    pub fn spins(&self, life: Incarnation) -> bool {
        let mut state = self.state();
        let Some(known) = state.lives.get_mut(&life) else { return false };
        known.spins += 1;
        known.spins == SPINS_MAX
    }

    /// Runs `work` as if it were a task of `life`.
    pub fn within<T>(&self, life: Incarnation, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(life);
        let value = work();
        CURRENT.set(before);
        value
    }

    /// Pauses or resumes polling an incarnation's tasks.
    pub fn freeze(&self, life: Incarnation, is_frozen: bool) {
        let waiting = {
            let mut state = self.state();
            let Some(known) = state.lives.get_mut(&life) else { return };
            known.frozen = is_frozen;
            if is_frozen { vec![] } else { std::mem::take(&mut known.waiting) }
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Whether an incarnation is frozen.
    #[must_use]
    pub fn is_frozen(&self, life: Incarnation) -> bool {
        self.state().lives.get(&life).is_some_and(|known| known.frozen)
    }

    fn holds_back(&self, life: Incarnation, cx: &Context<'_>) -> bool {
        let mut state = self.state();
        match state.lives.get_mut(&life) {
            Some(known) if known.frozen && !known.dead => {
                known.waiting.push(cx.waker().clone());
                true
            }
            _ => false,
        }
    }

    fn panicked(&self, life: Incarnation, payload: &(dyn Any + Send)) {
        let text = payload.downcast_ref::<&str>().map(|text| (*text).to_owned());
        let text = text.or_else(|| payload.downcast_ref::<String>().cloned()).unwrap_or_default();
        let mut state = self.state();
        let node = state.lives.get(&life).map_or(0, |life| life.node);
        state.panics.push(format!("a task of node {node} panicked: {text}"));
    }
}

/// A task that belongs to an incarnation.
struct Member {
    nodes: Arc<Nodes>,
    life: Incarnation,
    id: u64,
    slot: Arc<Slot>,
}

impl Member {
    fn run(&self, mut work: BoxFuture<'static, ()>, cx: &mut Context<'_>) -> Poll<()> {
        let polled = catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx)));
        let is_dead = {
            let state = self.nodes.state();
            state.lives.get(&self.life).is_some_and(|life| life.dead)
        };
        match polled {
            Err(payload) => {
                self.nodes.panicked(self.life, payload.as_ref());
                drop(work);
                Poll::Ready(())
            }
            Ok(Poll::Ready(())) => Poll::Ready(()),
            // The task killed its own node, so only it can drop its future.
            Ok(Poll::Pending) if is_dead => Poll::Ready(()),
            Ok(Poll::Pending) => {
                *lock(&self.slot.work) = Some(work);
                let mut waker = lock(&self.slot.waker);
                if !waker.as_ref().is_some_and(|kept| kept.will_wake(cx.waker())) {
                    *waker = Some(cx.waker().clone());
                }
                Poll::Pending
            }
        }
    }
}

impl Future for Member {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.nodes.holds_back(self.life, cx) {
            return Poll::Pending;
        }
        // Randomly reorder the tasks that are ready.
        if lock(&self.nodes.noise).next().is_multiple_of(8) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let Some(work) = lock(&self.slot.work).take() else { return Poll::Ready(()) };
        let before = CURRENT.replace(self.life);
        let polled = self.run(work, cx);
        CURRENT.set(before);
        let is_doomed = {
            let state = self.nodes.state();
            state.lives.get(&self.life).is_some_and(|life| life.dying.is_some() && !life.dead)
        };
        if is_doomed {
            self.nodes.kill(self.life);
        }
        if polled.is_ready() {
            self.nodes.state().slots.remove(&(self.life, self.id));
        }
        polled
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let work = lock(&self.slot.work).take();
        drop(work);
    }
}
