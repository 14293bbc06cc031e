//! The document of an app, and what must be stored, built and uploaded before it is sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{
    Build, Finding, extension,
    service::{Context, Kind, Service},
};

/// The digest of a seed until the caller has packed it.
const NO_DIGEST: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";
/// The fields of a spec that a step of a schedule has too.
const SCHEDULED_FIELDS: [&str; 6] =
    ["task", "resources", "placement", "pool", "requires", "networks"];

/// What the command line adds to the files.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The project's name, instead of the one that the files or their directory have.
    pub name: Option<String>,
    /// These win over the environment and `.env`.
    pub variables: BTreeMap<String, String>,
    /// Files that are read instead of `.env`.
    pub env_files: Vec<String>,
    /// The active profiles, instead of `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// Whether the app runs on the cluster network.
    pub has_network: bool,
    /// Whether services get `update.waveSize`, unless they set their own pace.
    pub updates_in_waves: bool,
    /// The directory whose `COMPOSE_FILE` named the files, from the working directory. Its `.env` wins over the project's.
    pub listed_in: Option<String>,
    /// Reads variables, commands, `platform` and the limits of sidecars as Palisade 0.3.0 did, which followed Compose 1.
    pub is_version1: bool,
    /// The URLs of the app's present routes, each with its service. A project is refused if it would lose one because
    /// Traefik's labels cannot be converted.
    pub served: BTreeMap<String, String>,
    /// The project's directory, from the working directory, instead of that of its first file. It is for the caller,
    /// whose [`Host`](crate::Host) starts there.
    pub directory: Option<String>,
    /// Whether a name without a value in `environment` removes the image's variable.
    pub unsets_variables: bool,
    /// The services that the command names. Their profiles become active, and those that they do not need can be
    /// [incomplete](App::incomplete).
    pub profiles_of: Vec<String>,
    /// Services that are converted whatever their profiles.
    pub services: Vec<String>,
    /// A service that becomes a one-off step, and needs none of its dependencies.
    pub one_off: Option<String>,
    /// What the command line changes in a service that is to run a command.
    pub run_changes: Option<crate::RunChanges>,
    /// The app's variables. They win over `.env` and `env_file`, and lose to the command line and the environment.
    pub app_variables: BTreeMap<String, String>,
    /// Those of the app's variables that are [templates](crate::References). Only a [`Bundle`](crate::Bundle) expands them.
    pub app_templates: BTreeSet<String>,
    /// Those of the app's variables that were set after this command line, and so win over it.
    pub changed_later: BTreeSet<String>,
    /// The values of secrets whose files are missing, under their names without the app's.
    pub deployed_secrets: Vec<Secret>,
    /// The app is a preview or a staging copy, so `--var` and `--env-file` also replace the values of `env_file`.
    pub is_copy: bool,
    /// The command line asks for a preview.
    pub is_preview: bool,
    /// Whether the values of all variables are [confidential](App::confidential), and not only those of the app's. Only
    /// the cluster can hide them.
    pub hides_all_variables: bool,
    /// Makes each mounted directory within another a part of that one's volume, except those that have volumes of these
    /// short names. `None` keeps all separate.
    pub joins_directories_except: Option<BTreeSet<String>>,
    /// The app of which this one is a copy.
    pub original: Option<String>,
    /// The addresses that `x-palisade.routes` may open although a Traefik middleware may protect them. `None` allows all.
    /// One that ends with `*` is that of a protected route which is deployed already. At other addresses, Traefik labels
    /// are refused if their routes could protect less than Traefik does.
    pub open_addresses: Option<BTreeSet<String>>,
    /// The cluster does not keep the project, so no service could keep its earlier form. This leaves out what such a form
    /// lacks: owners of files, written files, the node's time zone and `addSlash`.
    pub for_unkept_project: bool,
    /// Mounted files are uploaded unless they are tiny, because the cluster cannot keep so much text.
    pub uploads_mounted_files: bool,
    /// Which labels may reach the containers. `None` allows all.
    pub label_limit: Option<crate::LabelLimit>,
}

/// A converted project.
#[derive(Clone, Debug, Default)]
pub struct App {
    /// The app's name.
    pub name: String,
    /// The body of the request that deploys it.
    pub document: Value,
    /// Where it differs from what Compose would do, or needs something of the user.
    pub notes: Vec<Finding>,
    /// Those of the notes that must fail a deploy: the keys that are not honoured, and not in `x-palisade.ignore`.
    pub unhonoured: Vec<Finding>,
    /// The secrets to store first.
    pub secrets: Vec<Secret>,
    /// The images to build first.
    pub builds: Vec<Build>,
    /// The files and directories to upload first.
    pub seeds: Vec<Seed>,
    /// The JSON pointers of the environment variables whose values the cluster is to hide.
    pub confidential: Vec<String>,
    /// The members that must not be deployed from this document, each with a key whose file or variable is missing.
    pub incomplete: BTreeMap<String, String>,
}

/// A secret whose value is in a file or a variable of the user.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// Its name in the cluster, or its variable in a build.
    pub name: String,
    /// Its value.
    pub value: Vec<u8>,
}

