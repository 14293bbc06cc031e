//! Applying a spec: an editor, then the plan, then the button.

use maud::{Markup, html};
use palisade_contract::{Code, Error, scope};
use serde_json::{Value, json};

use super::{Page, editor, workload};
use crate::{
    format::{self, Fields as _, abridged, command},
    responses::{Workload, WorkloadPlan, parse},
    visit::{Fetched, Visit, url},
    widgets::{self, badge, card, card_with, facts, nothing, notice, prose},
};

/// Specs that are planned at once.
const SPECS_MAX: usize = 20;
const EXAMPLE: &str =
    "name: hello\ncount: 2\ntask:\n  command: [palisade, hello]\nports:\n  - name: http\n";

/// Comes before a pasted text is parsed. Each spec in it is authorized again when it is planned.
pub(crate) fn check_permission(visit: &Visit) -> Result<(), Error> {
    if visit.may("workloads.apply", &json!({ "workload": visit.at.param("workload") })) {
        return Ok(());
    }
    Err(Error::new(Code::AccessDenied, "you may not apply workloads"))
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    check_permission(visit)?;
    let name = visit.at.param("workload");
    let current = match name {
        "" => None,
        _ => Some(visit.get("workloads.get", json!({ "workload": name })).await?),
    };
    let text = current.as_ref().map_or(EXAMPLE.to_owned(), |one| format::editable(&one["spec"]));
    let editor = html! {
        form.editor data-post=(url(&["plan"], &[("tenant", &visit.tenant), ("workload", name)])) data-dry-run data-into="plans" {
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
fn as_base(workload: &Value) -> String {
    let mut spec = workload["spec"].clone();
    if let (true, Some(fields)) = (workload.has("/spec/autoscale"), spec.as_object_mut()) {
        fields.retain(|name, _| name != "count");
    }
    format::editable(&spec)
}

/// What applying the specs in `text` would do. `base` is the text that the editor of an existing workload began with.
pub(crate) async fn plans(visit: &Visit, text: &str, base: &str) -> Markup {
    let refuse = |why: String| widgets::problem(&Error::new(Code::InvalidInput, why).into());
    let specs = match (visit.console.parse_specs)(text) {
        Ok(specs) if specs.len() > SPECS_MAX => {
            return refuse(format!("there are {} specs; the limit is {SPECS_MAX}", specs.len()));
        }
        Ok(specs) => specs,
        Err(why) => return refuse(why),
    };
    let mut plans = vec![];
    for spec in specs {
        let planned = plan(visit, spec, base).await;
        plans.push(planned.unwrap_or_else(|problem| widgets::problem(&problem)));
    }
    html! { @for plan in plans { (plan) } }
}

async fn plan(visit: &Visit, mut input: Value, base: &str) -> Fetched<Markup> {
    let name = input.text("/name").to_owned();
    if name.is_empty() {
        return Err(Error::new(Code::InvalidInput, "the spec has no name").into());
    }
    input["workload"] = name.clone().into();
    let (planned, refusal) = crate::consent::plan(visit, "workloads.apply", &input).await?;
    let plan: WorkloadPlan = parse(&planned)?;
    let (change, tenant) = (plan.change.as_str(), planned.text("/tenant"));
    let current = match change {
        "created" => None,
        _ => Some(
            visit
                .get("workloads.get", json!({ "workload": name, "tenant": scope::label(tenant) }))
                .await?,
        ),
    };
    let text = current.as_ref().map(as_base);
    let is_edited = !base.is_empty() && name == visit.at.param("workload");
    if is_edited && change != "unchanged" && text.as_deref() != Some(base) {
        let existing = if current.is_some() { name.as_str() } else { "" };
        let again = url(&["apply"], &[("workload", existing), ("tenant", scope::label(tenant))]);
        return Ok(editor::conflict(&name, base, text.as_deref(), &again));
    }

    let before: Workload = parse(current.as_ref().unwrap_or(&Value::Null))?;
    // What is applied is what was planned: it fails if someone else changes or creates the workload first.
    let mut apply =
        visit.action("Apply", "workloads.apply", input).primary().if_match(Some(before.revision));
    if plan.count == Some(0) && before.count != 0 {
        apply = apply.confirm(workload::zero_question(&name));
    }

    let misfits = planned.items("/plan/misfits");
    let is_placed =
        planned.items("/plan/start").iter().any(|start| !start.text("/node").is_empty());
    let body = html! {
        (facts(&[("Tenant", html! { (tenant) })]))
        @if let Some(why) = &refusal { (notice("bad", prose(&format::capitalized(why)))) }
        (steps(&planned["plan"]))
        @for warning in planned.texts("/plan/warnings") { (notice("warn", prose(&format::capitalized(warning)))) }
        @if !misfits.is_empty() {
            details open[!is_placed] { summary { "Why nodes were not chosen" } (workload::reasons(misfits)) }
        }
        @if let Some(current) = current.as_ref().filter(|_| change == "updated") { (widgets::diff(&current["spec"], &planned["spec"])) }
        @if change == "unchanged" { (nothing("Nothing would change.")) } @else {
            (apply.then(url(&["workloads", &name], &[("tenant", tenant)])))
        }
    };
    let verb = if change == "created" { "new workload" } else { change };
    Ok(card_with(&format!("Plan for {name}"), badge("idle", verb), body))
}

pub(super) fn steps(plan: &Value) -> Markup {
    let describe = |step: &Value| match (step.as_str(), step.text("/node")) {
        (Some(name), _) => name.to_owned(),
        (None, "") => step.text("/instance").to_owned(),
        (None, node) => format!("{} on {node}", step.text("/instance")),
    };
    let kinds = [
        ("Start", "/start"),
        ("Replace", "/replace"),
        ("Restart", "/restart"),
        ("Resize", "/resize"),
        ("Resume", "/resume"),
        ("Halt", "/halt"),
        ("Stop", "/stop"),
        ("Keep", "/stay"),
    ];
    facts(&kinds.map(|(verb, pointer)| {
        let names: Vec<_> = plan.items(pointer).iter().map(describe).collect();
        let list = abridged(&names.join(", "), 400);
        (
            verb,
            html! { @if !names.is_empty() { strong { (names.len()) } " " span.muted { (list) } } },
        )
    }))
}
