//! Reads an app's files into the document that the cluster takes.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use clap::builder::{OsStringValueParser, TypedValueParser};
use palisade_apps::api::Network;
use palisade_client::{Call, Client};
use palisade_compose::{Model, ModelOptions, Options};
use serde_json::{Value, json};

use super::{
    checkout::{ChoiceFlags, History},
    commit::Commit,
    conversion::{self, Converted, Record, Wishes},
    files::{Files, Rules},
    mounts::clean,
    remembered::{DirectoryRoles, Flags},
    responses::{AppRecord, Defaults},
    specs::{Header, Specs},
    target::{AppFlags, Target},
};
use crate::{
    commands::{
        compose,
        responses::{
            document::{Document, Source, Spec},
            lenient,
        },
        variables::{Settings, VariableFlags},
    },
    document,
    output::{self, Exit, Failure, Outcome, text},
};

/// The flags that say what an app consists of.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct ProjectFlags {
    /// Compose file, spec file, folder with its subfolders, or - for standard input; a later one overlays an earlier one [default: those of the
    /// last deploy, or compose.yaml and palisade.yaml with their override files]
    #[arg(short, long = "file", value_name = "FILE|DIR")]
    // The usual parser of paths refuses the empty value.
    #[arg(value_parser = OsStringValueParser::new().map(PathBuf::from))]
    pub files: Vec<PathBuf>,
    #[command(flatten)]
    pub app: AppFlags,
    #[command(flatten)]
    pub variables: VariableFlags,
    /// Also run the Compose services of this profile; can be repeated [default: those of the last deploy]
    #[arg(long = "profile", value_name = "NAME")]
    pub profiles: Vec<String>,
    /// The service that `app run` adds to those that are deployed.
    #[arg(skip)]
    pub one_off: Option<String>,
    /// What the flags of `run` change in its service.
    #[arg(skip)]
    pub run_changes: Option<palisade_compose::RunChanges>,
    /// The services that the command line names. Their profiles become active.
    #[arg(skip)]
    pub services: Vec<String>,
    /// Whether the command creates a preview.
    #[arg(skip)]
    pub is_preview: bool,
    /// Whether the command moves the app onto the cluster network.
    #[arg(skip)]
    pub joins_network: bool,
    /// What the command chooses where this checkout conflicts with the cluster.
    #[arg(skip)]
    pub choice: ChoiceFlags,
    /// What a deploy makes the app remember. [`Self::recall`] sets it.
    #[arg(skip)]
    pub to_remember: Option<Flags>,
    /// The override file is this checkout's own, and is not read. [`Self::recall`] sets it.
    #[arg(skip)]
    pub skips_override: bool,
}

/// An app as its files describe it.
pub(super) struct Project {
    pub target: Target,
    pub document: Value,
    /// The app's record from before, which does not exist if it is new.
    pub current: AppRecord,
    /// The document of its newest deploy; null if it is new, or has no Compose file.
    pub deployed: Value,
    /// The converted Compose project, with its document moved out.
    pub compose: Option<palisade_compose::App>,
    /// What the cluster is to keep of it, unless the project was converted here.
    pub record: Option<Record>,
    /// What this checkout remembers of the app. `None` for a command that must not use or change that.
    pub history: Option<History>,
    /// Whether it is a Compose project's preview or staging copy.
    pub is_copy: bool,
    /// Its directory.
    pub directory: PathBuf,
    /// What the user has called its ignored directories.
    pub roles: DirectoryRoles,
    /// Whether the cluster checks that a checkout is not behind.
    pub takes_ancestry: bool,
    /// Why the cluster cannot compare it with what is deployed, although it has Compose files.
    pub uncompared: Option<&'static str>,
    /// The file of each member that is not a Compose service.
    origins: BTreeMap<String, String>,
}

