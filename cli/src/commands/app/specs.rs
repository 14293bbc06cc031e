//! Turns files of specs into the members of an app's document.

use std::{collections::BTreeMap, path::PathBuf};

use serde_json::{Map, Value, json};

use crate::{
    commands::{
        spec_file::{self, Source},
        variables::Settings,
    },
    output::{Failure, Outcome, text},
};

/// What a document without a name says about the whole app.
#[derive(Debug, Default)]
pub(super) struct Header {
    pub app: Option<String>,
    pub tenant: Option<String>,
    pub atomic: Option<bool>,
    pub failover: Option<Value>,
    pub snapshots: Option<Value>,
}

/// A workload, a one-off step or a schedule.
#[derive(Debug)]
struct Member {
    name: String,
    spec: Value,
    /// The files that define and overlay it.
    origin: String,
}

/// Files of specs that are parsed, and not yet substituted.
#[derive(Debug)]
pub(super) struct Specs {
    pub header: Header,
    sources: Vec<Source>,
    /// For each source, the number of its group of files.
    groups: Vec<usize>,
}

impl Specs {
    pub fn load(groups: &[Vec<PathBuf>]) -> Outcome<Self> {
        let mut specs = Self { header: Header::default(), sources: vec![], groups: vec![] };
        for (group, files) in groups.iter().enumerate() {
            for file in files {
                let mut source = Source::load(file)?;
                for (origin, document) in source.take(is_header) {
                    specs.header.update(&origin, &document.written)?;
                }
                specs.sources.push(source);
                specs.groups.push(group);
            }
        }
        Ok(specs)
    }

    /// The specs in a text that someone else may have written.
    pub(crate) fn pasted(text: &str) -> Outcome<Self> {
        let mut source = Source::parse(None, text)?;
        let mut header = Header::default();
        for (origin, document) in source.take(is_header) {
            header.update(&origin, &document.written)?;
        }
        Ok(Self { header, sources: vec![source], groups: vec![0] })
    }

    /// Leaves out the values that are not for these files.
    pub(crate) fn own_settings(&self, settings: &Settings) -> Settings {
        let is_declared = |name: &str| self.sources.iter().any(|source| source.declares(name));
        let mut own = settings.clone();
        own.retain(|name, _| is_declared(name));
        own
    }

    /// Adds the members to a document. Returns where each is from, by its name.
    pub fn add_to(
        mut self,
        document: &mut Value,
        settings: &Settings,
    ) -> Outcome<BTreeMap<String, String>> {
        spec_file::substitute(&mut self.sources, settings)?;

        match (self.header.atomic, document.as_object_mut()) {
            (Some(true), Some(fields)) => _ = fields.insert("atomic".to_owned(), true.into()),
            (Some(false), Some(fields)) => _ = fields.remove("atomic"),
            _ => {}
        }
        match (self.header.failover.take(), document.as_object_mut()) {
            (Some(Value::Bool(false)), Some(fields)) => _ = fields.remove("failover"),
            (Some(failover), Some(fields)) => _ = fields.insert("failover".to_owned(), failover),
            _ => {}
        }
        if let Some((mode, fields)) = self.header.snapshots.take().zip(document.as_object_mut()) {
            fields.insert("snapshots".to_owned(), mode);
        }

        let mut members: Vec<Member> = Vec::new();
        let mut defined = BTreeMap::new();
        for (source, group) in self.sources.into_iter().zip(self.groups) {
            for spec_file::Spec { value: spec, origin, .. } in source.into_plain_specs()? {
                let Some(name) = text(&spec, "/name").map(str::to_owned) else {
                    return Err(Failure::usage(format!("{origin}: the spec has no name")).hint(
                        "a spec starts with `name: …`; keep other files out of the folder, or name them with --var-file",
                    ));
                };
                if let Some(first) = defined.insert((group, name.clone()), origin.clone()) {
                    let detail = format!("{origin}: {name} is already defined in {first}");
                    return Err(Failure::usage(detail).hint(
                        "rename one of them; to overlay a spec, pass the overlay with a later -f",
                    ));
                }

                match members.iter_mut().find(|member| member.name == name) {
                    Some(member) => {
                        overlay(&mut member.spec, spec);
                        member.origin = format!("{} and {origin}", member.origin);
                    }
                    None => members.push(Member { name, spec, origin }),
                }
            }
        }

        let mut origins = BTreeMap::new();
        for member in members {
            origins.insert(member.name.clone(), member.origin.clone());
            member.add_to(document)?;
        }
        Ok(origins)
    }
}

