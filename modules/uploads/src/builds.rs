//! Chooses the node that builds an image, and connects a client to it.
//!
//! Nothing is stored about a build that runs. It ends with its tunnel, and its agent counts the slots.

use std::cmp::Reverse;

use palisade_capacity::service::build_slots;
use palisade_contract::{
    Check, Code, Context, Error, MethodContext, NodeId, Problems, Result,
    access::UsageSource,
    node::{Capability, Node},
    uploads::TransferTarget,
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::{builds::Grant, uploads::image_architecture};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    methods::check_name,
    quota::node_limit,
    records::{BY_FAMILY, UPLOADS, UploadRow},
};

/// The idle CPU of the node with an image's cache counts this many times.
const CACHE_WEIGHT: u64 = 2;
/// How many digests of inputs an image keeps.
const INPUTS_MAX: usize = 8;

/// Input of `uploads.builders`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FindBuilders {
    /// The tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The name of the upload. The node that built the last one is preferred, because it has the cache.
    #[serde(default)]
    pub name: String,
    /// Only nodes of this architecture, such as `amd64`.
    #[serde(default)]
    pub architecture: Option<String>,
}

/// The nodes that can build an image.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct Builders {
    /// The best is first.
    pub nodes: Vec<BuilderNode>,
}

/// A node that can build an image.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct BuilderNode {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
}

/// Input of `uploads.build`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct StartBuild {
    /// The tenant.
    #[serde(default)]
    tenant: Option<String>,
    /// The app whose cache the build uses. It need not exist yet.
    app: String,
    /// The id of a node from `uploads.builders`.
    node: String,
}

/// The build that has produced an upload.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FinishedBuild {
    /// The id of its node.
    pub node: String,
    /// A SHA-256 digest of its inputs, by which the client recognises that they are unchanged.
    pub digest: String,
}

impl Check for FindBuilders {}

impl Check for StartBuild {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(&self.app, format!("{at}/app"), problems);
    }
}

/// `BUILD-2` A build shares the node's engine, so the node must have the same owner.
fn builds_for(node: &Node, tenant: &str) -> bool {
    node.tenant == tenant && node.supports(Capability::Builds) && node.can_be_asked()
}

fn find_builder(cx: &Context, view: &View, id: &str, tenant: &str) -> Result<Node> {
    let nodes = cx.ports.nodes.get()?.list(view)?;
    let found = nodes.into_iter().find(|node| node.id.as_str() == id && builds_for(node, tenant));
    found.ok_or_else(|| Error::not_found("builder", id).hint("run the command again"))
}

fn last_builder(view: &View, tenant: &str, name: String) -> Result<Option<NodeId>> {
    let family = UploadRow { tenant: tenant.to_owned(), name, ..UploadRow::default() }.family();
    let mut rows = UPLOADS.by_index(view, BY_FAMILY, &family)?;
    rows.sort_by_key(|(_, row)| Reverse(row.value.sent_rev.unwrap_or(row.stamp.created_rev)));
    Ok(rows.into_iter().find_map(|(_, row)| row.value.builder))
}

fn no_builder(tenant: &str, architecture: Option<&str>) -> Error {
    let mut detail = "no ready node allows builds".to_owned();
    if let Some(architecture) = architecture {
        detail.push_str(&format!(" for {architecture}"));
    }
    if !tenant.is_empty() {
        detail.push_str(&format!("; tenant {tenant} builds only on its own nodes"));
    }
    Error::new(Code::InvalidState, detail).hint(
        "add `--driver-option docker.allowBuilds=true` to `palisade cluster install` or `palisade agent run`, \
         and check that the node is not cordoned",
    )
}

pub(crate) async fn rank(cx: MethodContext, view: View, input: FindBuilders) -> Result<Builders> {
    let tenant = input.tenant.unwrap_or_default();
    let mut nodes = cx.context.ports.nodes.get()?.list(&view)?;
    nodes.retain(|node| builds_for(node, &tenant) && node.can_take_work());
    if let Some(wanted) = input.architecture.as_deref() {
        nodes.retain(|node| image_architecture(&node.facts.arch) == wanted);
    }
    if nodes.is_empty() {
        return Err(no_builder(&tenant, input.architecture.as_deref()));
    }

    if nodes.len() > 1 {
        let with_cache = last_builder(&view, &tenant, input.name)?;
        let ids: Vec<NodeId> = nodes.iter().map(|node| node.id.clone()).collect();
        let source = cx.context.service::<dyn UsageSource>()?;
        let reports = source.usage(view, ids).await;
        nodes.sort_by_key(|node| {
            // A node that does not respond counts as busy.
            let used =
                reports.get(&node.id).and_then(|report| report.as_ref().ok()?.node.cpu_milli);
            let idle =
                used.map_or(0, |used| (u64::from(node.facts.threads) * 1000).saturating_sub(used));
            let weight = if with_cache.as_ref() == Some(&node.id) { CACHE_WEIGHT } else { 1 };
            Reverse((idle * weight, weight))
        });
    }

    let nodes = nodes.into_iter().map(|node| BuilderNode { id: node.id, name: node.name });
    Ok(Builders { nodes: nodes.collect() })
}

pub(crate) fn open(cx: &MethodContext, view: &View, input: StartBuild) -> Result<TransferTarget> {
    let tenant = input.tenant.unwrap_or_default();
    let node = find_builder(&cx.context, view, &input.node, &tenant)?;
    if !node.can_take_work() {
        let detail = format!("node {} is cordoned or not ready", node.name);
        return Err(Error::new(Code::InvalidState, detail).hint("run the command again"));
    }

    let grant = Grant {
        slots: build_slots(view, &node.id)?,
        bytes_max: node_limit(view, &tenant)?.unwrap_or(u64::MAX),
        tenant,
        app: input.app,
    };
    Ok(TransferTarget::new(node.id, grant.to_string()))
}

impl FinishedBuild {
    /// Notes it in its upload's row, and returns the node that has the data.
    pub(crate) fn record(self, cx: &Context, view: &View, row: &mut UploadRow) -> Result<Node> {
        let node = find_builder(cx, view, &self.node, &row.tenant)?;
        row.builder = Some(node.id.clone());
        row.built_from.retain(|digest| *digest != self.digest);
        row.built_from.insert(0, self.digest);
        row.built_from.truncate(INPUTS_MAX);
        Ok(node)
    }
}
