//! `apps.findCompose`: asks the nodes whether Docker Compose has data that a deploy would start without.

use std::{collections::BTreeSet, time::Duration};

use futures::future::{BoxFuture, join_all};
use palisade_contract::{
    Check, Code, Context, Error, MethodContext, Problems, Result,
    node::{Capability, Node},
};
use palisade_history_wire::Question;
use palisade_instances::{node_history::ask_all, volumes::VOLUMES};
use palisade_inventory::NodeQuestions;
use palisade_plan::compose::Project;
use palisade_state::{Tx, View, port::timeout};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{
    Choice,
    matching::{Matched, Wanted},
};
use crate::{
    data, methods,
    records::{AppRow, Cause, State},
};

/// Clients wait 8 s for a response to begin.
const ASK_LIMIT: Duration = Duration::from_secs(5);
const NODES_MAX: usize = 64;

/// Input of `apps.findCompose`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FindCompose {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The input of `apps.up`.
    document: Map<String, Value>,
    /// Only these services are about to start. Default: all.
    #[serde(default)]
    services: Option<BTreeSet<String>>,
    /// The only node to ask. Default: up to 64 nodes with a container engine.
    #[serde(default)]
    node: Option<String>,
}

impl Check for FindCompose {
    fn check(&self, _: &str, problems: &mut Problems) {
        methods::check_names(&self.tenant, &self.app, problems);
    }
}

/// The Compose projects that an app could take over.
#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ComposeProjects {
    /// Those that have data for a new volume, or that run while the app is new.
    projects: Vec<ComposeProject>,
    /// The nodes that could not be asked, each with the reason.
    unchecked: Vec<String>,
}

/// A project of Docker Compose on a node.
#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ComposeProject {
    /// Its name.
    name: String,
    /// The name of its node.
    node_name: String,
    /// Whether any of its containers runs.
    running: bool,
    /// Whether it has data for a new volume of the app.
    has_data: bool,
    /// The `takeOver` for `apps.up`. Only a cluster admin gets this and the lists below.
    #[serde(skip_serializing_if = "Option::is_none")]
    take_over: Option<Choice>,
    /// What would not come along.
    warnings: BTreeSet<String>,
    /// The volumes for directories that cannot be found, because the project has no containers.
    unlocated: BTreeSet<String>,
}

pub fn run(
    cx: MethodContext,
    view: View,
    input: FindCompose,
) -> BoxFuture<'static, Result<ComposeProjects>> {
    Box::pin(async move { find(&cx, &view, input).await })
}

async fn find(cx: &MethodContext, view: &View, input: FindCompose) -> Result<ComposeProjects> {
    let mut row = AppRow::read_or_new(&mut Tx::new(view.clone()), &input.tenant, &input.app)?;
    let mut request = methods::parse(&row, input.document.into())?;
    let mut found = ComposeProjects::default();
    if row.is_disposable() || request.lifetime_ms.is_some() {
        return Ok(found);
    }
    if row.version > 0 && row.latest(view)?.take_over.is_some() {
        methods::check_idle(cx, &mut Tx::new(view.clone()), &row)?;
    }

    data::identify(view, &mut row, &mut request.document, &[])?;
    let mut specs = request.specs(cx, view)?;
    if let Some(services) = &input.services {
        specs.retain(|spec| spec.app.iter().any(|own| services.contains(&own.service)));
    }
    let is_new = is_new(&cx.context, view, &row)?;
    let volumes = VOLUMES.all(view)?.into_iter().map(|(_, row)| row.value).filter(|volume| {
        volume.tenant == row.tenant && volume.deletion.is_none() && (volume.used || !is_new)
    });
    let existing = volumes.map(|volume| volume.name).collect();
    let entries = &request.document.volumes;
    let wanted = Wanted { app: &row.name, specs: &specs, entries, existing, is_new };
    if !wanted.lacks_data() {
        return Ok(found);
    }

    let is_admin = super::authorize(cx, view).is_ok();
    let mut nodes = cx.context.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| {
        // What else runs on the cluster's nodes is not a tenant's business.
        (node.tenant == row.tenant || (is_admin && node.tenant.is_empty()))
            && node.is_member()
            && node.capabilities().has_driver("docker")
            && input.node.as_ref().is_none_or(|name| *name == node.name)
    });
    nodes.truncate(NODES_MAX);
    let question = Question::ComposeProjects(super::search(&row.name, &request.document));
    let responses = join_all(nodes.iter().map(|node| ask(&cx.context, node, &question))).await;

    let mut seen = Vec::new();
    for (node, response) in nodes.iter().zip(responses) {
        let projects = response.unwrap_or_else(|error| {
            found.unchecked.push(format!("{} ({})", node.name, error.detail));
            Vec::new()
        });
        for project in projects {
            // The nodes of `palisade dev` share an engine.
            if !seen.contains(&project) {
                found.projects.push(describe(
                    node,
                    &project,
                    wanted.match_with(&project),
                    is_admin,
                ));
                seen.push(project);
            }
        }
    }
    found.projects.retain(|project| project.has_data || (project.running && is_new));
    Ok(found)
}

/// Whether no deploy that is kept has started a service with success.
fn is_new(cx: &Context, view: &View, row: &AppRow) -> Result<bool> {
    for deploy in row.deploys(view)?.into_iter().rev() {
        if deploy.cause != Cause::Down
            && deploy.progress(cx, view)?.state == State::Done
            && row.document(view, deploy.version)?.is_some_and(|document| !document.is_empty())
        {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn ask(cx: &Context, node: &Node, question: &Question) -> Result<Vec<Project>> {
    if !node.supports(Capability::ComposeProjects) {
        return Err(Error::new(Code::Unsupported, "its agent is older than 0.6.0"));
    }
    let response = timeout(&*cx.rt, ASK_LIMIT, ask_all(cx, &node.id, question)).await;
    response.unwrap_or_else(|| Err(Error::new(Code::Unavailable, "it does not respond")))
}

fn describe(node: &Node, project: &Project, matched: Matched, is_admin: bool) -> ComposeProject {
    let Matched { volumes, warnings, unlocated } = matched;
    let summary = ComposeProject {
        name: project.name.clone(),
        node_name: node.name.clone(),
        running: project.containers.iter().any(|container| container.is_running),
        has_data: !volumes.is_empty(),
        ..ComposeProject::default()
    };
    if !is_admin {
        return summary;
    }
    let choice = Choice { node: node.id.key(), project: project.name.clone(), volumes };
    ComposeProject { take_over: Some(choice), warnings, unlocated, ..summary }
}
