//! A bundle as its author writes it.

use std::collections::{BTreeMap, BTreeSet};

use palisade_workloads::spec::{Exemption, Exemptions};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::records::Values;

/// Files and programs for a host, and how they relate to others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub(crate) struct Bundle {
    /// Its name. It always provides this name on its node.
    pub name: String,
    /// What else it provides.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub provides: Vec<Short<Provision>>,
    /// What it needs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requires: Vec<Short<BundleRequirement>>,
    /// What it tells its providers, by provision. Each is also required.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub contributes: BTreeMap<String, Values>,
    /// The path of the file with the contributions to it, by provision. Each is also provided.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub receives: BTreeMap<String, String>,
    /// Its settings with their defaults. `null` means that an assignment must give the value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("additionalProperties" = {"type": ["string", "number", "boolean", "null"]}))]
    pub settings: BTreeMap<String, Value>,
    /// Its files, by absolute path.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, Short<BundleFile>>,
    /// What to do after its files have changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reload: Option<BundleReload>,
    /// The programs that the agent keeps running, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub instances: BTreeMap<String, Program>,
}

/// A string, or an object with more fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "StringOr{T}")]
pub(crate) enum Short<T> {
    /// The short form.
    Text(String),
    /// The full form.
    Full(T),
}

impl<T: Clone> Short<T> {
    fn full(&self, from_text: impl FnOnce(String) -> T) -> T {
        match self {
            Self::Text(text) => from_text(text.clone()),
            Self::Full(full) => full.clone(),
        }
    }
}

/// Where a provider must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Scope {
    /// On the consumer's node, where it is installed if necessary.
    #[default]
    Node,
    /// Anywhere. It is found, and never installed.
    Mesh,
}

/// Something that a bundle provides.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub(crate) struct Provision {
    /// Its name.
    pub name: String,
    /// Default: `node`.
    #[serde(default)]
    pub scope: Scope,
    /// Its ports on the node's address, by name. Only with scope `mesh`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, u16>,
    /// How it gives consumers credentials. Only with scope `mesh`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<CredentialCommands>,
}

/// Commands that run on the provider's node. Both must be safe to run twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub(crate) struct CredentialCommands {
    /// Makes the provider accept `$CREDENTIAL_USER` with `$CREDENTIAL_SECRET`.
    pub issue: Vec<String>,
    /// Makes the provider refuse `$CREDENTIAL_USER`.
    pub revoke: Vec<String>,
}

/// Something that a bundle needs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub(crate) struct BundleRequirement {
    /// Its name.
    pub name: String,
    /// Default: `node`.
    #[serde(default)]
    pub scope: Scope,
    /// The absolute path of a JSON file with the provider's endpoints. Only with scope `mesh`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The environment variable in which the bundle's instances get a credential. Only with scope `mesh`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<String>,
}

/// A file of the host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub(crate) struct BundleFile {
    /// Its text.
    pub content: String,
    /// Its permissions as octal digits in quotes. Default: `"0644"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// The user that owns it. Default: the agent's.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
}

impl BundleFile {
    /// Nothing if `mode` is invalid.
    pub(crate) fn mode_bits(&self) -> Option<u32> {
        let text = self.mode.as_deref().unwrap_or("644");
        let is_digits = matches!(text.len(), 3 | 4) && text.bytes().all(|b| b.is_ascii_digit());
        u32::from_str_radix(text, 8).ok().filter(|mode| is_digits && *mode <= 0o777)
    }
}

/// What the agent does after a bundle's files have changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub(crate) struct BundleReload {
    /// The program and its arguments.
    pub command: Vec<String>,
}

/// A process that runs on each node of its bundle.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub(crate) struct Program {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Environment variables. `${secret:name}` is a secret of the cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Default: the unprivileged user 65530. It runs as root only on a node that allows it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Default: the instance's own directory.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// The defaults of Palisade 0.7.0 that it keeps, as in a workload spec. The cluster sets it. Omit it in files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exemptions: Exemptions,
}

impl Program {
    /// Its `user` in a node's spec.
    pub(crate) fn user_on_node(&self) -> String {
        if self.exemptions.as_ref().is_none_or(|kept| kept.contains(&Exemption::Root)) {
            self.user.clone()
        } else {
            palisade_node_config::user::of_process(&self.user)
        }
    }
}

fn provision(name: String) -> Provision {
    Provision { name, ..Provision::default() }
}

fn requirement(name: String) -> BundleRequirement {
    BundleRequirement { name, ..BundleRequirement::default() }
}

impl Bundle {
    /// `EXEMPT-1`: a program keeps the exemptions of the one of its name in `before`, unless its user changes.
    pub(crate) fn admit_exemptions(&mut self, before: Option<&Self>) {
        for (name, program) in &mut self.instances {
            program.exemptions = match before.and_then(|before| before.instances.get(name)) {
                Some(stored) if stored.user == program.user => stored.exemptions.clone(),
                _ => Some(BTreeSet::new()),
            };
        }
    }

    /// The entries of `provides`.
    pub(crate) fn listed_provisions(&self) -> impl Iterator<Item = Provision> {
        self.provides.iter().map(|one| one.full(provision))
    }

    /// The entries of `requires`.
    pub(crate) fn listed_requirements(&self) -> impl Iterator<Item = BundleRequirement> {
        self.requires.iter().map(|one| one.full(requirement))
    }

    /// All that it provides, by name.
    pub(crate) fn provisions(&self) -> BTreeMap<String, Provision> {
        let implied = self.receives.keys().chain([&self.name]).cloned().map(provision);
        implied.chain(self.listed_provisions()).map(|one| (one.name.clone(), one)).collect()
    }

    /// All that it requires, by name.
    pub(crate) fn requirements(&self) -> BTreeMap<String, BundleRequirement> {
        let implied = self.contributes.keys().cloned().map(requirement);
        implied.chain(self.listed_requirements()).map(|one| (one.name.clone(), one)).collect()
    }

    /// The entries of `files`.
    pub(crate) fn listed_files(&self) -> impl Iterator<Item = (&String, BundleFile)> {
        let plain = |content| BundleFile { content, ..BundleFile::default() };
        self.files.iter().map(move |(path, file)| (path, file.full(plain)))
    }
}
