//! The methods of bundles and their assignments.

use std::collections::BTreeMap;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Nothing, Problems, Result, Verb, Watched,
    method::Records, node::Node,
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{READ, WRITE, cluster, node_in};
use crate::{
    bundle::{self, Preview, check::VALUE_BYTES_MAX, spec::Bundle},
    reader::Reader,
    records::{ANY_NODE, ASSIGNMENTS, Assignment, BUNDLES, BY_PROVIDER, PINS},
    some_of, wake,
};

const SELECTOR_BYTES_MAX: usize = 128;
const SETTINGS_BYTES_MAX: usize = 32 * 1024;

/// A bundle, and where it is assigned.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct BundleRecord {
    /// Its name.
    name: String,
    /// The names that it provides.
    provides: Vec<String>,
    /// The names that it requires.
    requires: Vec<String>,
    /// Its assignments, as flags of `palisade bundle assign`.
    assigned: Vec<String>,
    /// The settings of each assignment that has any.
    settings: BTreeMap<String, BTreeMap<String, String>>,
    /// Its definition.
    spec: Bundle,
    /// The revision of its definition.
    revision: u64,
}

/// The outcome of a change to an assignment.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct AssignmentRecord {
    /// The bundle's name.
    name: String,
    /// The nodes, as flags of `palisade bundle assign`.
    nodes: String,
    /// For a single node, why it keeps its last good plan; empty if it resolves.
    message: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct OneBundle {
    /// Its name.
    bundle: String,
}

/// An assignment. It has exactly one of `node`, `labels` and `all`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Assign {
    /// The bundle's name.
    bundle: String,
    /// One node, by name or id.
    #[serde(default)]
    node: Option<String>,
    /// Every node of the cluster's own with all of these labels, each as `key=value`.
    #[serde(default)]
    labels: Vec<String>,
    /// Every node of the cluster's own.
    #[serde(default)]
    all: bool,
    /// Values of settings, each as `key=value`. They replace those of an earlier assignment to the same nodes.
    #[serde(default)]
    settings: Vec<String>,
}

impl Check for OneBundle {}

