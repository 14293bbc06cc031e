//! `apps.variables` and `apps.setVariables`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_compose::{Bundle, Conversion, References};
use palisade_contract::{
    Check, Code, Error, MethodContext, Problems, Result, Warnings, abridged,
    secrets::SECRET_BYTES_MAX, time::rfc3339,
};
use palisade_state::{Tx, View};
use palisade_workloads::apps;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    project::{self, Basis, NOTES_MAX},
    read::AppSelector,
    up::{self, Request},
};
use crate::{
    admit::own_workload,
    document::slug,
    project::{
        carry::{Carry, check_keeps_sent},
        convert::{Held, refuse},
        has_member, import,
        patch::{self, Patched},
        record::{CURRENT, Record, Variable},
        variables,
        vault::{self, Vault},
    },
    records::AppRow,
    responses::Changed,
};

const VARIABLES_MAX: usize = 500;
const NAME_BYTES_MAX: usize = 200;
/// Of the values in one call.
const BYTES_MAX: usize = 256 * 1024;
const TITLE_CHARS_MAX: usize = 60;

/// A variable of an app, without its value.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppVariable {
    /// Its name.
    pub name: String,
    /// Who set it. Empty if its value comes from a file.
    pub set_by: String,
    /// When it was set. Empty if its value comes from a file.
    pub set_at: String,
    /// The deployed file that its value comes from, such as `.env`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
}

/// The variables of an app.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct AppVariables {
    /// In the order of their names.
    pub items: Vec<AppVariable>,
}

/// Input of `apps.setVariables`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SetAppVariables {
    /// The app's name. It need not be deployed yet.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// The values to set, by name.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    pub set: BTreeMap<String, String>,
    /// More values to set, in the format of `.env`. One that refers to other variables follows their later changes. A new
    /// name is refused if it would replace the value of another file of the project.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    pub text: String,
    /// The variables to remove, also from the deployed files.
    #[serde(default)]
    pub unset: BTreeSet<String>,
}

impl Check for SetAppVariables {
    fn check(&self, _: &str, problems: &mut Problems) {
        super::check_names(&self.tenant, &self.app, problems);
    }
}

/// The response of `apps.setVariables`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppVariablesChange {
    /// The variables that change.
    pub changed: Vec<String>,
    /// The services that use them.
    pub services: BTreeSet<String>,
    /// The deploy of those services. The change holds only if it succeeds. Null if nothing has to be deployed.
    pub deploy: Option<Changed>,
    /// What else the user should know.
    pub warnings: Warnings,
}

pub(crate) fn list(cx: &MethodContext, view: &View, input: AppSelector) -> Result<AppVariables> {
    let mut tx = Tx::new(view.clone());
    let row = AppRow::read_or_new(&mut tx, &input.tenant, &input.app)?;
    let record = Record::read(&mut tx, &row, CURRENT)?;
    if row.version == 0 && record == Record::default() {
        super::found(None, &row.name)?;
    }

    let mut items = BTreeMap::new();
    for (name, variable) in &record.variables {
        let set_by = super::display_name(&cx.context, view, &variable.set_by, &row.tenant)?;
        let set_at = rfc3339(variable.set_at_ms);
        items.insert(name.clone(), AppVariable { name: name.clone(), set_by, set_at, file: None });
    }
    if record.files.is_some() {
        for (name, variable) in variables::of_files(&Vault::new(&cx.context, view, &row)?, &record)?
        {
            let file = Some(variable.file);
            items.insert(name.clone(), AppVariable { name, file, ..AppVariable::default() });
        }
    }
    Ok(AppVariables { items: items.into_values().collect() })
}

/// It does not repeat a value that the user has written after the name.
pub(super) fn no_such_variable(app: &str, name: &str) -> Error {
    let name = abridged(name.split('=').next().unwrap_or_default());
    Error::new(Code::NotFound, format!("app {app} has no variable {name}"))
        .hint("`palisade env ls` lists its variables")
}

fn invalid(detail: impl Into<String>) -> Error {
    Error::new(Code::InvalidInput, detail.into())
}

