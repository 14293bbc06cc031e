//! The methods of the group `uploads`.

use std::{cmp::Reverse, collections::BTreeMap};

use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, Open, Problems, Resource, Result, Verb,
    Watched, access::TUNNEL, method::Records, node::Node, time::rfc3339, uploads::TransferTarget,
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::uploads::{Transfer, UploadId, hex_of, image_architecture};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    api,
    builds::{self, FinishedBuild},
    collect::{self, SpecTables},
    copies::{self, is_open_to},
    quota::{Quota, node_limit},
    records::{BY_TENANT, UPLOADS, UploadRow, save},
};

pub(crate) const READ: &str = "compute:uploads:read";
pub(crate) const WRITE: &str = "compute:uploads:write";
pub(crate) const REMOVE: &str = "compute:uploads:remove";

/// The most uploads of one tenant.
const UPLOADS_MAX: usize = 5000;
const NAME_BYTES_MAX: usize = 128;

/// The state of an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UploadState {
    /// No node has all of it.
    Incomplete,
    /// A node is checking or copying it.
    Copying,
    /// Instances can use it.
    Ready,
    /// None of the nodes that have it is connected.
    Unavailable,
}

/// An image or files that a user has sent to the nodes.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UploadRecord {
    /// Its id, which is unique among all tenants.
    pub id: String,
    /// The SHA-256 digest of the image's configuration, or of the archive of the files.
    pub digest: String,
    /// Its name.
    pub name: String,
    /// Its tenant; empty for the cluster's own.
    pub tenant: String,
    /// The architecture of an image; empty for files.
    pub architecture: String,
    /// Its size, including the layers that it shares with other images.
    pub bytes: u64,
    /// Its state.
    pub state: Open<UploadState>,
    /// The names of the nodes that keep it.
    pub nodes: Vec<String>,
    /// Why the last copy could not be made.
    pub message: String,
    /// No spec names it, so it will be deleted within a day.
    pub unused: bool,
    /// Only earlier versions name it, so a node that needs space deletes it.
    pub spare: bool,
    /// While it waits for data: the most that the receiving node can store, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_max: Option<u64>,
    /// From `uploads.begin`, for a new upload of a tenant that has a quota: the most bytes that the quota allows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_left: Option<u64>,
    /// While it waits for data: `uploads.send` accepts a `base`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_base: bool,
    /// For an image that a node has built: the digests of the inputs of its latest builds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub built_from: Option<Vec<String>>,
    /// When it was created.
    pub created_at: String,
}

/// Input of `uploads.list`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListUploads {
    /// Only uploads of this tenant.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Input of `uploads.platforms`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GetPlatforms {
    /// The tenant.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// What images can be built for.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct Platforms {
    /// The architectures of the nodes, such as `amd64`. The most common is first.
    pub architectures: Vec<String>,
}

/// Input of the methods that act on one upload.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct OneUpload {
    /// `sha256:` and 64 hexadecimal digits.
    pub digest: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Input of `uploads.send`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SendUpload {
    /// `sha256:` and 64 hexadecimal digits.
    digest: String,
    /// Its tenant.
    #[serde(default)]
    tenant: Option<String>,
    /// For files: the digest of an earlier version. If the node has that, it asks only for the differences.
    #[serde(default)]
    base: Option<String>,
}

/// Input of `uploads.begin`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BeginUpload {
    /// `sha256:` and 64 hexadecimal digits.
    pub digest: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Its name. Uploads of one name go to the same nodes, so that their common layers are sent once.
    pub name: String,
    /// The architecture of an image, such as `amd64`. Leave it out for files.
    #[serde(default)]
    pub architecture: String,
    /// After `uploads.build`. That node has the data, so call `uploads.complete` next.
    #[serde(default)]
    pub build: Option<FinishedBuild>,
}

/// Input of `uploads.remove`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RemoveUpload {
    /// `sha256:` and 64 hexadecimal digits.
    pub digest: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Also delete it if a spec names it. That spec can then start only on nodes that still have the image.
    #[serde(default)]
    pub force: bool,
}

fn check_digest(digest: &str, at: &str, problems: &mut Problems) {
    if hex_of(digest).is_none() {
        problems.add(format!("{at}/digest"), "must be sha256: and 64 hexadecimal digits");
    }
}

impl Check for ListUploads {}

impl Check for GetPlatforms {}

impl Check for OneUpload {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_digest(&self.digest, at, problems);
    }
}

