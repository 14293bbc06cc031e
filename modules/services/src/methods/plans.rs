//! `plans.get`, `plans.preview` and `plans.dependents`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Check, Context, Error, Method, MethodContext, Open, Problems, Result, Verb,
    node::{InstancePhase, Node},
    node_spec,
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::{File, Files, KEY, Plan};
use palisade_state::{View, json::from_value};
use palisade_workloads::directory::WorkloadDirectory;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{READ, cluster, node};
use crate::{
    api,
    bundle::{self, Preview, spec::Bundle},
    consumers, publish,
    reader::Reader,
    records::{
        ASSIGNMENTS, Assignment, BINDINGS, BY_NODE, Binding, CREDENTIALS, DECLARATIONS, STATES,
        Stage,
    },
};

/// What a node resolves to.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlanRecord {
    /// The node's name.
    pub node: String,
    /// Its bundles, each with the bundle that it was installed for; `null` if it is assigned.
    pub bundles: BTreeMap<String, Option<String>>,
    /// Its bundles' files, as the agent has them and as they resolve now.
    pub files: Vec<FileChange>,
    /// Its bundles' instances.
    pub instances: Vec<BundleInstance>,
    /// Its bundles' credentials.
    pub credentials: Vec<PlannedCredential>,
    /// Its requirements that are met from elsewhere.
    pub takes: Vec<Take>,
    /// What does not resolve, and how to fix it.
    pub refusals: Vec<String>,
    /// What the agent cannot apply.
    pub failures: Vec<String>,
    /// The document that the agent is sent.
    pub plan: Value,
}

/// A host file.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FileChange {
    /// Its path.
    pub path: String,
    /// Its bundle.
    pub bundle: String,
    /// Its `content`, `mode` and `owner` in the agent's plan; `null` if it is new.
    pub before: Value,
    /// The same as it resolves now; `null` if it is removed.
    pub after: Value,
}

/// An instance of a bundle.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BundleInstance {
    /// Its id, which names its directory on the node.
    pub id: String,
    /// `<bundle>.<name>`.
    pub name: String,
    /// What the agent last reported.
    pub phase: Open<InstancePhase>,
    /// What is wrong, if anything.
    pub message: String,
}

/// A credential of a bundle.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlannedCredential {
    /// The user name.
    pub user: String,
    /// `<bundle>.<node>`.
    pub consumer: String,
    /// Who issues it.
    pub provider: String,
    /// Its stage.
    pub stage: Open<Stage>,
    /// What is wrong, if anything.
    pub message: String,
}

/// A requirement and its provider.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Take {
    /// The name of the consumer's node.
    pub node: String,
    /// The consumer's tenant.
    pub tenant: String,
    /// `workload/<name>` or `bundle/<name>`.
    pub consumer: String,
    /// What it requires.
    pub provision: String,
    /// Who provides it.
    pub provider: String,
    /// Whether a pin or `from` chose the provider.
    pub pinned: bool,
}

/// Identifies a node's plan.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct OnePlan {
    /// The node's name or id.
    pub node: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PreviewPlan {
    /// The node's name or id.
    node: String,
    /// A bundle to treat as applied, and as assigned to the node.
    bundle: Bundle,
}

impl Check for OnePlan {}

impl Check for PreviewPlan {
    fn check(&self, at: &str, problems: &mut Problems) {
        self.bundle.check(&format!("{at}/bundle"), problems);
    }
}

pub(crate) fn all() -> Vec<Method> {
    let on = cluster("plan", "node");
    vec![
        api::GET_PLAN.query(READ, get)
            .summary("Shows what a node's bundles and requirements resolve to.")
            .on(on),
        Method::query("plans", "preview", READ, preview)
            .summary("Shows what a node would resolve to with a bundle, and changes nothing.")
            .rest(Verb::Post, "/plans/{node}/preview")
            .on(on),
        api::LIST_DEPENDENTS.query(READ, dependents)
            .summary("Lists the requirements on other nodes that would lose their provider with this node.")
            .on(on),
    ]
}

fn take(binding: Binding) -> Option<Take> {
    let Binding { node_name: node, tenant, consumer, provision, provider, pinned, .. } = binding;
    Some(Take { node, tenant, consumer, provision, provider: provider?.to_string(), pinned })
}

fn file_changes(
    before: &BTreeMap<String, Files>,
    after: &BTreeMap<String, Files>,
) -> Vec<FileChange> {
    fn by_path(bundles: &BTreeMap<String, Files>) -> BTreeMap<&String, (&String, &File)> {
        let all = bundles.iter();
        all.flat_map(|(name, one)| one.files.iter().map(move |(p, file)| (p, (name, file))))
            .collect()
    }
    let (before, after) = (by_path(before), by_path(after));
    let paths: BTreeSet<&String> = before.keys().chain(after.keys()).copied().collect();
    let change = |path: &String| {
        let (before, after) = (before.get(path), after.get(path));
        FileChange {
            path: path.clone(),
            bundle: after.or(before).map(|one| one.0.clone()).unwrap_or_default(),
            before: json!(before.map(|one| one.1)),
            after: json!(after.map(|one| one.1)),
        }
    };
    paths.into_iter().map(change).collect()
}

