//! A cluster in which time passes, and whose programs behave as their names say.
//!
//! `true` exits with 0, `false` with 3, `flaky` with 3 on its first attempt only, `missing` cannot start, and `sick` never
//! becomes healthy. `odd` exits with 3 in the copies with an odd index. `write` succeeds with its arguments as the lines of
//! its outputs, where `#` is its index. Any other program runs until it is stopped.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    sync::Arc,
};

use palisade_contract::{
    Code, InstanceId, Module, NodeId, Reconciler, Registry, Result,
    node::{Exit, InstancePhase, InstanceSpec, InstanceStatus, NodePhase, NodeStatus, Wanted},
    node_spec,
};
use palisade_runner::{End, GRANT_LABEL, Grant, Outcome, Output, Report, Task};
use palisade_state::Tx;
use palisade_testing::{Bench, FakeNodes, OpenAccess, admin, stub, worker};
use serde_json::{Value, json};

struct Cordon(Arc<FakeNodes>);

impl palisade_drain::Cordon for Cordon {
    fn cordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        let name = palisade_contract::ports::Nodes::find(&*self.0, tx.view(), node.as_str())?
            .unwrap()
            .name;
        self.0.change(&name, |node| node.schedulable = false);
        Ok(())
    }
}

/// When the leader is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kills {
    Never,
    /// In each run of a reconciler, after it has read the state and before its transaction is committed.
    BeforeCommit,
    /// After each commit, before the old leader learns of it, so that it tries again.
    AfterCommit,
}

/// A run of a program on a node.
struct Started {
    name: String,
    version: u64,
    /// What became of it; `Stopped` if the agent stopped it.
    phase: InstancePhase,
    /// The ends of a runner's tasks, or a single task's outputs.
    tasks: Report,
}

/// The exit code and the outputs of a task; nothing if it runs until it is stopped.
fn result(spec: &InstanceSpec, task: &Task) -> Option<(i32, Option<Output>)> {
    let program = spec.command.first().map_or("pull", String::as_str);
    let has_failed = match program {
        "true" | "pull" | "write" => false,
        "false" | "missing" => true,
        "flaky" => task.attempt == 1,
        "odd" => task.index % 2 == 1,
        _ => return None,
    };
    let lines = || Ok(spec.command[1..].join("\n").replace('#', &task.index.to_string()));
    Some((if has_failed { 3 } else { 0 }, (program == "write").then(lines)))
}

pub(crate) struct World {
    pub bench: Bench,
    registry: Registry,
    reconcilers: Vec<Arc<dyn Reconciler>>,
    /// The runs of each node whose agent is connected.
    agents: RefCell<BTreeMap<&'static str, BTreeMap<InstanceId, Started>>>,
    /// What the agents did, in order.
    pub effects: RefCell<Vec<String>>,
    pub kills: Cell<Kills>,
    pub killed: Cell<usize>,
    /// How many tasks a runner ends in each half second; without a limit, they need no time.
    pub pace: Cell<Option<usize>>,
    /// A node, and the program that it runs in place of any other.
    pub broken: Cell<Option<(&'static str, &'static str)>>,
    /// How many tasks each runner has ended since time last passed.
    ended: RefCell<BTreeMap<InstanceId, usize>>,
}

