//! Errands: one-off test commands for agents. A user requests one under a unique name. A reconciler
//! sends it as a command and records the outcome, which it learns only by being woken (`CMD-6`).
//! The machine counts each execution on its disk.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use palisade_agent::{
    commands::{Executor, Executors},
    driver::Problem,
};
use palisade_contract::{
    Catalog, Check, CommandKind, CommandRequest, Error, Method, MethodContext, Module, NodeId,
    ReconcileContext, Reconciler, Resource, Result, ShardBy, module::Run,
};
use palisade_state::{Declared, Table, Tx};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    super::{nodes::Incarnation, runtime::world_sleep},
    driver::Rig,
};

/// The name of the reconciler and of the table.
pub(crate) const ERRANDS: &str = "errands";
/// Done at most once.
pub(crate) const ONCE: &str = "errand.once";
/// May be retried if its outcome is unknown.
pub(crate) const AGAIN: &str = "errand.again";
/// Terminates the agent.
pub(crate) const LAST: &str = "errand.last";
/// All errand kinds.
pub(crate) const KINDS: [&str; 3] = [ONCE, AGAIN, LAST];

/// The execution timeout. Some errands exceed it.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The deadline for sending an errand.
const NOT_AFTER: Duration = Duration::from_secs(15);

/// What an agent is told.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ToDo {
    errand: String,
}

impl Check for ToDo {}

/// One errand that is asked for.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Asked {
    errand: String,
    kind: String,
    node: String,
}

/// Input of `errands.ask`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Ask {
    errands: Vec<Asked>,
}

impl Check for Ask {}

/// An errand as it is stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ErrandRow {
    pub(crate) node: NodeId,
    pub(crate) kind: String,
    /// The commands created under its idempotency key.
    pub(crate) commands: BTreeSet<String>,
    /// The outcome that its reconciler saw.
    pub(crate) ended: Option<Ended>,
}

/// An errand's outcome.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Ended {
    pub(crate) state: String,
    pub(crate) code: String,
    pub(crate) data: Value,
}

static TABLE: Table<String, ErrandRow> = Table::new(ERRANDS, &[]);

fn ask(cx: &MethodContext, tx: &mut Tx, input: Ask) -> Result<Value> {
    let count = input.errands.len();
    for Asked { errand, kind, node } in input.errands {
        let found = cx.context.ports.nodes.get()?.find(tx.view(), &node)?;
        let node = found.ok_or_else(|| Error::not_found("node", &node))?.id;
        let row = ErrandRow { node, kind, commands: BTreeSet::new(), ended: None };
        tx.put(&TABLE, &errand, &row)?;
        tx.enqueue(ERRANDS, &errand)?;
    }
    Ok(json!({ "errands": count }))
}

struct Errands;

impl Reconciler for Errands {
    fn name(&self) -> &'static str {
        ERRANDS
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        async move {
            let key = key.to_owned();
            cx.commit(|tx| go(cx, tx, &key)).await?;
            Ok(Run::Done)
        }
        .boxed()
    }
}

/// Sends the errand or checks its progress. The same key always gives the same command.
fn go(cx: &ReconcileContext, tx: &mut Tx, key: &String) -> Result<()> {
    let Some(before) = tx.get(&TABLE, key)?.filter(|row| row.ended.is_none()) else {
        return Ok(());
    };
    let todo = json!(ToDo { errand: key.clone() });
    let request =
        CommandRequest::new(&before.node, &before.kind, todo, format!("{ERRANDS}:{key}:go"))
            .not_after(NOT_AFTER);
    let command = cx.context.ports.commands.get()?.enqueue(&cx.context, tx, &request)?;
    let mut row = before.clone();
    row.commands.insert(command.id.to_string());
    if command.state.is_finished() {
        let result = command.result.unwrap_or_default();
        let state = command.state.word().to_owned();
        row.ended = Some(Ended { state, code: result.code, data: result.data });
    }
    if row != before {
        tx.put(&TABLE, key, &row)?;
    }
    Ok(())
}

struct ErrandsModule;

