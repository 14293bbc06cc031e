//! Asks the nodes which Compose projects they have, and works out which of an app's volumes those could fill.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use palisade_contract::{Code, Context, Error, MethodContext, Result, node::Node};
use palisade_history_wire::Question;
use palisade_instances::{node_history::ask_all, volumes::VOLUMES};
use palisade_inventory::NodeQuestions;
use palisade_node_config::compose::{Project, Search};
use palisade_state::{View, port::timeout};
use palisade_workloads::spec::WorkloadSpec;
use serde::de::DeserializeOwned;

use super::matching::Wanted;
use crate::{
    document::VolumeEntry,
    records::{AppRow, Cause, State},
    resolve::Resolver,
};

/// Clients wait 8 s for a response to begin.
const ASK_LIMIT: Duration = Duration::from_secs(5);
const NODES_MAX: usize = 64;

impl<'a> Wanted<'a> {
    /// What an app would have if it were deployed with these specs.
    pub(crate) fn of(
        cx: &Context,
        view: &View,
        app: &'a AppRow,
        specs: &'a [WorkloadSpec],
        entries: &'a [VolumeEntry],
    ) -> Result<Self> {
        // A deploy reserves its volumes before its job starts, so one that nothing has used is still new.
        let used = VOLUMES.all(view)?.into_iter().map(|(_, row)| row.value).filter(|volume| {
            volume.tenant == app.tenant && volume.deletion.is_none() && volume.used
        });
        let mut wanted = Self::new(app, specs, entries);
        wanted.existing.extend(used.map(|volume| volume.name));

        // A volume that the running app has had is not new either. If it is gone, a user has deleted it.
        let mut was_down = false;
        for deploy in app.deploys(view)?.into_iter().rev() {
            if deploy.progress(cx, view)?.state != State::Done {
                continue;
            }
            was_down |= deploy.cause == Cause::Down;
            let document = app.document(view, deploy.version)?.unwrap_or_default();
            if document.is_empty() {
                continue;
            }

            wanted.is_new = false;
            if was_down || !wanted.lacks_data() {
                break;
            }
            let earlier = Resolver::of(&document, app, deploy.network).all()?.specs();
            wanted.existing.extend(Wanted::new(app, &earlier, &[]).mounts().map(|(name, _)| name));
        }
        Ok(wanted)
    }

    fn new(app: &'a AppRow, specs: &'a [WorkloadSpec], entries: &'a [VolumeEntry]) -> Self {
        let (existing, kept) = (BTreeSet::new(), BTreeSet::new());
        Self { app: &app.name, specs, entries, existing, kept, is_new: true }
    }
}

/// The nodes whose projects the caller may hear of. `only` is the name of one.
pub(crate) fn nodes(
    cx: &MethodContext,
    view: &View,
    tenant: &str,
    only: Option<&str>,
) -> Result<Vec<Node>> {
    let is_admin = super::authorize(cx, view).is_ok();
    let mut nodes = cx.context.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| {
        // What else runs on the cluster's nodes is not a tenant's business.
        (node.tenant == tenant || (is_admin && node.tenant.is_empty()))
            && node.is_member()
            && node.capabilities().has_driver("docker")
            && only.is_none_or(|name| name == node.name)
    });
    nodes.truncate(NODES_MAX);
    Ok(nodes)
}

/// Why a node was not checked.
pub(crate) const NOT_CONNECTED: &str = "the node is not connected";

/// What the nodes have answered.
#[derive(Default)]
pub(crate) struct Survey<'a> {
    pub projects: Vec<(&'a Node, Project)>,
    /// The nodes that could not be asked, each with the reason.
    pub unchecked: Vec<String>,
}

impl<'a> Survey<'a> {
    pub(crate) async fn take(cx: &Context, nodes: &'a [Node], search: Search) -> Self {
        let question = Question::ComposeProjects(search);
        let responses =
            join_all(nodes.iter().map(|node| ask::<Project>(cx, node, &question, ASK_LIMIT))).await;

        let mut survey = Self::default();
        for (node, response) in nodes.iter().zip(responses) {
            let projects = response.unwrap_or_else(|error| {
                survey.unchecked.push(format!("{} ({})", node.name, error.detail));
                Vec::new()
            });
            for project in projects {
                // The nodes of `palisade dev` share an engine.
                if survey.projects.iter().all(|(_, seen)| *seen != project) {
                    survey.projects.push((node, project));
                }
            }
        }
        survey
    }
}

pub(crate) async fn ask<T: DeserializeOwned + Send + 'static>(
    cx: &Context,
    node: &Node,
    question: &Question,
    limit: Duration,
) -> Result<Vec<T>> {
    if !node.can_be_asked() {
        return Err(Error::new(Code::Unavailable, NOT_CONNECTED));
    }
    let response = timeout(&*cx.rt, limit, ask_all(cx, &node.id, question)).await;
    response.unwrap_or_else(|| Err(Error::new(Code::Unavailable, "it does not respond")))
}
