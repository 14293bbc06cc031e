//! Keeps two copies of each upload, on nodes that are in service.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_backoff::backoff_ms;
use palisade_contract::{
    Check, CommandKind, CommandRequest, CommandState, Context, NodeId, ReconcileContext,
    Reconciler, Result, Run, ShardBy, node::Node, waking::Waker,
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::uploads::STORE_COMMAND;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    collect::SpecTables,
    quota::Quota,
    records::{BY_FAMILY, BY_FETCHER, Failure, Fetch, UPLOADS, UploadRow, save},
};

/// The reconciler. Its keys are those of the rows.
pub(crate) const KIND: &str = "uploads.copies";
const COPIES: usize = 2;
const FETCH_TIMEOUT: Duration = Duration::from_secs(3600);
const RETRY_MS_MAX: u64 = 600_000;
/// The most copies that wait for one node, so that its queue has room for other commands.
const QUEUED_MAX: usize = 64;
const QUEUE_POLL_MS: u64 = 20_000;

/// What the agent is sent.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "StoreUpload")]
struct Payload {
    /// The upload's id.
    #[expect(dead_code, reason = "the agent reads it")]
    upload: String,
    /// The id of an earlier version that the node has.
    #[serde(default)]
    #[expect(dead_code, reason = "the agent reads it")]
    base: Option<String>,
}

impl Check for Payload {}

pub(crate) fn command_kind() -> CommandKind {
    let kind = CommandKind::new::<Payload>(STORE_COMMAND, "uploads", FETCH_TIMEOUT);
    kind.retry_safe().roles(&["cluster-admin"])
}

/// Whether a tenant's data may be on this node.
pub(crate) fn is_open_to(node: &Node, tenant: &str) -> bool {
    node.tenant.is_empty() || node.tenant == tenant
}

/// The best node for another copy.
pub(crate) fn choose(cx: &Context, view: &View, row: &UploadRow) -> Result<Option<Node>> {
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| {
        node.applies_its_spec()
            && node.can_be_asked()
            && is_open_to(node, &row.tenant)
            && !row.stored.contains(&node.id)
    });
    if nodes.len() < 2 {
        return Ok(nodes.pop());
    }
    let family = UPLOADS.by_index(view, BY_FAMILY, &row.family())?;
    let with_layers: BTreeSet<NodeId> =
        family.into_iter().flat_map(|(_, other)| other.value.stored).collect();
    let mut short = BTreeSet::new();
    for node in &nodes {
        let disks = cx.ports.nodes.get()?.file_systems(view, &node.id)?;
        short.extend(disks.iter().any(|one| one.low).then(|| node.id.clone()));
    }
    Ok(nodes.into_iter().max_by_key(|node| {
        let has_failed = row.failure.as_ref().is_some_and(|failure| failure.node == node.id);
        let runs_containers = node.capabilities().has_driver("docker");
        // The hash sends all of a tenant's uploads to the same nodes, and spreads the tenants.
        let hash: [u8; 32] = Sha256::digest(format!("{}/{}", row.tenant, node.id)).into();
        let is_own = node.tenant == row.tenant;
        (
            !has_failed,
            !short.contains(&node.id),
            with_layers.contains(&node.id),
            is_own,
            node.schedulable,
            runs_containers,
            hash,
        )
    }))
}

/// The id of the latest other version of some files that a node keeps. An image needs none, because it has layers.
fn earlier_version(view: &View, row: &UploadRow, node: &NodeId) -> Result<Option<String>> {
    if !row.architecture.is_empty() {
        return Ok(None);
    }
    let mut family = UPLOADS.by_index(view, BY_FAMILY, &row.family())?;
    family
        .retain(|(_, other)| other.value.digest != row.digest && other.value.stored.contains(node));
    let latest = family
        .into_iter()
        .max_by_key(|(_, other)| other.value.sent_rev.unwrap_or(other.stamp.created_rev));
    Ok(latest.map(|(id, _)| id))
}

/// Tells a node to get the parts that it lacks, and to confirm that it has all of them.
pub(crate) fn start_fetch(
    cx: &Context,
    tx: &mut Tx,
    (id, row): (&str, &mut UploadRow),
    node: NodeId,
) -> Result<()> {
    // This form of key wakes the reconciler when the command has finished.
    let command = format!("{KIND}:{id}:{}", tx.view().revision());
    let mut payload = json!({ "upload": id });
    if let Some(base) = earlier_version(tx.view(), row, &node)? {
        payload["base"] = base.into();
    }
    let request = CommandRequest::new(&node, STORE_COMMAND, payload, &command);
    cx.ports.commands.get()?.enqueue(cx, tx, &request.not_after(FETCH_TIMEOUT))?;
    row.fetch = Some(Fetch { node, command });
    Ok(())
}

/// Records the outcome of the fetch, if it has one.
fn follow_fetch(cx: &Context, view: &View, row: &mut UploadRow) -> Result<()> {
    let Some(Fetch { node: id, command }) = row.fetch.clone() else { return Ok(()) };
    let node = cx.ports.nodes.get()?.find(view, id.as_str())?;
    let reason = match cx.ports.commands.get()?.by_key(view, &id, &command)? {
        // `UPL-2`
        Some(sent) if sent.state == CommandState::Succeeded => {
            row.bytes = sent.result.and_then(|result| result.data["bytes"].as_u64()).unwrap_or(0);
            row.stored.retain(|other| *other != id);
            row.stored.push(id);
            (row.fetch, row.failure) = (None, None);
            return Ok(());
        }
        Some(sent) if sent.state.is_finished() => match sent.result {
            Some(result) if !result.message.is_empty() => result.message,
            _ => format!("its command ended as {}", sent.state.word()),
        },
        Some(_) if node.as_ref().is_some_and(Node::can_be_asked) => return Ok(()),
        _ => "its agent has disconnected".to_owned(),
    };
    let name = node.map_or_else(|| id.to_string(), |node| node.name);
    let count = row.failure.as_ref().map_or(0, |failure| failure.count).saturating_add(1);
    let retry_at_ms = view.clock().now_ms + backoff_ms(500, count, RETRY_MS_MAX);
    let message = format!("node {name} could not store it: {reason}");
    (row.fetch, row.failure) = (None, Some(Failure { node: id, message, count, retry_at_ms }));
    Ok(())
}

