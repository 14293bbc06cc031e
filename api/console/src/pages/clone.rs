//! The form that creates a clone of an app from one of its snapshots.

use maud::{Markup, html};
use serde_json::{Value, json};

use crate::{
    format::Fields as _,
    visit::{Fetched, Visit, url},
    widgets::{card, facts, fetched, notice, prose},
};

/// Where the form is posted.
pub(crate) const PATH: &str = "clone";
const METHOD: &str = "apps.clone";
/// The limits that a clone can start without, and what it may do then.
const PERMITS: [(&str, &str); 5] = [
    ("network", "connect out of its network"),
    ("schedules", "run its schedules"),
    ("routes", "serve its routes without a password"),
    ("ports", "publish its ports"),
    ("node", "use privileges and the node's sockets"),
];

pub(super) fn section(visit: &Visit, app: &str, tenant: &str, snapshot: &str) -> Markup {
    if !visit
        .may(METHOD, &json!({ "app": format!("{app}-staging"), "from": app, "tenant": tenant }))
    {
        return html! {};
    }
    let input = json!({ "from": app, "tenant": tenant, "snapshot": snapshot });
    let form = html! {
        form.editor data-post=(PATH) data-into="clone-form" data-input=(input) autocomplete="off" {
            label.muted for="clone-name" { "Name of the new app" }
            input #clone-name name="app" pattern="[a-z0-9]([a-z0-9\\-]*[a-z0-9])?" required;
            p { "A clone has the secrets and the queued jobs of " (app) ", so it could mail your customers. Permit only what it needs:" }
            @for (name, effect) in PERMITS {
                label { input type="checkbox" name=(name); " " code { (name) } ": " (effect) }
            }
            button { "Clone" }
        }
    };
    card("Clone", html! { div.stack #clone-form data-keep aria-live="polite" { (form) } })
}

/// Starts the clone's deploy. Returns its password, which no page shows later.
pub(crate) async fn create(visit: &Visit, form: Value) -> Fetched<Markup> {
    let (name, tenant) = (form.text("/app"), form.text("/tenant"));
    let permit =
        Vec::from_iter(PERMITS.iter().map(|(name, _)| *name).filter(|name| form[*name] == true));
    let input = json!({ "app": name, "tenant": tenant, "from": form["from"], "snapshot": form["snapshot"], "permit": permit });
    let created = visit.call(METHOD, input, "").await?;

    let mut login = html! {};
    if !permit.contains(&"routes") {
        let response =
            visit.call("apps.password", json!({ "app": name, "tenant": tenant }), "").await;
        login = fetched(&response, |response| {
            let field = |pointer| html! { code { (response.text(pointer)) } };
            html! {
                (facts(&[("User", field("/user")), ("Password", field("/password"))]))
                p.muted { (prose("Its routes ask for these. Only `palisade app password` shows them again.")) }
            }
        });
    }
    let state =
        if created.number("/approvals") > 0 { "waits for approval" } else { "is being deployed" };
    Ok(html! {
        (notice("ok", html! { "The clone " (name) " " (state) "." }))
        @for warning in created.texts("/warnings") { (notice("warn", prose(warning))) }
        (login)
        p { a.button href=(url(&["apps", name], &[("tenant", tenant)])) { "Open " (name) } }
    })
}
