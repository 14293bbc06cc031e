//! A project as data: all that a conversion reads, so that another machine can repeat it.
//!
//! Each file is kept under the role in which it was read. A changed Compose file therefore cannot mount a deployed file
//! of variables, and so show it in a spec.

mod files_of_variables;
mod kinds;
mod merge;
mod recorder;
mod replay;
mod whole_files;

use std::collections::{BTreeMap, BTreeSet};

use palisade_document::Limits;
use serde::{Deserialize, Serialize};

pub(crate) use self::files_of_variables::{FileUse, Rank};
pub use self::{files_of_variables::FileVariable, kinds::GitQuestions, merge::Merged};
use self::{recorder::Recorder, replay::Replay};
use crate::{
    App, Finding, Host, Options, Private, RunChanges, app, convert_document, dotenv,
    load::Source,
    load_document,
    node::Report,
    paths, references,
    service::Target,
    variables::{CLIENT_SETTINGS, Values, Variables},
};

const COMPOSE_FILES_MAX: usize = 32;

/// Why a file is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Role {
    Compose,
    Variables,
    Secret,
    Mount,
}

/// What is at a path.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum File {
    Text(String),
    Program(String),
    Base64(String),
    /// A mounted file that is uploaded, because it is large or is not text.
    Upload,
    Directory,
    EmptyDirectory,
    Missing,
    Unreadable(String),
}

/// The files, variables and command line of a project. It has no `Debug`, because it holds passwords.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Bundle {
    /// The paths of the Compose files, in the order in which they are merged.
    pub compose: Vec<String>,
    /// See [`Options::profiles`].
    pub profiles: Vec<String>,
    /// See [`Options::changed_later`].
    pub changed_later: BTreeSet<String>,
    /// See [`Options::is_copy`].
    pub is_copy: bool,
    /// See [`Options::is_preview`]. A deployed bundle does not keep it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_preview: bool,
    /// See [`Options::original`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original: Option<String>,
    /// The app's variables whose lines the checkout has changed or deleted. They change with its deploy.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub edits: BTreeMap<String, Option<dotenv::VariableText>>,
    variables: Values,
    /// See [`Options::env_files`].
    pub env_files: Vec<String>,
    listed_in: Option<String>,
    profiles_of: Vec<String>,
    services: Vec<String>,
    one_off: Option<String>,
    run_changes: Option<RunChanges>,
    files: BTreeMap<Role, BTreeMap<String, File>>,
    /// The results of [`Host::private`], by path. Absent if they are unknown, as in a bundle of release 0.7.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private: Option<BTreeMap<String, Private>>,
    /// The environment variables that the files use.
    shell: Values,
    /// The results of [`Host::in_working_directory`].
    from_working_directory: Values,
    /// The results of [`Host::absolute`].
    absolute: Values,
    /// By path, the text that a Compose file had before it was edited without a checkout.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    before_edit: BTreeMap<String, String>,
    /// See [`Self::note_sent`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    sent: BTreeMap<String, Option<String>>,
    /// The paths that were read, or that builds and uploads will read.
    #[serde(skip)]
    reached: BTreeSet<String>,
}

/// The result of a conversion, which can be incomplete.
#[derive(Default)]
pub struct Conversion {
    /// It can be deployed only if there are no refusals.
    pub app: App,
    /// Every key that is invalid or cannot be honoured.
    pub refusals: Vec<Finding>,
    /// What was read.
    pub bundle: Bundle,
    /// The variables that decide what the client reads and builds.
    pub client_variables: BTreeMap<String, String>,
    /// By path, how the files of variables are read.
    variable_files: BTreeMap<String, FileUse>,
    /// The path of each secret's file, by the secret's name without the app's.
    secret_files: Values,
    /// The variables that are used without a value or a default.
    names_unset: BTreeSet<String>,
    /// The names in files of variables for which the app has another value.
    names_shadowed: BTreeSet<String>,
    /// The app's variables that replace another value in a file besides `.env`, or one of two values, each with that file.
    pub names_disputed: BTreeMap<String, String>,
    /// The warning about shadowed names, if the files of variables differ from the deployed ones.
    pub ignored_edit: Option<String>,
    /// The app's variables that the files use.
    pub names_used: BTreeSet<String>,
    /// The app's variables that something else overrides, and the files whose deployed values are used.
    pub warnings: Vec<String>,
}

impl Conversion {
    /// Warns of files of variables that do not have the effect that the user may expect.
    fn compare_variables(&mut self, deployed: &Bundle) {
        let is_edited =
            self.bundle.files.get(&Role::Variables) != deployed.files.get(&Role::Variables);
        if is_edited && !self.names_shadowed.is_empty() {
            let names = Vec::from_iter(self.names_shadowed.iter().map(String::as_str)).join(", ");
            self.ignored_edit = Some(format!(
                "the app's variables override the files' values of {names}; `palisade env set` changes them"
            ));
        }
    }
}