impl Check for SendUpload {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_digest(&self.digest, at, problems);
        if self.base.as_ref().is_some_and(|base| hex_of(base).is_none()) {
            problems.add(format!("{at}/base"), "must be sha256: and 64 hexadecimal digits");
        }
    }
}

impl Check for RemoveUpload {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_digest(&self.digest, at, problems);
    }
}

impl Check for BeginUpload {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_digest(&self.digest, at, problems);
        check_name(&self.name, format!("{at}/name"), problems);
        check_name(&self.architecture, format!("{at}/architecture"), problems);
        if let Some(build) = &self.build {
            check_digest(&build.digest, &format!("{at}/build"), problems);
        }
    }
}

/// Adds a problem unless an upload can have this name.
pub fn check_name(name: &str, at: String, problems: &mut Problems) {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if name.len() > NAME_BYTES_MAX || !name.bytes().all(is_plain) {
        let rule = "letters, digits, dots, dashes and underscores";
        problems.add(at, format!("must be up to {NAME_BYTES_MAX} {rule}"));
    }
}

fn resource(input: &Value) -> Resource {
    let text = |field: &str| input[field].as_str().unwrap_or_default();
    Resource::of_tenant("upload", text("digest"), text("tenant"))
}

pub(crate) fn all(spec_tables: &SpecTables) -> Vec<Method> {
    let tables = spec_tables.clone();
    let remove = move |cx: &MethodContext, tx: &mut Tx, input| remove(&tables, cx, tx, input);
    let tables = spec_tables.clone();
    let begin = move |cx: &MethodContext, tx: &mut Tx, input| begin(&tables, cx, tx, input);
    let methods = [
        api::LIST_UPLOADS
            .listing(READ, list)
            .summary("Lists uploaded images and files.")
            .watched(Watched::Records),
        api::GET_PLATFORMS
            .query(READ, platforms)
            .summary("Shows the architectures of the nodes that a tenant can use."),
        api::FIND_BUILDERS
            .read(WRITE, |cx, view, input| Box::pin(builds::rank(cx, view, input)))
            .summary("Shows the nodes that can build an image, the most idle first."),
        Method::query("uploads", "build", WRITE, builds::open)
            .summary("Opens a WebSocket on which a node builds an image.")
            .rest(Verb::Get, "/uploads/build")
            .media(TUNNEL)
            .audited(),
        api::GET_UPLOAD.query(READ, get).summary("Shows an upload."),
        api::BEGIN_UPLOAD
            .mutation(WRITE, begin)
            .summary("Records an upload, and chooses a node to receive it unless one has it."),
        Method::query("uploads", "send", WRITE, send)
            .summary("Opens a WebSocket on which a node asks for the parts that it lacks.")
            .rest(Verb::Get, "/uploads/{digest}/data")
            .media(TUNNEL)
            .audited(),
        api::COMPLETE_UPLOAD
            .mutation(WRITE, complete)
            .summary("Has the receiving node confirm an upload, and copies it to a second node."),
        api::REMOVE_UPLOAD.mutation(REMOVE, remove).summary("Deletes an upload.").destructive(),
    ];
    methods.into_iter().map(|method| method.on(resource)).collect()
}

fn id_of(tenant: Option<&String>, digest: &str) -> Result<UploadId> {
    let tenant = tenant.map_or("", String::as_str);
    UploadId::new(tenant, digest).ok_or_else(|| Error::not_found("tenant", tenant))
}

fn not_found(id: &UploadId) -> Error {
    Error::not_found("upload", &id.digest()).hint("`palisade upload ls` shows all uploads")
}

pub(crate) fn holders(cx: &Context, view: &View, row: &UploadRow) -> Result<Vec<Node>> {
    let nodes = cx.ports.nodes.get()?;
    row.stored.iter().filter_map(|id| nodes.find(view, id.as_str()).transpose()).collect()
}

pub(crate) fn state(cx: &Context, view: &View, row: &UploadRow) -> Result<UploadState> {
    Ok(match () {
        () if row.fetch.is_some() => UploadState::Copying,
        () if holders(cx, view, row)?.iter().any(Node::can_be_asked) => UploadState::Ready,
        () if row.bytes == 0 => UploadState::Incomplete,
        () => UploadState::Unavailable,
    })
}

