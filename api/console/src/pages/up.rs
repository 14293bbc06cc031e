//! Deploying an app: an editor, then the changes, then the button.

use maud::{Markup, html};
use palisade_apps::api::{
    AppProject, AppRecord, AppState, Change, DEPLOY_APP, DEPLOY_PROJECT, Difference, Document,
    GET_DEFAULTS, GET_DOCUMENT, GET_PROJECT, GetAppDocument, ListApps, MemberChange, Network,
    StepEntry,
};
use palisade_contract::{Code, Error, harms::HarmKind, scope};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Page, app, apply, editor};
use crate::{
    consent,
    format::{self, command},
    typed,
    visit::{Fetched, Visit, url},
    widgets::{self, badge, card, card_with, facts, nothing, notice, prose, table},
};

const EXAMPLE: &str = "services:\n  web:\n    image: nginx:alpine\n    ports: [\"8080:80\"]\n";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Form {
    app: String,
    text: String,
    /// The text that the editor of an existing app began with.
    base: String,
    /// The path of the text, if it is one of the app's Compose files.
    file: String,
}

/// Comes before a pasted text is parsed.
pub(crate) fn check_permission(visit: &Visit, app: &str) -> Result<(), Error> {
    if visit.may(DEPLOY_APP.id, &json!({ "app": app })) {
        return Ok(());
    }
    Err(Error::new(Code::AccessDenied, "you may not deploy apps"))
}

/// What the editor begins with.
#[derive(Default)]
struct Source {
    text: String,
    /// Its path, if it is one of the app's Compose files.
    file: Option<String>,
    others: Vec<String>,
}

impl Source {
    /// An app's Compose file with this path, or its first. For an app without any, its specs.
    async fn of(visit: &Visit, name: &str, path: &str) -> Fetched<Self> {
        if name.is_empty() {
            return Ok(Self { text: EXAMPLE.to_owned(), ..Self::default() });
        }
        let request = GetAppDocument { app: name.to_owned(), ..GetAppDocument::default() };
        let Some(AppProject { compose, mut files, .. }) = project(visit, &request).await? else {
            let text = as_specs(&visit.query(GET_DOCUMENT, &request).await?);
            return Ok(Self { text, ..Self::default() });
        };

        let path = compose.first().filter(|_| path.is_empty()).map_or(path, String::as_str);
        let text = files.remove(path).ok_or_else(|| Error::not_found("file", path))?;
        Ok(Self { text, file: Some(path.to_owned()), others: files.into_keys().collect() })
    }
}

async fn project(visit: &Visit, request: &GetAppDocument) -> Fetched<Option<AppProject>> {
    if !visit.query(GET_DEFAULTS, &ListApps::default()).await?.takes_project {
        return Ok(None);
    }
    if_found(visit.query(GET_PROJECT, request).await)
}

fn if_found<T>(result: Fetched<T>) -> Fetched<Option<T>> {
    match result {
        Err(problem) if problem.status() == http::StatusCode::NOT_FOUND => Ok(None),
        found => found.map(Some),
    }
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let name = visit.at.param("app");
    check_permission(visit, name)?;
    let source = Source::of(visit, name, visit.at.param("file")).await?;
    let text = &source.text;
    let file = source.file.as_deref().unwrap_or_default();
    let draft = url(&["up"], &[("app", name), ("tenant", &visit.tenant), ("file", file)]);
    let editor = html! {
        form.editor data-post=(url(&["diff"], &[("tenant", &visit.tenant)])) data-dry-run data-into="plans" data-draft=(draft) {
            label.muted for="app" { "Name" }
            input #app name="app" value=(name) readonly[!name.is_empty()] pattern="[a-z0-9]([a-z0-9\\-]*[a-z0-9])?" required;
            @if !source.others.is_empty() {
                p.muted {
                    "Other files:"
                    @for file in &source.others {
                        " " a href=(url(&["up"], &[("app", name), ("tenant", &visit.tenant), ("file", file)])) { (file) }
                    }
                }
            }
            label.muted for="text" {
                (source.file.as_deref().unwrap_or("A Compose file, or specs separated by ---")) ". Nothing changes until you deploy."
            }
            textarea #text name="text" rows="22" spellcheck="false" required { (text) }
            @if !name.is_empty() { (editor::base(text)) }
            @if let Some(file) = &source.file { input type="hidden" name="file" value=(file); }
            button.primary { "Show changes" }
        }
    };
    let body = html! {
        div.columns #editor data-keep { (card("Files", editor)) div.stack #plans aria-live="polite" {} }
    };
    Ok(Page::new(
        "Deploy an app",
        command(&["up"], &[("--app", name), ("--tenant", &visit.tenant)]),
        body,
    ))
}

