//! The canonical form of a project, which `compose config` prints: one file, with the long syntax of every key.
//!
//! It describes any valid project, also one that cannot be converted. [`schema`] lists the keys; [`shape`] reads a
//! document by that list, and [`yaml`] prints in its order.

mod check;
mod resolve;
mod schema;
mod shape;
mod short;
mod uses;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
pub use uses::VariableUse;

use self::shape::{Reader, Shape};
use crate::{
    Finding, Host, Options, extension, load,
    node::{Node, Report},
    paths::children,
    profiles::ActiveProfiles,
    variables::{Interpolation, Variables},
};

/// The sections whose entries services refer to.
const RESOURCES: [&str; 5] = ["networks", "volumes", "secrets", "configs", "models"];

/// What [`model`] leaves out.
#[derive(Clone, Debug, Default)]
pub struct ModelOptions {
    /// Keeps only these services and what they depend on. Empty keeps all.
    pub selected: Vec<String>,
    /// Leaves variables as they are written. Nothing is then checked, and all services are kept.
    pub keeps_variables: bool,
    /// Leaves relative paths as they are.
    pub keeps_paths: bool,
    /// Leaves `env_file` unread.
    pub keeps_env_files: bool,
    /// Keeps the networks, volumes, secrets, configs and models that no service uses.
    pub keeps_unused: bool,
    /// Adds neither the default network, nor names, nor implied dependencies.
    pub skips_defaults: bool,
    /// Does not check that the parts of the project agree with each other.
    pub skips_consistency: bool,
    /// Fails only if the files cannot be merged. An invalid value is left out, or stays as it is written.
    pub is_unchecked: bool,
}

/// A project in its canonical form.
#[derive(Clone, Debug, Default)]
pub struct Model {
    /// The project. Literal dollar signs are not doubled.
    pub document: Value,
    /// Its services, each after those that it depends on.
    pub services: Vec<String>,
    /// The profiles of all services, active or not.
    pub profiles: BTreeSet<String>,
    /// The variables that it sees besides those of the environment.
    pub variables: BTreeMap<String, String>,
    /// Such as a variable that is not set.
    pub warnings: Vec<Finding>,
    keeps_variables: bool,
}

/// Merges a project's files into its canonical form. `files` are as for [`app`](crate::app()).
///
/// # Errors
/// Every key that is invalid.
pub fn model(
    files: Vec<(String, Value)>,
    host: &dyn Host,
    options: &Options,
    wanted: &ModelOptions,
) -> Result<Model, Vec<Finding>> {
    let report = Report::default();
    let mut variables = Variables::new(host, &report, options);
    variables.project = crate::project_name(&files, options, &variables);
    let keeps_variables = wanted.keeps_variables;
    if keeps_variables {
        variables.interpolation = Interpolation::Off;
    } else if !wanted.is_unchecked {
        variables.interpolation = Interpolation::All;
    }
    variables.tolerates_unset = wanted.is_unchecked;
    let written = load::project(files, &variables);
    report.check()?;

    let root = Node::at(&written, String::new(), &report);
    let mut document = Reader { report: &report, keeps_variables }.read(&root, schema::PROJECT);
    remove(&mut document, "version");
    if !keeps_variables || document["name"].is_null() || options.name.is_some() {
        document["name"] = json!(variables.project);
    }
    set_default(&mut document, "services", json!({}));
    if !wanted.skips_defaults {
        resolve::add_defaults(&mut document);
    }
    let profiles =
        entries(&document["services"]).flat_map(|(_, service)| texts(&service["profiles"]));
    let profiles = profiles.map(str::to_owned).collect();

    let mut services = Vec::from_iter(entries(&document["services"]).map(|(name, _)| name.clone()));
    if !keeps_variables {
        let all = root.child("services");
        let active = ActiveProfiles::of(&all, options, &variables);
        retain(&mut document["services"], |name| active.enable(&all.child(name)));
        services = check::select(&mut document, wanted, &report);
        for name in &services {
            resolve::add_variables(
                &mut document["services"][name],
                &all.child(name),
                &variables,
                wanted,
            );
        }
    }
    if !wanted.keeps_paths {
        resolve::make_paths_absolute(&mut document, host);
    }

    if !keeps_variables && !wanted.is_unchecked {
        report.check()?;
    }
    let (variables, warnings) = (variables.listed(), report.warnings());
    Ok(Model { document, services, profiles, variables, warnings, keeps_variables })
}

impl Model {
    /// The document as YAML, in Compose's layout.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        yaml::render(
            &self.document,
            if self.keeps_variables { Shape::Any } else { schema::PROJECT },
        )
    }

    /// The document with the empty fields that Compose's JSON has. Of a service's `x-` keys, only ours is kept.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut document = self.document.clone();
        if self.keeps_variables {
            return document;
        }

        for network in children(&mut document, "networks") {
            set_default(network, "ipam", json!({}));
        }
        for service in children(&mut document, "services") {
            retain(service, |key| !key.starts_with("x-") || key == extension::KEY);
            set_default(service, "command", Value::Null);
            set_default(service, "entrypoint", Value::Null);
            if let Some(deploy) = service.get_mut("deploy") {
                set_default(deploy, "resources", json!({}));
                set_default(deploy, "placement", json!({}));
            }
            if let Some(develop) = service.get_mut("develop") {
                for rule in children(develop, "watch") {
                    set_default(rule, "exec", json!({"command": null}));
                }
            }
        }
        document
    }

    /// The variables that the document mentions, by name. It needs [`ModelOptions::keeps_variables`].
    #[must_use]
    pub fn used_variables(&self) -> BTreeMap<String, VariableUse> {
        let mut found = BTreeMap::new();
        uses::collect(&self.document, &mut found);
        found
    }
}

fn entries(mapping: &Value) -> impl Iterator<Item = (&String, &Value)> {
    mapping.as_object().into_iter().flatten()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    items(list).filter_map(Value::as_str)
}

fn retain(mapping: &mut Value, is_kept: impl Fn(&str) -> bool) {
    if let Value::Object(fields) = mapping {
        fields.retain(|key, _| is_kept(key));
    }
}

fn remove(mapping: &mut Value, key: &str) {
    retain(mapping, |other| other != key);
}

/// Adds a key that is absent. Null counts as an empty mapping, and any other value stays as it is.
fn set_default(mapping: &mut Value, key: &str, value: Value) {
    if (mapping.is_object() || mapping.is_null()) && mapping.get(key).is_none() {
        mapping[key] = value;
    }
}
