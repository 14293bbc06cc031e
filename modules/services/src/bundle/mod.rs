//! Resolves a node's bundles: reads what the two pure passes need, and runs them.

pub mod check;
pub mod instance;
pub mod render;
pub mod secrets;
pub mod select;
pub mod spec;
mod template;

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_node_config::Endpoint;
use palisade_state::View;
use palisade_workloads::directory::{SPEC_BYTES_MAX, WorkloadDirectory};

use self::{
    render::{DECLARATION_BYTES_MAX, Mesh, Resolved, Source, too_large},
    select::Selection,
    spec::{Bundle, Scope},
};
use crate::{
    reader::Reader,
    records::{
        ANY_NODE, ASSIGNMENTS, Assignment, BUNDLES, BY_NODE, BY_PROVISION, DECLARATIONS, Offer,
        Provider,
    },
    size, wake,
};

/// Changes that are not stored.
#[derive(Default)]
pub(crate) struct Preview {
    /// Replaces the bundle of its name.
    pub bundle: Option<Bundle>,
    /// Replaces the assignment of its key.
    pub assign: Option<Assignment>,
    /// The key of an assignment to ignore.
    pub unassign: Option<String>,
}

pub(crate) struct Resolution {
    /// The bundles of the first pass, each with the bundle that it was installed for.
    pub selected: BTreeMap<String, Option<String>>,
    pub outcome: Result<Resolved, String>,
}

/// A tenant's agent chooses its own labels, so no selector matches its node.
pub(crate) fn matches(assignment: &Assignment, node: &Node) -> bool {
    match &assignment.node {
        Some(id) => *id == node.id,
        None => {
            node.tenant.is_empty()
                && assignment
                    .selector
                    .iter()
                    .all(|(key, value)| node.labels.get(key) == Some(value))
        }
    }
}

fn assignments(view: &View, node: &Node, preview: &Preview) -> Result<Vec<Assignment>> {
    let mut all = BTreeMap::new();
    for key in [node.id.as_str(), ANY_NODE] {
        let rows = ASSIGNMENTS.by_index(view, BY_NODE, key)?;
        all.extend(rows.into_iter().map(|(key, row)| (key, row.value)));
    }
    all.extend(preview.assign.iter().map(|one| (one.key(), one.clone())));
    all.retain(|key, one| preview.unassign.as_ref() != Some(key) && matches(one, node));
    Ok(all.into_values().collect())
}

/// The assigned bundles, and every candidate for what they require on their node.
fn catalog(view: &View, assignments: &[Assignment], preview: &Preview) -> Result<Vec<Bundle>> {
    let mut found: BTreeMap<String, Bundle> = BTreeMap::new();
    let mut queue: Vec<Bundle> = Vec::new();
    for assignment in assignments {
        queue.extend(BUNDLES.get(view, &assignment.bundle)?.map(|row| row.value));
    }
    queue.extend(preview.bundle.clone());
    let mut asked = BTreeSet::new();
    while let Some(bundle) = queue.pop() {
        if found.contains_key(&bundle.name) {
            continue;
        }
        for (name, wanted) in bundle.requirements() {
            if wanted.scope == Scope::Node && asked.insert(name.clone()) {
                let rows = BUNDLES.by_index(view, BY_PROVISION, &name)?;
                queue.extend(rows.into_iter().map(|(_, row)| row.value));
            }
        }
        found.insert(bundle.name.clone(), bundle);
    }
    Ok(found.into_values().collect())
}

fn provider(bundle: &str, node: &Node) -> Provider {
    Provider { name: bundle.to_owned(), node: Some(node.id.clone()), node_name: node.name.clone() }
}

fn offers(node: &Node, selection: &Selection) -> BTreeMap<String, Offer> {
    let mut offers = BTreeMap::new();
    for (name, entry) in &selection.bundles {
        for one in entry.provides.values().filter(|one| one.scope == Scope::Mesh) {
            let root = selection.bundles.get(entry.root).into_iter();
            let offer = Offer {
                provision: one.name.clone(),
                provider: provider(name, node),
                address: node.facts.address.clone(),
                ports: one.ports.clone(),
                is_live: node.is_presumed_running(),
                credentials: one.credentials.clone(),
                assignments: root.flat_map(|root| &root.assignments).map(|a| a.key()).collect(),
            };
            offers.insert(Offer::key(&one.name, &offer.provider), offer);
        }
    }
    offers
}

