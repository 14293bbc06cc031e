//! The names of secrets, and what uses them. No method returns a value.

use maud::{Markup, html};
use serde_json::{Value, json};

use super::Page;
use crate::{
    format::{Fields as _, abridged, command},
    people::person,
    visit::{Fetched, Visit},
    widgets::{card, card_with, listed, or_no_match, search, time},
};

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let list = visit.list_if_allowed("secrets.list", json!({}), "name").await?;
    let columns = ["Name", "Tenant", "Version", "Set", "Used by", "Action"];
    let empty = or_no_match(visit, "No secrets. Create one with `palisade secret set NAME`.");
    let rows = listed(visit, &list, &columns, empty, |secret: &Value| {
        let (name, users) = (secret.text("/name"), secret.joined("/usedBy"));
        let input = json!({ "secret": name, "tenant": secret["tenant"] });
        let delete = visit
            .action("Delete", "secrets.remove", input)
            .confirm(format!("Delete the secret {name}? Its value cannot be recovered."))
            .if_match(secret["revision"].as_u64());
        html! {
            td.name { (name) @if secret.is("/controlPlaneOnly") { " " span.tag { "control plane only" } } }
            td { (secret.text("/tenant")) }
            td { (secret.number("/version")) }
            td.text { (time(visit, secret.text("/setAt"))) " by " (person(visit, secret.text("/setBy"), secret.text("/tenant"))) }
            td.text { (abridged(&users, 200)) }
            td { @if users.is_empty() { (delete) } }
        }
    });
    let body = html! {
        (card_with("All secrets", search(visit, "Name"), rows))
        @if visit.may_list("secrets.set") { (card("Set a secret", form(visit))) }
    };
    Ok(Page::new("Secrets", command(&["secret", "ls"], &[("--tenant", &visit.tenant)]), body))
}

fn form(visit: &Visit) -> Markup {
    html! {
        form.editor data-keep data-post="call/secrets.set" data-input=(json!({ "tenant": visit.tenant })) autocomplete="off"
            data-confirm="Set this secret? If it exists, its present value cannot be recovered." {
            label.muted for="secret" { "Name" }
            input #secret name="secret" required;
            @if visit.tenant.is_empty() {
                label.muted for="tenant" { "Tenant, or empty for the cluster" }
                input #tenant name="tenant" value=(visit.default_tenant);
            }
            label.muted for="value" { "Value" }
            textarea #value name="value" rows="3" spellcheck="false" autocapitalize="off" required {}
            button.primary { "Set secret" }
        }
    }
}
