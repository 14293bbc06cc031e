//! A test harness for modules: an in-memory state machine, fake nodes, and reconcilers that the
//! test runs step by step.
#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "for tests: whatever goes wrong here is the test's failure"
)]

mod access;
mod call;
mod secrets;
pub mod worker;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{
    executor::block_on,
    future::{BoxFuture, ready},
};
use palisade_contract::{
    Context, Error, Method, Module, NodeId, ReconcileContext, Reconciler, Result, ShardBy,
    harms::HarmKind,
    node::{Condition, FileSystem, HostFacts, Node, NodePhase, NodeSession},
    ports::{JoinRequest, Nodes},
};
use palisade_state::{Role, Runtime, Table, Tx, View, command::Finish, memory::MemoryStore};
use serde_json::Value;

pub use crate::call::{Call, Outcome};
pub use access::{OpenAccess, admin};
pub use secrets::FakeSecrets;

/// Time that stands still until a test lets it pass, and numbers that follow from a seed.
#[derive(Debug, Default)]
pub struct TestRuntime {
    drawn: AtomicU64,
    now_ms: AtomicU64,
}

impl TestRuntime {
    /// Lets time pass by the monotonic clock of this process; that of the cluster is [`Bench::advance`]'s.
    pub fn pass(&self, time: Duration) {
        self.now_ms.fetch_add(milliseconds(time), Ordering::Relaxed);
    }
}

impl Runtime for TestRuntime {
    fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        1_700_000_000_000
    }

    fn sleep(&self, _duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }

    fn spawn(&self, name: &'static str, _task: BoxFuture<'static, ()>) {
        panic!("the test harness does not spawn tasks, but was asked to spawn {name}");
    }

    /// Grows with each call, so that ids sort as they were made.
    fn random(&self) -> u64 {
        self.drawn.fetch_add(1, Ordering::Relaxed)
    }
}

type Meanwhile = Box<dyn FnOnce() + Send>;

/// Nodes that are what the test says.
#[derive(Default)]
pub struct FakeNodes {
    all: Mutex<BTreeMap<String, Node>>,
    meanwhile: Mutex<Option<Meanwhile>>,
    problems: Mutex<BTreeMap<NodeId, Option<Condition>>>,
    left_at: Mutex<BTreeMap<NodeId, Option<u64>>>,
    grace_ends_at: Mutex<Option<u64>>,
    engine_down_since: Mutex<BTreeMap<NodeId, Option<u64>>>,
    file_systems: Mutex<Vec<FileSystem>>,
    volume_shortages: Mutex<Vec<(String, String)>>,
}

impl FakeNodes {
    /// Sets or clears the reason why a node's agent cannot apply its spec.
    pub fn set_problem(&self, node: &NodeId, problem: Option<Condition>) {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner).insert(node.clone(), problem);
    }

    /// Sets or clears the logical time at which a node's agent left.
    pub fn set_agent_left(&self, node: &NodeId, at_ms: Option<u64>) {
        self.left_at.lock().unwrap_or_else(PoisonError::into_inner).insert(node.clone(), at_ms);
    }

    /// Makes all lost nodes count as dead machines, whose grace period ends at this logical time.
    pub fn set_grace_end(&self, at_ms: u64) {
        *self.grace_ends_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(at_ms);
    }

    /// Sets the logical time since which a node's container engine is down.
    pub fn set_engine_down_since(&self, node: &NodeId, since_ms: Option<u64>) {
        let mut all = self.engine_down_since.lock().unwrap_or_else(PoisonError::into_inner);
        all.insert(node.clone(), since_ms);
    }

    /// Gives all nodes these file systems.
    pub fn set_file_systems(&self, all: Vec<FileSystem>) {
        *self.file_systems.lock().unwrap_or_else(PoisonError::into_inner) = all;
    }

    /// Has all nodes report that the volume with this id lacks space.
    pub fn add_volume_shortage(&self, volume: &str, why: &str) {
        let mut all = self.volume_shortages.lock().unwrap_or_else(PoisonError::into_inner);
        all.push((volume.to_owned(), why.to_owned()));
    }

    /// Adds or replaces one.
    pub fn set(&self, node: Node) {
        self.lock().insert(node.id.key(), node);
    }

    /// Something that happens once, when they are listed next: in between for whoever has its view already.
    pub fn meanwhile(&self, happens: impl FnOnce() + Send + 'static) {
        *self.meanwhile.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(happens));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Node>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes one by name.
    pub fn change(&self, name: &str, change: impl FnOnce(&mut Node)) -> NodeId {
        let mut nodes = self.lock();
        let node = nodes.values_mut().find(|node| node.name == name).expect("a node of this name");
        change(node);
        node.id.clone()
    }
}