impl Module for ErrandsModule {
    fn name(&self) -> &'static str {
        ERRANDS
    }

    fn requires(&self) -> &[&'static str] {
        &["commands"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![TABLE.declared()]
    }

    fn methods(&self) -> Vec<Method> {
        let on = |_: &Value| Resource::of_tenant("errand", "", "");
        vec![Method::mutation("errands", "ask", "compute:errands:ask", ask).on(on)]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(Errands)]
    }

    fn command_kinds(&self) -> Vec<CommandKind> {
        let kind = |name| CommandKind::new::<ToDo>(name, "errands", TIMEOUT);
        // Terminates agents while they run other commands.
        let last = CommandKind::new::<ToDo>(LAST, "last-errands", TIMEOUT).self_terminating();
        vec![kind(ONCE), kind(AGAIN).retry_safe(), last]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec!["compute:errands:ask"], resource_types: vec!["errand"] }
    }
}

pub(super) fn module() -> Arc<dyn Module> {
    Arc::new(ErrandsModule)
}

/// A machine's on-disk record of an errand.
#[derive(Clone, Debug, Default)]
pub(crate) struct Done {
    /// The agent incarnations in which it started.
    pub(crate) begun: Vec<Incarnation>,
    /// The result of each execution.
    pub(crate) said: Vec<std::result::Result<Value, String>>,
}

/// The errand executors of a machine.
pub(super) fn executors(rig: &Arc<Rig>) -> Executors {
    let mut all = Executors::default();
    for kind in KINDS {
        all.add(Arc::new(Doer { rig: rig.clone(), kind }));
    }
    all
}

struct Doer {
    rig: Arc<Rig>,
    kind: &'static str,
}

impl Executor for Doer {
    fn kind(&self) -> &'static str {
        self.kind
    }

    fn run(&self, payload: Value) -> BoxFuture<'static, std::result::Result<Value, Problem>> {
        let (rig, kind) = (self.rig.clone(), self.kind);
        async move {
            let todo: ToDo = serde_json::from_value(payload)
                .map_err(|error| Problem::new("INVALID_PAYLOAD", error.to_string()))?;
            rig.does(todo.errand, kind).await
        }
        .boxed()
    }
}

impl Rig {
    /// Executes an errand, which takes simulated time.
    async fn does(
        &self,
        errand: String,
        kind: &'static str,
    ) -> std::result::Result<Value, Problem> {
        if self.is_gone() {
            return std::future::pending().await;
        }
        let (begun, takes, is_able) = self.begins(&errand, kind);
        if kind == LAST {
            let (fleet, machine) = (self.fleet.clone(), self.machine.clone());
            let ends = async move {
                world_sleep(takes).await;
                fleet.end_agent(&machine, Duration::from_millis(300));
            };
            self.fleet.nodes.spawn(0, ends.boxed());
            return std::future::pending().await;
        }
        world_sleep(takes).await;
        if self.is_gone() {
            return std::future::pending().await;
        }
        let said = if is_able {
            Ok(json!({ "errand": errand, "begun": begun }))
        } else {
            Err(Problem::new("UNABLE", "it could not be done"))
        };
        let noted = said.clone().map_err(|problem| problem.code);
        if let Some(done) = self.machine.state().errands.get_mut(&errand) {
            done.said.push(noted);
        }
        said
    }

    /// C2: an errand that is not retry-safe starts at most once. A retry-safe one starts at most
    /// once per agent incarnation.
    pub(super) fn begins(&self, errand: &str, kind: &'static str) -> (usize, Duration, bool) {
        let (begun, last, takes, is_able) = {
            let mut state = self.machine.state();
            let millis = match state.random.below(20) {
                0 => state.random.within(2_500, 5_000),
                1..=5 => state.random.within(100, 2_000),
                _ => state.random.within(1, 40),
            };
            let is_able = state.random.below(8) > 0;
            let done = state.errands.entry(errand.to_owned()).or_default();
            let last = done.begun.last().copied();
            done.begun.push(self.life);
            (done.begun.len(), last, Duration::from_millis(millis), is_able)
        };
        let name = &self.machine.name;
        self.fleet.nodes.tell(|| format!("{name}: errand {errand} begins, {kind}, for {takes:?}"));
        self.fleet.nodes.note(&[15, self.machine.number, begun as u64]);
        if begun > 1 && (kind != AGAIN || last == Some(self.life)) {
            self.breach("C2", format!("errand {errand}, {kind}, begins for the {begun}. time"));
        }
        (begun, takes, is_able)
    }
}
