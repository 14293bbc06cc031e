//! Has the cluster convert a Compose project, because it holds the app's variables and the files that a checkout lacks.
//!
//! What this machine reads, builds and sends is decided here. The cluster supplies only the variables that it depends on.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use palisade_client::{Call, Client};
use palisade_compose::{
    App, Conversion, Finding, Options, Seed,
    checkout::{Checkout, Choice, Seen},
};
use palisade_contract::{
    harms::HarmKind,
    secrets::{APP_FILES_PREFIX, is_kept},
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{checkout::History, kinds, responses::parse, target::Target};
use crate::{
    commands::compose,
    output::{self, Exit, Failure, Outcome},
};

/// A variable can name a file, whose variables name another.
const ROUNDS_MAX: usize = 5;

#[derive(Deserialize)]
struct Message {
    path: String,
    message: String,
}

/// The response of `apps.convert`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Response {
    refusals: Vec<Message>,
    notes: Vec<Message>,
    warnings: Vec<String>,
    variables: Vec<String>,
    client_variables: BTreeMap<String, String>,
    document: Value,
    builds: BTreeMap<String, String>,
    seeds: Option<Vec<Seed>>,
    record: String,
    is_current: bool,
    missing: Vec<String>,
    conflicts: Vec<Message>,
    seen: Option<Seen>,
}

/// The record that the cluster is to keep of a converted project.
pub(super) struct Record {
    pub id: String,
    /// The cluster has these files and variables already.
    pub is_current: bool,
    /// The secrets that the cluster has yet to store.
    pub missing: Vec<String>,
    pub warnings: Vec<String>,
    /// The `COMPOSE_FILE` of the cluster's variables.
    pub listed_files: Option<String>,
    project: Value,
    checkout: Option<Checkout>,
    joins_network: bool,
}

/// Adds the settings that are in use.
fn with_settings(mut input: Value, joins_network: bool, checkout: Option<&Checkout>) -> Value {
    if let Some(checkout) = checkout {
        input["checkout"] = json!(checkout);
    }
    if joins_network {
        input["joinNetwork"] = json!(true);
    }
    input
}

impl Record {
    /// Leaves out the secrets that are not among those of a document.
    pub(crate) fn retain_used(&mut self, used: &BTreeSet<String>) {
        self.missing.retain(|name| name.starts_with(APP_FILES_PREFIX) || used.contains(name));
    }

    /// Has the cluster store the files and the secrets.
    pub async fn stage(&self, client: &Client, target: &Target) -> Outcome {
        if self.missing.is_empty() {
            return Ok(());
        }
        self.send(client, target).await
    }

    /// Fails if someone has deployed other variables since the conversion. [`Self::stage`] does so if it stores anything.
    pub async fn check_current(&self, client: &Client, target: &Target) -> Outcome {
        if self.checkout.is_none() || !self.missing.is_empty() {
            return Ok(());
        }
        self.send(client, target).await
    }

    async fn send(&self, client: &Client, target: &Target) -> Outcome {
        let input = json!({ "project": self.project, "record": self.id, "secrets": self.missing });
        let input = with_settings(input, self.joins_network, self.checkout.as_ref());
        client
            .call(target.whose.say(Call::post(format!("{}/stage", target.path())).json(input)))
            .await?;
        for name in self.missing.iter().filter(|name| !is_kept(name)) {
            output::say(format!("secret/{name} created"));
        }
        Ok(())
    }
}

/// What a command asks of a conversion, besides its files and options.
#[derive(Clone, Copy)]
pub(super) struct Wishes {
    pub joins_network: bool,
    /// No flag or variable lists the Compose files.
    pub finds_override: bool,
}

/// What became of a project that was sent to the cluster.
pub(super) enum Converted {
    Kept(Box<(App, Record)>),
    /// The cluster cannot keep it, for this reason.
    NotKept(&'static str),
    /// Commands such as `compose down` read the files without the permission to deploy them.
    Denied,
}

impl Converted {
    pub const fn why_unkept(&self) -> Option<&'static str> {
        match self {
            Self::NotKept(why) => Some(why),
            Self::Kept(_) | Self::Denied => None,
        }
    }
}

/// A project whose mounted files are too large for the cluster to keep has them uploaded.
pub(super) async fn in_cluster(
    client: &Client,
    target: &Target,
    (files, options): (&[PathBuf], &Options),
    wishes: Wishes,
    history: &mut History,
) -> Outcome<Converted> {
    let whole = Box::pin(convert(client, target, (files, options), wishes, history)).await?;
    if whole.why_unkept().is_none() {
        return Ok(whole);
    }
    let options = Options { uploads_mounted_files: true, ..options.clone() };
    Box::pin(convert(client, target, (files, &options), wishes, history)).await
}