fn unused<T>() -> Result<T> {
    Err(Error::internal("nodes in the test harness do not join"))
}

impl Nodes for FakeNodes {
    fn file_systems(&self, _view: &View, _node: &NodeId) -> Result<Vec<FileSystem>> {
        Ok(self.file_systems.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    fn volume_shortages(&self, _view: &View, _node: &NodeId) -> Result<Vec<(String, String)>> {
        Ok(self.volume_shortages.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    fn grace_ends_at(&self, _view: &View, _node: &NodeId) -> Result<Option<u64>> {
        Ok(*self.grace_ends_at.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn engine_down_since(&self, _view: &View, node: &NodeId) -> Result<Option<u64>> {
        let all = self.engine_down_since.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(all.get(node).copied().flatten())
    }

    fn agent_left_at(&self, _view: &View, node: &NodeId) -> Result<Option<u64>> {
        Ok(self.left_at.lock().unwrap_or_else(PoisonError::into_inner).get(node).copied().flatten())
    }

    fn problem(&self, _view: &View, node: &NodeId) -> Result<Option<Condition>> {
        let problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(problems.get(node).cloned().flatten())
    }

    fn find(&self, _view: &View, id_or_name: &str) -> Result<Option<Node>> {
        let nodes = self.lock();
        let named = |node: &&Node| node.name == id_or_name && node.phase != NodePhase::Retired;
        Ok(nodes.get(id_or_name).or_else(|| nodes.values().find(named)).cloned())
    }

    fn find_in(&self, tx: &mut Tx, id_or_name: &str) -> Result<Option<Node>> {
        self.find(tx.view(), id_or_name)
    }

    fn list(&self, _view: &View) -> Result<Vec<Node>> {
        let meanwhile = self.meanwhile.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(happens) = meanwhile {
            happens();
        }
        Ok(self.lock().values().cloned().collect())
    }

    fn join(&self, _cx: &Context, _tx: &mut Tx, _request: &JoinRequest) -> Result<Node> {
        unused()
    }

    fn note_replay(&self, _tx: &mut Tx, _request: &JoinRequest) -> Result<()> {
        unused()
    }

    fn authenticate(&self, _view: &View, _node: &NodeId, _key: &str) -> Result<Node> {
        unused()
    }

    fn renew(&self, _tx: &mut Tx, _node: &NodeId, _old_key: &str, _new_key: &str) -> Result<()> {
        unused()
    }

    fn session_opened(
        &self,
        _tx: &mut Tx,
        _node: &NodeId,
        _session: &NodeSession,
        _facts: &HostFacts,
        _agent_version: &str,
    ) -> Result<()> {
        unused()
    }

    fn holds_session(
        &self,
        _tx: &mut Tx,
        _node: &NodeId,
        _session: &palisade_contract::SessionId,
    ) -> Result<bool> {
        unused()
    }

    fn session_closed(
        &self,
        _tx: &mut Tx,
        _node: &NodeId,
        _session: &palisade_contract::SessionId,
    ) -> Result<()> {
        unused()
    }

    fn facts_changed(&self, _tx: &mut Tx, _node: &NodeId, _facts: &HostFacts) -> Result<()> {
        unused()
    }
}

/// An empty module, which stands in for one that others require.
#[must_use]
pub fn stub(name: &'static str) -> Arc<dyn Module> {
    struct Stub(&'static str);
    impl Module for Stub {
        fn name(&self) -> &'static str {
            self.0
        }
    }
    Arc::new(Stub(name))
}

/// Commits a transaction, and returns what `build` returned.
///
/// # Errors
/// `build` or the commit fails.
pub fn commit<T: Send>(
    cx: &Context,
    mut build: impl FnMut(&mut Tx) -> Result<T> + Send,
) -> Result<T> {
    let mut result = None;
    block_on(cx.commit(|tx| build(tx).map(|built| result = Some(built))))?;
    Ok(result.expect("a result"))
}

/// The bench.
pub struct Bench {
    /// The kernel.
    pub store: Arc<MemoryStore>,
    /// What modules are given.
    pub context: Context,
    /// The nodes.
    pub nodes: Arc<FakeNodes>,
    /// The kinds of harm that each call allows.
    pub allowed: Vec<HarmKind>,
    methods: Vec<Method>,
    reconcilers: Vec<Arc<dyn Reconciler>>,
}

const ROLES: [Role; 2] = [Role::Controllers, Role::Scheduler];

impl Bench {
    /// Starts modules on an empty kernel.
    #[must_use]
    pub fn new(modules: &[&dyn Module]) -> Self {
        let store = Arc::new(MemoryStore::default());
        let nodes = Arc::new(FakeNodes::default());
        let context = Context::new(Arc::new(TestRuntime::default()), store.clone())
            .with_harm_checks(modules.iter().flat_map(|module| module.harms()).collect());
        context.ports.nodes.fill(nodes.clone()).expect("an empty port");
        for module in modules {
            block_on(module.start(&context)).expect("a start");
        }
        let reconcilers = modules.iter().flat_map(|module| module.reconcilers()).collect();
        let methods = modules.iter().flat_map(|module| module.methods()).collect();
        let bench = Self { store, context, nodes, allowed: Vec::new(), methods, reconcilers };
        bench.beat();
        bench
    }

    /// Lets the workers live on.
    pub fn beat(&self) {
        for role in ROLES {
            worker::beat(&self.store, "1", role, self.singletons(role));
        }
    }

    fn singletons(&self, role: Role) -> Vec<String> {
        let of_role = self.reconcilers.iter().filter(|reconciler| {
            reconciler.role() == role && reconciler.shard_by() == ShardBy::None
        });
        of_role.map(|reconciler| reconciler.name().to_owned()).collect()
    }

    /// Lets time pass without losing a lease.
    pub fn advance(&self, ms: u64) {
        // The last heartbeat may be some time ago, so the first step is short.
        let (mut left, mut step_max) = (ms, 3000);
        while left > 0 {
            let step = left.min(step_max);
            self.store.advance(step);
            self.beat();
            (left, step_max) = (left - step, palisade_state::limits::SESSION_MS - 1);
        }
    }

    /// The newest view.
    #[must_use]
    pub fn view(&self) -> View {
        palisade_state::Store::view(&*self.store)
    }

    /// Changes the JSON of each row of a table, to give it the form that an earlier release stored. The indexes stay as
    /// they are.
    #[track_caller]
    pub fn rewrite_rows(&self, table: &'static str, change: impl Fn(&mut Value)) {
        let table = Table::<String, Value>::new(table, &[]);
        let mut changed = Vec::new();
        for (key, row) in table.all(&self.view()).expect("the rows") {
            let mut value = row.value.clone();
            change(&mut value);
            if value != row.value {
                changed.push((key, value));
            }
        }
        assert!(!changed.is_empty(), "no row of {} has changed", table.name());

        self.commit(|tx| {
            changed.iter().try_for_each(|(key, value)| Ok(tx.put(&table, key, value)?))
        });
    }

    /// Removes each field of this name, at any depth, from the rows of a table. See [`Bench::rewrite_rows`].
    #[track_caller]
    pub fn remove_field(&self, table: &'static str, field: &str) {
        fn remove(value: &mut Value, field: &str) {
            match value {
                Value::Object(fields) => {
                    fields.remove(field);
                    fields.values_mut().for_each(|inner| remove(inner, field));
                }
                Value::Array(items) => items.iter_mut().for_each(|inner| remove(inner, field)),
                _ => {}
            }
        }
        self.rewrite_rows(table, |row| remove(row, field));
    }

    /// A ready node of pool `default` with so many threads and bytes; ports 20000 to 20099.
    pub fn node(&self, name: &str, cpu_milli: u64, memory_bytes: u64) -> NodeId {
        let node = Node {
            id: NodeId::mint(&*self.context.rt),
            name: name.to_owned(),
            pool: "default".to_owned(),
            tenant: String::new(),
            labels: BTreeMap::new(),
            phase: NodePhase::Ready,
            schedulable: true,
            session: None,
            disconnected_at_ms: None,
            facts: HostFacts {
                offered_cpu_milli: cpu_milli,
                offered_memory_bytes: memory_bytes,
                drivers: vec!["process".to_owned()],
                port_first: 20_000,
                port_last: 20_099,
                address: format!("{name}.test"),
                ..HostFacts::default()
            },
            keys: vec![],
            joined_at_ms: 0,
            agent_version: String::new(),
        };
        let id = node.id.clone();
        self.nodes.set(node);
        id
    }

    /// Changes a node and wakes `kinds` for it, as inventory does.
    pub fn change_node(
        &self,
        name: &str,
        kinds: &[&str],
        change: impl FnOnce(&mut Node),
    ) -> NodeId {
        let id = self.nodes.change(name, change);
        self.commit(|tx| {
            for kind in kinds {
                tx.enqueue(kind, id.as_str())?;
            }
            Ok(())
        });
        id
    }

    /// Calls a method by name, such as `tenants.create`, as the cluster-admin `user/ada`. See [`Call`].
    ///
    /// # Errors
    /// As [`Call::send`].
    #[track_caller]
    pub fn call(&self, method: &str, input: Value) -> Result<Value> {
        self.request(method, input).send()
    }

    /// Prepares a call, so that you can set its caller, dry run or `If-Match` before you send it.
    #[track_caller]
    pub fn request(&self, method: &str, input: Value) -> Call {
        let call = Call::new(&self.context, &self.methods, method, input);
        self.allowed.iter().copied().fold(call, Call::allowing)
    }

    /// Runs a transaction.
    pub fn commit(&self, build: impl FnMut(&mut Tx) -> Result<()> + Send) {
        block_on(self.context.commit(build)).expect("a commit");
    }

    /// Runs each due key of the modules' reconcilers once; how many there were.
    pub fn step(&self) -> usize {
        self.step_where(|_| true)
    }

    /// As [`Bench::step`], for the keys of one kind.
    pub fn step_only(&self, only: &str) -> usize {
        self.step_where(|kind| kind == only)
    }

    fn step_where(&self, wanted: impl Fn(&str) -> bool) -> usize {
        let view = self.view();
        let now = view.clock().now_ms;
        let due: Vec<(String, String, u64)> = view
            .all_work()
            .filter(|((kind, _), row)| row.due_ms <= now && wanted(kind))
            .map(|((kind, key), row)| (kind.to_string(), key.to_string(), row.generation))
            .collect();
        let mut ran = 0;
        for (kind, key, generation) in due {
            if let Some(reconciler) = self.reconcilers.iter().find(|r| r.name() == kind) {
                let cx =
                    worker::begin(&self.context, &**reconciler, Finish { kind, key, generation });
                worker::run(&**reconciler, &cx, 50).expect("a run");
                ran += 1;
            }
        }
        ran
    }

    /// Steps until nothing is due; how many steps that took.
    pub fn settle(&self) -> usize {
        for steps in 0..100 {
            if self.step() == 0 {
                return steps;
            }
        }
        panic!("the reconcilers never settle: {:?}", self.view().all_work().collect::<Vec<_>>());
    }

    /// The reconciler of this name, to be stepped without a timer.
    ///
    /// # Panics
    /// No module has it.
    #[must_use]
    pub fn jobs(&self, name: &str) -> Jobs<'_> {
        let reconciler = self.reconcilers.iter().find(|reconciler| reconciler.name() == name);
        let reconciler = reconciler.unwrap_or_else(|| panic!("no module has a reconciler {name}"));
        Jobs { bench: self, reconciler: reconciler.clone() }
    }

    /// What a run of a key that is dirty is given, for a test that drives the run by itself.
    ///
    /// # Panics
    /// The key is not dirty, or no module has the reconciler.
    #[must_use]
    pub fn begin(&self, reconciler: &str, key: &str) -> ReconcileContext {
        let work = self.view().work(reconciler, key).map(|row| row.generation);
        let generation = work.unwrap_or_else(|| panic!("{key} of {reconciler} is not dirty"));
        let work = Finish { kind: reconciler.to_owned(), key: key.to_owned(), generation };
        worker::begin(&self.context, &*self.jobs(reconciler).reconciler, work)
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("a delay")
}

/// A reconciler in a test's hands.
pub struct Jobs<'a> {
    bench: &'a Bench,
    reconciler: Arc<dyn Reconciler>,
}

impl Jobs<'_> {
    /// Runs each of its keys that is due once, as its worker would; how many there were.
    pub fn tick(&self) -> usize {
        let name = self.reconciler.name();
        let view = self.bench.view();
        for periodic in self.reconciler.periodic() {
            if view.work(name, &periodic.key).is_none() {
                self.bench.commit(|tx| Ok(tx.enqueue(name, &periodic.key)?));
            }
        }
        self.bench.step_only(name)
    }
}