impl Secret {
    /// A secret.
    #[must_use]
    pub fn new(name: String, value: Vec<u8>) -> Self {
        Self { name, value }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A file, or a directory that is not empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    /// The volume that it fills once. Without one, it is mounted read-only.
    pub volume: Option<String>,
    /// Where it is, as [`Host::locate`](crate::Host::locate) returns it.
    pub path: String,
    /// The JSON pointers of the mounts whose `seed` is its digest.
    pub pointers: Vec<String>,
}

pub(crate) fn assemble(context: &Context, services: Vec<Service>) -> App {
    let mut app = App { name: context.app_name(), document: json!({}), ..App::default() };
    crate::sharing::describe(context, &services, &mut app.document);
    extension::apply_to_app(&context.root, &mut app.document);
    let mut backup = extension::DefaultBackup::of(&context.root);
    for service in services {
        app.incomplete.extend(service.lacks.map(|path| (service.key.to_owned(), path)));
        let mut spec = service.spec;
        spec["name"] = json!(service.key);
        extension::apply(&service.node, &mut spec);
        if service.kind == Kind::Workload {
            backup.apply(&service.node, &mut spec);
        }
        let (list, member, below) = member(service.kind, spec);
        if service.kind != Kind::Workload {
            extension::warn_of_dropped(&service.node, &member, below);
        }
        let members = &mut app.document[list];
        let position = members.as_array().map_or(0, Vec::len);
        push(members, member);
        let at = format!("/{list}/{position}{below}");
        for (task, build) in service.builds {
            app.add_build(build, format!("{at}{task}/image"));
        }
        app.add_seeds(&format!("{at}/task"), &service.seeds);
        for companions in [format!("{at}/init"), format!("{at}/sidecars")] {
            let tasks = app.document.pointer(&companions).and_then(Value::as_array);
            for task in 0..tasks.map_or(0, Vec::len) {
                app.add_seeds(&format!("{companions}/{task}"), &service.seeds);
            }
        }
        for secret in service.secrets {
            match app.secrets.iter().find(|other| other.name == secret.name) {
                None => app.secrets.push(secret),
                Some(other) if *other == secret => {}
                Some(_) => {
                    let message =
                        format!("has two secrets that become {}; rename one", secret.name);
                    context.root.child("secrets").refuse(message);
                }
            }
        }
        if !service.after.is_empty() && service.kind != Kind::Schedule {
            app.document["after"][service.key] = json!(service.after);
        }
    }
    backup.finish();
    app.unhonoured = crate::gaps::unaccepted(&context.root, context.variables.report);
    crate::marks::take(&mut app.document, "", &mut app.confidential);
    app
}

pub(crate) fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = Value::Array(vec![item]),
    }
}

/// The list that a service belongs to, its entry there, and the pointer of its task's parent in that entry.
fn member(kind: Kind, spec: Value) -> (&'static str, Value, &'static str) {
    let Value::Object(mut spec) = spec else { return ("workloads", spec, "") };
    let mut take = |keys: &[&str]| -> Map<String, Value> {
        keys.iter().filter_map(|key| spec.remove_entry(*key)).collect()
    };
    match kind {
        Kind::Workload => ("workloads", spec.into(), ""),
        Kind::Step => {
            take(&["count", "health", "mode", "ports", "restart", "routes", "schedule", "update"]);
            let mut step = Value::from(take(&["retries", "timeout", "onlyIn"]));
            step["spec"] = spec.into();
            ("steps", step, "/spec")
        }
        Kind::Schedule => {
            let mut schedule = Value::from(take(&["name", "schedule"]));
            let mut step = take(&SCHEDULED_FIELDS);
            step.extend(take(&["retries", "timeout"]));
            step.insert("name".to_owned(), json!("run"));
            schedule["steps"] = json!([step]);
            ("schedules", schedule, "/steps/0")
        }
    }
}

impl App {
    /// Services that build the same image share one build.
    fn add_build(&mut self, mut build: Build, pointer: String) {
        // `x-palisade` can have set another image.
        if self.document.pointer(&pointer).is_none_or(|image| *image != build.image) {
            return;
        }
        if let Some(same) = self.builds.iter_mut().find(|other| other.is_same(&build)) {
            same.services.append(&mut build.services);
            same.images.append(&mut build.images);
            same.pointers.push(pointer);
        } else {
            build.pointers.push(pointer);
            self.builds.push(build);
        }
    }

    /// Until now, the `seed` of a mount is one of `paths`.
    fn add_seeds(&mut self, task: &str, paths: &[String]) {
        let at = format!("{task}/mounts");
        let mounts = self.document.pointer_mut(&at).and_then(Value::as_array_mut);
        for (position, mount) in mounts.into_iter().flatten().enumerate() {
            let Some(path) = paths.iter().find(|path| mount["seed"] == **path) else { continue };
            mount["seed"] = json!(NO_DIGEST);
            let volume = mount["volume"].as_str().map(str::to_owned);
            let pointer = format!("{at}/{position}");
            match self.seeds.iter_mut().find(|one| one.path == *path && one.volume == volume) {
                Some(seed) => seed.pointers.push(pointer),
                None => {
                    self.seeds.push(Seed { volume, path: path.clone(), pointers: vec![pointer] })
                }
            }
        }
    }
}
