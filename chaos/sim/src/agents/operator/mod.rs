//! A simulated operator who uses every feature of the instance lifecycle at random, in two tenants with the same names.
//!
//! The run's [`Mix`] says which activities it has. Each workload, each tenant's pipelines and each other activity have a
//! [`Task`] of their own. A task does one thing at a time and
//! repeats each call until it has a response, so it always knows what it last asked for. When the faults are over, the
//! tasks withdraw whatever may block for ever, and everything must converge.

mod apps;
mod data;
mod deploys;
mod instances;
mod nodes;
mod pair;
mod pipelines;
mod queue;
mod routes;
mod setup;
mod snapshots;
mod specs;
mod sweeps;
mod variables;
mod volumes;
mod workloads;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use palisade_chaos_common::random::Random;
use palisade_contract::{Code, Principal, harms::HarmKind};
use serde_json::{Value, json};

pub(crate) use self::specs::{CPU_MILLI, Kind};
pub(super) use self::{
    nodes::URGENT,
    snapshots::{APP as SNAPSHOT_APP, is_of_app as is_of_snapshot_app},
};
use super::{
    super::{
        mix::{Activity, Mix},
        nodes::now,
        runtime::world_sleep,
        world::World,
    },
    Fleet,
    client::{Client, Response, admin},
    rows::text,
};

/// How often a task checks what it waits for.
const POLL: Duration = Duration::from_millis(100);
/// How long a task follows a job before it does something else.
const FOLLOW: Duration = Duration::from_secs(12);

/// What a run asks of the operator.
pub(crate) struct OperatorOptions {
    pub(crate) seed: u64,
    /// How long faults happen.
    pub(crate) length: Duration,
    /// A kind of workload that it must have.
    pub(crate) kind: Option<Kind>,
    pub(crate) mix: Mix,
    /// Whether a fault makes the wall clock of a replica jump.
    pub(crate) do_clocks_jump: bool,
}

/// What the operator's tasks share.
struct Operator {
    world: Arc<World>,
    fleet: Arc<Fleet>,
    plan: OperatorOptions,
    /// Set when the faults are over.
    stop: Arc<AtomicBool>,
    /// How many tasks have not finished.
    working: Arc<AtomicU64>,
    /// The faults are over, and no node is cordoned any more.
    are_nodes_open: AtomicBool,
}

/// Starts the operator.
pub(crate) fn start(
    world: &Arc<World>,
    fleet: &Arc<Fleet>,
    plan: OperatorOptions,
    stop: &Arc<AtomicBool>,
    working: &Arc<AtomicU64>,
) {
    let operator = Arc::new(Operator {
        world: world.clone(),
        fleet: fleet.clone(),
        plan,
        stop: stop.clone(),
        working: working.clone(),
        are_nodes_open: AtomicBool::new(false),
    });
    if operator.has(Activity::Failover) {
        fleet.use_pairs();
    }
    world.nodes.spawn(0, fleet.clone().observe_always().boxed());
    operator.spawn(setup::run(operator.session("setup", admin("admin"))));
}

/// A part of the operator that continues after a cluster restore.
trait Task: Send + 'static {
    /// Works until the faults are over, and then withdraws whatever may block for ever.
    ///
    /// A restore interrupts this at any `await`. It is then called again with `is_restored`, and must first take up
    /// the restored state, in which any of its earlier operations may be half done.
    fn work(&mut self, is_restored: bool) -> impl Future<Output = ()> + Send;
}

impl Operator {
    fn has(&self, activity: Activity) -> bool {
        self.plan.mix.has(activity)
    }

    fn start(self: &Arc<Self>, mut task: impl Task) {
        let operator = self.clone();
        self.spawn(async move {
            let mut is_restored = false;
            loop {
                let turn = async {
                    task.work(is_restored).await;
                    // A later restore can undo the work of a task that has finished early.
                    while !operator.stop.load(Ordering::Relaxed) {
                        world_sleep(POLL).await;
                    }
                };
                if operator.world.within_epoch(turn).await {
                    return;
                }
                is_restored = true;
            }
        });
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let working = self.working.clone();
        working.fetch_add(1, Ordering::Relaxed);
        let counted = task.map(move |()| _ = working.fetch_sub(1, Ordering::Relaxed));
        self.world.nodes.spawn(0, counted.boxed());
    }

    fn session(self: &Arc<Self>, name: &str, principal: Principal) -> Session {
        let client = Client {
            world: self.world.clone(),
            fleet: self.fleet.clone(),
            principal,
            random: Random::part(self.plan.seed, &format!("client-{name}")),
            patience: None,
        };
        Session {
            operator: self.clone(),
            fleet: self.fleet.clone(),
            random: Random::part(self.plan.seed, &format!("operator-{name}")),
            name: name.to_owned(),
            client,
            calls: 0,
            allowed: &[],
        }
    }
}

/// A tenant, as its tasks know it.
struct Tenant {
    name: &'static str,
    /// Who deploys, and who approves.
    author: Principal,
    approver: Principal,
    /// It is about to be removed, so its tasks end.
    is_closing: AtomicBool,
    /// Each of its tasks holds a clone of this while it works.
    tasks: Arc<()>,
}

impl Tenant {
    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.tasks) == 1
    }

    /// The value of one of its secrets, which tells whose it is.
    fn secret(&self, name: &str) -> Value {
        json!({ "secret": name, "tenant": self.name, "value": format!("{}/{name}", self.name) })
    }
}

