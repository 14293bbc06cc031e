//! A cluster whose agents answer commands as the test says.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Module, NodeId, ReconcileContext, Reconciler, Registry, Result, Run, SessionId, ShardBy,
    command::{Answer, Command, CommandResult, CommandState},
    node::Node,
    ports::Nodes,
};
use palisade_inventory::{Cordon, Uncordon};
use palisade_state::{Fence, Tx};
use palisade_testing::{Bench, FakeNodes, OpenAccess, stub, worker};
use serde_json::{Value, json};

/// Cordons and uncordons the fake nodes when the transaction that asks for it is committed.
#[derive(Clone, Default)]
struct Schedulable(Arc<OnceLock<Arc<FakeNodes>>>);

impl Module for Schedulable {
    fn name(&self) -> &'static str {
        "inventory"
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(self.clone())]
    }
}

const SCHEDULABLE: &str = "test.schedulable";

impl Reconciler for Schedulable {
    fn name(&self) -> &'static str {
        SCHEDULABLE
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        let (node, schedulable) = key.split_once('/').unwrap();
        let nodes = self.0.get().unwrap();
        let node = nodes.find(&cx.view(), node).unwrap().unwrap();
        nodes.set(Node { schedulable: schedulable == "true", ..node });
        Box::pin(std::future::ready(Ok(Run::Done)))
    }
}

impl Cordon for Schedulable {
    fn cordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        Ok(tx.enqueue(SCHEDULABLE, &format!("{node}/false"))?)
    }
}

impl Uncordon for Schedulable {
    fn uncordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        Ok(tx.enqueue(SCHEDULABLE, &format!("{node}/true"))?)
    }
}

/// When the leader is replaced, in each run of a reconciler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kills {
    Never,
    BeforeCommit,
    /// Before the old leader learns of its commit, so that it tries again.
    AfterCommit,
}

pub struct World {
    pub bench: Bench,
    pub kills: Cell<Kills>,
    reconcilers: Vec<Arc<dyn Reconciler>>,
    /// The node controllers hold the modules only weakly.
    _registry: Registry,
    /// The commands that agents have not answered, by node name.
    received: RefCell<BTreeMap<String, Command>>,
    /// Every delivery, as `<node> <kind>`.
    pub deliveries: RefCell<Vec<String>>,
    session: SessionId,
}

pub fn succeeded(data: Value) -> Answer {
    Answer::Succeeded(CommandResult { data, ..CommandResult::default() })
}

pub fn exited(code: i32, stdout: &str) -> Answer {
    succeeded(json!({"exitCode": code, "stdout": stdout}))
}

pub fn failed(code: &str) -> Answer {
    Answer::Failed(CommandResult { code: code.to_owned(), ..CommandResult::default() })
}

impl World {
    /// Nodes `n0`, `n1` and so on with `rack=7`, and a node `other` without labels.
    pub fn new(count: usize) -> Self {
        let schedulable = Arc::new(Schedulable::default());
        let registry = Registry::new(vec![
            Arc::new(palisade_scheduler::NodeControllers::default()),
            schedulable.clone(),
            Arc::new(palisade_capacity::CapacityModule),
            stub("iam"),
            Arc::new(palisade_tenancy::Tenancy::default()),
            Arc::new(palisade_commands::CommandsModule::default()),
            Arc::new(palisade_approvals::QuorumModule::default()),
            Arc::new(palisade_jobs::JobsModule::default()),
            Arc::new(palisade_workloads::WorkloadsModule),
            Arc::new(palisade_drain::DrainModule),
            Arc::new(palisade_fleet::FleetModule),
            Arc::new(palisade_agent_upgrades::RolloutModule),
        ])
        .unwrap();
        let modules: Vec<&dyn Module> = registry.modules().iter().map(|module| &**module).collect();
        modules.iter().for_each(|module| module.on_registered(&registry));
        let bench = Bench::new(&modules);
        schedulable.0.get_or_init(|| bench.nodes.clone());
        bench.context.ports.access.fill(Arc::new(OpenAccess)).unwrap();
        bench.context.provide::<dyn Cordon>(schedulable.clone()).unwrap();
        bench.context.provide::<dyn Uncordon>(schedulable).unwrap();
        bench.node("other", 4000, 4 << 30);
        for name in (0..count).map(|number| format!("n{number}")) {
            bench.node(&name, 4000, 4 << 30);
            bench.nodes.change(&name, |node| node.labels = [("rack".into(), "7".into())].into());
        }
        Self {
            session: SessionId::mint(&*bench.context.rt),
            bench,
            kills: Cell::new(Kills::Never),
            reconcilers: registry.reconcilers(),
            _registry: registry,
            received: RefCell::default(),
            deliveries: RefCell::default(),
        }
    }