impl ProjectFlags {
    pub async fn read(&self, client: &Client) -> Outcome<Project> {
        let settings = self.variables.read()?;
        let (files, mut options) = self.find(&settings)?;
        let specs = Specs::load(&files.specs)?;
        // The conversion refuses a missing `--env-file`, unless this app was deployed with it.
        let mut naming = options.clone();
        naming.env_files.retain(|file| std::path::Path::new(file).exists());
        let target = self.app.of_files(&files, &specs.header, &naming)?;
        let current = target.find(client).await?.unwrap_or_default();
        let defaults = if files.compose.is_empty() {
            target.defaults(client).await?
        } else {
            target.defaults_with_key(client).await?
        };

        let original =
            self.original(&files, &specs.header, &naming, &target).filter(|_| !defaults.awaits_key);

        let mut history = self.history(&files, &target, &defaults)?;
        let mut document = json!({});
        let (mut compose, mut record, mut uncompared) = (None, None, None);
        let mut own = settings.clone();
        if !files.compose.is_empty() {
            self.complete(&mut options, &target, &current, &defaults);
            self.note_copy(client, &mut options, &current, original.as_ref()).await?;
            let converted = self
                .convert_in(client, &target, (&files, &options), &defaults, &mut history)
                .await?;
            uncompared = converted.why_unkept().inspect(|why| conversion::warn_of_unkept(why));
            let (mut app, kept) = self.app_of(converted, (&files, &options))?;
            record = kept;
            super::stored::check(client, self, &specs.header, &options, &target, &current, &app)
                .await?;
            if self.app.rules == Rules::Compose {
                // There the variable has its effect.
                app.notes.retain(|note| note.path != "COMPOSE_IGNORE_ORPHANS");
            }
            own = specs.own_settings(&settings);
            warn_of_unused(&files.compose, settings.keys().filter(|name| !own.contains_key(*name)));
            document = app.document.take();
            compose = Some(app);
        }

        let origins = specs.add_to(&mut document, &own)?;
        if names(&document).next().is_none() {
            return Err(Failure::usage("the files define no workload, step or schedule")
                .hint("to remove an app, run `palisade down`"));
        }
        add_tenant(&mut document, &target);
        self.add_network(&mut document, &defaults)?;
        add_source(&mut document, &files, &current);
        add_references(&mut document, original.as_ref(), record.as_ref());

        let mut deployed = Value::Null;
        if compose.is_some() && current.exists() {
            deployed = deployed_document(client, &target).await?;
        }
        keep_single_counts(&mut document, &deployed, &current);
        Ok(Project {
            directory: clean(files.directory.as_deref().unwrap_or(Path::new("."))),
            roles: current.flags.as_ref().map(|flags| flags.roles.clone()).unwrap_or_default(),
            takes_ancestry: defaults.takes_ancestry,
            uncompared,
            target,
            document,
            current,
            deployed,
            compose,
            record,
            history: Some(history),
            is_copy: options.is_copy,
            origins,
        })
    }

    fn history(&self, files: &Files, target: &Target, defaults: &Defaults) -> Outcome<History> {
        let directory = files.directory.clone().unwrap_or_default();
        let choice = self.choice.to_choice()?;
        let scope = defaults.checkout_scope.as_deref().unwrap_or_default();
        Ok(History::open(&directory, scope, &target.name, choice))
    }

    /// Puts the app on the cluster network, if the command asks for that.
    fn add_network(&self, document: &mut Value, defaults: &Defaults) -> Outcome {
        if !self.joins_network {
            return Ok(());
        }
        if defaults.network != Network::Cluster {
            return Err(Failure::new(Exit::Conflict, "the cluster has no network")
                .hint("run `palisade network enable`"));
        }
        document["network"] = json!("cluster");
        Ok(())
    }

    /// Adds to the options what follows from the cluster, and from a command that runs a service once.
    fn complete(
        &self,
        options: &mut Options,
        target: &Target,
        current: &AppRecord,
        defaults: &Defaults,
    ) {
        options.name = Some(target.name.clone());
        options.has_network = self.joins_network || has_network(defaults, current);
        options.unsets_variables = true;
        options.updates_in_waves = true;
        options.served = served(current).collect();

        let changed = self.run_changes.as_ref().map(|changes| &changes.service);
        if let Some(service) = self.one_off.as_ref().or(changed) {
            let deployed = current.members.iter().map(|member| member.service.clone());
            options.services = deployed.chain([service.clone()]).collect();
            options.one_off.clone_from(&self.one_off);
            options.run_changes.clone_from(&self.run_changes);
        }
    }