/// One task's connection and random numbers.
struct Session {
    operator: Arc<Operator>,
    fleet: Arc<Fleet>,
    random: Random,
    name: String,
    client: Client,
    calls: u64,
    /// The harms to which its next calls consent.
    allowed: &'static [HarmKind],
}

impl Session {
    fn is_over(&self) -> bool {
        self.operator.stop.load(Ordering::Relaxed)
    }

    fn are_nodes_open(&self) -> bool {
        self.operator.are_nodes_open.load(Ordering::Relaxed)
    }

    fn one_in(&mut self, times: u64) -> bool {
        self.random.below(times) == 0
    }

    /// Waits for up to so many milliseconds.
    async fn pause(&mut self, most_ms: u64) {
        world_sleep(Duration::from_millis(self.random.within(300, most_ms))).await;
    }

    /// Calls a method until it responds. It may refuse, but not because the call is malformed or not permitted.
    async fn call(&mut self, method: &'static str, input: Value) -> Response {
        self.calls += 1;
        let key = format!("{}-{}", self.name, self.calls);
        let response = loop {
            if let Some(response) =
                self.client.insist_allowing(self.allowed, method, &input, &key).await
            {
                break response;
            }
        };
        let (name, nodes) = (&self.name, &self.fleet.nodes);
        nodes.note(&[17, self.calls, u64::from(response.is_ok())]);
        nodes.tell(|| match &response {
            Ok(value) => format!("{name}: {method} {input}: ok {}", text(value, "/id")),
            Err(error) => format!("{name}: {method} {input}: {error}"),
        });
        let wrong = response.as_ref().err().filter(|error| match error.code {
            // An earlier version or job can name a secret that has been removed since.
            Code::InvalidInput => !matches!(method, "workloads.rollback" | "jobs.rerun"),
            code => matches!(code, Code::Internal | Code::AccessDenied | Code::Unsupported),
        });
        self.fleet
            .eyes
            .verify("operator", wrong.is_none(), || format!("{method} {input} failed: {wrong:?}"));
        response
    }

    /// Calls a method that has no reason to refuse.
    async fn require(&mut self, method: &'static str, input: Value) -> Value {
        self.call(method, input).await.unwrap_or_else(|error| {
            self.fleet.eyes.breach("operator", format!("{method} was refused: {error}"));
            Value::Null
        })
    }

    /// Calls a method that submits a job, and returns the job's id.
    async fn submit(&mut self, method: &'static str, input: Value) -> Option<String> {
        self.call(method, input).await.ok().map(|job| text(&job, "/id").to_owned())
    }

    /// Polls until `found` returns something, for at most `limit`.
    async fn poll<T>(&self, limit: Duration, found: impl Fn(&Fleet) -> Option<T>) -> Option<T> {
        let begun = now();
        loop {
            let value = found(&self.fleet);
            if value.is_some() || now().saturating_sub(begun) >= limit {
                return value;
            }
            world_sleep(POLL).await;
        }
    }

    /// Waits until a condition holds, for at most `limit`. Returns whether it does.
    async fn wait(&self, limit: Duration, holds: impl Fn(&Fleet) -> bool) -> bool {
        self.poll(limit, |fleet| holds(fleet).then_some(())).await.is_some()
    }

    /// Waits for something that must happen, at the latest soon after the faults. Reports it if it does not.
    async fn expect(&self, check: &'static str, what: &str, holds: impl Fn(&Fleet) -> bool) {
        self.wait(Duration::MAX, |fleet| holds(fleet) || self.is_over()).await;
        let has_happened = self.wait(Duration::from_secs(45), &holds).await;
        self.fleet.eyes.verify(check, has_happened, || {
            format!("{}: long after the faults, still waiting for {what}", self.name)
        });
    }

    /// Follows a job for a while. Returns whether it has succeeded.
    async fn succeeds(&self, job: &str) -> bool {
        let outcome = self.poll(FOLLOW, |fleet| fleet.checks().tasks.outcome(job)).await;
        outcome.is_some_and(|state| state == "done")
    }

    /// The ids of a tenant's unfinished jobs about one of these subjects.
    async fn unfinished_jobs(&mut self, tenant: &str, subjects: &[&str]) -> Vec<String> {
        let listed = self.require("jobs.list", json!({ "tenant": tenant, "active": true })).await;
        let jobs = listed["items"].as_array().into_iter().flatten();
        let own =
            jobs.filter(|job| job["tenant"] == tenant && subjects.contains(&text(job, "/subject")));
        own.map(|job| text(job, "/id").to_owned()).collect()
    }

    /// Cancels a job, unless it has ended.
    async fn cancel(&mut self, job: &str) {
        let _ = self.call("jobs.cancel", json!({ "job": job })).await;
    }

    /// Waits until the faults are over and the nodes are open again.
    async fn await_open_nodes(&self) {
        self.wait(Duration::MAX, |_| self.are_nodes_open()).await;
    }
}

/// The state of a job's step, if a replica has the newest state.
fn step_state(fleet: &Fleet, job: &str, step: &str) -> Option<String> {
    let steps = fleet.list("jobs.steps", json!({ "job": job }))?;
    steps.iter().find(|one| one["name"] == step).map(|one| text(one, "/state").to_owned())
}