impl SetAppVariables {
    /// No message has a name that is invalid, because that can be a value.
    fn values(&self) -> Result<BTreeMap<String, String>> {
        let mut values = BTreeMap::new();
        match palisade_compose::parse_variables(&self.text) {
            Ok(parsed) => values = parsed,
            Err(refusals) => refuse(&refusals)?,
        }
        values.extend(self.set.clone());

        if values.is_empty() && self.unset.is_empty() {
            return Err(invalid("there is no variable to set or remove")
                .hint("write one NAME=VALUE on each line"));
        }
        if values.len() > VARIABLES_MAX
            || values.values().map(String::len).sum::<usize>() > BYTES_MAX
        {
            return Err(invalid(format!(
                "one call can set at most {VARIABLES_MAX} variables and {BYTES_MAX} bytes"
            )));
        }
        for (name, value) in &values {
            let is_letter = |letter: char| letter.is_alphanumeric() || "_.-[]".contains(letter);
            if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_letter) {
                return Err(invalid(format!(
                    "a variable's name must have 1 to {NAME_BYTES_MAX} letters, digits, underscores, dots and hyphens"
                )));
            }
            if value.len() > SECRET_BYTES_MAX || value.contains('\0') {
                return Err(invalid(format!(
                    "{name} must have at most {SECRET_BYTES_MAX} bytes, and no NUL byte"
                )));
            }
        }
        Ok(values)
    }

    /// The app's record with these changes.
    fn apply(
        &self,
        cx: &MethodContext,
        view: &View,
        held: &mut Held,
        values: &BTreeMap<String, String>,
        warnings: &mut Warnings,
    ) -> Result<Record> {
        let mut record = held.record.clone();
        self.remove(held, &mut record)?;

        let templates = self.templates(warnings);
        for (name, value) in values {
            let template = templates.get(name);
            let new = Variable {
                secret: held.vault.add_value(template.unwrap_or(value))?,
                set_by: cx.principal.name.clone(),
                set_at_ms: view.clock().wall_ms,
                is_copied: false,
                is_imported: !self.set.contains_key(name),
                is_template: template.is_some(),
            };
            match record.variables.get_mut(name) {
                Some(old)
                    if (&old.secret, old.is_template) == (&new.secret, new.is_template)
                        && !old.is_copied =>
                {
                    old.is_imported &= new.is_imported;
                }
                _ => _ = record.variables.insert(name.clone(), new),
            }
        }
        if record.variables.len() > VARIABLES_MAX {
            return Err(invalid(format!("an app can have at most {VARIABLES_MAX} variables")));
        }
        check_references(held, &record)?;
        Ok(record)
    }

    /// Removes the variables of `unset` from a record, and from its files.
    fn remove(&self, held: &mut Held, record: &mut Record) -> Result<()> {
        let mut of_files = BTreeSet::new();
        if let Some(mut files) = held.files.clone().filter(|_| !self.unset.is_empty()) {
            let options = variables::options(&held.vault, record)?;
            of_files = files.bundle.remove_variables(&self.unset, &options);
            record.files = Some(held.vault.add_files(&files)?);
        }
        for name in &self.unset {
            if record.variables.remove(name).is_none() && !of_files.contains(name) {
                return Err(no_such_variable(&self.app, name));
            }
        }
        Ok(())
    }

    /// The lines of `text` that keep their references. It warns of those that do not.
    fn templates(&self, warnings: &mut Warnings) -> BTreeMap<String, String> {
        let References { mut templates, ordered, .. } = References::of(&self.text);
        templates.retain(|name, _| !self.set.contains_key(name));

        if !ordered.is_empty() {
            let names = Vec::from_iter(ordered).join(", ");
            warnings.push_harmless(format!(
                "the references in {names} will not follow later changes, because the file sets those variables again \
                 or further down"
            ));
        }
        templates
    }

    /// Whether it imports a name that the app does not have. That must change no service's value.
    fn adds(&self, name: &str, before: &Record) -> bool {
        !self.set.contains_key(name) && !before.variables.contains_key(name)
    }
}

/// Refuses variables that refer to each other or to a missing one, or that expand beyond the limit of a value.
fn check_references(held: &Held, record: &Record) -> Result<()> {
    if record.templates().is_empty() {
        return Ok(());
    }
    let of_files = variables::of_files(&held.vault, record)?;
    let (texts, templates) = variables::texts(&held.vault, record, &of_files)?;
    let values = match palisade_compose::expand_variables(&texts, &templates) {
        Ok(values) => values,
        Err(refusals) => return refuse(&refusals),
    };

    let bytes = |name: &String| texts[name].len().max(values[name].len());
    match templates.iter().find(|name| bytes(name) > SECRET_BYTES_MAX) {
        Some(name) => Err(invalid(format!("{name} would have more than {SECRET_BYTES_MAX} bytes"))),
        None => Ok(()),
    }
}

