//! The app document: what a user sends to `apps.up`.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    marker::PhantomData,
};

use palisade_batch::Pipeline;
use palisade_contract::{
    Problems,
    input::{nearest, pointer_segment},
};
use palisade_jobs::{Dag, Edge, PlanError, StepSpec};
use palisade_workloads::spec::{Span, WorkloadSpec};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::clones::OnlyIn;

/// A document is one record, and leaves room for its job in the transaction.
const BYTES_MAX: usize = 448 * 1024;
const MEMBERS_MAX: usize = 200;

/// A `T` as it was written. Which fields are absent matters, and its names are not valid until they are resolved.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub struct Written<T> {
    /// Its JSON.
    pub value: Value,
    #[serde(skip)]
    of: PhantomData<T>,
}

impl<T> Written<T> {
    /// Its short name.
    pub fn name(&self) -> &str {
        self.value["name"].as_str().unwrap_or_default()
    }
}

impl<T: JsonSchema> JsonSchema for Written<T> {
    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn schema_id() -> Cow<'static, str> {
        T::schema_id()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        T::json_schema(generator)
    }
}

/// A task that runs once in each deploy, such as a migration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "AppStep")]
pub struct StepEntry {
    /// What it runs, as a workload spec. Fields that only a long-running workload needs are ignored.
    pub spec: Written<WorkloadSpec>,
    /// How often it is tried again after a failure. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 100))]
    pub retries: Option<u32>,
    /// The time limit of one attempt, from when it has a node. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Span>,
    /// Run it only in a clone, or only in a test of a backup. Default: in each deploy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_in: Option<OnlyIn>,
}

/// What a member waits for in another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppCondition")]
pub enum Condition {
    /// The workload's up-to-date instances have been started.
    Started,
    /// The workload is up to date and healthy.
    Healthy,
    /// The step has succeeded.
    Completed,
}

/// Where an app's containers are, unless their specs say otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppNetwork")]
pub enum Network {
    /// Behind ports of their nodes.
    #[default]
    Node,
    /// On the cluster network.
    Cluster,
}

/// For each member, the members that it waits for.
pub type After = BTreeMap<String, BTreeMap<String, Condition>>;

/// The members of an app, under their short names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "AppDocument")]
pub struct Document {
    /// Its workloads.
    pub workloads: Vec<Written<WorkloadSpec>>,
    /// Its one-off steps.
    pub steps: Vec<StepEntry>,
    /// Its schedules.
    pub schedules: Vec<Written<Pipeline>>,
    /// For each workload or step, the others that it waits for in a deploy.
    pub after: After,
    /// The network that the document asks for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<Network>,
    /// More about some of its shared volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeEntry>,
    /// The members that share something on a host, and so run on one node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub together: Vec<String>,
    /// Short names that are the app's, although no member has them now. A partial deploy sets them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub absent: BTreeSet<String>,
}

/// What a Compose file says about a shared volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
#[schemars(rename = "AppVolume", deny_unknown_fields)]
pub struct VolumeEntry {
    /// Its name in the mounts.
    pub volume: String,
    /// The name that identifies it in the tenant, as under Docker. Default: it is named after the app.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The app never deletes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
    /// A hash of the directory that it stands for, by which `palisade up` notices a change.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub files: String,
}

/// The project from which an app was deployed. `palisade up` compares it with its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
#[schemars(rename = "AppSource", deny_unknown_fields)]
pub struct Source {
    /// Its Git remotes without credentials, each with the project's path in the repository.
    #[schemars(length(max = 16))]
    pub repositories: Vec<String>,
    /// Its folder's name, after that of the parent if it is a common one such as `docker`.
    pub folder: String,
    /// A hash that identifies the folder on one machine, also after it is renamed.
    pub folder_id: String,
}

/// The part of a full name that stands for a short name.
pub(crate) fn slug(short: &str) -> String {
    short.to_ascii_lowercase().replace(['.', '_'], "-").trim_end_matches('-').to_owned()
}

impl Document {
    /// The pointer and the short name of each member.
    pub fn members(&self) -> Vec<(String, &str)> {
        let mut members = Vec::new();
        for (position, workload) in self.workloads.iter().enumerate() {
            members.push((format!("/workloads/{position}"), workload.name()));
        }
        for (position, step) in self.steps.iter().enumerate() {
            members.push((format!("/steps/{position}/spec"), step.spec.name()));
        }
        for (position, schedule) in self.schedules.iter().enumerate() {
            members.push((format!("/schedules/{position}"), schedule.name()));
        }
        members
    }

    /// The short name of each member.
    pub fn services(&self) -> Vec<String> {
        self.members().into_iter().map(|(_, name)| name.to_owned()).collect()
    }

    /// The names that its workloads provide besides their own.
    pub fn aliases(&self) -> Vec<&str> {
        let mut aliases = Vec::new();
        for spec in self.workloads.iter().map(|written| &written.value) {
            let listed = spec["provides"].as_array().into_iter().flatten();
            let received = spec["receives"].as_object().into_iter().flat_map(Map::keys);
            aliases.extend(listed.filter_map(Value::as_str).chain(received.map(String::as_str)));
        }
        aliases
    }

    /// All names that stand for one of its members.
    pub fn names(&self) -> BTreeSet<String> {
        self.aliases().into_iter().map(str::to_owned).chain(self.services()).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.workloads.is_empty() && self.steps.is_empty() && self.schedules.is_empty()
    }