/// The key of a path.
pub(crate) fn key_of(path: &str) -> String {
    let clean = paths::clean(path);
    clean.strip_prefix("./").filter(|rest| !rest.starts_with('~')).unwrap_or(&clean).to_owned()
}

impl Bundle {
    /// Converts Compose files, each a path and a text, as far as this host allows, and records what that reads.
    #[must_use]
    pub fn gather(compose: &[(String, String)], host: &dyn Host, options: &Options) -> Conversion {
        let mut bundle = Self {
            profiles: options.profiles.clone(),
            changed_later: options.changed_later.clone(),
            is_copy: options.is_copy,
            is_preview: options.is_preview,
            original: options.original.clone(),
            variables: options.variables.clone(),
            env_files: options.env_files.clone(),
            listed_in: options.listed_in.clone(),
            profiles_of: options.profiles_of.clone(),
            services: options.services.clone(),
            one_off: options.one_off.clone(),
            run_changes: options.run_changes.clone(),
            ..Self::default()
        };
        for (path, text) in compose {
            bundle.compose.push(key_of(path));
            bundle.insert(Role::Compose, path, File::Text(text.clone()));
        }

        let recorder = Recorder::new(host, bundle, options.uploads_mounted_files);
        let conversion = convert(compose, &recorder, options);
        Conversion { bundle: recorder.finish(), ..conversion }
    }

    /// The service that a command is about to run once, if the project was gathered for that.
    #[must_use]
    pub fn service_to_run(&self) -> Option<&str> {
        let changed = self.run_changes.as_ref().map(|changes| changes.service.as_str());
        self.one_off.as_deref().or(changed)
    }

    /// Converts it, and reads nothing else. `options` has what the cluster knows. A file that it lacks comes from
    /// `deployed`. The resulting bundle has no secrets.
    #[must_use]
    pub fn convert(&self, deployed: Option<&Self>, options: &Options) -> Conversion {
        let options = Options {
            profiles: self.profiles.clone(),
            changed_later: self.changed_later.clone(),
            is_copy: self.is_copy,
            original: self.original.clone(),
            variables: self.variables.clone(),
            env_files: self.env_files.clone(),
            listed_in: self.listed_in.clone(),
            profiles_of: self.profiles_of.clone(),
            services: self.services.clone(),
            one_off: self.one_off.clone(),
            run_changes: self.run_changes.clone(),
            ..options.clone()
        };
        let texts = self.compose_texts();
        let listed = self.compose.iter().take(COMPOSE_FILES_MAX + 1);
        let compose = listed
            .map(|path| (path.clone(), texts.get(&key_of(path)).cloned().unwrap_or_default()));

        let replay = Replay::new(self, deployed);
        let mut conversion = Self::gather(&Vec::from_iter(compose), &replay, &options);
        conversion.bundle.files.remove(&Role::Secret);
        conversion.bundle.before_edit.clone_from(&self.before_edit);
        if self.private.is_none() && deployed.is_none_or(|deployed| deployed.private.is_none()) {
            conversion.bundle.private = None;
        }
        for path in replay.into_kept() {
            conversion.warnings.push(format!("{path} is not here, so its deployed content stays"));
        }
        conversion.compare_variables(deployed.unwrap_or(&Self::default()));
        conversion
    }

    /// The names that a file defines, if it was read as a file of variables.
    #[must_use]
    pub fn names_in(&self, path: &str) -> Vec<String> {
        match self.file(Role::Variables, path) {
            Some(File::Text(text)) => {
                read_variables(text, &Report::default()).into_keys().collect()
            }
            _ => Vec::new(),
        }
    }

    /// The texts of the Compose files, and of those that they include, by path.
    #[must_use]
    pub fn compose_texts(&self) -> BTreeMap<String, String> {
        let mut texts = BTreeMap::new();
        for (path, file) in self.files.get(&Role::Compose).into_iter().flatten() {
            if let File::Text(text) = file {
                texts.insert(path.clone(), text.clone());
            }
        }
        texts
    }

    /// The same project with these profiles, and without those that a command line has needed.
    #[must_use]
    pub fn with_profiles(self, profiles: Vec<String>) -> Self {
        Self { profiles, profiles_of: Vec::new(), ..self }
    }

    /// Whether it has a file, or a conversion has asked for it.
    #[must_use]
    pub fn has(&self, path: &str) -> bool {
        let key = key_of(path);
        self.reached.contains(&key) || self.files.values().any(|files| files.contains_key(&key))
    }

    /// Adds or replaces a file, for any use.
    pub fn set_file(&mut self, path: &str, text: &str) {
        for role in [Role::Compose, Role::Variables] {
            self.insert(role, path, File::Text(with_plain_lines(text)));
        }
        self.insert(Role::Secret, path, File::Text(text.to_owned()));
        self.set_mounted(path, text.to_owned());
    }

    fn set_mounted(&mut self, path: &str, text: String) {
        let is_program = matches!(self.file(Role::Mount, path), Some(File::Program(_)));
        let mounted = if is_program { File::Program } else { File::Text };
        self.insert(Role::Mount, path, mounted(text));
    }