    async fn convert_in(
        &self,
        client: &Client,
        target: &Target,
        (files, options): (&Files, &Options),
        defaults: &Defaults,
        history: &mut History,
    ) -> Outcome<Converted> {
        if defaults.awaits_key {
            return Ok(Converted::NotKept(
                "a replica lacks the encryption key; see `palisade doctor`",
            ));
        }
        let wishes = Wishes {
            joins_network: self.joins_network,
            finds_override: self.finds_override(files, options),
        };
        conversion::in_cluster(client, target, (&files.compose, options), wishes, history).await
    }

    /// Whether no flag or variable lists the Compose files.
    pub(super) fn finds_override(&self, files: &Files, options: &Options) -> bool {
        self.files.is_empty() && compose::setting(&files.compose, options, "COMPOSE_FILE").is_none()
    }

    /// The cluster's conversion, or else one of this machine.
    fn app_of(
        &self,
        converted: Converted,
        (files, options): (&Files, &Options),
    ) -> Outcome<(palisade_compose::App, Option<Record>)> {
        let (app, record) = match converted {
            Converted::Kept(kept) => (kept.0, Some(kept.1)),
            Converted::NotKept(_) | Converted::Denied => {
                // Only the cluster knows who may set labels, and which services must keep an earlier form.
                let reason = "the cluster does not keep this project";
                let limit = palisade_compose::LabelLimit { allowed: Default::default(), reason };
                let options = Options {
                    for_unkept_project: true,
                    label_limit: Some(limit),
                    ..options.clone()
                };
                (compose::to_deploy(&files.compose, &options)?, None)
            }
        };

        if let Some(listed) = record.as_ref().and_then(|record| record.listed_files.as_ref())
            && self.files.is_empty()
            && !listed.is_empty()
            && compose::setting(&files.compose, options, "COMPOSE_FILE").as_ref() != Some(listed)
        {
            return Err(Failure::usage(format!(
                "the app's COMPOSE_FILE is {listed}, which this checkout does not set"
            ))
            .hint("set it in the shell, or name the files with -f"));
        }
        Ok((app, record))
    }

    /// The app that the files name, if `--app` names another. Under `compose`, projects share what Compose lets them share.
    fn original(
        &self,
        files: &Files,
        header: &Header,
        options: &Options,
        target: &Target,
    ) -> Option<Target> {
        if self.app.app.is_none() || self.app.rules == Rules::Compose {
            return None;
        }
        // Files need no valid name of their own when `--app` gives one.
        let named =
            AppFlags { app: None, ..self.app.clone() }.of_files(files, header, options).ok()?;
        (named.name != target.name).then(|| Target { name: named.name, ..target.clone() })
    }

    /// Tells the conversion whether the app is a copy, and of which.
    async fn note_copy(
        &self,
        client: &Client,
        options: &mut Options,
        current: &AppRecord,
        original: Option<&Target>,
    ) -> Outcome {
        options.is_copy = self.is_copy(client, current, original).await?;
        options.is_preview = self.is_preview;
        options.original = original.filter(|_| options.is_copy).map(|app| app.name.clone());
        Ok(())
    }

    /// Whether the app is a preview or a staging copy, or is about to become one.
    async fn is_copy(
        &self,
        client: &Client,
        current: &AppRecord,
        original: Option<&Target>,
    ) -> Outcome<bool> {
        if self.is_preview || current.preview.is_some() || current.copy_of.is_some() {
            return Ok(true);
        }
        let Some(original) = original.filter(|_| !current.exists()) else { return Ok(false) };
        match client.call(original.whose.say(Call::get(original.path()))).await {
            Err(error) if error.is("NOT_FOUND") => Ok(false),
            // A token for the copy alone cannot tell.
            Err(error) if error.is("ACCESS_DENIED") => Ok(true),
            found => Ok(found.map(|_| true)?),
        }
    }

