//! The second pass: a node's files, instances and bindings, given what the mesh offers. Pure.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::node::Node;
use palisade_node_config::{Endpoint, File, Files};
use palisade_values::template::escape;
use serde_json::Value;

use super::{
    check::VALUE_BYTES_MAX,
    instance, secrets,
    select::{Entry, Selection},
    spec::{CredentialCommands, Scope},
    template::{Lookup, expand, expand_for_agent, expand_value},
};
use crate::{
    digest,
    documents::{self, Contribution},
    records::{Binding, BundleInstance, Credential, Declaration, Provider, Values},
    size, some_of,
};

/// Bytes of a declaration at most. The node's workloads may leave less.
pub(crate) const DECLARATION_BYTES_MAX: usize = 384 * 1024;

/// The provider of a mesh requirement.
pub(crate) struct Source {
    pub provider: Provider,
    pub pinned: bool,
    pub endpoints: Vec<Endpoint>,
    /// What references such as `${database.address}` stand for.
    pub main: Option<Endpoint>,
    pub credentials: Option<CredentialCommands>,
}

/// What a node takes from elsewhere.
#[derive(Default)]
pub(crate) struct Mesh {
    /// By provision: its provider, or why there is none.
    pub sources: BTreeMap<String, Result<Source, String>>,
    /// By receiving bundle and provision.
    pub received: BTreeMap<(String, String), Vec<Contribution>>,
}

#[derive(Debug, Default, PartialEq, serde::Serialize)]
pub(crate) struct Resolved {
    pub declaration: Declaration,
    pub bindings: Vec<Binding>,
    pub credentials: BTreeMap<String, Credential>,
}

/// The paths that are taken, each with its bundle. Case is ignored, because some file systems ignore it.
#[derive(Default)]
pub(crate) struct Paths(BTreeMap<String, (String, String)>);

impl Paths {
    /// Fails with the bundle and path of a file that is at, above or below this one.
    pub(crate) fn claim(&mut self, bundle: &str, path: &str) -> Result<(), (String, String)> {
        let (key, below) = (path.to_lowercase(), format!("{}/", path.to_lowercase()));
        let mut above = below.match_indices('/').filter_map(|(at, _)| self.0.get(&below[..at]));
        let inside = self.0.range(below.clone()..).next().filter(|(k, _)| k.starts_with(&below));
        if let Some(other) = above.next().or(inside.map(|(_, other)| other)) {
            return Err(other.clone());
        }
        self.0.insert(key, (bundle.to_owned(), path.to_owned()));
        Ok(())
    }
}

/// A node's own assignment wins over selectors, and those over the default. Two selectors must agree.
fn settings(node: &str, entry: &Entry) -> Result<BTreeMap<String, String>, String> {
    let (bundle, mut values) = (&entry.bundle.name, BTreeMap::new());
    for (name, default) in &entry.bundle.settings {
        let given = entry.assignments.iter().filter_map(|a| Some((*a, a.settings.get(name)?)));
        let (own, selected): (Vec<_>, Vec<_>) = given.partition(|(one, _)| one.node.is_some());
        let fix =
            || format!("run `palisade bundle assign {bundle} --node {node} --set {name}=VALUE`");
        let value = match (own.first(), selected.first(), default) {
            (Some((_, value)), ..) => (*value).clone(),
            (None, Some((first, value)), _) => match selected.iter().find(|one| one.1 != *value) {
                Some((other, _)) => {
                    let (first, other) = (first.flags(), other.flags());
                    return Err(format!(
                        "`{first}` and `{other}` disagree on setting {name}; {}",
                        fix()
                    ));
                }
                None => (*value).clone(),
            },
            (None, None, Value::Null) => {
                return Err(format!("setting {name} has no value; {}", fix()));
            }
            (None, None, Value::String(text)) => text.clone(),
            (None, None, other) => other.to_string(),
        };
        values.insert(name.clone(), value);
    }
    Ok(values)
}

struct Renderer<'a> {
    node: &'a Node,
    selection: &'a Selection<'a>,
    mesh: &'a Mesh,
    received: BTreeMap<(String, String), Vec<Contribution>>,
    resolved: Resolved,
    /// A lower bound of the declaration's size, to give up early.
    bytes: usize,
}