    #[track_caller]
    pub fn call(&self, method: &str, input: Value) -> Value {
        self.bench.call(method, input).unwrap()
    }

    /// Submits an operation on `rack=7`, lets it start, and returns its id.
    #[track_caller]
    pub fn submit(&self, method: &str, mut input: Value) -> String {
        input["target"] = json!({"selector": "rack=7"});
        let id = self.call(method, input)["id"].as_str().unwrap().to_owned();
        self.settle();
        id
    }

    pub fn get(&self, id: &str) -> Value {
        self.call("fleet.get", json!({ "operation": id }))
    }

    /// The state of an operation that has ended, and then `<nodes> <status> <code>` for each result.
    #[track_caller]
    pub fn ended(&self, id: &str) -> Vec<String> {
        let operation = self.get(id);
        assert!(operation["finishedAt"].is_string(), "{operation:#}");
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let line = |group: &Value| {
            let nodes: Vec<String> = group["nodes"].as_array().unwrap().iter().map(text).collect();
            let (status, code) = (text(&group["result"]["status"]), text(&group["result"]["code"]));
            format!("{} {status} {code}", nodes.join(",")).trim_end().to_owned()
        };
        let groups = self.call("fleet.results", json!({ "operation": id }));
        let lines: BTreeSet<String> = groups.as_array().unwrap().iter().map(line).collect();
        [text(&operation["state"])].into_iter().chain(lines).collect()
    }

    pub fn node(&self, name: &str) -> Node {
        self.bench.nodes.find(&self.bench.view(), name).unwrap().unwrap()
    }

    /// The nodes that are running a command.
    pub fn busy(&self) -> Vec<String> {
        self.received.borrow().keys().cloned().collect()
    }

    /// Ends a node's command without running the reconcilers, and returns it.
    #[track_caller]
    pub fn end(&self, node: &str, answer: &Answer) -> Command {
        let command = self.received.borrow_mut().remove(node).unwrap();
        let port = self.bench.context.ports.deliveries.get().unwrap();
        let session = (&command.node, &self.session);
        self.bench.commit(|tx| port.answered(tx, &command.id, session, answer));
        command
    }

    #[track_caller]
    pub fn answer(&self, node: &str, answer: &Answer) -> Command {
        let command = self.end(node, answer);
        self.settle();
        command
    }

    pub fn pass(&self, seconds: u64) {
        self.bench.advance(seconds * 1000);
        self.settle();
    }

    /// Lets everything happen that needs no time, and delivers the commands that are due.
    pub fn settle(&self) {
        assert!((0..500).any(|_| self.reconcile() == 0), "the cluster never settles");
        let port = self.bench.context.ports.deliveries.get().unwrap();
        for node in self.bench.nodes.list(&self.bench.view()).unwrap() {
            let due = port.due(&self.bench.view(), &node.id).unwrap();
            for command in due.into_iter().filter(|one| one.state == CommandState::Pending) {
                let session = (&node.id, &self.session);
                self.bench.commit(|tx| {
                    port.send(tx, &command.id, session, Fence::default(), false).map(drop)
                });
                self.deliveries.borrow_mut().push(format!("{} {}", node.name, command.kind));
                self.received.borrow_mut().insert(node.name.clone(), command);
            }
        }
    }

    /// Runs each key that is due once.
    fn reconcile(&self) -> usize {
        let (view, kills, mut ran) = (self.bench.view(), self.kills.get(), 0);
        let mut due: Vec<_> =
            view.all_work().filter(|(_, row)| row.due_ms <= view.clock().now_ms).collect();
        due.sort_by_key(|((kind, _), _)| ***kind != *SCHEDULABLE);
        for ((kind, key), _) in due {
            let Some(reconciler) = self.reconcilers.iter().find(|one| one.name() == &**kind) else {
                continue;
            };
            let old = self.bench.begin(kind, key);
            if kills == Kills::AfterCommit {
                worker::run(&**reconciler, &self.bench.begin(kind, key), 0).unwrap();
            }
            if kills != Kills::Never {
                self.bench.store.elect();
                self.bench.beat();
                assert_eq!(
                    worker::run(&**reconciler, &old, 0).unwrap_err().code,
                    Code::Fenced,
                    "{kind} {key}"
                );
            }
            if kills != Kills::AfterCommit {
                worker::run(&**reconciler, &self.bench.begin(kind, key), 0).unwrap();
            }
            ran += 1;
        }
        ran
    }
}