fn pairs(texts: &[String]) -> BTreeMap<String, String> {
    let pairs = texts.iter().filter_map(|text| text.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

impl Check for Assign {
    fn check(&self, at: &str, problems: &mut Problems) {
        let targets = [self.node.is_some(), !self.labels.is_empty(), self.all];
        if targets.iter().filter(|is_given| **is_given).count() != 1 {
            problems.add(format!("{at}/node"), "give exactly one of --node, --label and --all");
        }
        let lists = [
            ("labels", &self.labels, SELECTOR_BYTES_MAX),
            ("settings", &self.settings, SETTINGS_BYTES_MAX),
        ];
        for (field, list, limit) in lists {
            let at = format!("{at}/{field}");
            if pairs(list).len() != list.len() || list.iter().any(|text| text.contains('\0')) {
                problems.add(at, "each must be key=value, with a different key");
            } else if json!(list).to_string().len() > limit
                || list.iter().any(|text| text.len() > VALUE_BYTES_MAX)
            {
                let each = VALUE_BYTES_MAX.min(limit);
                problems.add(at, format!("must have at most {each} bytes each and {limit} in all"));
            }
        }
    }
}

pub(crate) fn all() -> Vec<Method> {
    let on = cluster("bundle", "bundle");
    vec![
        Method::listing("bundles", "list", READ, list)
            .summary("Lists bundles.")
            .rest(Verb::Get, "/bundles")
            .watched(Watched::Records)
            .on(on),
        Method::query("bundles", "get", READ, get)
            .summary("Shows a bundle.")
            .rest(Verb::Get, "/bundles/{bundle}")
            .on(on),
        Method::mutation("bundles", "apply", WRITE, apply)
            .summary("Creates or updates a bundle.")
            .rest(Verb::Post, "/bundles")
            .on(cluster("bundle", "name")),
        Method::mutation("bundles", "remove", WRITE, remove)
            .summary("Deletes a bundle that has no assignments.")
            .rest(Verb::Delete, "/bundles/{bundle}")
            .on(on),
        Method::mutation("bundles", "assign", WRITE, assign)
            .summary("Puts a bundle on nodes.")
            .rest(Verb::Post, "/bundles/{bundle}/assign")
            .on(on),
        Method::mutation("bundles", "unassign", WRITE, unassign)
            .summary("Removes an assignment.")
            .rest(Verb::Post, "/bundles/{bundle}/unassign")
            .on(on),
    ]
}

fn missing(name: &str) -> Error {
    Error::not_found("bundle", name).hint("`palisade bundle ls` lists the bundles")
}

fn record(view: &View, spec: Bundle, revision: u64) -> Result<BundleRecord> {
    let rows = ASSIGNMENTS.with_prefix(view, format!("{}/", spec.name).as_bytes())?;
    let assigned = rows.iter().map(|(_, row)| row.value.flags()).collect();
    let settings = rows.into_iter().map(|(_, row)| (row.value.flags(), row.value.settings));
    Ok(BundleRecord {
        name: spec.name.clone(),
        provides: spec.provisions().into_keys().collect(),
        requires: spec.requirements().into_keys().collect(),
        assigned,
        settings: settings.filter(|(_, settings)| !settings.is_empty()).collect(),
        spec,
        revision,
    })
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, BundleRecord>> {
    Ok(Box::new(BUNDLES.behind(view, after).map(move |row| {
        let (_, row) = row?;
        record(view, row.value, row.stamp.modified_rev)
    })))
}

fn get(_: &MethodContext, view: &View, input: OneBundle) -> Result<BundleRecord> {
    let row = BUNDLES.get(view, &input.bundle)?.ok_or_else(|| missing(&input.bundle))?;
    record(view, row.value, row.stamp.modified_rev)
}

fn announce(tx: &mut Tx, kind: &str, name: &str, nodes: Option<&str>) {
    tx.publish(kind, "", format!("bundle/{name}"), &json!({ "name": name, "nodes": nodes }));
}

fn apply(cx: &MethodContext, tx: &mut Tx, mut spec: Bundle) -> Result<BundleRecord> {
    bundle::secrets::admit(cx, tx, &spec)?;
    let before = tx.get_versioned(&BUNDLES, &spec.name)?;
    spec.admit_exemptions(before.as_ref().map(|row| &row.value));
    let revision = before.as_ref().map_or(0, |row| row.stamp.modified_rev);
    cx.check_if_match(revision)?;
    if before.is_some_and(|row| row.value == spec) {
        return record(tx.view(), spec, revision);
    }
    tx.put(&BUNDLES, &spec.name, &spec)?;
    wake::later(tx, wake::BUNDLES_TOPIC)?;
    announce(tx, "bundle.applied", &spec.name, None);
    record(tx.view(), spec, 0)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: OneBundle) -> Result<BundleRecord> {
    let name = &input.bundle;
    let row = tx.get_versioned(&BUNDLES, name)?.ok_or_else(|| missing(name))?;
    cx.check_if_match(row.stamp.modified_rev)?;
    if let Some((_, first)) = tx.scan(&ASSIGNMENTS, format!("{name}/").as_bytes())?.first() {
        return Err(Error::new(Code::InvalidState, format!("bundle {name} is still assigned"))
            .hint(format!("run `palisade bundle unassign {name} {}` first", first.flags())));
    }
    tx.delete(&BUNDLES, name)?;
    wake::later(tx, wake::BUNDLES_TOPIC)?;
    announce(tx, "bundle.removed", name, None);
    record(tx.view(), row.value, 0)
}

fn parsed(cx: &MethodContext, tx: &mut Tx, input: &Assign) -> Result<(Assignment, Option<Node>)> {
    let node = input.node.as_ref().map(|name| node_in(&cx.context, tx, name)).transpose()?;
    let assignment = Assignment {
        bundle: input.bundle.clone(),
        node: node.as_ref().map(|node| node.id.clone()),
        node_name: node.as_ref().map(|node| node.name.clone()).unwrap_or_default(),
        selector: pairs(&input.labels),
        settings: pairs(&input.settings),
    };
    Ok((assignment, node))
}

/// A change that does not resolve is accepted, so that bundles on different nodes can be assigned in any order.
fn changed(
    cx: &MethodContext,
    tx: &mut Tx,
    (assignment, node): (Assignment, Option<Node>),
    preview: &Preview,
) -> Result<AssignmentRecord> {
    let mut message = String::new();
    match node {
        Some(node) => {
            let resolution =
                bundle::resolve(&mut Reader::new(&cx.context, tx.view(), &node), preview)?;
            message.extend(resolution.outcome.err().map(|why| format!("not in effect yet: {why}")));
            wake::node(tx, &node.id)?;
        }
        None => {
            let nodes = cx.context.ports.nodes.get()?.list(tx.view())?;
            if preview.assign.is_some()
                && !nodes.iter().any(|node| bundle::matches(&assignment, node))
            {
                "no node matches yet".clone_into(&mut message);
            }
            wake::later(tx, ANY_NODE)?;
        }
    }
    if preview.assign.is_none() && message.is_empty() {
        "unassigned".clone_into(&mut message);
    }
    let kind = if preview.assign.is_some() { "bundle.assigned" } else { "bundle.unassigned" };
    let nodes = assignment.flags();
    announce(tx, kind, &assignment.bundle, Some(&nodes));
    Ok(AssignmentRecord { name: assignment.bundle, nodes, message })
}

fn assign(cx: &MethodContext, tx: &mut Tx, input: Assign) -> Result<AssignmentRecord> {
    let bundle = tx.get(&BUNDLES, &input.bundle)?.ok_or_else(|| missing(&input.bundle))?;
    bundle::secrets::authorize(cx, tx.view(), &bundle)?;
    let (assignment, node) = parsed(cx, tx, &input)?;
    let mut problems = Problems::default();
    for name in assignment.settings.keys().filter(|name| !bundle.settings.contains_key(*name)) {
        let known = some_of(&Vec::from_iter(bundle.settings.keys()), ", ");
        problems.add("/settings", format!("the bundle has no setting {name:?}; it has: [{known}]"));
    }
    problems.into_result()?;
    tx.put(&ASSIGNMENTS, &assignment.key(), &assignment)?;
    let preview = Preview { assign: Some(assignment.clone()), ..Preview::default() };
    changed(cx, tx, (assignment, node), &preview)
}

fn unassign(cx: &MethodContext, tx: &mut Tx, input: Assign) -> Result<AssignmentRecord> {
    let (assignment, node) = parsed(cx, tx, &input)?;
    let (key, name) = (assignment.key(), &input.bundle);
    if tx.get(&ASSIGNMENTS, &key)?.is_none() {
        return Err(Error::not_found("assignment", &format!("{name} {}", assignment.flags()))
            .hint("`palisade bundle ls` lists the assignments"));
    }
    tx.delete(&ASSIGNMENTS, &key)?;
    let pinned = node.as_ref().map_or(Ok(Vec::new()), |node| pinned_to(tx.view(), name, node))?;
    let mut record = changed(
        cx,
        tx,
        (assignment, node),
        &Preview { unassign: Some(key), ..Preview::default() },
    )?;
    if !pinned.is_empty() {
        let pinned = some_of(&pinned, ", ");
        record.message = format!(
            "{}; these stay pinned to it and use no other provider until you run `palisade pin` or `palisade unpin`: \
             {pinned}",
            record.message
        );
    }
    Ok(record)
}

/// The pins that choose a node for something that a bundle provides, as `<provision> on <node>`.
fn pinned_to(view: &View, bundle: &String, node: &Node) -> Result<Vec<String>> {
    let provided = BUNDLES.get(view, bundle)?.map(|row| row.value.provisions()).unwrap_or_default();
    let pins =
        PINS.by_index(view, BY_PROVIDER, node.id.as_str())?.into_iter().map(|(_, row)| row.value);
    let pins = pins.filter(|pin| provided.contains_key(&pin.provision));
    Ok(pins.map(|pin| format!("{} on {}", pin.provision, pin.node_name)).collect())
}