/// Charges an upload that has just been measured, or takes it from its node if it exceeds the quota.
fn charge(tables: &SpecTables, tx: &mut Tx, row: &mut UploadRow) -> Result<()> {
    let Some(quota) = Quota::of(tables, tx, row)? else { return Ok(()) };
    if row.bytes <= quota.left() {
        return quota.free(tx, row.bytes);
    }
    let (size, refusal) = (palisade_values::size::rounded(row.bytes), quota.refusal());
    let message =
        format!("it has {size}, and {}; {}", refusal.detail, refusal.hint.unwrap_or_default());
    row.failure = row.stored.pop().map(|node| Failure { node, message, count: 0, retry_at_ms: 0 });
    (row.bytes, row.stored) = (0, Vec::new());
    Ok(())
}

/// Takes one step. Returns in how many milliseconds the next one is due, if nothing else will wake it.
fn step(cx: &Context, tables: &SpecTables, tx: &mut Tx, id: &String) -> Result<Option<u64>> {
    let Some(mut row) = tx.get(&UPLOADS, id)? else { return Ok(None) };
    let (view, nodes) = (tx.view().clone(), cx.ports.nodes.get()?);
    let is_new = row.bytes == 0;
    follow_fetch(cx, &view, &mut row)?;
    if is_new && row.bytes > 0 {
        charge(tables, tx, &mut row)?;
    }
    let mut holders = Vec::new();
    for node in &row.stored {
        holders.extend(nodes.find(&view, node.as_str())?);
    }
    holders.retain(Node::may_hold_data);
    // A copy on a node that is lost or draining stays until it has been replaced.
    let is_enough = holders.iter().filter(|node| node.is_in_service()).count() >= COPIES;
    if is_enough {
        holders.retain(Node::is_in_service);
        holders.truncate(COPIES);
        row.failure = None;
    }
    row.stored = holders.iter().map(|node| node.id.clone()).collect();
    if row.is_spare && holders.is_empty() && row.fetch.is_none() && row.receiver.is_none() {
        return save(tx, id, None).map(|()| None);
    }
    // A node that has deleted a spare upload must not get it again.
    let is_enough = is_enough || (row.is_spare && holders.iter().any(Node::is_in_service));
    let mut wait_ms = None;
    if !is_enough && row.fetch.is_none() && holders.iter().any(Node::can_be_asked) {
        let retry_at_ms = row.failure.as_ref().map_or(0, |failure| failure.retry_at_ms);
        wait_ms = retry_at_ms.checked_sub(view.clock().now_ms).filter(|ms| *ms > 0);
        if wait_ms.is_none()
            && let Some(node) = choose(cx, &view, &row)?
        {
            match UPLOADS.by_index(&view, BY_FETCHER, node.id.as_str())?.len() < QUEUED_MAX {
                true => start_fetch(cx, tx, (id, &mut row), node.id)?,
                false => wait_ms = Some(QUEUE_POLL_MS),
            }
        }
    }
    save(tx, id, Some(&row))?;
    Ok(wait_ms)
}

/// See the module documentation.
pub(crate) struct Copies(pub(crate) SpecTables);

impl Reconciler for Copies {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(UPLOADS.all(view)?.into_iter().map(|(id, _)| id).collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        Ok(step(cx, &self.0, &mut trial, &key.to_owned())?.is_none() && trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let mut wait_ms = None;
            cx.commit(|tx| {
                wait_ms = step(&cx.context, &self.0, tx, &key.to_owned())?;
                Ok(())
            })
            .await?;
            Ok(wait_ms.map_or(Run::Done, |ms| Run::After(Duration::from_millis(ms))))
        })
    }
}

/// Wakes [`Copies`] when a node joins, leaves or changes its phase.
pub(crate) struct NodeChanges {
    cx: Context,
    copies: Copies,
    /// The last event that was checked.
    seen: AtomicU64,
}

impl NodeChanges {
    pub(crate) fn new(cx: &Context, tables: &SpecTables) -> Self {
        Self { cx: cx.clone(), copies: Copies(tables.clone()), seen: AtomicU64::new(0) }
    }
}

impl Waker for NodeChanges {
    fn by(&self) -> &'static str {
        crate::collect::KIND
    }

    fn whom(&self) -> &'static str {
        KIND
    }

    fn last(&self, view: &View) -> u64 {
        view.last_event()
    }

    fn wanting(&self, view: &View, anew: bool) -> Result<Vec<String>> {
        let seen = self.seen.swap(view.last_event(), Ordering::Relaxed);
        if !anew && !view.events(seen + 1).any(|(_, event)| event.kind.starts_with("node.")) {
            return Ok(Vec::new());
        }
        let mut keys = self.copies.keys(view)?;
        // The run meets the same error, and reports it.
        keys.retain(|key| !self.copies.is_settled(&self.cx, view, key).unwrap_or(false));
        Ok(keys)
    }
}
