//! Converts Compose files to an app, or to workload specs that stand alone.
//!
//! **Architecture invariant:** every key is converted, refused or reported as having no effect. The crate does no I/O:
//! variables and other files come from a [`Host`].

mod app;
mod build;
mod bundle;
pub mod checkout;
mod command;
mod container;
mod container_name;
mod deploy;
mod devices;
mod dotenv;
mod environment;
mod extension;
mod files;
mod gaps;
mod health;
mod hooks;
mod keys;
mod labels;
mod load;
mod marks;
mod merge;
mod model;
mod mounted_variables;
mod nesting;
mod network;
mod node;
mod order;
mod output;
mod paths;
mod ports;
mod profiles;
mod references;
mod remote;
mod requires;
mod run_changes;
mod service;
mod sharing;
mod sidecar;
mod storage;
#[cfg(test)]
mod tests;
mod traefik;
mod variables;
mod version1;
mod written_files;

use std::{collections::BTreeMap, io};

pub use app::{App, Options, Secret, Seed};
pub use build::{Build, LocalImage};
pub use bundle::{Bundle, Conversion, FileVariable, GitQuestions, Merged, parse_variables};
pub use dotenv::VariableText;
pub use environment::unquoted_values;
pub use model::{Model, ModelOptions, VariableUse, model};
pub use references::{References, expand_variables, write_variables};
pub use run_changes::RunChanges;
use serde_json::{Value, json};

pub use crate::labels::LabelLimit;
use crate::{
    gaps::Gap,
    load::Source,
    node::{Node, Report},
    profiles::ActiveProfiles,
    service::{Context, Service, Target},
    variables::Variables,
};

/// The workload label that holds the name of the Compose project.
pub const PROJECT_LABEL: &str = "com.docker.compose.project";

const SERVICES_MAX: usize = 100;

/// What a Compose file refers to outside itself. Paths are relative to its directory, are absolute, or start with `~/`.
pub trait Host {
    /// The name of that directory.
    fn directory_name(&self) -> String;

    /// An environment variable.
    fn variable(&self, name: &str) -> Option<String>;

    /// Whether the user can set variables at all. If not, a variable without a default is refused.
    fn has_variables(&self) -> bool {
        true
    }

    /// A file of variables or another Compose file, decoded and with `\n` line endings. `None` if there is no such file.
    ///
    /// # Errors
    /// Why it cannot be read.
    fn text(&self, path: &str) -> Result<Option<String>, String>;

    /// A file, of which at most `limit` bytes are read, or a directory, of which at most `limit` names are.
    ///
    /// # Errors
    /// It cannot be read, or is neither.
    fn entry(&self, path: &str, limit: usize) -> io::Result<Entry>;

    /// The permissions of a mounted file, if only its owner has any.
    fn private(&self, _path: &str) -> Option<Private> {
        None
    }

    /// As [`Host::text`], for a file of variables.
    ///
    /// # Errors
    /// Why it cannot be read.
    fn variables_file(&self, path: &str) -> Result<Option<String>, String> {
        self.text(path)
    }

    /// As [`Host::entry`], for the file of a secret.
    ///
    /// # Errors
    /// It cannot be read.
    fn secret_file(&self, path: &str, limit: usize) -> io::Result<Entry> {
        self.entry(path, limit)
    }

    /// The path under which the caller opens a file or a directory of a [`Build`] or a [`Seed`].
    fn locate(&self, path: &str) -> String {
        path.to_owned()
    }

    /// The absolute path of a file or a directory, which need not exist.
    fn absolute(&self, path: &str) -> String {
        self.locate(path)
    }

    /// The path for [`Host::text`] of a file that is named from the user's working directory.
    fn in_working_directory(&self, path: &str) -> String {
        path.to_owned()
    }
}

/// A file or a directory.
#[derive(Clone, Debug)]
pub enum Entry {
    /// A file.
    File {
        /// Its content.
        bytes: Vec<u8>,
        /// Whether it is a program.
        is_executable: bool,
    },
    /// The names in a directory.
    Directory(Vec<String>),
}