fn credentials(view: &View, node: &Node) -> Result<Vec<PlannedCredential>> {
    let rows = CREDENTIALS.by_index(view, BY_NODE, node.id.as_str())?.into_iter();
    let planned = rows.map(|(user, row)| PlannedCredential {
        user,
        provider: row.value.provider.to_string(),
        consumer: row.value.consumer,
        stage: row.value.stage.into(),
        message: row.value.message,
    });
    Ok(planned.collect())
}

fn plan(cx: &Context, view: &View, node: &Node, preview: &Preview) -> Result<PlanRecord> {
    let key = node.id.key();
    let sent =
        node_spec::read(view, &key)?.and_then(|mut record| record.spec.host_config.remove(KEY));
    let sent = sent.unwrap_or_else(|| json!({}));
    let before = from_value::<Plan>(&sent).map_err(Error::internal)?.bundles;
    let mut reader = Reader::new(cx, view, node);
    let residents = cx.service::<dyn WorkloadDirectory>()?.on_node(view, &node.id)?;
    let mut bindings =
        Vec::from_iter(consumers::resolve(&mut reader, &residents)?.bindings.into_values());
    let refused = bindings.iter().filter(|one| !one.refusal.is_empty());
    let mut refusals: Vec<_> =
        refused.map(|one| format!("{}: {}", one.consumer, one.refusal)).collect();
    let resolution = bundle::resolve(&mut reader, preview)?;
    let declaration = match resolution.outcome {
        Ok(resolved) => {
            bindings.extend(resolved.bindings);
            resolved.declaration
        }
        Err(refusal) => {
            refusals.push(refusal);
            let stored = BINDINGS.by_index(view, BY_NODE, &key)?.into_iter().map(|row| row.1.value);
            bindings.extend(stored.filter(Binding::is_bundle));
            DECLARATIONS.get(view, &key)?.map(|row| row.value).unwrap_or_default()
        }
    };
    let state = STATES.get(view, &key)?.map(|row| row.value).unwrap_or_default();
    let mut seen = state.instances;
    let instances = declaration.instances.into_iter().map(|one| {
        let (phase, message) = if node.is_presumed_running() {
            seen.remove(&one.spec.id).unwrap_or((InstancePhase::Pending, String::new()))
        } else {
            (InstancePhase::Lost, "its node is lost".to_owned())
        };
        BundleInstance { id: one.spec.id.key(), name: one.spec.name, phase: phase.into(), message }
    });
    let reason = |name: &String| (name.clone(), resolution.selected.get(name).cloned().flatten());
    Ok(PlanRecord {
        node: node.name.clone(),
        bundles: declaration.bundles.keys().map(reason).collect(),
        files: file_changes(&before, &declaration.bundles),
        instances: instances.collect(),
        credentials: credentials(view, node)?,
        takes: bindings.into_iter().filter_map(take).collect(),
        refusals,
        failures: state.failures,
        plan: sent,
    })
}

fn get(cx: &MethodContext, view: &View, input: OnePlan) -> Result<PlanRecord> {
    plan(&cx.context, view, &node(&cx.context, view, &input.node)?, &Preview::default())
}

fn preview(cx: &MethodContext, view: &View, input: PreviewPlan) -> Result<PlanRecord> {
    let node = node(&cx.context, view, &input.node)?;
    let (bundle, id) = (input.bundle.name.clone(), Some(node.id.clone()));
    let new =
        Assignment { bundle, node: id, node_name: node.name.clone(), ..Assignment::default() };
    // An existing assignment has the node's settings.
    let assign = ASSIGNMENTS.get(view, &new.key())?.is_none().then_some(new);
    plan(&cx.context, view, &node, &Preview { bundle: Some(input.bundle), assign, unassign: None })
}

fn dependents(cx: &MethodContext, view: &View, input: OnePlan) -> Result<Vec<Take>> {
    let (gone, directory) =
        (node(&cx.context, view, &input.node)?.id, cx.context.service::<dyn WorkloadDirectory>()?);
    // The workloads that have no endpoint on another node.
    let mut lost = BTreeSet::new();
    for resident in directory.on_node(view, &gone)? {
        let (tenant, name) = (resident.spec.tenant, resident.spec.name);
        let Some(workload) = directory.workload(view, &tenant, &name)? else { continue };
        if publish::endpoints(&cx.context, view, &workload)?.iter().all(|one| one.node == gone) {
            lost.insert((tenant, name));
        }
    }
    let depends = |binding: &Binding| {
        binding.node.as_ref().is_some_and(|node| *node != gone)
            && binding.provider.as_ref().is_some_and(|provider| match &provider.node {
                Some(node) => *node == gone,
                None => lost.contains(&(binding.tenant.clone(), provider.name.clone())),
            })
    };
    let all = BINDINGS.all(view)?.into_iter().map(|(_, row)| row.value);
    Ok(all.filter(depends).filter_map(take).collect())
}
