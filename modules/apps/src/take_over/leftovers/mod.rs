//! `apps.leftovers`: asks the nodes for data that an old script would take for an app's.
//!
//! Agents make most such scripts fail. This reports what they must leave alone, such as a directory that Git tracks.

pub(crate) mod findings;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    time::Duration,
};

use futures::future::{BoxFuture, join_all};
use palisade_contract::{Check, MethodContext, Result, node::Node};
use palisade_history_wire::Question;
use palisade_inventory::NodeQuestions;
use palisade_node_config::compose::Leftovers;
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::findings::{AppLeftover, Subject};
use super::{Completed, survey};
use crate::{
    methods,
    records::{APPS, AppRow, scoped},
};

/// Commands such as `ps` wait for it.
const ASK_LIMIT: Duration = Duration::from_secs(2);

/// Input of `apps.leftovers`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FindLeftovers {
    /// Only this app. Default: all.
    #[serde(default)]
    pub app: Option<String>,
    /// Only this tenant's apps. Default: the caller's tenant; or else the cluster for one app, and all tenants for all.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for FindLeftovers {}

/// What the nodes have that looks like the data of apps, and is not.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct AppLeftovers {
    /// The findings.
    pub items: Vec<AppLeftover>,
    /// The connected nodes that have not answered, each with the reason.
    pub unchecked: Vec<String>,
}

pub(crate) fn run(
    cx: MethodContext,
    view: View,
    input: FindLeftovers,
) -> BoxFuture<'static, Result<AppLeftovers>> {
    Box::pin(async move { find(&cx, &view, &input).await })
}

impl FindLeftovers {
    fn apps(&self, view: &View) -> Result<Vec<AppRow>> {
        if let Some(app) = &self.app {
            let key = scoped(self.tenant.as_deref().unwrap_or_default(), app);
            return Ok(vec![methods::found(APPS.get(view, &key)?, app)?.value]);
        }
        let mut all = Vec::from_iter(APPS.all(view)?.into_iter().map(|(_, row)| row.value));
        all.retain(|app| self.tenant.as_ref().is_none_or(|tenant| *tenant == app.tenant));
        Ok(all)
    }
}

/// The nodes to ask, by id, each with the sources that take-overs have copied there.
#[derive(Default)]
struct Questions(BTreeMap<String, (Node, BTreeSet<String>)>);

impl Questions {
    /// Other checks report a node that is away.
    fn add(&mut self, node: Node, sources: impl Iterator<Item = String>) {
        if node.can_be_asked() {
            self.0.entry(node.id.key()).or_insert((node, BTreeSet::new())).1.extend(sources);
        }
    }

    async fn ask(self, cx: &MethodContext, unchecked: &mut Vec<String>) -> Vec<(Node, Leftovers)> {
        let ask = async |(node, sources): (Node, BTreeSet<String>)| {
            let question = Question::ComposeLeftovers(sources.into_iter().collect());
            let response = survey::ask::<Leftovers>(&cx.context, &node, &question, ASK_LIMIT).await;
            (node, response)
        };

        let mut answers = Vec::new();
        for (node, response) in join_all(self.0.into_values().map(ask)).await {
            match response {
                Ok(mut found) => answers.extend(found.pop().map(|found| (node, found))),
                Err(error) => unchecked.push(format!("{} ({})", node.name, error.detail)),
            }
        }
        answers
    }
}

async fn find(cx: &MethodContext, view: &View, input: &FindLeftovers) -> Result<AppLeftovers> {
    let volumes = findings::shared_volumes(view)?;
    let (mut questions, mut subjects) = (Questions::default(), Vec::new());
    // By tenant, the nodes whose engines the caller may hear of.
    let mut visible = BTreeMap::<String, BTreeSet<String>>::new();

    for app in input.apps(view)? {
        let subject = Subject::new(Completed::last(view, &app)?, app, &volumes);
        if let Some(Completed { choice, .. }) = &subject.taken_over
            && let Some(node) = cx.context.ports.nodes.get()?.find(view, &choice.node)?
        {
            questions.add(node, choice.volumes.values().cloned());
        }
        if subject.has_volumes()
            && let Entry::Vacant(entry) = visible.entry(subject.app.tenant.clone())
        {
            let nodes = survey::nodes(cx, view, entry.key(), None)?;
            entry.insert(nodes.iter().map(|node| node.id.key()).collect());
            for node in nodes {
                questions.add(node, std::iter::empty());
            }
        }
        subjects.push(subject);
    }

    let mut found = AppLeftovers::default();
    let answers = questions.ask(cx, &mut found.unchecked).await;
    for subject in &subjects {
        let nodes = visible.get(&subject.app.tenant);
        let is_visible = |node: &Node| nodes.is_some_and(|nodes| nodes.contains(&node.id.key()));
        found.items.extend(subject.findings(&answers, is_visible));
    }
    Ok(found)
}
