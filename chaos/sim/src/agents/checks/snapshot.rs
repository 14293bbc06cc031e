//! What the REST methods return at one revision. The checks read it from a replica directly, so it takes no time.

use std::{collections::BTreeMap, sync::Arc};

use futures::FutureExt;
use palisade_api::envelope::{CallOptions, Consistency};
use palisade_state::{Store, View};
use serde_json::{Value, json};

use super::{
    super::{
        super::nodes::lock,
        Fleet,
        client::{Response, admin, call},
        replica::Held,
        rows::{self, number, text},
    },
    AT_MOST, INCARNATION, Key, RELEASE,
};

/// An item of `instances.list`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Instance {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) key: Key,
    /// The id of its node; empty if it has none.
    pub(crate) node: String,
    pub(crate) version: u64,
    pub(crate) phase: String,
    /// Its message, or why it fits on no node.
    pub(crate) reason: String,
}

/// An item of `workloads.list`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Workload {
    /// How many instances it wants.
    pub(crate) count: usize,
    pub(crate) is_up: bool,
    pub(crate) release: String,
    pub(crate) incarnation: String,
    pub(crate) phase: String,
    pub(crate) message: String,
    /// How many instances above `count` it may have during an update or a move.
    pub(crate) surge: usize,
    /// The state of its rollout; empty if that is complete.
    pub(crate) rollout: String,
    /// See [`untried`].
    pub(crate) untried: Option<u64>,
    pub(crate) version: u64,
    /// It has had a rollout, and the latest is complete.
    pub(crate) is_proven: bool,
    /// The id of the instance that halted its rollout.
    pub(crate) culprit: String,
    /// A new instance starts only after an old one has stopped.
    pub(crate) stops_first: bool,
}

/// An item of `nodes.list`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) phase: String,
    pub(crate) is_cordoned: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    /// The log index that it reflects.
    pub(crate) index: u64,
    /// The term of that entry.
    pub(crate) term: u64,
    /// The cluster's logical time, which stands still without a leader.
    pub(crate) now_ms: u64,
    pub(crate) wall_ms: u64,
    pub(crate) instances: Vec<Instance>,
    pub(crate) workloads: BTreeMap<Key, Workload>,
    /// By id.
    pub(crate) nodes: BTreeMap<String, Node>,
}

fn instance(item: &Value) -> Instance {
    let field = |pointer| text(item, pointer).to_owned();
    Instance {
        id: field("/id"),
        name: field("/name"),
        key: (field("/tenant"), field("/workload")),
        node: field("/node"),
        version: number(item, "/version"),
        phase: field("/status/phase"),
        reason: field("/status/message") + text(item, "/status/misfits/0/reason"),
    }
}

/// The version of a halted or paused rollout, if missing instances must come from another. No response names that fallback,
/// so `stored` gives the row of a version.
pub(super) fn untried(rollout: &Value, stored: impl Fn(u64) -> Option<Value>) -> Option<u64> {
    if !matches!(text(rollout, "/state"), "halted" | "paused") {
        return None;
    }
    let version = rollout["version"].as_u64()?;
    let new = stored(version)?;
    let fallback = stored(new["rollout"]["fallback"].as_u64()?)?;

    // After a rollback to the fallback, an instance of that is adopted at once, and listed with the new version.
    let release = |row: &Value| row["spec"]["task"]["env"][RELEASE].clone();
    (release(&new) != release(&fallback)).then_some(version)
}

fn workload(view: &View, item: &Value) -> (Key, Workload) {
    let field = |pointer| text(item, pointer).to_owned();
    let count = |pointer| usize::try_from(number(item, pointer)).unwrap_or(usize::MAX);
    let variable = |name| text(&item["spec"]["task"]["env"][name], "").to_owned();
    let rollout = &item["status"]["rollout"];
    let stored = |version: u64| {
        rows::one(view, "workload_versions", &format!("{}/{version:012}", text(item, "/id")))
    };
    let workload = Workload {
        count: count(if item["spec"]["mode"] == "perNode" { "/status/desired" } else { "/count" }),
        is_up: item["wanted"] == "up",
        release: variable(RELEASE),
        incarnation: variable(INCARNATION),
        phase: field("/status/phase"),
        message: field("/status/message"),
        surge: count("/spec/update/maxSurge")
            .max(count("/spec/update/waveSize"))
            .max(count("/spec/update/canary"))
            .max(1),
        rollout: field("/status/rollout/state").replace("complete", ""),
        version: number(item, "/version"),
        is_proven: rollout["state"] == "complete",
        culprit: field("/status/rollout/halt/instance"),
        stops_first: !variable(AT_MOST).is_empty(),
        untried: untried(rollout, stored),
    };
    ((field("/tenant"), field("/name")), workload)
}