/// The permissions of a file that only its owner may use. Other modes are not kept, because they vary with the umask of
/// each checkout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Private {
    /// Such as `0o600`.
    pub mode: u32,
    /// Its owner, if a container may have that user too.
    pub uid: Option<u32>,
}

/// Something to tell the user about one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// Such as `services.web.ports[0]`.
    pub path: String,
    /// What is the matter, and what to do.
    pub message: String,
}

/// A converted service.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The service's name in the file.
    pub service: String,
    /// The workload spec.
    pub spec: Value,
    /// The workloads that must be healthy before this one is applied.
    pub after: Vec<String>,
}

/// A converted file.
#[derive(Clone, Debug)]
pub struct Project {
    /// The project's name.
    pub name: String,
    /// Each comes after those that it depends on.
    pub workloads: Vec<Workload>,
    /// Keys that have no effect, or need something of the user.
    pub warnings: Vec<Finding>,
}

/// Whether a document is a Compose file and not a workload spec.
#[must_use]
pub fn is_compose(document: &Value) -> bool {
    let has = |key| document.get(key).is_some();
    (has("services") || has("include")) && !has("task")
}

/// As [`is_compose`], for a text that a user has sent.
#[must_use]
pub fn is_compose_text(text: &str) -> bool {
    let parsed = palisade_document::parse_compose(text, palisade_document::Limits::REQUEST);
    parsed.is_ok_and(|all| all.iter().any(|document| is_compose(&document.written)))
}

/// Converts a document whose merge keys are applied, and whose scalars are the strings that the user wrote.
///
/// # Errors
/// Every key that is invalid or cannot be honoured.
pub fn convert(document: Value, host: &dyn Host) -> Result<Project, Vec<Finding>> {
    workloads(vec![("this file".to_owned(), document)], host, &Options::default())
}

/// Converts a project to workloads that belong to no app. `files` are as for [`app`].
///
/// # Errors
/// Every key that is invalid or cannot be honoured.
pub fn workloads(
    files: Vec<(String, Value)>,
    host: &dyn Host,
    options: &Options,
) -> Result<Project, Vec<Finding>> {
    let finish = |context: &Context, services: Vec<Service>| {
        let name = context.variables.project.clone();
        let mut backup = extension::DefaultBackup::of(&context.root);
        let workload = |service: &Service| {
            let mut spec = service.spec.clone();
            spec["labels"][PROJECT_LABEL] = json!(name);
            extension::apply(&service.node, &mut spec);
            extension::apply_failover(&context.root, &mut spec);
            backup.apply(&service.node, &mut spec);
            marks::take(&mut spec, "", &mut Vec::new());
            let after = service.after.keys().map(|key| to_name(key)).collect();
            Workload { service: service.key.to_owned(), spec, after }
        };
        let workloads = services.iter().map(workload).collect();
        backup.finish();
        for gap in gaps::unaccepted(&context.root, context.variables.report) {
            context.variables.report.refuse(&gap.path, gap.message);
        }
        (workloads, name)
    };
    let ((workloads, name), warnings) = run(files, host, (options, Target::Workloads), finish)?;
    Ok(Project { name, workloads, warnings })
}

/// Converts a project to an app. Each of `files` is a path, and a document of that file in the form of
/// [`palisade_document::Document::written`]. A later one is merged over those before it.
/// A caller that deploys the result must refuse [`App::unhonoured`].
///
/// # Errors
/// Every key that is invalid or not supported.
pub fn app(
    files: Vec<(String, Value)>,
    host: &dyn Host,
    options: &Options,
) -> Result<App, Vec<Finding>> {
    let (mut app, notes) = run(files, host, (options, Target::of_app(options)), app::assemble)?;
    app.notes = notes;
    Ok(app)
}

