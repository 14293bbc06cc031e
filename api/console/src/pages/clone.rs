//! The form that creates a clone of an app from one of its snapshots.

use maud::{Markup, html};
use palisade_apps::api::{AppSelector, CLONE_APP, CloneApp, GET_PASSWORD, Permit};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    format, typed,
    visit::{Fetched, Visit, url},
    widgets::{card, facts, fetched, notice, prose},
};

/// Where the form is posted.
pub(crate) const PATH: &str = "clone";
/// The limits that a clone can start without, and what it may do then.
const PERMITS: [(Permit, &str); 5] = [
    (Permit::Network, "connect out of its network"),
    (Permit::Schedules, "run its schedules"),
    (Permit::Routes, "serve its routes without a password"),
    (Permit::Ports, "publish its ports"),
    (Permit::Node, "use privileges and the node's sockets"),
];

/// It also has a checkbox for each of [`PERMITS`].
#[derive(Default, Deserialize)]
#[serde(default)]
struct Form {
    app: String,
    tenant: String,
    from: String,
    snapshot: Option<String>,
}

pub(super) fn section(visit: &Visit, app: &str, tenant: &str, snapshot: &str) -> Markup {
    if !visit.may(
        CLONE_APP.id,
        &json!({ "app": format!("{app}-staging"), "from": app, "tenant": tenant }),
    ) {
        return html! {};
    }
    let input = json!({ "from": app, "tenant": tenant, "snapshot": snapshot });
    let form = html! {
        form.editor data-post=(PATH) data-into="clone-form" data-input=(input) autocomplete="off" {
            label.muted for="clone-name" { "Name of the new app" }
            input #clone-name name="app" pattern="[a-z0-9]([a-z0-9\\-]*[a-z0-9])?" required;
            p { "A clone has the secrets and the queued jobs of " (app) ", so it could mail your customers. Permit only what it needs:" }
            @for (permit, effect) in PERMITS {
                @let name = format::word(&permit);
                label { input type="checkbox" name=(name); " " code { (name) } ": " (effect) }
            }
            button { "Clone" }
        }
    };
    card("Clone", html! { div.stack #clone-form data-keep aria-live="polite" { (form) } })
}

/// Starts the clone's deploy. Returns its password, which no page shows later.
pub(crate) async fn create(visit: &Visit, form: Value) -> Fetched<Markup> {
    let Form { app, tenant, from, snapshot } = typed::form(&form)?;
    let selector = AppSelector { app: app.clone(), tenant: tenant.clone() };
    let permit = PERMITS
        .into_iter()
        .map(|(permit, _)| permit)
        .filter(|permit| form[format::word(permit)] == true)
        .collect();
    let request = CloneApp { app, tenant, from, snapshot, permit, ..CloneApp::default() };
    let created = visit.submit(CLONE_APP, &request).await?;

    let mut login = html! {};
    if !request.permit.contains(&Permit::Routes) {
        login = fetched(&visit.submit(GET_PASSWORD, &selector).await, |login| {
            html! {
                (facts(&[("User", html! { code { (login.user) } }), ("Password", html! { code { (login.password) } })]))
                p.muted { (prose("Its routes ask for these. Only `palisade app password` shows them again.")) }
            }
        });
    }
    let name = request.app.as_str();
    Ok(html! {
        (notice("ok", html! { "Submitted the clone " (name) @if created.approvals > 0 { " for approval" } "." }))
        @for warning in created.warnings.iter() { (notice("warn", prose(warning))) }
        (login)
        p { a.button href=(url(&["apps", name], &[("tenant", &request.tenant)])) { "Open " (name) } }
    })
}