fn node(item: &Value) -> (String, Node) {
    let phase = text(item, "/status/phase").to_owned();
    (
        text(item, "/id").to_owned(),
        Node {
            name: text(item, "/name").to_owned(),
            phase,
            is_cordoned: item["schedulable"] == false,
        },
    )
}

impl Snapshot {
    /// `view` is that of the newest replica.
    pub(super) fn read(fleet: &Fleet, view: &View) -> Option<Self> {
        let list = |method| fleet.list(method, json!({}));
        Some(Self {
            index: view.applied().index,
            term: view.applied().term,
            now_ms: view.clock().now_ms,
            wall_ms: view.clock().wall_ms,
            instances: list("instances.list")?.iter().map(instance).collect(),
            workloads: list("workloads.list")?.iter().map(|item| workload(view, item)).collect(),
            nodes: list("nodes.list")?.iter().map(node).collect(),
        })
    }

    /// What it says of each node, workload and instance.
    fn lines(&self) -> BTreeMap<String, String> {
        let name = |id| self.nodes.get(id).map_or("no node", |node| &node.name);
        let nodes = self.nodes.values().map(|node| {
            let cordoned = if node.is_cordoned { ", cordoned" } else { "" };
            (format!("node {}", node.name), format!("{}{cordoned}", node.phase))
        });
        let workloads = self.workloads.iter().map(|((tenant, name), one)| {
            let Workload { count, release, phase, rollout, .. } = one;
            (format!("{tenant}/{name}"), format!("{count} of release {release}, {phase} {rollout}"))
        });
        let instances = self.instances.iter().map(|one| {
            let Instance { version, phase, reason, .. } = one;
            let state = format!("version {version} on {}, {phase} {reason}", name(&one.node));
            (format!("{}/{} ({})", one.key.0, one.name, one.id), state)
        });
        nodes.chain(workloads).chain(instances).collect()
    }

    /// Lines for the trace.
    pub(super) fn changes(&self, before: &Self) -> Vec<String> {
        let (old, new) = (before.lines(), self.lines());
        let gone = old.keys().filter(|what| !new.contains_key(*what));
        let gone = gone.map(|what| format!("listed: {what} is gone"));
        let changed = new.iter().filter(|(what, state)| old.get(*what) != Some(state));
        gone.chain(changed.map(|(what, state)| format!("listed: {what}: {state}"))).collect()
    }

    pub(crate) fn instances_of(&self, key: &Key) -> Vec<&Instance> {
        self.instances.iter().filter(|one| one.key == *key).collect()
    }
}

impl Fleet {
    /// A replica that serves, and has applied all that any replica ever has.
    pub(crate) fn newest_replica(&self) -> Option<(u64, Arc<Held>)> {
        let (newest, all) = (lock(&self.book).index, lock(&self.held).clone());
        let serving = all.into_iter().filter(|(id, _)| self.door(*id).is_some());
        let best = serving.max_by_key(|(_, held)| held.view().applied().index);
        best.filter(|(_, held)| held.view().applied().index >= newest)
    }

    /// Calls a query on the newest state. Returns `None` while no replica has that.
    pub(crate) fn read(&self, method: &str, input: Value) -> Option<Response> {
        let (life, api) = self.door(self.newest_replica()?.0)?;
        let options = CallOptions { consistency: Consistency::Local, ..CallOptions::default() };
        let calling = call(api, method, input, admin("observer"), options);
        let response = self.nodes.within(life, || calling.now_or_never());
        if response.is_none() {
            self.eyes.breach("operator", format!("a local read of {method} had to wait"));
        }
        response
    }

    /// The items of a list.
    pub(crate) fn list(&self, method: &str, input: Value) -> Option<Vec<Value>> {
        match self.read(method, input)?.map(|mut page| page["items"].take()) {
            Ok(Value::Array(items)) => Some(items),
            Err(error) if error.retryable => None,
            other => {
                self.eyes.breach("operator", format!("{method} returned {other:?}"));
                None
            }
        }
    }
}