/// The builds of `options.services`, one for each that has `build`. Their other keys need not suit a cluster.
///
/// # Errors
/// A file cannot be read, or a build is invalid.
pub fn builds(
    files: Vec<(String, Value)>,
    host: &dyn Host,
    options: &Options,
) -> Result<Vec<Build>, Vec<Finding>> {
    let report = Report::default();
    let mut variables = Variables::new(host, &report, options);
    variables.project = project_name(&files, options, &variables);
    let document = load::project(files, &variables);
    report.check()?;

    let root = Node::at(&document, String::new(), &report);
    let context = Context::new(root, &variables, Target::AppOnNetwork, &[]);
    let builds = options.services.iter().filter_map(|key| build::of_service(key, &context));
    let builds = Vec::from_iter(builds);
    report.check().map(|()| builds)
}

/// The name of the app that [`app`] returns. It needs only the variables of the project's `name`.
///
/// # Errors
/// A file of variables cannot be read, or `name` is invalid.
pub fn app_name(
    files: &[(String, Value)],
    host: &dyn Host,
    options: &Options,
) -> Result<String, Vec<Finding>> {
    let report = Report::default();
    let name = project_name(files, options, &Variables::new(host, &report, options));
    report.check().map(|()| to_app_name(&name))
}

/// Whether the files or a variable name the project. Otherwise it is named after its directory.
#[must_use]
pub fn is_named(files: &[(String, Value)], host: &dyn Host, options: &Options) -> bool {
    setting(host, options, "COMPOSE_PROJECT_NAME").is_some()
        || files.iter().any(|(_, one)| one["name"].is_string())
}

/// The files that `COMPOSE_FILE` lists, if the environment or `.env` sets it.
#[must_use]
pub fn listed_files(host: &dyn Host) -> Option<Vec<String>> {
    listed_files_with(host, &Options::default())
}

/// As [`listed_files`], with the variables and files of variables of the command line.
#[must_use]
pub fn listed_files_with(host: &dyn Host, options: &Options) -> Option<Vec<String>> {
    let list = setting(host, options, "COMPOSE_FILE")?;
    let separator = setting(host, options, "COMPOSE_PATH_SEPARATOR");
    Some(list.split(separator.as_deref().unwrap_or(":")).map(str::to_owned).collect())
}

/// A variable of the command line, the environment or the files of variables, unless it is empty.
#[must_use]
pub fn setting(host: &dyn Host, options: &Options, name: &str) -> Option<String> {
    // What is wrong with `.env` is reported when the files are converted.
    let report = Report::default();
    Variables::new(host, &report, options).get(name).filter(|value| !value.is_empty())
}

/// The name of the app of a project with this name.
#[must_use]
pub fn to_app_name(project: &str) -> String {
    Some(to_name(project)).filter(|name| !name.is_empty()).unwrap_or("default".to_owned())
}

/// Passes the converted services to `finish`, each after those that it depends on.
fn run<T>(
    files: Vec<Source>,
    host: &dyn Host,
    (options, target): (&Options, Target),
    finish: impl FnOnce(&Context, Vec<Service>) -> T,
) -> Result<(T, Vec<Finding>), Vec<Finding>> {
    let report = Report::default();
    let mut variables = Variables::new(host, &report, options);
    let document = load_document(files, &mut variables);
    report.check()?;

    let converted = convert_document(&document, &variables, target, finish);
    report.check()?;
    Ok((converted, report.warnings()))
}

fn load_document(files: Vec<Source>, variables: &mut Variables) -> Value {
    variables.project = project_name(&files, variables.options, variables);
    let mut document = load::project(files, variables);
    if let Some(changes) = &variables.options.run_changes {
        changes.apply(&mut document, variables);
    }
    document
}