pub(crate) fn render(node: &Node, selection: &Selection, mesh: &Mesh) -> Result<Resolved, String> {
    let (received, resolved) = (mesh.received.clone(), Resolved::default());
    let mut renderer = Renderer { node, selection, mesh, received, resolved, bytes: 0 };
    for (name, entry) in &selection.bundles {
        renderer.bundle(entry).map_err(|why| format!("bundle {name}: {why}"))?;
    }
    let Renderer { mut received, mut resolved, .. } = renderer;
    let mut paths = Paths::default();
    for (name, files) in &mut resolved.declaration.bundles {
        let entry = selection.bundles.get(name.as_str());
        for (provision, path) in entry.iter().flat_map(|entry| &entry.bundle.receives) {
            let all = received.remove(&(name.clone(), provision.clone())).unwrap_or_default();
            files.files.insert(path.clone(), documents::contributions(all));
        }
        for path in files.files.keys() {
            paths.claim(name, path).map_err(|(other, taken)| {
                format!(
                    "bundle {name} writes {path}, and bundle {other} writes {taken}; change one path, or run \
                     `palisade bundle unassign` for one of them"
                )
            })?;
        }
    }
    Ok(resolved)
}

pub(crate) fn too_large(limit: usize) -> String {
    format!(
        "the node's bundles need more than the {limit} bytes that its spec has left; make their files smaller"
    )
}

impl<'a> Renderer<'a> {
    fn bundle(&mut self, entry: &Entry) -> Result<(), String> {
        let (node, bundle) = (self.node, entry.bundle);
        let settings = settings(&node.name, entry)?;
        let (mut sources, mut users) = (BTreeMap::new(), BTreeMap::new());
        let (mut files, mut credentials) = (Files::default(), BTreeMap::new());
        for (name, wanted) in entry.requires.iter().filter(|(_, one)| one.scope == Scope::Mesh) {
            let source = self.source(name)?;
            if let Some(path) = &wanted.file {
                files.files.insert(path.clone(), documents::endpoints(name, &source.endpoints));
            }
            if let Some(variable) = &wanted.credential {
                let id = self.credential(&bundle.name, name, source)?;
                credentials.insert(variable.clone(), id.clone());
                users.insert(name.as_str(), id);
            }
            sources.insert(name.as_str(), source);
        }
        let lookup = |reference: &str| {
            let (owner, rest) = reference.split_once('.').unwrap_or_default();
            let main = || sources.get(owner)?.main.as_ref();
            let value = match (owner, rest, rest.strip_prefix("port.")) {
                ("setting", ..) => settings.get(rest).cloned(),
                ("node", "name", _) => Some(node.name.clone()),
                ("node", ..) => Some(node.facts.address.clone()),
                (_, "user", _) => users.get(owner).cloned(),
                (.., Some(port)) => main().and_then(|one| one.ports.get(port)).map(u16::to_string),
                _ => main().map(|one| one.address.clone()),
            };
            value.ok_or_else(|| {
                format!("${{{reference}}} has no value: the provider has no healthy instance, or no such port")
            })
        };
        for (path, file) in bundle.listed_files() {
            let (content, mode) = (self.text(&file.content, &lookup)?, file.mode_bits());
            let file = File { content, mode: mode.unwrap_or(0o644), owner: file.owner };
            files.files.insert(path.clone(), file);
        }
        if let Some(reload) = &bundle.reload {
            files.reload_command = self.words(&reload.command, &lookup)?;
        }
        self.resolved.declaration.bundles.insert(bundle.name.clone(), files);
        self.relate(entry, &sources, &lookup)?;
        self.instances(entry, &credentials, &lookup)
    }