    /// The files and the app that [`Self::read`] would find.
    pub(super) fn identify(&self) -> Outcome<(Files, Target)> {
        let (files, mut options) = self.find(&self.variables.read()?)?;
        options.env_files.retain(|file| Path::new(file).exists());
        let target = self.app.of_files(&files, &Specs::load(&files.specs)?.header, &options)?;
        Ok((files, target))
    }

    /// A checkout may lack a remembered `--env-file`, whose deployed content then stays. Only the cluster has that.
    fn for_this_machine(&self, mut options: Options) -> Options {
        options.env_files.retain(|file| self.to_remember.is_none() || Path::new(file).exists());
        options
    }

    /// The app that the flags mean. It needs no files if they name it.
    pub fn target(&self) -> Outcome<Target> {
        let (files, options) = self.search(&self.variables.read()?)?;
        self.app.require_in(&self.files, files, self.for_this_machine(options))
    }

    /// Where the project's relative paths start.
    pub fn directory(&self) -> Outcome<PathBuf> {
        let (files, _) = self.search(&self.variables.read()?)?;
        Ok(Path::new(".").join(files.directory.unwrap_or_default()))
    }

    /// Converts the Compose files without asking a cluster.
    pub fn convert(&self) -> Outcome<palisade_compose::App> {
        let (files, mut options) = self.find_compose()?;
        let header = Specs::load(&files.specs)?.header;
        options.name = Some(self.app.of_files(&files, &header, &options)?.name);
        options.has_network = true;
        compose::project(&files.compose, &options)
    }

    /// The project as `compose config --format json` prints it, but unchecked: a command such as `stop` must work on
    /// any file that has been deployed. `None` without Compose files.
    pub fn model(&self) -> Outcome<Option<Value>> {
        let (files, _) = self.search(&self.variables.read()?)?;
        if files.compose.is_empty() {
            return Ok(None);
        }
        let wanted = ModelOptions { is_unchecked: true, ..Default::default() };
        Ok(Some(self.model_with(&wanted)?.to_json()))
    }

    /// The builds of these services, in their order. It asks no cluster.
    pub fn builds(&self, services: Vec<String>) -> Outcome<Vec<palisade_compose::Build>> {
        let (files, mut options) = self.find_compose()?;
        options.name = Some(self.target()?.name);
        options.services = services;
        compose::builds(&files.compose, &options)
    }

    /// The canonical form of the Compose files.
    pub(crate) fn model_with(&self, wanted: &ModelOptions) -> Outcome<Model> {
        let (files, mut options) = self.find_compose()?;
        options.name = match &self.app.app {
            Some(given) => Some(self.app.whose.split(given)?.1.to_owned()),
            None => Specs::load(&files.specs)?.header.app,
        };
        compose::model(&files.compose, &self.for_this_machine(options), wanted)
    }

    /// A variable such as `COMPOSE_PROGRESS`, which the project's `.env` can set too. `None` if it is empty.
    pub fn setting(&self, name: &str) -> Outcome<Option<String>> {
        let (files, options) = self.search(&self.variables.read()?)?;
        Ok(compose::setting(&files.compose, &options, name))
    }

    /// The files, of which there may be none.
    pub(super) fn search(&self, settings: &Settings) -> Outcome<(Files, Options)> {
        let mut options = self.app.options();
        let values = settings.iter().map(|(name, setting)| (name.clone(), setting.text.clone()));
        options.variables = values.collect();
        options.profiles.clone_from(&self.profiles);
        options.profiles_of.clone_from(&self.services);

        let mut files =
            Files::search(&self.files, &self.variables.var_files, &options, self.app.rules)?;
        if self.skips_override {
            files.compose.truncate(1);
        }
        options.listed_in.clone_from(&files.listed_in);
        Ok((files, options))
    }

    fn find(&self, settings: &Settings) -> Outcome<(Files, Options)> {
        let (files, options) = self.search(settings)?;
        if files.is_empty() {
            return Err(Files::none().hint(
                "change to the app's directory, or name its files with -f; for only a Dockerfile \
                 or a static site, see docs/guides/apps.md",
            ));
        }
        if files.compose.is_empty() && !(options.env_files.is_empty() && self.profiles.is_empty()) {
            return Err(Failure::usage("--env-file and --profile apply only to Compose files")
                .hint("set the variables of spec files with --var or --var-file"));
        }
        Ok((files, options))
    }

