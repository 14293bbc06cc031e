//! Applying specs: an editor, then their plans, then the button.

use std::collections::BTreeSet;

use maud::{Markup, html};
use palisade_contract::{Code, Error, scope};
use palisade_workloads::api::{
    APPLY_WORKLOAD, Change, GET_WORKLOAD, WorkloadPlan, WorkloadResponse,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Page, editor, workload};
use crate::{
    consent,
    format::{self, Fields as _, abridged, command},
    typed,
    visit::{Fetched, Visit, url},
    widgets::{self, badge, card, card_with, facts, nothing, notice, prose},
};

/// Specs that are planned at once.
const SPECS_MAX: usize = 20;
const EXAMPLE: &str =
    "name: hello\ncount: 2\ntask:\n  command: [palisade, hello]\nports:\n  - name: http\n";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Form {
    spec: String,
    /// The text that the editor of an existing workload began with.
    base: String,
}

/// Comes before a pasted text is parsed. Each spec in it is authorized again when it is planned.
pub(crate) fn check_permission(visit: &Visit) -> Result<(), Error> {
    if visit.may(APPLY_WORKLOAD.id, &json!({ "workload": visit.at.param("workload") })) {
        return Ok(());
    }
    Err(Error::new(Code::AccessDenied, "you may not apply workloads"))
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    check_permission(visit)?;
    let name = visit.at.param("workload");
    let current = match name {
        "" => None,
        _ => Some(workload::find(visit, name).await?),
    };
    let text =
        current.as_ref().map_or(EXAMPLE.to_owned(), |one| format::editable(&json!(one.spec)));
    let target = url(&["plan"], &[("tenant", &visit.tenant), ("workload", name)]);
    let editor = html! {
        form.editor data-post=(target) data-dry-run data-into="plans" data-draft=(target) {
            label.muted for="text" { "YAML, JSON or TOML. Nothing changes until you apply the plan." }
            textarea #text name="spec" rows="22" spellcheck="false" required { (text) }
            @if let Some(current) = &current { (editor::base(&as_base(current))) }
            button.primary { "Plan" }
        }
    };
    let body = html! {
        div.columns #editor data-keep { (card("Spec", editor)) div.stack #plans aria-live="polite" {} }
    };
    let cli = command(&["workload", "apply", "-f", "FILE"], &[("--tenant", &visit.tenant)]);
    Ok(Page::new("Apply a spec", cli, body))
}

/// What an edit conflicts with. The autoscaler's count is left out, because applying a spec keeps it.
fn as_base(workload: &WorkloadResponse) -> String {
    let mut spec = json!(workload.spec);
    if let Some(fields) = spec.as_object_mut().filter(|_| workload.spec.autoscale.is_some()) {
        fields.retain(|name, _| name != "count");
    }
    format::editable(&spec)
}

/// What applying the editor's specs would do.
pub(crate) async fn plans(visit: &Visit, form: &Value) -> Markup {
    let planned = plan_all(visit, form).await;
    planned.unwrap_or_else(|problem| widgets::problem(&problem))
}

async fn plan_all(visit: &Visit, form: &Value) -> Fetched<Markup> {
    let invalid = |why: String| Error::new(Code::InvalidInput, why);
    let Form { spec: text, base } = typed::form(form)?;
    let specs = (visit.console.parse_specs)(&text).map_err(invalid)?;
    if specs.len() > SPECS_MAX {
        return Err(
            invalid(format!("there are {} specs; the limit is {SPECS_MAX}", specs.len())).into()
        );
    }
    let mut names = BTreeSet::new();
    for spec in &specs {
        let name = spec.text("/name");
        if !name.is_empty() && !names.insert((name, spec.text("/tenant"))) {
            return Err(invalid(format!("there are two specs of {name}"))
                .hint("remove or rename one")
                .into());
        }
    }

    let is_alone = specs.len() == 1;
    let mut cards = Vec::new();
    let mut changes = 0;
    let mut is_complete = true;
    for spec in specs {
        match plan(visit, spec, &base, is_alone).await {
            Ok(Plan::Change(card)) => {
                changes += 1;
                cards.push(card);
            }
            Ok(Plan::Unchanged(card)) => cards.push(card),
            Ok(Plan::Conflict(card)) => {
                is_complete = false;
                cards.push(card);
            }
            Err(problem) => {
                is_complete = false;
                cards.push(widgets::problem(&problem));
            }
        }
    }
    Ok(html! {
        @for card in cards { (card) }
        @if is_complete && changes > 1 {
            div.actions { button.primary type="button" data-apply-all=(visit.link(&["workloads"], &[])) { "Apply all " (changes) } }
        }
    })
}