fn source(reader: &mut Reader, name: &str) -> Result<Result<Source, String>> {
    let choice = reader.choice("", name)?;
    let provider = match choice.provider {
        Ok(provider) => provider,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let endpoints = reader.endpoints("", name, &provider)?.unwrap_or_default().endpoints;
    // A bundle's address stays the same while its node is lost.
    let (main, credentials) = match reader.offer(name, &provider)? {
        Some(Offer { address, ports, credentials, .. }) => {
            (Some(Endpoint { address, ports, ..Endpoint::default() }), credentials)
        }
        None => (endpoints.first().cloned(), None),
    };
    Ok(Ok(Source { provider, pinned: choice.pinned, endpoints, main, credentials }))
}

fn mesh(reader: &mut Reader, selection: &Selection) -> Result<Mesh> {
    let mut mesh = Mesh::default();
    for (bundle, entry) in &selection.bundles {
        for (name, _) in entry.requires.iter().filter(|(_, one)| one.scope == Scope::Mesh) {
            if !mesh.sources.contains_key(name) {
                mesh.sources.insert(name.clone(), source(reader, name)?);
            }
        }
        let is_mesh =
            |name: &&String| entry.provides.get(*name).is_some_and(|p| p.scope == Scope::Mesh);
        for name in entry.bundle.receives.keys().filter(is_mesh) {
            let all = reader.contributions("", name, &provider(bundle, reader.node))?;
            mesh.received.insert(((*bundle).to_owned(), name.clone()), all);
        }
    }
    Ok(mesh)
}

/// The agent would refuse such a file, and start the bundle's instances without it.
fn outside_roots(node: &Node, resolved: &Resolved) -> Option<String> {
    let roots: Vec<&str> = node.capabilities().file_roots().collect();
    let is_outside =
        |path: &&String| !roots.iter().any(|root| std::path::Path::new(path).starts_with(root));
    resolved.declaration.bundles.iter().find_map(|(name, bundle)| {
        let path = bundle.files.keys().find(is_outside)?;
        let allowed = if roots.is_empty() { "none".to_owned() } else { crate::some_of(&roots, ", ") };
        Some(format!(
            "bundle {name} writes {path}, which is outside the directories that the agent allows ({allowed}); \
             add `--allow-file-root DIR` to `palisade cluster install` or `palisade agent run`"
        ))
    })
}

/// A declaration may not crowd out the node's workloads.
fn fitting(reader: &Reader, resolved: Resolved) -> Result<Result<Resolved, String>> {
    let (view, node, bytes) = (reader.view, &reader.node.id, size(&resolved.declaration)?);
    let stored = view.row(DECLARATIONS.name(), node.as_str().as_bytes());
    if stored.is_some_and(|row| row.value().len() >= bytes) {
        return Ok(Ok(resolved));
    }
    let taken = reader.cx.service::<dyn WorkloadDirectory>()?.spec_bytes(reader.cx, view, node)?;
    let limit = SPEC_BYTES_MAX.saturating_sub(taken).min(DECLARATION_BYTES_MAX);
    Ok(if bytes <= limit { Ok(resolved) } else { Err(too_large(limit)) })
}

/// Runs both passes. If the first one succeeds, it leaves the node's offers in the reader.
pub(crate) fn resolve(reader: &mut Reader, preview: &Preview) -> Result<Resolution> {
    let (view, node) = (reader.view, reader.node);
    let only = |outcome| Ok(Resolution { selected: BTreeMap::new(), outcome });
    let assignments = assignments(view, node, preview)?;
    if assignments.is_empty() {
        reader.own_offers = Some(BTreeMap::new());
        return only(Ok(Resolved::default()));
    }
    reader.resolves = true;
    reader.note(wake::BUNDLES_TOPIC.to_owned());
    if !node.has_known_agent() {
        return only(Err(
            "its agent has not run yet; start it with `palisade agent run`".to_owned()
        ));
    }
    let catalog = catalog(view, &assignments, preview)?;
    let selection = match select::select(&node.name, &catalog, &assignments) {
        Ok(selection) => selection,
        Err(refusal) => return only(Err(refusal)),
    };
    reader.set_own_offers(offers(node, &selection));
    let outcome = match render::render(node, &selection, &mesh(reader, &selection)?) {
        Ok(resolved) if let Some(refusal) = outside_roots(node, &resolved) => Err(refusal),
        Ok(resolved) => fitting(reader, resolved)?,
        refused => refused,
    };
    let entries = selection.bundles.iter();
    let selected = entries.map(|(name, e)| ((*name).to_owned(), e.required_by.map(str::to_owned)));
    Ok(Resolution { selected: selected.collect(), outcome })
}