    fn find_compose(&self) -> Outcome<(Files, Options)> {
        let (files, options) = self.find(&self.variables.read()?)?;
        if files.compose.is_empty() {
            return Err(Failure::usage(
                "this command needs a Compose file, and the app has only spec files",
            ));
        }
        Ok((files, options))
    }
}

async fn deployed_document(client: &Client, target: &Target) -> Outcome<Value> {
    match client.call(target.whose.say(Call::get(format!("{}/document", target.path())))).await {
        Err(error) if error.is("NOT_FOUND") => Ok(Value::Null),
        answer => Ok(answer?.body),
    }
}

fn add_tenant(document: &mut Value, target: &Target) {
    if let Some(tenant) = &target.whose.tenant {
        document["tenant"] = json!(palisade_contract::scope::stored(tenant));
    }
}

/// Names the app of which it is a copy, and the record that it comes from.
fn add_references(document: &mut Value, original: Option<&Target>, record: Option<&Record>) {
    if let Some(original) = original {
        document["copyOf"] = json!(original.name);
    }
    if let Some(record) = record {
        document["record"] = json!(record.id);
    }
}

/// The URLs of a deployed app, each with its service.
pub(super) fn served(current: &AppRecord) -> impl Iterator<Item = (String, String)> {
    let urls = current.urls.iter().filter(|url| !url.url.is_empty() && !url.service.is_empty());
    urls.map(|url| (url.url.clone(), url.service.clone()))
}

/// `compose up` writes a count of 1 where the files have none. While that is still true, other commands repeat it, so that
/// the same files give the same document.
pub(super) fn keep_single_counts(document: &mut Value, deployed: &Value, app: &AppRecord) {
    let deployed = Document::of(deployed);
    for (spec, json) in workloads_mut(document) {
        let was_single =
            deployed.workload(&spec.name).is_some_and(|before| before.count == Some(1));
        let is_single = app.member(&spec.name).is_some_and(|member| member.desired == 1);
        if was_single && is_single && spec.lacks_count() {
            json["count"] = 1.into();
        }
    }
}

/// Each workload of a document: its spec to decide by, and its JSON to edit.
pub(super) fn workloads_mut(document: &mut Value) -> impl Iterator<Item = (Spec, &mut Value)> {
    let workloads = document.get_mut("workloads").and_then(Value::as_array_mut);
    workloads.into_iter().flatten().map(|json| (lenient::read(json), json))
}

/// An app keeps its kind of network until it is down, or joins the cluster network.
fn has_network(defaults: &Defaults, current: &AppRecord) -> bool {
    let network = if current.is_up() { &current.network } else { &defaults.network };
    *network == Network::Cluster
}

/// Adds the commit and the source to a document.
fn add_source(document: &mut Value, files: &Files, current: &AppRecord) {
    let directory = files.directory.as_deref();
    if let Some(commit) = directory.and_then(Commit::of) {
        document["commit"] = json!(commit);
    }
    document["source"] =
        json!(directory.and_then(Source::of).map(|source| source.added_to(current)));
}

/// Compose files declare no variables, so a misspelt name would otherwise go unnoticed.
fn warn_of_unused<'a>(files: &[PathBuf], names: impl Iterator<Item = &'a String>) {
    let mut names: Vec<_> = names.filter(|name| !name.starts_with("COMPOSE_")).collect();
    for file in files {
        if !names.is_empty()
            && let Ok(text) = document::read(file)
        {
            let is_separator = |letter: char| !letter.is_alphanumeric() && letter != '_';
            names.retain(|name| !text.split(is_separator).any(|word| word == name.as_str()));
        }
    }
    for name in names {
        output::warn(
            output::Harmless,
            format!("the Compose file does not mention the variable {name}"),
        );
    }
}