    /// Drops members by their short names. Others still list them in `after`.
    pub fn retain(&mut self, stays: impl Fn(&str) -> bool) {
        self.workloads.retain(|spec| stays(spec.name()));
        self.steps.retain(|step| stays(step.spec.name()));
        self.schedules.retain(|spec| stays(spec.name()));
        self.after.retain(|name, _| stays(name));
        self.together.retain(|name| stays(name));
    }

    /// The image of a workload or a step.
    pub(crate) fn image_of(&self, name: &str) -> Option<&str> {
        let mut specs = self.workloads.iter().chain(self.steps.iter().map(|step| &step.spec));
        specs.find(|spec| spec.name() == name)?.value["task"]["image"].as_str()
    }

    pub(crate) fn only_in(&self, name: &str) -> Option<OnlyIn> {
        self.steps.iter().find(|step| step.spec.name() == name)?.only_in
    }

    pub(crate) fn is_step(&self, name: &str) -> bool {
        self.steps.iter().any(|step| step.spec.name() == name)
    }

    /// Everything that a member waits for, directly or not.
    pub fn ancestors<'a>(&'a self, name: &str) -> BTreeSet<&'a str> {
        let parents = |name: &str| self.after.get(name).into_iter().flat_map(BTreeMap::keys);
        let (mut found, mut next) = (BTreeSet::new(), Vec::from_iter(parents(name)));
        while let Some(ancestor) = next.pop() {
            if found.insert(ancestor.as_str()) {
                next.extend(parents(ancestor));
            }
        }
        found
    }

    /// Checks the whole, without the specs in it.
    pub fn check(&self, app: &str, problems: &mut Problems) {
        let members = self.members();
        let count = members.len();
        if count > MEMBERS_MAX {
            let message = format!("the app has {count} members, but the limit is {MEMBERS_MAX}");
            return problems.add("", message);
        }
        let bytes = serde_json::to_vec(self).map_or(0, |encoded| encoded.len());
        if bytes > BYTES_MAX {
            let message =
                format!("the document is {bytes} bytes long, but the limit is {BYTES_MAX}");
            return problems.add("", message);
        }

        let (mut slugs, mut are_valid) = (BTreeMap::new(), true);
        for (at, name) in members {
            let problem = name_problem(app, name).or_else(|| {
                let other = slugs.insert(slug(name), name)?;
                Some(if other == name {
                    "another member has this name".to_owned()
                } else {
                    format!("{other:?} and {name:?} would both be {app}-{}", slug(name))
                })
            });
            if let Some(message) = problem {
                problems.add(format!("{at}/name"), message);
                are_valid = false;
            }
        }

        if self.volumes.len() > MEMBERS_MAX {
            problems.add("/volumes", format!("must have at most {MEMBERS_MAX} entries"));
        }
        let is_invalid =
            |entry: &VolumeEntry| entry.name.len() > 126 || !entry.name.chars().all(is_name_char);
        if let Some(at) = self.volumes.iter().position(is_invalid) {
            problems.add(
                format!("/volumes/{at}/name"),
                "must be up to 126 letters, digits, dots, underscores and hyphens",
            );
        }

        if are_valid {
            self.check_order(problems);
        }
    }

    fn check_order(&self, problems: &mut Problems) {
        let workloads = self.workloads.iter().map(Written::name);
        let known: Vec<&str> =
            workloads.chain(self.steps.iter().map(|step| step.spec.name())).collect();

        let mut check = |at: &str, name: &str, condition: Option<Condition>| {
            if !known.contains(&name) {
                let near = nearest(name, known.iter().copied());
                let hint = near.map(|near| format!("; did you mean {near:?}?")).unwrap_or_default();
                problems.add(at, format!("the app has no workload or step of this name{hint}"));
            } else if condition == Some(Condition::Completed) && !self.is_step(name) {
                problems
                    .add(at, "a workload never completes; make it a step, or wait for `healthy`");
            }
        };
        for (name, others) in &self.after {
            let at = format!("/after/{}", pointer_segment(name));
            check(&at, name, None);
            for (other, condition) in
                others.iter().filter(|(other, _)| !self.absent.contains(*other))
            {
                check(&format!("{at}/{}", pointer_segment(other)), other, Some(*condition));
            }
        }

        let step = |name: &&str| {
            let others = self.after.get(*name).into_iter().flat_map(BTreeMap::keys);
            let others = others.filter(|other| known.contains(&other.as_str()));
            others.fold(StepSpec::new(*name, ""), |step, other| step.after(other, Edge::AfterOk))
        };
        match Dag::new(known.iter().map(step).collect()) {
            Ok(_) | Err(PlanError::Empty) => {}
            Err(PlanError::Cycle(path)) => {
                problems.add("/after", format!("has a cycle: {}", path.join(" -> ")));
            }
            Err(error) => problems.add("/after", error.to_string()),
        }
    }
}

fn is_name_char(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || matches!(letter, '.' | '_' | '-')
}

fn name_problem(app: &str, name: &str) -> Option<String> {
    let full = format!("{app}-{}", slug(name));
    if !name.chars().all(is_name_char) || slug(name).is_empty() || name.len() > 63 {
        Some("must be 1 to 63 letters, digits, dots, underscores and hyphens".to_owned())
    } else if full.len() > 63 {
        Some(format!("{full} is longer than 63 characters; shorten this name or the app's"))
    } else {
        None
    }
}