/// A document in the form of an app's spec files.
fn as_specs(document: &Document) -> String {
    let step = |entry: &StepEntry| {
        let mut options = json!(entry);
        if let Some(fields) = options.as_object_mut() {
            fields.retain(|name, _| name != "spec");
        }
        let mut spec = entry.spec.value.clone();
        spec["oneOff"] = if options == json!({}) { true.into() } else { options };
        spec
    };
    let workloads = document.workloads.iter().map(|spec| (spec.name(), spec.value.clone()));
    let steps = document.steps.iter().map(|entry| (entry.spec.name(), step(entry)));
    let schedules = document.schedules.iter().map(|spec| (spec.name(), spec.value.clone()));

    let texts = workloads.chain(steps).chain(schedules).map(|(name, mut spec)| {
        if let Some(after) = document.after.get(name) {
            spec["after"] = json!(after);
        }
        let text = format::editable(&spec);
        if text.ends_with('\n') { text } else { text + "\n" }
    });
    Vec::from_iter(texts).join("---\n")
}

/// What deploying the editor's text would do.
pub(crate) async fn changes(visit: &Visit, form: &Value) -> Markup {
    let planned = plan(visit, form).await;
    planned.unwrap_or_else(|problem| widgets::problem(&problem))
}

/// The conflict, if the app is no longer as it was when the editor was opened.
async fn conflict(visit: &Visit, app: Option<&AppRecord>, form: &Form) -> Fetched<Option<Markup>> {
    let Form { app: name, base, file, .. } = form;
    if base.is_empty() {
        return Ok(None);
    }
    let Some(app) = app else {
        let again = url(&["up"], &[("tenant", &visit.tenant)]);
        return Ok(Some(editor::conflict(name, base, None, &again)));
    };
    let text = Source::of(visit, name, file).await?.text;
    let again = url(&["up"], &[("app", name), ("tenant", &app.tenant)]);
    Ok((text != *base).then(|| editor::conflict(name, base, Some(&text), &again)))
}

/// What to ask before a deploy that removes services or scales them to zero.
fn question(name: &str, members: &[MemberChange]) -> Option<String> {
    let mut effects = Vec::new();
    for member in members {
        if member.change == Change::Removed {
            effects.push(format!("remove {}", member.service));
        } else if member.differences.iter().any(|field| field.path == "/count" && field.after == 0)
        {
            effects.push(format!("scale {} to 0", member.service));
        }
    }

    let effects = format::abridged(&effects.join(", "), 200);
    (!effects.is_empty()).then(|| format!("Deploy {name}, and {effects}?"))
}

/// The refusal of a text that names another tenant than the editor's, or that would replace another app than it names.
fn misdirected(visit: &Visit, current: Option<&AppRecord>, document: &Value) -> Option<Markup> {
    let own = scope::label(&visit.tenant);
    let tenant = document["tenant"].as_str().map_or(own, scope::label);
    let (key, named, edited) =
        match (document["app"].as_str(), current.map(|app| app.name.as_str())) {
            _ if tenant != own => ("tenant", tenant, own),
            (Some(named), Some(edited)) if named != edited => ("app", named, edited),
            _ => return None,
        };
    let body = html! {
        strong {
            "The text is for " (key) " " (named) ", but this would deploy it to "
            @if edited == scope::CLUSTER { "the cluster itself." } @else { (key) " " (edited) "." }
        }
        p {
            "Paste it into " a href=(url(&["up"], &[("tenant", tenant)])) target="_blank" { "a new editor" }
            ", or remove its " code { (key) } "."
        }
    };
    Some(notice("bad", body))
}

/// The call that deploys the editor's text.
struct Deploy {
    method: &'static str,
    input: Value,
    notes: Vec<String>,
}