/// It continues after a refusal, so the caller must check the report.
fn convert_document<T>(
    document: &Value,
    variables: &Variables,
    target: Target,
    finish: impl FnOnce(&Context, Vec<Service>) -> T,
) -> T {
    let (report, options) = (variables.report, variables.options);
    let root = Node::at(document, String::new(), report);
    keys::check_top_level(&root, target);
    extension::check_top_level(&root, target);
    if target.is_app() && variables.is_on("COMPOSE_IGNORE_ORPHANS") == Some(true) {
        report.add(
            Gap::NotHonoured,
            "COMPOSE_IGNORE_ORPHANS",
            "has no effect: `up` removes the services that are not in its files",
        );
    }
    let enabled = enabled(&root, options, variables);
    let mut context = Context::new(root, variables, target, &enabled);
    context.one_off = options.one_off.as_deref();
    context.unneeded = order::unneeded(&context, &enabled);

    let services = convert_services(&context, enabled).unwrap_or_else(|why| {
        // The other refusals may only follow from what was cut off.
        let _ = report.check();
        context.root.child("services").refuse(why);
        Vec::new()
    });
    finish(&context, services)
}

/// Returns each service after those that it depends on. It fails only if they exceed the limit of [`output`].
fn convert_services<'a>(
    context: &Context<'a>,
    enabled: Vec<(&'a str, Node<'a>)>,
) -> Result<Vec<Service<'a>>, String> {
    let (options, mut services) = (context.variables.options, Vec::new());
    for (key, node) in enabled {
        let service = Service::convert(key, node, context);
        context.output.add(service.size() + extension::size_of_defaults(&context.root))?;
        services.push(service);
    }

    check_names(&services);
    storage::check_sharing(context, &services);
    if context.target.is_app() {
        traefik::add_routes(context, options, &mut services)?;
        build::share_images(context, &mut services)?;
    }
    order::add_dependencies(context, &mut services);
    container_name::add_labels(context, &mut services);
    sidecar::attach(context, &mut services);
    network::connect(context, &mut services)?;

    for service in &mut services {
        service.finish(context);
        if options.updates_in_waves {
            deploy::add_waves(&service.node, &mut service.spec);
        }
    }
    Ok(order::sorted(services))
}

fn project_name(files: &[Source], options: &Options, variables: &Variables) -> String {
    let written = || {
        let name = files.iter().rev().find_map(|(_, document)| document["name"].as_str())?;
        Some(variables.expand("name", name, &BTreeMap::new()))
    };
    let set = || variables.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty());
    let name = options.name.clone().or_else(set).or_else(written);
    let name = name.unwrap_or_else(|| variables.host.directory_name());
    let is_kept = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let name: String = name.to_ascii_lowercase().chars().filter(is_kept).take(253).collect();
    if name.is_empty() { "default".to_owned() } else { name }
}

/// The services without profiles, and those with an active profile.
fn enabled<'a>(
    root: &Node<'a>,
    options: &Options,
    variables: &Variables,
) -> Vec<(&'a str, Node<'a>)> {
    let services = root.child("services");
    let mut all = services.entries();
    if all.len() > SERVICES_MAX {
        services.refuse(format!("has {} services; the limit is {SERVICES_MAX}", all.len()));
        return Vec::new();
    }
    let active = ActiveProfiles::of(&services, options, variables);
    all.retain(|(key, service)| {
        let profiles = service.child("profiles");
        let is_enabled = active.enable(service) || options.services.iter().any(|one| one == key);
        if !is_enabled {
            profiles.warn("the service is left out; name a profile in COMPOSE_PROFILES to run it");
        }
        is_enabled
    });
    if all.is_empty() {
        services.refuse("has no service to run; add one, or name its profile in COMPOSE_PROFILES");
    }
    all
}

fn check_names(services: &[Service]) {
    let mut seen = BTreeMap::new();
    for service in services {
        if let Some(other) = seen.insert(&service.name, service.key) {
            let name = &service.name;
            service.node.refuse(format!(
                "conflicts with service {other}: both become the workload {name}; rename one"
            ));
        }
    }
}

/// The nearest name that a workload, volume or secret can have.
fn to_name(text: &str) -> String {
    let letter = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let name: String = text.chars().map(letter).skip_while(|c| *c == '-').take(63).collect();
    name.trim_end_matches('-').to_owned()
}