async fn convert(
    client: &Client,
    target: &Target,
    (files, options): (&[PathBuf], &Options),
    Wishes { joins_network, finds_override }: Wishes,
    history: &mut History,
) -> Outcome<Converted> {
    let Some(mut local) = compose::gather(files, options)? else {
        return Ok(Converted::NotKept("it is too large, or is not YAML"));
    };
    let own_paths =
        BTreeSet::from_iter(local.bundle.outside_paths().into_iter().map(str::to_owned));
    let mut options = options.clone();

    for _ in 0..ROUNDS_MAX {
        let project = json!(local.bundle);
        let input = json!({ "project": project, "openRoutes": crate::harms::is_allowed(HarmKind::OpenRoute) });
        let locate = |path: &str| PathBuf::from(compose::locate(files, &options, path));
        let checkout = kinds::describe(&local.bundle, locate, finds_override, history);
        let input = with_settings(input, joins_network, Some(&checkout));
        let call =
            target.whose.say(Call::post_query(format!("{}/convert", target.path())).json(input));
        let mut response: Response = match client.call(call).await {
            Err(error) if error.is("TOO_LARGE") => {
                return Ok(Converted::NotKept("its files are too large"));
            }
            Err(error) if error.is("ACCESS_DENIED") => return Ok(Converted::Denied),
            response => parse(&response?.body)?,
        };

        if response.client_variables != local.client_variables {
            local = gather_with(files, &mut options, &local, &response.client_variables)?;
        }
        if let Some(path) =
            local.bundle.outside_paths().into_iter().find(|path| !own_paths.contains(*path))
        {
            let detail = format!(
                "a variable from the cluster leads to {path}, which is outside the project"
            );
            return Err(
                Failure::usage(detail).hint("if that may be sent, pass the variable with --var")
            );
        }
        offer_shell(&mut local, &mut response);

        if json!(local.bundle) == project {
            history.note(response.seen.take().unwrap_or_default());
            if !response.conflicts.is_empty() {
                return Err(conflict(target, response.conflicts));
            }
            let (app, record) = response.into_app(local.app, project, (files, &options))?;
            let record = Record { checkout: Some(checkout), joins_network, ..record };
            return Ok(Converted::Kept(Box::new((app, record))));
        }
    }
    Err(disagreement())
}

/// Reads the project again, with the cluster's values for the variables that decide what is read and built.
fn gather_with(
    files: &[PathBuf],
    options: &mut Options,
    before: &Conversion,
    values: &BTreeMap<String, String>,
) -> Outcome<Conversion> {
    options.app_variables.clone_from(values);
    // A value that stays deployed must also win over this checkout's `--env-file`.
    let differs = |name: &&String| {
        before.client_variables.get(*name).is_some_and(|own| Some(own) != values.get(*name))
    };
    options.changed_later.extend(values.keys().filter(differs).cloned());

    let mut local = compose::gather(files, options)?.ok_or_else(disagreement)?;
    local.bundle.changed_later.clone_from(&before.bundle.changed_later);
    Ok(local)
}

fn conflict(target: &Target, conflicts: Vec<Message>) -> Failure {
    let detail = format!("this checkout conflicts with what app {} has deployed", target.name);
    let hint = format!("{}; `palisade env get NAME` prints a deployed variable", Choice::HINT);
    let mut failure = Failure::new(Exit::Conflict, detail).hint(hint);
    failure.problems = conflicts.into_iter().map(|one| (one.path, one.message)).collect();
    failure
}

pub(super) fn warn_of_unkept(why: &str) {
    output::warn(
        output::Harmless,
        format!(
            "the cluster cannot keep this project or apply `palisade env` to it, because {why}"
        ),
    );
}

fn disagreement() -> Failure {
    Failure::new(Exit::Conflict, "the cluster and this machine read the project differently")
        .hint("run the command again, with a `palisade` of the cluster's release")
}

/// Sends those of the shell's variables that override the cluster's.
fn offer_shell(local: &mut Conversion, response: &mut Response) {
    for name in
        BTreeSet::from_iter(response.variables.iter().chain(response.client_variables.keys()))
    {
        if let Ok(value) = std::env::var(name)
            && !local.bundle.offer_variable(name, value)
        {
            response.warnings.push(format!(
                "the shell's {name} is ignored, because no file here mentions it; --var overrides the app's variable"
            ));
        }
    }
}

fn findings(messages: Vec<Message>) -> Vec<Finding> {
    messages.into_iter().map(|Message { path, message }| Finding { path, message }).collect()
}

impl Response {
    /// The cluster's document, with the builds and the paths of the local conversion.
    fn into_app(
        mut self,
        mut app: App,
        project: Value,
        (files, options): (&[PathBuf], &Options),
    ) -> Outcome<(App, Record)> {
        if !self.refusals.is_empty() {
            return Err(compose::refused(&compose::origin(files), findings(self.refusals)));
        }

        for build in &mut app.builds {
            let pointers = build.services.iter().map(|service| self.builds.remove(service));
            build.pointers = pointers.collect::<Option<_>>().ok_or_else(disagreement)?;
        }
        let mut seeds = self.seeds.unwrap_or_default();
        for seed in &mut seeds {
            seed.path = compose::locate(files, options, &seed.path);
        }
        if !self.builds.is_empty()
            || !seeds.iter().all(|seed| app.seeds.iter().any(|own| own.path == seed.path))
        {
            return Err(disagreement());
        }

        // The secrets of a build come only from this machine.
        app.notes.retain(|note| note.path.contains(".build.secrets"));
        app.notes.extend(findings(self.notes));
        app.notes.sort();
        app.notes.dedup();
        app.secrets.clear();
        app.seeds = seeds;
        app.document = self.document;

        let record = Record {
            id: self.record,
            is_current: self.is_current,
            missing: self.missing,
            warnings: self.warnings,
            listed_files: self.client_variables.remove("COMPOSE_FILE"),
            project,
            checkout: None,
            joins_network: false,
        };
        Ok((app, record))
    }
}