pub(crate) fn set(
    cx: &MethodContext,
    tx: &mut Tx,
    input: SetAppVariables,
) -> Result<AppVariablesChange> {
    let values = input.values()?;
    let mut held = Held::read(cx, tx, &input.tenant, &input.app)?;
    up::check_idle(cx, tx, &held.row)?;
    let mut response = AppVariablesChange::default();
    let mut record = input.apply(cx, tx.view(), &mut held, &values, &mut response.warnings)?;
    let different = held.record.differences(&record).into_iter().map(str::to_owned);
    response.changed = Vec::from_iter(&BTreeSet::from_iter(different) | &input.unset);

    let is_up = held.row.is_up(&cx.context, tx.view())?;
    let basis = if is_up { Basis::of(cx, tx, &mut held)? } else { None };
    let Some(Basis { carry, request: running, .. }) = basis else {
        if let Some(files) = held.files.clone().filter(|_| !input.text.is_empty()) {
            let conversion = held.convert(cx, tx.view(), &files.bundle, &record)?;
            refuse(&import::refusals(&conversion, |name| input.adds(name, &held.record)))?;
        }
        let why =
            if is_up { "the cluster has no Compose files of it" } else { "it is not deployed" };
        response.warnings.push_harmless(format!(
            "app {} gets its variables with the next `palisade up` of a Compose file, because {why}",
            input.app
        ));
        return save(cx, tx, &held, record, response);
    };

    // The flags and the shell of the last `up` have won over a file, so they also win over its import.
    let is_chosen = |name: &&String| {
        input.set.contains_key(*name)
            || (response.changed.contains(name) && !input.adds(name, &held.record))
    };
    let mut bundle = held.vault.files(&record)?.unwrap_or_default().bundle.with_sent_texts();
    bundle.changed_later.extend(values.keys().filter(is_chosen).cloned());
    let conversion = held.convert(cx, tx.view(), &bundle, &record)?;
    refuse(&conversion.refusals)?;
    refuse(&import::refusals(&conversion, |name| input.adds(name, &held.record)))?;
    let app = &conversion.app;
    held.add_files(&mut record, bundle.clone(), app)?;

    let new = carry.complete(app);
    let mut patched =
        patch::apply(&carry.deployed, &carry.complete(&carry.converted).document, &new.document);
    spare_one_offs(cx, tx.view(), &mut held, (&bundle, &record), &mut patched.changed)?;
    new.check(|service| patched.changed.contains(service))?;
    check_keeps_sent(&bundle, app, |service| patched.changed.contains(service))?;
    response.services = &patched.changed | &patched.removed;
    response.add_warnings(&carry, &conversion, &input, &values);
    if response.services.is_empty() {
        return save(cx, tx, &held, record, response);
    }

    let names = Vec::from_iter(values.keys().chain(&input.unset).map(String::as_str)).join(", ");
    let request = Request {
        record: Some(record),
        title: Some(format!("env {names:.TITLE_CHARS_MAX$}")),
        ..to_request(cx, tx, &held.row, (&carry.deployed, patched))?
    };
    response.deploy = Some(project::start(cx, tx, &held, request, running)?);
    Ok(response)
}

/// A variable must not run a service again that is deployed only because a command has named it, such as a restore.
fn spare_one_offs(
    cx: &MethodContext,
    view: &View,
    held: &mut Held,
    (bundle, record): (&Bundle, &Record),
    changed: &mut BTreeSet<String>,
) -> Result<()> {
    let Some(flags) = held.row.flags(&cx.context, view)? else { return Ok(()) };
    let usual = bundle.clone().with_profiles(flags.profiles);
    if usual == *bundle {
        return Ok(());
    }

    let usual = held.convert(cx, view, &usual, record)?.app.document;
    for member in held.row.members.iter().filter(|member| !has_member(&usual, &member.service)) {
        let observed = apps::observe(&cx.context, view, &held.row.tenant, &member.name)?;
        if observed.is_none_or(|workload| workload.status.healthy == 0) {
            changed.remove(&member.service);
        }
    }
    Ok(())
}

