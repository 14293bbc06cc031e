//! The large parts of instances: commands, environments and files. Each is stored once for the cluster, under its hash,
//! however many instances and nodes have it.
//!
//! # Invariants
//! - `SPEC-4` A template is deleted only while no head names it.

use std::{collections::BTreeMap, mem::take};

use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use super::{
    NodeSpecPart,
    storage::{BY_TEMPLATE, HEADS, encoded, name_of},
};
use crate::{
    error::{Error, Result},
    id::InstanceId,
    instance_options::{Companion, File},
};

/// The reconciler that deletes templates that are no longer used. Its keys are their names.
pub const TEMPLATE_KIND: &str = "node-controllers.templates";

/// Fewer bytes than this stay in the spec, where they cost less than a row and an index entry.
const BYTES_MIN: usize = 2048;
/// The most templates of one node, which bounds the transaction that writes its head.
const PER_NODE_MAX: usize = 256;

/// What the instances of one version have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Template {
    command: Vec<String>,
    env: BTreeMap<String, String>,
    files: BTreeMap<String, String>,
    option_files: Vec<File>,
    companions: Vec<Companion>,
}

/// Templates by the hash of their JSON.
pub const TEMPLATES: Table<String, Template> = Table::new("node_spec_templates", &[]).packed();

/// The name of the template of each instance that has one.
pub(super) type Uses = BTreeMap<InstanceId, String>;

impl Template {
    /// Takes an instance's large parts out of a spec.
    fn take(spec: &mut NodeSpecPart, id: &InstanceId) -> Self {
        let mut template = Self::default();
        if let Some(instance) = spec.instances.get_mut(id) {
            template.command = take(&mut instance.command);
            (template.env, template.files) = (take(&mut instance.env), take(&mut instance.files));
        }
        if let Some(options) = spec.instance_options.get_mut(id) {
            template.option_files = take(&mut options.files);
            template.companions = take(&mut options.companions);
        }
        template
    }

    /// The reverse of [`Template::take`].
    fn put(self, spec: &mut NodeSpecPart, id: &InstanceId) {
        if let Some(instance) = spec.instances.get_mut(id) {
            (instance.command, instance.env, instance.files) = (self.command, self.env, self.files);
        }
        if let Some(options) = spec.instance_options.get_mut(id) {
            (options.files, options.companions) = (self.option_files, self.companions);
        }
    }
}

/// Takes the large templates out of a spec. Returns who uses them, and their JSON by name.
pub(super) fn extract(spec: &mut NodeSpecPart) -> Result<(Uses, BTreeMap<String, Vec<u8>>)> {
    let (mut uses, mut templates) = (Uses::new(), BTreeMap::new());
    for id in Vec::from_iter(spec.instances.keys().cloned()) {
        let template = Template::take(spec, &id);
        let json = encoded(&template)?;
        let name = (json.len() >= BYTES_MIN).then(|| name_of(&json));
        match name.filter(|name| templates.len() < PER_NODE_MAX || templates.contains_key(name)) {
            Some(name) => {
                uses.insert(id, name.clone());
                templates.insert(name, json);
            }
            None => template.put(spec, &id),
        }
    }
    Ok((uses, templates))
}

/// The reverse of [`extract`].
pub(super) fn restore(view: &View, spec: &mut NodeSpecPart, uses: &Uses) -> Result<()> {
    for (id, name) in uses {
        let missing = || Error::internal(format!("template {name} of a node spec is missing"));
        TEMPLATES.get(view, name)?.ok_or_else(missing)?.value.put(spec, id);
    }
    Ok(())
}

/// Deletes a template unless a node's spec uses it.
///
/// # Errors
/// A record cannot be read.
pub fn sweep_template(tx: &mut Tx, name: &str) -> Result<()> {
    let is_used = HEADS.by_index_behind(tx.view(), BY_TEMPLATE, name, "").next().is_some();
    let is_used = is_used && !palisade_state::planted::named("used-template-deleted");
    if !is_used && tx.contains(&TEMPLATES, &name.to_owned()) {
        tx.guard_index(&HEADS, BY_TEMPLATE, name);
        tx.delete(&TEMPLATES, &name.to_owned())?;
    }
    Ok(())
}