/// The card of one spec.
enum Plan {
    Change(Markup),
    Unchanged(Markup),
    Conflict(Markup),
}

/// Only the button of a spec that `is_alone` leaves the page, where the others would be lost.
async fn plan(visit: &Visit, mut input: Value, base: &str, is_alone: bool) -> Fetched<Plan> {
    let name = input.text("/name").to_owned();
    if name.is_empty() {
        return Err(Error::new(Code::InvalidInput, "the spec has no name").into());
    }
    input["workload"] = name.clone().into();
    let (body, refusal) = consent::plan(visit, APPLY_WORKLOAD.id, &input).await?;
    let planned = typed::read(APPLY_WORKLOAD, &body)?;
    let tenant = planned.workload.tenant.as_str();
    let current = match planned.change.known() {
        Some(Change::Created) => None,
        _ => Some(visit.query(GET_WORKLOAD, &workload::named(&name, tenant)).await?),
    };

    let is_unchanged = planned.change == Change::Unchanged;
    let text = current.as_ref().map(as_base);
    let is_edited = !base.is_empty() && name == visit.at.param("workload");
    if is_edited && !is_unchanged && text.as_deref() != Some(base) {
        let existing = if current.is_some() { name.as_str() } else { "" };
        let again = url(&["apply"], &[("workload", existing), ("tenant", scope::label(tenant))]);
        return Ok(Plan::Conflict(editor::conflict(&name, base, text.as_deref(), &again)));
    }

    // What is applied is what was planned: it fails if someone else changes or creates the workload first.
    let revision = current.as_ref().map_or(0, |current| current.revision);
    let mut apply = visit.action("Apply", APPLY_WORKLOAD.id, input).if_match(Some(revision));
    if planned.workload.count == 0 && current.as_ref().is_some_and(|current| current.count != 0) {
        apply = apply.confirm(workload::zero_question(&name));
    }
    if is_alone {
        apply = apply.primary().then(url(&["workloads", &name], &[("tenant", tenant)]));
    }

    let plan = &planned.plan;
    let is_placed = plan.start.iter().any(|start| start.node.is_some());
    let body = html! {
        (facts(&[("Tenant", html! { (tenant) })]))
        @if let Some(why) = &refusal { (notice("bad", prose(&format::capitalized(why)))) }
        (steps(plan))
        @for warning in plan.warnings.texts() { (notice("warn", prose(&format::capitalized(warning)))) }
        @if !plan.misfits.is_empty() {
            details open[!is_placed] { summary { "Why nodes were not chosen" } (workload::reasons(&plan.misfits)) }
        }
        @if is_unchanged { (nothing("Nothing would change.")) } @else {
            @if let Some(current) = &current { (widgets::diff(&json!(current.spec), &json!(planned.workload.spec))) }
            div data-part[!is_alone] { (apply) }
        }
    };
    let verb =
        if current.is_none() { "new workload".to_owned() } else { format::word(&planned.change) };
    let card = card_with(&format!("Plan for {name}"), badge("idle", &verb), body);
    Ok(if is_unchanged { Plan::Unchanged(card) } else { Plan::Change(card) })
}

pub(super) fn steps(plan: &WorkloadPlan) -> Markup {
    let started = Vec::from_iter(plan.start.iter().map(|start| match &start.node {
        Some(node) => format!("{} on {node}", start.instance),
        None => start.instance.clone(),
    }));
    let kinds = [
        ("Start", &started),
        ("Replace", &plan.replace),
        ("Restart", &plan.restart),
        ("Resize", &plan.resize),
        ("Resume", &plan.resume),
        ("Halt", &plan.halt),
        ("Stop", &plan.stop),
        ("Keep", &plan.stay),
    ];
    facts(&kinds.map(|(verb, names)| {
        let list = abridged(&names.join(", "), 400);
        (
            verb,
            html! { @if !names.is_empty() { strong { (names.len()) } " " span.muted { (list) } } },
        )
    }))
}