impl AppVariablesChange {
    fn add_warnings(
        &mut self,
        carry: &Carry,
        conversion: &Conversion,
        input: &SetAppVariables,
        set: &BTreeMap<String, String>,
    ) {
        let app = &conversion.app;
        self.warnings.extend_harmless(project::stale_builds(carry, app));
        if !input.text.is_empty() {
            self.warnings.extend_harmless(conversion.warnings.iter().cloned());
        }
        for note in
            app.notes.iter().filter(|note| !carry.converted.notes.contains(note)).take(NOTES_MAX)
        {
            self.warnings.push_harmless(format!("{}: {}", note.path, note.message));
        }

        if !conversion.bundle.names_in(".env").is_empty()
            && app.seeds.iter().any(|seed| seed.path == ".")
        {
            self.warnings.push_harmless(
                "the .env in the mounted project stays as it is; a program that reads it needs an edit of that file, and `palisade up`".to_owned(),
            );
        }

        let unused = set.keys().filter(|name| !conversion.names_used.contains(*name));
        let unused = Vec::from_iter(unused.map(String::as_str));
        if let Some(first) = unused.first() {
            self.warnings.push_harmless(format!(
                "no service uses {}; write `{first}: ${{{first}}}` under a service's `environment`, and run `palisade up`",
                unused.join(", ")
            ));
        }
    }
}

/// Stores a change that needs no deploy. A rollback to what runs now keeps it.
fn save(
    cx: &MethodContext,
    tx: &mut Tx,
    held: &Held,
    record: Record,
    response: AppVariablesChange,
) -> Result<AppVariablesChange> {
    let row = &held.row;
    record.write(tx, row, CURRENT)?;
    if let Some(good) = row.last_good(&cx.context, tx.view())? {
        record.write(tx, row, good.version)?;
    }
    held.vault.store(cx, tx, &record.secrets().collect())?;
    vault::collect(&cx.context, tx, row, vault::UNUSED_MS)?;

    if !response.changed.is_empty() {
        let data =
            json!({ "app": row.name, "variables": response.changed, "by": cx.principal.name });
        tx.publish("app.variables.changed", &row.tenant, format!("app/{}", row.name), &data);
    }
    Ok(response)
}

/// Deploys only the changed services, and takes them all back if one fails. An app that has never run is deployed whole,
/// and so is a clone whose services wait for its steps.
fn to_request(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    (deployed, patched): (&Value, Patched),
) -> Result<Request> {
    let Patched { mut document, changed, removed } = patched;
    if row.last_good(&cx.context, tx.view())?.is_some() && !row.awaits_steps() {
        document["part"] = json!({ "only": changed, "remove": removed });
        document["atomic"] = true.into();
        for spec in crate::data::items(&mut document, "/workloads") {
            let mut before = deployed["workloads"].as_array().into_iter().flatten();
            if let Some(before) = before.find(|before| before["name"] == spec["name"]) {
                keep_edits(tx, row, before, spec)?;
            }
        }
    }
    // A command may have changed that setting since the files were deployed.
    Ok(Request { snapshots: None, ..up::parse(row, document)? })
}

/// A service that was scaled, stopped or given another image since its deploy stays so, unless the variable decides that.
pub(super) fn keep_edits(
    tx: &mut Tx,
    row: &AppRow,
    before: &Value,
    spec: &mut Value,
) -> Result<()> {
    let name = format!("{}-{}", row.name, slug(spec["name"].as_str().unwrap_or_default()));
    let Some(workload) = own_workload(tx, &row.tenant, &row.name, &name)? else { return Ok(()) };
    let now = &workload.spec;

    let has_own_count = now.autoscale.is_none() && spec["mode"] != "perNode";
    if has_own_count
        && spec["count"] == before["count"]
        && (now.count == 0 || !spec["count"].is_null())
    {
        spec["count"] = json!(now.count);
    }
    if spec["wanted"] == before["wanted"] {
        spec["wanted"] = json!(now.wanted);
    }
    if !workload.is_halted && spec["task"]["image"] == before["task"]["image"] {
        spec["task"]["image"] = json!(now.task.image);
    }
    Ok(())
}