impl Deploy {
    /// The cluster converts a Compose file, once it has its encryption key.
    async fn of(visit: &Visit, current: Option<&AppRecord>, form: &Form) -> Fetched<Self> {
        let Form { app: name, text, file, .. } = form;
        let of_files = |input| Self { method: DEPLOY_PROJECT.id, input, notes: Vec::new() };
        if !file.is_empty() {
            return Ok(of_files(json!({ "files": { file.as_str(): text } })));
        }
        let defaults = visit.query(GET_DEFAULTS, &ListApps::default()).await?;
        if defaults.takes_project && palisade_compose::is_compose_text(text) {
            return Ok(of_files(
                json!({ "files": { "compose.yaml": text }, "compose": ["compose.yaml"] }),
            ));
        }

        // An app keeps its kind of network until it is down.
        let network = current
            .filter(|app| app.state != AppState::Down)
            .map_or(defaults.network, |app| app.network);
        let parsed =
            (visit.console.parse_app)(text, name, network == Network::Cluster, &json!(current));
        let (input, notes) = parsed.map_err(|why| Error::new(Code::InvalidInput, why))?;
        Ok(Self { method: DEPLOY_APP.id, input, notes })
    }
}

async fn plan(visit: &Visit, form: &Value) -> Fetched<Markup> {
    let form: Form = typed::form(form)?;
    let name = form.app.as_str();
    let current = if_found(app::find(visit, name).await)?;
    let current = current.as_ref();
    if let Some(conflict) = conflict(visit, current, &form).await? {
        return Ok(conflict);
    }
    let Deploy { method, mut input, notes } = Deploy::of(visit, current, &form).await?;
    if let Some(refusal) = misdirected(visit, current, &input) {
        return Ok(refusal);
    }

    input["app"] = name.into();
    let (body, refusal) = consent::plan(visit, method, &input).await?;
    // Both methods have this response.
    let planned = typed::read(DEPLOY_APP, &body)?;
    let members = &planned.members;

    // What is deployed is what was shown: it fails if someone else deploys first.
    let mut deploy =
        visit.action("Deploy", method, input).primary().if_match(current.map(|app| app.revision));
    let is_taken = form.base.is_empty() && current.is_some();
    let replace = is_taken.then(|| format!("The app {name} exists already. Deploy over it?"));
    if let Some(question) = question(name, members).or(replace) {
        deploy = deploy.confirm(question);
    }
    let deploy = deploy.choices(&[HarmKind::JoinNetwork, HarmKind::NoUndo]);

    let body = html! {
        (facts(&[("App", html! { (name) }), ("Tenant", html! { (planned.tenant) })]))
        @if let Some(why) = &refusal { (notice("bad", prose(&format::capitalized(why)))) }
        @for warning in notes.iter().chain(planned.warnings.iter()) { (notice("warn", prose(warning))) }
        (member_warnings(members))
        @if planned.change == Change::Unchanged { (nothing("Nothing would change.")) } @else {
            (table(&["Service", "Kind", "Change"], members, "", summary))
            @for member in members.iter().filter(|one| one.change == Change::Updated || !one.differences.is_empty()) { (details(member)) }
            @if planned.approvals > 0 { (notice("warn", html! { "The deploy will wait for approval." })) }
            (deploy.then(url(&["apps", name], &[("tenant", &planned.tenant)])))
        }
    };
    let verb = if planned.change == Change::Created {
        "new app".to_owned()
    } else {
        format::word(&planned.change)
    };
    Ok(card_with("Changes", badge("idle", &verb), body))
}

pub(super) fn member_warnings(members: &[MemberChange]) -> Markup {
    html! {
        @for member in members.iter().filter(|one| one.change != Change::Unchanged) {
            @for warning in member.plan.iter().flat_map(|plan| plan.warnings.texts()) {
                (notice("warn", html! { (member.service) ": " (prose(warning)) }))
            }
        }
    }
}

pub(super) fn summary(member: &MemberChange) -> Markup {
    let tone = match member.change.known() {
        Some(Change::Removed) => "warn",
        Some(Change::Unchanged | Change::Kept) => "idle",
        _ => "busy",
    };
    html! { td.name { (member.service) } td { (format::word(&member.kind)) } td { (badge(tone, &format::word(&member.change))) } }
}

fn details(member: &MemberChange) -> Markup {
    let side = |value: fn(&Difference) -> &Value| -> Value {
        let present = member.differences.iter().filter(|field| !value(field).is_null());
        present.map(|field| (field.path.as_str(), value(field).clone())).collect()
    };
    html! {
        details open {
            summary { (member.service) }
            (widgets::diff(&side(|field| &field.before), &side(|field| &field.after)))
            @if let Some(plan) = &member.plan { (apply::steps(plan)) }
        }
    }
}