    /// Sets an environment variable, unless no file mentions it. The names of an app's variables come from the cluster,
    /// which must not be able to read whichever it likes. Returns whether it is set.
    pub fn offer_variable(&mut self, name: &str, value: String) -> bool {
        let is_separator = |letter: char| !letter.is_alphanumeric() && letter != '_';
        let mentions = |file: &File| matches!(file, File::Text(text) if text.split(is_separator).any(|word| word == name));
        let is_mentioned = CLIENT_SETTINGS.contains(&name)
            || self.files.values().flat_map(BTreeMap::values).any(mentions);

        self.shell.remove(name);
        if is_mentioned {
            self.shell.insert(name.to_owned(), value);
        }
        is_mentioned
    }

    /// The paths outside the project's directory that [`Self::gather`] has read, or that builds and uploads will read.
    #[must_use]
    pub fn outside_paths(&self) -> BTreeSet<&str> {
        let is_outside =
            |path: &&str| path.starts_with(['/', '~']) || path.split('/').any(|part| part == "..");
        self.reached.iter().map(String::as_str).filter(is_outside).collect()
    }

    fn file(&self, role: Role, path: &str) -> Option<&File> {
        self.files.get(&role)?.get(&key_of(path))
    }

    fn insert(&mut self, role: Role, path: &str, file: File) {
        self.files.entry(role).or_default().insert(key_of(path), file);
    }
}

pub(crate) fn with_plain_lines(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace("\r\n", "\n")
}

fn parse(compose: &[(String, String)], report: &Report) -> Vec<Source> {
    let mut sources = Vec::new();
    if !(1..=COMPOSE_FILES_MAX).contains(&compose.len()) {
        report.refuse("compose", format!("must name 1 to {COMPOSE_FILES_MAX} files"));
        return sources;
    }

    for (path, text) in compose {
        match palisade_document::parse_compose(text, Limits::REQUEST) {
            Err(error) => report.refuse(path, error.to_string()),
            Ok(documents) => {
                for note in documents.iter().flat_map(crate::unquoted_values) {
                    report.warn(&note.path, note.message);
                }
                sources
                    .extend(documents.into_iter().map(|document| (path.clone(), document.written)));
            }
        }
    }
    sources
}

fn convert(compose: &[(String, String)], host: &dyn Host, given: &Options) -> Conversion {
    let report = Report::default();
    let options = &references::with_values(given, host, &report);
    let mut variables = Variables::new(host, &report, options);
    let document = load_document(parse(compose, &report), &mut variables);
    let loaded = report.check();
    let mut app = convert_document(&document, &variables, Target::of_app(options), app::assemble);

    let mut warnings = Vec::new();
    for (name, own) in &options.app_variables {
        if let Some((source, value)) = variables.overriding(name, &Values::new())
            && value != *own
        {
            warnings.push(format!("{source} overrides the app's variable {name}"));
        }
    }

    // It can choose other files than those that the client has found.
    variables.get("COMPOSE_FILE");
    let mut uses = variables.uses.take();
    references::add_referred(given, &mut uses.of_app);
    let names_disputed = uses.disputed(options);
    let agreed = uses.of_client.into_iter().filter_map(|(name, value)| Some((name, value?)));
    app.notes = report.warnings();
    Conversion {
        app,
        // What follows from a file that cannot be loaded is only noise.
        refusals: loaded.and(report.check()).err().unwrap_or_default(),
        client_variables: agreed.collect(),
        variable_files: uses.files,
        secret_files: uses.secret_files,
        names_unset: uses.unset,
        names_shadowed: uses.shadowed,
        names_disputed,
        ignored_edit: None,
        names_used: uses.of_app,
        warnings,
        bundle: Bundle::default(),
    }
}

/// Reads a text in the format of `.env`. A value can refer only to the lines before it.
///
/// # Errors
/// The lines that are invalid or ambiguous. No message quotes them.
pub fn parse_variables(text: &str) -> Result<BTreeMap<String, String>, Vec<Finding>> {
    let report = Report::default();
    let values = read_variables(text, &report);

    // The name of a variable that is not set can be the rest of a password.
    for warning in report.warnings() {
        let message = "has a $, a # or a quote that may not mean what you intend; write the final value in single quotes";
        report.refuse(&warning.path, message);
    }
    report.check().map(|()| values)
}

/// Runs `work` with variables that have no value, and no file to read.
pub(crate) fn without_files(report: &Report, work: impl FnOnce(&Variables)) {
    let (nothing, options) = (Bundle::default(), Options::default());
    let host = Replay::new(&nothing, None);
    work(&Variables::new(&host, report, &options));
}

fn read_variables(text: &str, report: &Report) -> Values {
    let mut values = Values::new();
    without_files(report, |variables| {
        dotenv::read("line", &with_plain_lines(text), variables, &mut values);
    });
    values
}