    fn source(&self, name: &str) -> Result<&'a Source, String> {
        let found =
            self.mesh.sources.get(name).ok_or_else(|| format!("nothing provides {name}"))?;
        found.as_ref().map_err(Clone::clone)
    }

    fn text(&mut self, text: &str, lookup: &Lookup) -> Result<String, String> {
        self.counted(expand(text, lookup)?)
    }

    fn counted(&mut self, text: String) -> Result<String, String> {
        self.bytes += text.len();
        if self.bytes > DECLARATION_BYTES_MAX {
            Err(too_large(DECLARATION_BYTES_MAX))
        } else {
            Ok(text)
        }
    }

    fn words(&mut self, words: &[String], lookup: &Lookup) -> Result<Vec<String>, String> {
        words.iter().map(|word| self.text(word, lookup)).collect()
    }

    /// Asks for a credential, and returns its id.
    fn credential(&mut self, bundle: &str, name: &str, source: &Source) -> Result<String, String> {
        let provider = source.provider.clone();
        // A workload's commands are read when they are run.
        let of_workload = provider.node.is_none().then(CredentialCommands::default);
        let commands = of_workload.or(source.credentials.clone()).ok_or_else(|| {
            format!(
                "{provider} issues no credentials for {name}; give it `credentials` in `provides`"
            )
        })?;
        let hash = digest(&(&self.node.id, bundle, name, &provider)).map_err(|e| e.to_string())?;
        let id = format!("u{hash:.15}");
        let (node, consumer) = (self.node.id.clone(), format!("{bundle}.{}", self.node.name));
        let row = Credential { commands, ..Credential::new(Some(node), consumer, name, provider) };
        self.resolved.credentials.insert(id.clone(), row);
        Ok(id)
    }

    /// Records a bundle's mesh requirements, and hands its other contributions to their receivers on this node.
    fn relate(
        &mut self,
        entry: &Entry,
        sources: &BTreeMap<&str, &Source>,
        lookup: &Lookup,
    ) -> Result<(), String> {
        let bundle = &entry.bundle.name;
        for name in entry.requires.keys() {
            let values = entry.bundle.contributes.get(name);
            let contribution =
                values.map(|values| contribution(name, values, lookup)).transpose()?;
            if let Some(source) = sources.get(name.as_str()) {
                self.resolved.bindings.push(Binding {
                    node: Some(self.node.id.clone()),
                    node_name: self.node.name.clone(),
                    consumer: format!("bundle/{bundle}"),
                    provision: name.clone(),
                    provider: Some(source.provider.clone()),
                    pinned: source.pinned,
                    contribution,
                    ..Binding::default()
                });
            } else if let Some(values) = contribution {
                let all = Vec::from_iter(self.selection.providers.get(name).into_iter().flatten());
                let [receiver] = all[..] else {
                    return Err(format!(
                        "it contributes to {name}, which {} provide; run `palisade bundle unassign` for all but one",
                        some_of(&all, " and ")
                    ));
                };
                let to = self.received.entry(((*receiver).to_owned(), name.clone())).or_default();
                to.push(Contribution::of_bundle(bundle, self.node, values));
            }
        }
        Ok(())
    }

    fn instances(
        &mut self,
        entry: &Entry,
        credentials: &BTreeMap<String, String>,
        lookup: &Lookup,
    ) -> Result<(), String> {
        let bundle = &entry.bundle.name;
        for (name, program) in &entry.bundle.instances {
            let id = instance::id(&(&self.node.id, bundle, name)).map_err(|e| e.to_string())?;
            let mut spec = instance::spec(id, bundle, name, self.words(&program.command, lookup)?);
            let secrets = program.env.values().flat_map(|value| secrets::named_in(value));
            let secrets: BTreeSet<String> = secrets.map(str::to_owned).collect();
            let expand = if secrets.is_empty() { expand } else { expand_for_agent };
            for (variable, value) in &program.env {
                spec.env.insert(variable.clone(), self.counted(expand(value, lookup)?)?);
            }
            if !secrets.is_empty() {
                spec.command = spec.command.iter().map(|word| escape(word)).collect();
            }
            (spec.user, spec.working_dir) = (program.user_on_node(), program.working_dir.clone());
            // The agent restarts a process whose version has changed.
            let hash = digest(&(&spec, credentials)).map_err(|e| e.to_string())?;
            spec.spec_version = u64::from_str_radix(&hash[..12], 16).map_err(|e| e.to_string())?;
            let credentials = credentials.clone();
            self.resolved.declaration.instances.push(BundleInstance { spec, credentials, secrets });
        }
        Ok(())
    }
}

fn contribution(name: &str, values: &Values, lookup: &Lookup) -> Result<Values, String> {
    let field = |(key, value): (&String, _)| Ok((key.clone(), expand_value(value, lookup)?));
    let values: Values = values.iter().map(field).collect::<Result<_, String>>()?;
    match size(&values).is_ok_and(|bytes| bytes <= VALUE_BYTES_MAX) {
        true => Ok(values),
        false => Err(format!("its contribution to {name} has more than {VALUE_BYTES_MAX} bytes")),
    }
}