impl World {
    pub(crate) fn new(nodes: &[&'static str]) -> Self {
        Self::with_module(nodes, stub("none"))
    }

    /// With one more module, which starts first.
    pub(crate) fn with_module(nodes: &[&'static str], first: Arc<dyn Module>) -> Self {
        let registry = Registry::new(vec![
            first,
            Arc::new(palisade_scheduler::NodeControllers::default()),
            stub("inventory"),
            Arc::new(palisade_capacity::CapacityModule),
            stub("iam"),
            Arc::new(palisade_tenancy::Tenancy::default()),
            Arc::new(palisade_commands::CommandsModule::default()),
            Arc::new(palisade_approvals::QuorumModule::default()),
            Arc::new(palisade_jobs::JobsModule::default()),
            Arc::new(palisade_workloads::WorkloadsModule),
            Arc::new(crate::BatchModule),
            Arc::new(palisade_drain::DrainModule),
        ])
        .unwrap();
        let modules: Vec<&dyn Module> = registry.modules().iter().map(|module| &**module).collect();
        modules.iter().for_each(|module| module.on_registered(&registry));
        let bench = Bench::new(&modules);
        bench.context.ports.access.fill(Arc::new(OpenAccess)).unwrap();
        bench
            .context
            .provide::<dyn palisade_drain::Cordon>(Arc::new(Cordon(bench.nodes.clone())))
            .unwrap();
        for name in nodes {
            bench.node(name, 4000, 4 << 30);
            let drivers =
                ["process", "process.v2", "docker", "docker.v2", "docker.v4", "docker.pull"];
            bench.nodes.change(name, |node| {
                node.facts.drivers = drivers.map(str::to_owned).into();
                node.facts.threads = 4;
            });
        }
        Self {
            bench,
            reconcilers: registry.reconcilers(),
            registry,
            agents: RefCell::new(nodes.iter().map(|name| (*name, BTreeMap::new())).collect()),
            effects: RefCell::default(),
            kills: Cell::new(Kills::Never),
            killed: Cell::new(0),
            pace: Cell::default(),
            broken: Cell::default(),
            ended: RefCell::default(),
        }
    }

    /// Nodes whose agents run the copies of a task in runners.
    pub(crate) fn with_runners(nodes: &[&'static str]) -> Self {
        let world = Self::new(nodes);
        for name in nodes {
            world.bench.nodes.change(name, |node| node.facts.drivers.push("runners.v1".to_owned()));
        }
        world
    }

    /// The instances that a node is to run.
    pub(crate) fn sent_to(&self, node: &str) -> Vec<InstanceSpec> {
        let view = self.bench.view();
        let id =
            self.bench.context.ports.nodes.get().unwrap().find(&view, node).unwrap().unwrap().id;
        let sent = node_spec::read(&view, id.as_str()).unwrap().unwrap_or_default();
        sent.spec.instances.into_values().filter(|spec| spec.wanted == Wanted::Up).collect()
    }

    /// Two nodes that run the workload `web`, with no effects recorded yet.
    pub(crate) fn with_web(changes: &Value) -> Self {
        let world = Self::new(&["a", "b"]);
        world.apply("v1", changes);
        world.pass(1);
        world.take_effects();
        world
    }

    pub(crate) fn web(program: &str, changes: &Value) -> Value {
        let mut spec = json!({"name": "web", "count": 2, "task": {"command": [program]}, "update": {"minHealthy": "1s"}});
        for (field, value) in changes.as_object().unwrap() {
            match (&mut spec[field], value) {
                (Value::Object(fields), Value::Object(more)) => fields.extend(more.clone()),
                (slot, value) => *slot = value.clone(),
            }
        }
        spec
    }

    pub(crate) fn apply(&self, program: &str, changes: &Value) -> Value {
        self.call("workloads.apply", Self::web(program, changes))
    }

    #[track_caller]
    pub(crate) fn call(&self, method: &str, input: Value) -> Value {
        self.bench.call(method, input).unwrap()
    }

    /// Calls a method that submits a job, and returns its id.
    #[track_caller]
    pub(crate) fn submit(&self, method: &str, input: Value) -> String {
        self.call(method, input)["id"].as_str().unwrap().to_owned()
    }

    /// The code, the detail and the problems of a refused call.
    #[track_caller]
    pub(crate) fn refusal(&self, method: &str, input: Value) -> String {
        let error = self.bench.call(method, input).unwrap_err();
        let problems =
            error.problems.iter().map(|one| format!("; {}: {}", one.pointer, one.message));
        format!("{} {}{}", error.code, error.detail, problems.collect::<String>())
    }

    pub(crate) fn job(&self, id: &str) -> Value {
        self.call("jobs.get", json!({ "job": id }))
    }

    /// The state of a job that has ended.
    #[track_caller]
    pub(crate) fn result(&self, id: &str) -> String {
        let job = self.job(id);
        assert!(job["finishedAt"].is_string(), "{job:#} {:#?}", self.steps(id));
        job["state"].as_str().unwrap().to_owned()
    }

    /// Some fields of each record of a list, joined by spaces.
    pub(crate) fn lines(&self, method: &str, input: Value, pointers: &[&str]) -> Vec<String> {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let line = |record: &Value| {
            let cells = pointers.iter().map(|at| record.pointer(at).map(text).unwrap_or_default());
            cells.collect::<Vec<_>>().join(" ")
        };
        self.call(method, input).as_array().unwrap().iter().map(line).collect()
    }

    pub(crate) fn steps(&self, id: &str) -> Vec<String> {
        self.lines("jobs.steps", json!({ "job": id }), &["/name", "/state"])
    }

    pub(crate) fn jobs(&self) -> Vec<String> {
        self.lines("jobs.list", json!({}), &["/template", "/subject", "/state"])
    }

    pub(crate) fn instances(&self) -> Vec<String> {
        let mut lines = self.lines(
            "instances.list",
            json!({}),
            &["/name", "/nodeName", "/version", "/status/phase"],
        );
        lines.sort();
        lines
    }

    pub(crate) fn status(&self) -> Value {
        self.call("workloads.get", json!({"workload": "web"}))["status"].clone()
    }

    pub(crate) fn take_effects(&self) -> Vec<String> {
        self.effects.take()
    }

    /// Approves the only pending approval as another user.
    pub(crate) fn approve(&self) -> Result<Value> {
        let approval = self.call("approvals.list", json!({}))[0].clone();
        let input = json!({"approval": approval["id"], "digest": approval["digest"]});
        self.bench.request("approvals.approve", input).by(&admin("user/bob")).send()
    }

    /// Silences a node's agent.
    pub(crate) fn disconnect(&self, name: &str, phase: NodePhase) {
        self.agents.borrow_mut().remove(name);
        let kinds = [palisade_workloads::NODES_KIND, palisade_capacity::NODES_KIND];
        self.bench.change_node(name, &kinds, |node| node.phase = phase);
    }

    pub(crate) fn pass(&self, seconds: u64) {
        self.settle();
        for _ in 0..seconds * 2 {
            self.bench.advance(500);
            self.ended.take();
            self.settle();
        }
    }

    /// Lets everything happen that needs no time.
    pub(crate) fn settle(&self) {
        for _ in 0..2000 {
            let ran = self.reconcile();
            let nodes: Vec<&str> = self.agents.borrow().keys().copied().collect();
            if nodes.into_iter().filter(|node| self.report(node)).count() + ran == 0 {
                return;
            }
        }
        panic!("the cluster never settles: {:?}", self.bench.view().all_work().collect::<Vec<_>>());
    }

    /// Runs each key that is due once.
    pub(crate) fn reconcile(&self) -> usize {
        let view = self.bench.view();
        let due = view.all_work().filter(|(_, row)| row.due_ms <= view.clock().now_ms);
        let mut ran = 0;
        for ((kind, key), _) in due {
            let Some(reconciler) = self.reconcilers.iter().find(|one| one.name() == &**kind) else {
                continue;
            };
            let old = self.bench.begin(kind, key);
            if self.kills.get() == Kills::AfterCommit {
                worker::run(&**reconciler, &self.bench.begin(kind, key), 50).unwrap();
            }
            if self.kills.get() != Kills::Never {
                self.bench.store.elect();
                self.bench.beat();
                self.killed.set(self.killed.get() + 1);
                assert_eq!(
                    worker::run(&**reconciler, &old, 50).unwrap_err().code,
                    Code::Fenced,
                    "{kind} {key}"
                );
            }
            if self.kills.get() != Kills::AfterCommit {
                worker::run(&**reconciler, &self.bench.begin(kind, key), 50).unwrap();
            }
            ran += 1;
        }
        ran
    }

    /// An agent follows its spec and reports. Returns whether that was news.
    fn report(&self, node: &str) -> bool {
        let (view, cx) = (self.bench.view(), &self.bench.context);
        let id = cx.ports.nodes.get().unwrap().find(&view, node).unwrap().unwrap().id;
        let mut told = node_spec::read(&view, id.as_str()).unwrap().unwrap_or_default();
        if let Some((_, program)) = self.broken.get().filter(|(broken, _)| *broken == node) {
            told.spec
                .instances
                .values_mut()
                .for_each(|spec| spec.command = vec![program.to_owned()]);
        }
        let mut agents = self.agents.borrow_mut();
        let runs = agents.get_mut(node).unwrap();
        for (id, run) in runs.iter_mut() {
            let spec = told.spec.instances.get(id);
            let stays = spec
                .is_some_and(|spec| spec.wanted == Wanted::Up && spec.spec_version == run.version);
            if !stays
                && std::mem::replace(&mut run.phase, InstancePhase::Stopped)
                    == InstancePhase::Healthy
            {
                self.effects.borrow_mut().push(format!("stop {}", run.name));
            }
        }
        let instances = told.spec.instances.values().map(|spec| self.follow(spec, runs)).collect();
        let tasks = |(id, run): (&InstanceId, &Started)| {
            (id.clone(), serde_json::to_vec(&run.tasks).unwrap())
        };
        let task_reports = runs.iter().map(tasks).collect();
        let status = NodeStatus {
            generation: told.generation,
            instances,
            task_reports,
            ..NodeStatus::default()
        };
        let mut tx = Tx::new(view);
        for handler in self.registry.modules().iter().flat_map(|module| module.status_handlers()) {
            (handler.handle)(cx, &mut tx, &id, &status).unwrap();
        }
        !tx.is_empty() && self.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied()
    }

    /// Ends the granted tasks of a runner, as far as its pace allows.
    fn run_tasks(&self, spec: &InstanceSpec, run: &mut Started) {
        let Some(grant) = spec.labels.get(GRANT_LABEL).filter(|_| spec.wanted == Wanted::Up) else {
            return;
        };
        let grant: Grant = serde_json::from_str(grant).unwrap();
        run.tasks.ends.retain(|end| grant.awaits(end));
        let mut ended = self.ended.borrow_mut();
        let ended = ended.entry(spec.id.clone()).or_default();
        for task in grant.tasks.0.iter().skip(run.tasks.ends.len()) {
            // A broken node fails at once.
            let pace = self
                .pace
                .get()
                .filter(|_| self.broken.get().is_none_or(|(_, program)| spec.command != [program]));
            let has_time = pace.is_none_or(|pace| *ended < pace);
            let Some((code, output)) = result(spec, task).filter(|_| has_time) else { break };
            *ended += 1;
            self.effects.borrow_mut().push(format!("run {}.{}", spec.name, task.index));
            let ms = (1, 1 + pace.map_or(1, |pace| 500 / pace as u64));
            let outcome = match spec.command == ["missing"] {
                true => Outcome::NotStarted("COMMAND_NOT_FOUND".into(), "no such program".into()),
                false => Outcome::Exited(code),
            };
            run.tasks.ends.push(End { serial: task.serial, outcome, ms, log_end: 0, output });
        }
    }

    fn follow(
        &self,
        spec: &InstanceSpec,
        runs: &mut BTreeMap<InstanceId, Started>,
    ) -> InstanceStatus {
        let program = spec.command.first().map_or("pull", String::as_str);
        if spec.wanted == Wanted::Up
            && runs.get(&spec.id).is_none_or(|run| run.version != spec.spec_version)
        {
            let number = |name| spec.env.get(name).map_or(0, |text| text.parse().unwrap());
            let (index, attempt) = (number("PALISADE_TASK_INDEX"), number("PALISADE_ATTEMPT"));
            let end = result(spec, &Task { index, attempt, ..Task::default() });
            let (phase, output) = match end.filter(|_| !spec.labels.contains_key(GRANT_LABEL)) {
                Some((0, output)) => (InstancePhase::Exited, output),
                Some(_) => (InstancePhase::Failed, None),
                None if program == "sick" => (InstancePhase::Starting, None),
                None => (InstancePhase::Healthy, None),
            };
            let (name, tasks) = (spec.name.clone(), Report { output, ..Report::default() });
            runs.insert(
                spec.id.clone(),
                Started { name, version: spec.spec_version, phase, tasks },
            );
            self.effects.borrow_mut().push(format!("start {} {program}", spec.name));
        }
        runs.get_mut(&spec.id).into_iter().for_each(|run| self.run_tasks(spec, run));
        let (phase, spec_version) =
            runs.get(&spec.id).map_or((InstancePhase::Stopped, 0), |run| (run.phase, run.version));
        let code = if phase == InstancePhase::Failed { 3 } else { 0 };
        let has_exited =
            program != "missing" && matches!(phase, InstancePhase::Failed | InstancePhase::Exited);
        InstanceStatus {
            id: spec.id.clone(),
            phase,
            pid: matches!(phase, InstancePhase::Healthy | InstancePhase::Starting).into(),
            started_at_ms: 1,
            restarts: 0,
            last_exit: has_exited.then_some(Exit {
                code,
                signal: 0,
                at_ms: 1,
                out_of_memory: false,
            }),
            message: match code {
                0 if program == "rigid" && spec.resources.cpu_request_milli == 1500 => {
                    palisade_node_config::instance::RESIZE_FAILED_TEXT.to_owned()
                }
                0 => String::new(),
                _ => format!("{program} failed"),
            },
            code: if code == 0 { String::new() } else { "FAILED".to_owned() },
            spec_version,
        }
    }

    /// Nothing of a job is left in the queue, and no capacity is held but by `instances`.
    #[track_caller]
    pub(crate) fn assert_idle(&self, instances: u64) {
        let (view, ports) = (self.bench.view(), &self.bench.context.ports);
        for table in ["job_wakes", "job_resources", "job_tickets", "job_lanes"] {
            assert_eq!(view.count(table), 0, "{table}");
        }
        let nodes = ports.nodes.get().unwrap().list(&view).unwrap();
        let held = nodes
            .iter()
            .map(|node| ports.capacity.get().unwrap().node(&view, &node.id).unwrap().allocations);
        assert_eq!(held.sum::<u64>(), instances);
    }
}