fn is_header(document: &Value) -> bool {
    let is_allowed = |key: &String| {
        ["app", "tenant", "atomic", "failover", "snapshots"].contains(&key.as_str())
            || key.starts_with("x-")
    };
    document.as_object().is_some_and(|fields| fields.keys().all(is_allowed))
}

impl Header {
    fn update(&mut self, origin: &str, written: &Value) -> Outcome {
        match &written["atomic"] {
            Value::Null => {}
            Value::Bool(is_on) => self.atomic = Some(*is_on),
            Value::String(word) if word == "true" || word == "false" => {
                self.atomic = Some(word == "true");
            }
            _ => {
                let detail = format!("{origin}: atomic must be true or false");
                return Err(Failure::usage(detail).hint("pass --atomic to vary it"));
            }
        }

        match &written["failover"] {
            Value::Null => {}
            Value::String(word) if word == "true" || word == "false" => {
                self.failover = Some(Value::Bool(word == "true"));
            }
            other => self.failover = Some(other.clone()),
        }

        if !written["snapshots"].is_null() {
            self.snapshots = Some(written["snapshots"].clone());
        }

        for (key, field) in [("app", &mut self.app), ("tenant", &mut self.tenant)] {
            match &written[key] {
                Value::Null => {}
                Value::String(name) if !name.contains("${") => *field = Some(name.clone()),
                // `down` and `logs` read no variables, and must mean the same app as `up`.
                _ => {
                    let detail = format!("{origin}: {key} must be a name, without variables");
                    return Err(Failure::usage(detail).hint(format!("pass --{key} to vary it")));
                }
            }
        }
        Ok(())
    }
}

/// JSON Merge Patch (RFC 7386): maps are merged, null removes a key, and any other value replaces the old one.
fn overlay(base: &mut Value, patch: Value) {
    let Value::Object(fields) = patch else {
        *base = patch;
        return;
    };

    let mut merged = match base.take() {
        Value::Object(old) => old,
        _ => Map::new(),
    };
    for (key, value) in fields {
        if value.is_null() {
            merged.remove(&key);
        } else {
            overlay(merged.entry(key).or_insert(Value::Null), value);
        }
    }
    *base = Value::Object(merged);
}

impl Member {
    fn add_to(mut self, document: &mut Value) -> Outcome {
        let mut take = |key: &str| self.spec.as_object_mut().and_then(|fields| fields.remove(key));
        let (after, one_off) = (take("after"), take("oneOff"));
        let invalid =
            |what: &str| Failure::usage(format!("{}: {}: {what}", self.origin, self.name));
        if super::project::names(document).any(|(_, name)| name == self.name) {
            return Err(invalid("the Compose file has a service of this name")
                .hint("to change a service, use its `x-palisade` key or a Compose override file"));
        }

        match after.unwrap_or_default() {
            Value::Null => {}
            Value::Array(names) if names.iter().all(Value::is_string) => {
                let names = names.iter().filter_map(Value::as_str);
                document["after"][&self.name] = names.map(|name| (name, "healthy")).collect();
            }
            conditions @ Value::Object(_) => document["after"][&self.name] = conditions,
            _ => {
                return Err(invalid("`after` must be a list of names, or a map of conditions"));
            }
        }

        let is_pipeline = self.spec.get("steps").is_some();
        let (list, member) = match one_off.unwrap_or_default() {
            Value::Null | Value::Bool(false) if !is_pipeline => ("workloads", self.spec),
            Value::Null if self.spec.get("schedule").is_some() => ("schedules", self.spec),
            _ if is_pipeline => {
                return Err(invalid("a pipeline of an app needs a `schedule`, and no `oneOff`")
                    .hint("to run a task at each deploy, give a workload spec `oneOff: true`"));
            }
            Value::Bool(true) => ("steps", json!({ "spec": self.spec })),
            Value::Object(mut options) => {
                options.insert("spec".to_owned(), self.spec);
                ("steps", options.into())
            }
            _ => {
                return Err(invalid("`oneOff` must be true, or a map with `retries` or `timeout`"));
            }
        };

        match &mut document[list] {
            Value::Array(members) => members.push(member),
            empty => *empty = json!([member]),
        }
        Ok(())
    }
}