/// An upload may share layers with those that a node has, or replace them.
fn capacity(cx: &Context, view: &View, node: &palisade_contract::NodeId) -> Result<Option<u64>> {
    let disks = cx.ports.nodes.get()?.file_systems(view, node)?;
    let kept = UPLOADS.by_index(view, crate::records::BY_NODE, node.as_str())?;
    let disk = disks.iter().find(|one| one.path.ends_with("/uploads")).or(disks.first());
    Ok(disk.map(|disk| {
        let free =
            kept.iter().fold(disk.free_bytes, |sum, (_, row)| sum.saturating_add(row.value.bytes));
        free.min(disk.size_bytes / 2)
    }))
}

fn record(cx: &Context, view: &View, id: String, row: UploadRow) -> Result<UploadRecord> {
    Ok(UploadRecord {
        id,
        state: state(cx, view, &row)?.into(),
        nodes: holders(cx, view, &row)?.into_iter().map(|node| node.name).collect(),
        bytes_max: row
            .receiver
            .as_ref()
            .map(|node| capacity(cx, view, node))
            .transpose()?
            .flatten(),
        quota_left: None,
        takes_base: row.receiver.is_some(),
        built_from: Some(row.built_from).filter(|digests| !digests.is_empty()),
        spare: row.is_spare,
        digest: row.digest,
        name: row.name,
        tenant: row.tenant,
        architecture: row.architecture,
        bytes: row.bytes,
        message: row.failure.map(|failure| failure.message).unwrap_or_default(),
        unused: row.unused_since_ms.is_some(),
        created_at: rfc3339(row.created_at_ms),
    })
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: ListUploads,
    after: &str,
) -> Result<Records<'a, UploadRecord>> {
    let wanted = move |row: &UploadRow| input.tenant.as_ref().is_none_or(|own| *own == row.tenant);
    Ok(Box::new(UPLOADS.behind(view, after).filter_map(move |found| match found {
        Ok((id, row)) => wanted(&row.value).then(|| record(&cx.context, view, id, row.value)),
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

fn get(cx: &MethodContext, view: &View, input: OneUpload) -> Result<UploadRecord> {
    let id = id_of(input.tenant.as_ref(), &input.digest)?;
    let row = UPLOADS.get(view, &id.to_string())?.ok_or_else(|| not_found(&id))?;
    record(&cx.context, view, id.to_string(), row.value)
}

fn begin(
    spec_tables: &SpecTables,
    cx: &MethodContext,
    tx: &mut Tx,
    mut input: BeginUpload,
) -> Result<UploadRecord> {
    let (cx, view) = (&cx.context, tx.view().clone());
    let id = id_of(input.tenant.as_ref(), &input.digest)?;
    cx.ports.tenant_open(tx, id.tenant())?;
    let build = input.build.take();
    let mut row = match tx.get(&UPLOADS, &id.to_string())? {
        Some(row) => UploadRow {
            unused_since_ms: None,
            is_spare: false,
            sent_rev: Some(view.revision() + 1),
            ..row
        },
        None => {
            tx.enqueue_after(collect::KIND, collect::KEY, collect::EVERY_MS)?;
            new_row(cx, &view, &id, input.name, input.architecture)?
        }
    };
    let others = UPLOADS.by_index(&view, BY_TENANT, &format!("{}/", id.tenant()))?;
    if others.len() >= 2 {
        collect::mark_spares(tx, &spec_tables.digests(&view)?, others, Some(&row))?;
    }
    let quota = if row.bytes == 0 { Quota::of(spec_tables, tx, &row)? } else { None };
    if let Some(quota) = quota.as_ref().filter(|quota| quota.left() == 0) {
        return Err(quota.refusal());
    }
    let builder = build.map(|build| build.record(cx, &view, &mut row)).transpose()?;
    if matches!(state(cx, &view, &row)?, UploadState::Incomplete | UploadState::Unavailable) {
        let receiver = if builder.is_some() { builder } else { copies::choose(cx, &view, &row)? };
        row.receiver = Some(receiver.ok_or_else(|| no_receiver(&row))?.id);
    }
    save(tx, &id.to_string(), Some(&row))?;
    let quota_left = quota.as_ref().map(Quota::left);
    Ok(UploadRecord { quota_left, ..record(cx, &view, id.to_string(), row)? })
}

/// The nodes that a tenant can use.
fn nodes_of(cx: &Context, view: &View, tenant: &str) -> Result<Vec<Node>> {
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| node.is_member() && is_open_to(node, tenant));
    Ok(nodes)
}

/// The architectures of those nodes, the most common first.
fn architectures(cx: &Context, view: &View, tenant: &str) -> Result<Vec<String>> {
    let mut counts = BTreeMap::<String, usize>::new();
    for node in nodes_of(cx, view, tenant)? {
        *counts.entry(image_architecture(&node.facts.arch).to_owned()).or_default() += 1;
    }
    let mut all = Vec::from_iter(counts);
    all.sort_by_key(|(_, count)| Reverse(*count));
    Ok(all.into_iter().map(|(architecture, _)| architecture).collect())
}

fn platforms(cx: &MethodContext, view: &View, input: GetPlatforms) -> Result<Platforms> {
    let tenant = input.tenant.unwrap_or_default();
    Ok(Platforms { architectures: architectures(&cx.context, view, &tenant)? })
}

pub(crate) fn new_row(
    cx: &Context,
    view: &View,
    id: &UploadId,
    name: String,
    architecture: String,
) -> Result<UploadRow> {
    if UPLOADS.by_index(view, BY_TENANT, &format!("{}/", id.tenant()))?.len() >= UPLOADS_MAX {
        let detail = format!("a tenant can have at most {UPLOADS_MAX} uploads");
        return Err(Error::new(Code::QuotaExceeded, detail)
            .hint("delete unused ones; see `palisade upload ls`"));
    }
    let known = architectures(cx, view, id.tenant())?;
    if let Some(first) = known.first()
        && !architecture.is_empty()
        && !known.contains(&architecture)
    {
        let all = known.join(" and ");
        let detail = format!("the image {name} is for {architecture}, but the nodes are {all}");
        let hint = format!(
            "build it for linux/{first}: set `platform: linux/{first}` on the service, or DOCKER_DEFAULT_PLATFORM"
        );
        return Err(Error::new(Code::InvalidState, detail).hint(hint));
    }
    let (tenant, created_at_ms) = (id.tenant().to_owned(), view.clock().wall_ms);
    let digest = id.digest();
    Ok(UploadRow { tenant, digest, name, architecture, created_at_ms, ..UploadRow::default() })
}

fn no_receiver(row: &UploadRow) -> Error {
    Error::new(Code::InvalidState, format!("no node is ready to store {}", row.name))
        .hint("check `palisade node ls`, or join a node")
}

fn send(_: &MethodContext, view: &View, input: SendUpload) -> Result<TransferTarget> {
    let id = id_of(input.tenant.as_ref(), &input.digest)?;
    let row = UPLOADS.get(view, &id.to_string())?.ok_or_else(|| not_found(&id))?;
    let node = row.value.receiver.ok_or_else(|| {
        Error::new(Code::InvalidState, "the upload is not waiting for data").hint(
            "call uploads.begin, and send data only if its state is incomplete or unavailable",
        )
    })?;

    // The caller names the base, because it learns the hashes of its files. Only one who knows its digest may.
    let base = input.base.and_then(|base| UploadId::new(id.tenant(), &base));
    let transfer = match (base, node_limit(view, id.tenant())?) {
        (Some(base), limit) => {
            Transfer::ReceiveChanges { upload: id, base, bytes_max: limit.unwrap_or(u64::MAX) }
        }
        (None, Some(bytes)) => Transfer::ReceiveWithin(id, bytes),
        (None, None) => Transfer::Receive(id),
    };
    Ok(TransferTarget::new(node, transfer.to_string()))
}

fn complete(cx: &MethodContext, tx: &mut Tx, input: OneUpload) -> Result<UploadRecord> {
    let id = id_of(input.tenant.as_ref(), &input.digest)?;
    let key = id.to_string();
    let mut row = tx.get(&UPLOADS, &key)?.ok_or_else(|| not_found(&id))?;
    if let Some(node) = row.receiver.take() {
        copies::start_fetch(&cx.context, tx, (&key, &mut row), node)?;
        save(tx, &key, Some(&row))?;
    }
    record(&cx.context, tx.view(), key, row)
}

fn remove(
    spec_tables: &SpecTables,
    cx: &MethodContext,
    tx: &mut Tx,
    input: RemoveUpload,
) -> Result<UploadRecord> {
    let id = id_of(input.tenant.as_ref(), &input.digest)?;
    let row = tx.get(&UPLOADS, &id.to_string())?.ok_or_else(|| not_found(&id))?;
    if !input.force && spec_tables.digests(tx.view())?.contains_key(row.digest.as_str()) {
        let detail = format!("a spec, or a version that is kept for rollback, names {}", row.name);
        return Err(Error::new(Code::Conflict, detail).hint("use --force to delete it anyway"));
    }
    save(tx, &id.to_string(), None)?;
    record(&cx.context, tx.view(), id.to_string(), row)
}