/// The pointer to each member's spec in a document, and its name.
pub(super) fn names(document: &Value) -> impl Iterator<Item = (String, &str)> {
    [("workloads", ""), ("steps", "/spec"), ("schedules", "")].into_iter().flat_map(
        move |(list, within)| {
            super::items(document, list).iter().enumerate().filter_map(move |(at, member)| {
                Some((format!("/{list}/{at}{within}"), text(member, &format!("{within}/name"))?))
            })
        },
    )
}

impl Project {
    /// Lets a service start without its files.
    pub(crate) fn allow_switch(&mut self) {
        self.document["switchVolumes"] = true.into();
    }

    /// Says where the deploy does not have the values that the user may expect.
    pub(crate) fn print_warnings(&self) {
        for warning in self.record.iter().flat_map(|record| &record.warnings) {
            output::say(format!("note: {warning}"));
        }
    }

    /// Whether the cluster has yet to record the document's flags or its commit.
    pub(crate) fn has_new_origin(&self) -> bool {
        let is_new = |field: &str| {
            !self.document[field].is_null() && self.document[field] != self.current.json[field]
        };
        is_new("flags") || (self.history.is_some() && is_new("commit"))
    }

    /// Drops the secrets that are not among these.
    pub(crate) fn retain_secrets(&mut self, used: &BTreeSet<String>) {
        if let Some(app) = &mut self.compose {
            app.secrets.retain(|secret| used.contains(&secret.name));
        }
        if let Some(record) = &mut self.record {
            record.retain_used(used);
        }
    }

    pub(crate) fn print_notes(&self) {
        for note in self.compose.iter().flat_map(|app| &app.notes) {
            output::say(format!("note: {}: {}", note.path, note.message));
        }
    }

    /// A spec file can make a deploy need a service that the conversion has taken for unneeded.
    pub(crate) fn check_complete(&self, deployed: &BTreeSet<String>) -> Outcome {
        let mut incomplete = self.compose.iter().flat_map(|app| &app.incomplete);
        match incomplete.find(|(service, _)| deployed.contains(*service)) {
            Some((service, path)) => {
                Err(Failure::usage(format!("{path} lacks its file or variable"))
                    .hint(format!("name {service} in the command too")))
            }
            None => Ok(()),
        }
    }

    /// Keeps only the notes on `x-palisade`. A key there that has no effect can be why nothing has changed.
    pub(crate) fn retain_notes_on_own_keys(&mut self) {
        if let Some(app) = &mut self.compose {
            app.notes.retain(|note| note.path.split('.').any(|key| key == "x-palisade"));
        }
    }

    /// Files that have nothing in common with the running app are most likely another app's, or the wrong folder.
    pub(crate) fn check_keeps_a_service(&self) -> Outcome {
        let running =
            self.current.members.iter().filter(|member| !member.is_step() && !member.is_missing());
        let old: Vec<&str> = running.map(|member| member.service.as_str()).collect();
        if old.is_empty() || names(&self.document).any(|(_, name)| old.contains(&name)) {
            return Ok(());
        }

        let (app, old) = (&self.target.name, old.join(", "));
        let detail = format!("these files would remove every service of app {app}: {old}");
        Err(Failure::new(Exit::Conflict, detail).hint(
            "check the folder, or pass --app NAME for another app; if you mean it, pass --replace-all",
        ))
    }

    /// Replaces pointers into the document, which the user has never seen, with members' names.
    pub(crate) fn explain(&self, mut failure: Failure) -> Failure {
        for (pointer, _) in &mut failure.problems {
            let place = names(&self.document).find_map(|(at, name)| {
                let rest = pointer.strip_prefix(&at)?;
                let origin = self.origins.get(name).map(|origin| format!(" ({origin})"));
                let member = format!("{name}{}", origin.unwrap_or_default());
                match rest {
                    "" => Some(member),
                    _ => rest.starts_with('/').then(|| format!("{member}: {rest}")),
                }
            });
            if let Some(place) = place {
                failure.detail = failure.detail.replacen(pointer.as_str(), &place, 1);
                *pointer = place;
            }
        }
        failure
    }
}
