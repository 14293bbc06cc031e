//! The audit log and API tokens.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use palisade_contract::{
    Nothing,
    api::{AuditEntry, AuditVerification, VERIFY_AUDIT},
};
use palisade_iam::api::LIST_TOKENS;
use serde_json::json;

use super::{Page, numbered};
use crate::{
    cache::Scan,
    format::{self, abridged, command},
    visit::{Fetched, Visit},
    widgets::{
        self, badge, card, card_with, notice, or_no_match, paged, scanned, search, status, table,
        time,
    },
};

const CHAIN: Scan<AuditVerification> = Scan {
    method: "audit.verify",
    every: Duration::from_secs(5),
    run: |visit, _| async move { visit.query(VERIFY_AUDIT, &Nothing {}).await }.boxed(),
};

fn frame(visit: &Visit, current: &str, noun: &str, content: Markup) -> Page {
    let all = [("API tokens", "tokens", "apiTokens.list"), ("Audit log", "audit", "audit.list")];
    let allowed = all.into_iter().filter(|(.., method)| visit.may_list(method));
    let tabs = allowed
        .map(|(label, path, _)| (label.to_owned(), visit.link(&[path], &[]), path == current));
    let tenant = if current == "tokens" { "" } else { &visit.tenant };
    let cli = command(&[noun, "ls"], &[("--tenant", tenant)]);
    Page::new("Access", cli, html! { (widgets::tabs(tabs)) (content) })
}

pub(super) async fn audit(visit: &Visit) -> Fetched<Page> {
    let (records, links) = numbered::page::<AuditEntry>(visit).await?;
    let may_verify = visit.may_list(CHAIN.method);
    let chain = if may_verify { CHAIN.latest(visit).await } else { None };
    let columns = ["Number", "When", "Actor", "Method", "Resource", "Outcome"];
    let rows = table(&columns, records.iter().rev(), "No records here.", |record| {
        let outcome = record.outcome.as_str();
        html! {
            td.muted { (record.seq) }
            td { (time(visit, &record.at)) }
            td { @if let Some(name) = &record.token_name { (name) " " span.muted { (record.actor) } } @else { (record.actor) } }
            td { (record.method) }
            td.wrap { (record.resource) }
            td { @if matches!(outcome, "ok" | "held") { (status(outcome)) } @else { (badge("bad", outcome)) } }
        }
    });
    let content = html! {
        @if may_verify { div #chain { (scanned(visit, chain.as_ref(), verified)) } }
        (card("Records", html! { (rows) (links) }))
    };
    Ok(frame(visit, "audit", "audit", content))
}

fn verified(chain: &AuditVerification) -> Markup {
    if let Some(seq) = chain.broken_at {
        return notice("bad", html! { strong { "The hash chain is broken at record " (seq) "." } });
    }
    let text = html! {
        strong { "The hash chain is intact. " }
        (format::count(chain.records)) " records verified, up to " code { (abridged(&chain.head, 16)) }
    };
    notice("ok", text)
}

pub(super) async fn tokens(visit: &Visit) -> Fetched<Page> {
    let list = visit.page_if_allowed(LIST_TOKENS, &Nothing {}, "name").await?;
    let columns = ["Name", "Status", "Acts as", "Tenant", "Last used", "Expires", "Action"];
    let when = |at: Option<&str>| at.map_or_else(|| html! { "never" }, |at| time(visit, at));
    let rows = paged(visit, &list, &columns, or_no_match(visit, "No tokens."), |token| {
        let effect = if visit.principal.name == format!("token/{}", token.id) {
            "You are signed in with it, so your session ends."
        } else {
            "Everything that uses it loses access at once."
        };
        let revoke = visit
            .action("Revoke", "apiTokens.revoke", json!({ "token": token.id }))
            .confirm(format!("Revoke the token {}? {effect}", token.name));
        html! {
            td.name title=(token.id) { (token.name) }
            td { (status(&token.status)) }
            td.text { (token.principal) " " (token.roles.join(", ")) }
            td { (token.tenant) }
            td { (when(token.last_used_at.as_deref())) }
            td { (when(token.expires_at.as_deref())) }
            td { @if matches!(token.status.as_str(), "active" | "suspended") { (revoke) } }
        }
    });
    let body = html! {
        (rows) p.footnote { "Create a token with " code { "palisade api-token create" } "." }
    };
    let content = card_with("API tokens", search(visit, "Name, or status = active"), body);
    Ok(frame(visit, "tokens", "api-token", content))
}
