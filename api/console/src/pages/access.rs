//! Approvals, the audit log and API tokens.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::Page;
use crate::{
    cache::Scan,
    format::{self, Fields as _, abridged, command},
    people::identified,
    responses::{Approval, parse},
    visit::{Fetched, PAGE_SIZE, Visit, url},
    widgets::{
        self, badge, card, card_with, facts, listed, notice, or_no_match, pager, scanned, search,
        status, table, time,
    },
};

const CHAIN: Scan = Scan {
    method: "audit.verify",
    every: Duration::from_secs(5),
    run: |visit, method| async move { visit.get(method, json!({})).await }.boxed(),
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

/// What an approval is for, in a few words.
pub(super) fn request(approval: &Value) -> String {
    let parts = approval.items("/scope").iter().take(3);
    let parts = parts.map(|item| format!("{} {}", item.text("/kind"), item.text("/subject")));
    let more = if approval.items("/scope").len() > 3 { ", …" } else { "" };
    match parts.collect::<Vec<_>>().join(", ") {
        text if text.is_empty() => approval.text("/id").to_owned(),
        text => text + more,
    }
}

pub(super) async fn approvals(visit: &Visit) -> Fetched<Page> {
    let list = visit.list("approvals.list", json!({ "sort": "-createdAt" }), "reason").await?;
    let columns = ["Request", "State", "Approvals", "Requested by", "Tenant", "Created"];
    let empty =
        "No requests. `palisade approval policy set` makes destructive requests wait for approval.";
    let rows = table(&columns, list.items("/items"), empty, |approval| {
        let href =
            url(&["approvals", approval.text("/id")], &[("tenant", approval.text("/tenant"))]);
        html! {
            td.name.wrap { a href=(href) { (request(approval)) } }
            td { (status(approval.text("/state"))) }
            td { (approval.number("/approved")) " of " (approval.number("/required")) }
            td { (identified(visit, approval.text("/createdBy"), approval.text("/tenant"))) }
            td { (approval.text("/tenant")) }
            td { (time(visit, approval.text("/createdAt"))) }
        }
    });
    let cli = command(&["approval", "ls"], &[("--tenant", &visit.tenant)]);
    Ok(Page::new("Approvals", cli, card("Requests", html! { (rows) (pager(visit, &list)) })))
}

pub(super) async fn approval(visit: &Visit, id: &str) -> Fetched<Page> {
    let approval = visit.get("approvals.get", json!({ "approval": id })).await?;
    let record: Approval = parse(&approval)?;
    let (is_held, votes) = (record.state == "held", approval.items("/approvals"));
    let who = |principal| identified(visit, principal, approval.text("/tenant"));
    let ended = html! {
        (time(visit, approval.text("/ended/at")))
        @if !approval.text("/ended/by").is_empty() { " by " (who(approval.text("/ended/by"))) }
        @if !approval.text("/ended/why").is_empty() { ": " (approval.text("/ended/why")) }
    };
    let details = facts(&[
        ("Reason", html! { (approval.text("/reason")) }),
        (
            "Requested",
            html! { (time(visit, approval.text("/createdAt"))) " by " (who(approval.text("/createdBy"))) },
        ),
        ("Tenant", html! { (approval.text("/tenant")) }),
        (
            "Approvals",
            html! { (approval.number("/approved")) " of " (approval.number("/required")) },
        ),
        ("Expires", html! { @if is_held { (time(visit, approval.text("/notAfter"))) } }),
        ("Ended", ended),
        ("Digest", html! { code { (approval.text("/digest")) } }),
    ]);
    let approvers =
        table(&["Approver", "When", "Counts"], votes, "Nobody has approved yet.", |vote| {
            html! {
                td { (who(vote.text("/principal"))) }
                td { (time(visit, vote.text("/at"))) }
                td.wrap { @if vote.is("/counts") { "yes" } @else { "no: " (vote.text("/why")) } }
            }
        });
    // The inputs of the calls are discarded when the request ends.
    let asked = if is_held && !approval.items("/calls").is_empty() { "calls" } else { "scope" };
    let targets: Vec<Value> =
        approval.items("/targets").iter().filter(|target| !target.is_null()).cloned().collect();
    let body = html! {
        div.columns #summary { (card("Details", details)) (card("What it does", widgets::code(&format::yaml(&approval[asked])))) }
        @if !targets.is_empty() { (card("What the calls resolve to", widgets::code(&format::yaml(&json!(targets))))) }
        @if is_held { (plan(&approval)) }
        (card("Approvers", approvers))
    };

    let may_vote = record.may_vote(visit.principal.name.as_str());
    let (tenant, title) = (approval.text("/tenant"), request(&approval));
    // The digest ties the approval to the calls on this page.
    let approve = json!({ "approval": id, "tenant": tenant, "digest": approval["digest"] });
    let reason = html! { input name="reason" aria-label="Reason for rejecting" placeholder="Reason" required; };
    let actions = html! {
        @if is_held && may_vote {
            (visit.action("Reject", "approvals.reject", json!({ "approval": id, "tenant": tenant })).fields(reason))
            (visit.action("Approve", "approvals.approve", approve).primary().confirm(format!("Approve {title}?")))
        }
    };
    let page = Page::new(title, command(&["approval", "show", id], &[]), body);
    Ok(Page { badges: status(approval.text("/state")), actions, ..page })
}

/// Each effect of a pending request, with every value in full.
fn plan(approval: &Value) -> Markup {
    if !approval.has("/plan") {
        return notice(
            "warn",
            html! { "No plan was recorded, because an earlier release created this request." },
        );
    }
    let effects = approval.items("/plan");
    let rows = table(&["Action", "Resource", "Values"], effects, "", |effect| {
        html! {
            td { @if effect.has("/countsAs") { (badge("bad", effect.text("/action"))) } @else { (effect.text("/action")) } }
            td { (effect.text("/subject")) div.muted { (effect.text("/id")) } }
            td.wrap {
                (effect.text("/note"))
                @for field in effect.items("/fields") {
                    div {
                        (field.text("/path")) ": "
                        @if field.has("/before") { code { (field.text("/before")) } " → " }
                        @if field.has("/after") { code { (field.text("/after")) } } @else { "none" }
                    }
                }
            }
        }
    });
    html! { @if !effects.is_empty() { (card("Plan", rows)) } }
}

/// The newest numbered records, or those in the range that ends at the URL's `before`, and links to other pages.
pub(super) async fn numbered(visit: &Visit, method: &str) -> Fetched<(Vec<Value>, Markup)> {
    let before = visit.at.param("before").parse::<u64>().ok();
    let from = before.map(|before| before.saturating_sub(PAGE_SIZE as u64));
    let list = visit.get(method, json!({ "limit": PAGE_SIZE, "from": from })).await?;
    let is_wanted = |record: &&Value| before.is_none_or(|before| record.number("/seq") < before);
    let records: Vec<_> = list.items("/items").iter().filter(is_wanted).cloned().collect();
    let first =
        from.or(records.first().map(|record| record.number("/seq"))).filter(|first| *first > 1);
    let links = html! {
        div.pager {
            @if before.is_some() { a.button href=(visit.at.with(&[("before", "")])) { "Newest" } }
            @if let Some(first) = first { a.button href=(visit.at.with(&[("before", &first.to_string())])) { "Older" } }
        }
    };
    Ok((records, links))
}

pub(super) async fn audit(visit: &Visit) -> Fetched<Page> {
    let (records, links) = numbered(visit, "audit.list").await?;
    let may_verify = visit.may_list(CHAIN.method);
    let chain = if may_verify { CHAIN.latest(visit).await } else { None };
    let columns = ["Number", "When", "Actor", "Method", "Resource", "Outcome"];
    let rows = table(&columns, records.iter().rev(), "No records here.", |record| {
        let (actor, outcome) = (record.text("/actor"), record.text("/outcome"));
        html! {
            td.muted { (record.number("/seq")) }
            td { (time(visit, record.text("/at"))) }
            td { @if let Some(name) = record["tokenName"].as_str() { (name) " " span.muted { (actor) } } @else { (actor) } }
            td { (record.text("/method")) }
            td.wrap { (record.text("/resource")) }
            td { @if matches!(outcome, "ok" | "held") { (status(outcome)) } @else { (badge("bad", outcome)) } }
        }
    });
    let content = html! {
        @if may_verify { div #chain { (scanned(visit, chain.as_ref(), verified)) } }
        (card("Records", html! { (rows) (links) }))
    };
    Ok(frame(visit, "audit", "audit", content))
}

fn verified(chain: &Value) -> Markup {
    if !chain.is("/ok") {
        return notice(
            "bad",
            html! { strong { "The hash chain is broken at record " (chain.number("/brokenAt")) "." } },
        );
    }
    let records = format::count(chain.number("/records"));
    let head = abridged(chain.text("/head"), 16);
    notice(
        "ok",
        html! { strong { "The hash chain is intact. " } (records) " records verified, up to " code { (head) } },
    )
}

pub(super) async fn tokens(visit: &Visit) -> Fetched<Page> {
    let list = visit.list_if_allowed("apiTokens.list", json!({}), "name").await?;
    let columns = ["Name", "Status", "Acts as", "Tenant", "Last used", "Expires", "Action"];
    let rows = listed(visit, &list, &columns, or_no_match(visit, "No tokens."), |token| {
        let (name, id) = (token.text("/name"), token.text("/id"));
        let effect = if visit.principal.name == format!("token/{id}") {
            "You are signed in with it, so your session ends."
        } else {
            "Everything that uses it loses access at once."
        };
        let revoke = visit
            .action("Revoke", "apiTokens.revoke", json!({ "token": id }))
            .confirm(format!("Revoke the token {name}? {effect}"));
        let when =
            |at| html! { @if token.has(at) { (time(visit, token.text(at))) } @else { "never" } };
        html! {
            td.name title=(id) { (name) }
            td { (status(token.text("/status"))) }
            td.text { (token.text("/principal")) " " (token.joined("/roles")) }
            td { (token.text("/tenant")) }
            td { (when("/lastUsedAt")) }
            td { (when("/expiresAt")) }
            td { @if token["status"] == "active" || token["status"] == "suspended" { (revoke) } }
        }
    });
    let body = html! {
        (rows) p.footnote { "Create a token with " code { "palisade api-token create" } "." }
    };
    let content = card_with("API tokens", search(visit, "Name, or status = active"), body);
    Ok(frame(visit, "tokens", "api-token", content))
}
