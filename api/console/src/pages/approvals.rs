//! Requests that wait for approval, and those that have ended.

use maud::{Markup, html};
use palisade_approvals::api::{
    ApprovalRecord, ApprovalResponse, GET_APPROVAL, LIST_APPROVALS, ListApprovals, OneApproval,
    State,
};
use palisade_contract::effects::Effect;
use serde_json::json;

use super::Page;
use crate::{
    format::{self, command},
    people::identified,
    visit::{Fetched, Visit, url},
    widgets::{badge, card, code, facts, notice, pager, status_of, table, time},
};

/// The operations that the title of a request names.
const NAMED_MAX: usize = 3;

/// What an approval is for, in a few words.
fn title(approval: &ApprovalRecord) -> String {
    if approval.scope.is_empty() {
        return approval.id.clone();
    }
    let named = approval.scope.iter().take(NAMED_MAX);
    let named = Vec::from_iter(named.map(|item| format!("{} {}", item.kind, item.subject)));
    named.join(", ") + if approval.scope.len() > NAMED_MAX { ", …" } else { "" }
}

pub(super) fn link(approval: &ApprovalRecord) -> Markup {
    html! { a href=(url(&["approvals", &approval.id], &[("tenant", &approval.tenant)])) { (title(approval)) } }
}

pub(super) async fn list(visit: &Visit) -> Fetched<Page> {
    let newest_first = [("sort", "-createdAt")];
    let list =
        visit.page_with(LIST_APPROVALS, &ListApprovals::default(), "reason", &newest_first).await?;
    let columns = ["Request", "State", "Approvals", "Requested by", "Tenant", "Created"];
    let empty =
        "No requests. `palisade approval policy set` makes destructive requests wait for approval.";
    let rows = table(&columns, list.items.iter().map(|one| &one.record), empty, |approval| {
        html! {
            td.name.wrap { (link(approval)) }
            td { (status_of(&approval.state)) }
            td { (approval.approved) " of " (approval.required) }
            td { (identified(visit, &approval.created_by, &approval.tenant)) }
            td { (approval.tenant) }
            td { (time(visit, &approval.created_at)) }
        }
    });
    let cli = command(&["approval", "ls"], &[("--tenant", &visit.tenant)]);
    Ok(Page::new("Approvals", cli, card("Requests", html! { (rows) (pager(visit, &list)) })))
}

pub(super) async fn page(visit: &Visit, id: &str) -> Fetched<Page> {
    let request = OneApproval { approval: id.to_owned(), tenant: None };
    let ApprovalResponse { record: approval, mut targets, plan, .. } =
        visit.query(GET_APPROVAL, &request).await?;
    let is_held = approval.state == State::Held;

    // The inputs of the calls are discarded when the request ends.
    let has_calls = is_held && !approval.calls.is_empty();
    let asked = if has_calls { json!(approval.calls) } else { json!(approval.scope) };
    targets.retain(|target| !target.is_null());
    let columns = ["Approver", "When", "Counts"];
    let approvers = table(&columns, &approval.approvals, "Nobody has approved yet.", |vote| {
        html! {
            td { (identified(visit, &vote.principal, &approval.tenant)) }
            td { (time(visit, &vote.at)) }
            td.wrap { @if let Some(why) = &vote.why { "no: " (why) } @else { "yes" } }
        }
    });
    let body = html! {
        div.columns #summary {
            (card("Details", details(visit, &approval)))
            (card("What it does", code(&format::yaml(&asked))))
        }
        @if !targets.is_empty() { (card("What the calls resolve to", code(&format::yaml(&json!(targets))))) }
        @if is_held { (effects(plan.as_deref())) }
        @if is_held || !approval.approvals.is_empty() { (card("Approvers", approvers)) }
    };
    Ok(Page {
        badges: status_of(&approval.state),
        actions: html! { @if is_held { (actions(visit, &approval)) } },
        ..Page::new(title(&approval), command(&["approval", "show", id], &[]), body)
    })
}

fn details(visit: &Visit, approval: &ApprovalRecord) -> Markup {
    let who = |principal: &str| identified(visit, principal, &approval.tenant);
    let ended = html! {
        @if let Some(ended) = &approval.ended {
            (time(visit, &ended.at))
            @if !ended.by.is_empty() { " by " (who(&ended.by)) }
            @if !ended.why.is_empty() { ": " (ended.why) }
        }
    };
    facts(&[
        ("Reason", html! { (approval.reason) }),
        (
            "Requested",
            html! { (time(visit, &approval.created_at)) " by " (who(&approval.created_by)) },
        ),
        ("Tenant", html! { (approval.tenant) }),
        ("Approvals", html! { (approval.approved) " of " (approval.required) }),
        (
            "Expires",
            html! { @if approval.state == State::Held { (time(visit, &approval.not_after)) } },
        ),
        ("Ended", ended),
        ("Digest", html! { code { (approval.digest) } }),
    ])
}

/// The requester can withdraw a request, and anyone else can vote once.
fn actions(visit: &Visit, approval: &ApprovalRecord) -> Markup {
    let user = &visit.principal.name;
    let title = title(approval);
    let selector = json!({ "approval": approval.id, "tenant": approval.tenant });
    // The digest ties the approval to the calls on this page.
    let vote =
        json!({ "approval": approval.id, "tenant": approval.tenant, "digest": approval.digest });
    let reason = html! { input name="reason" aria-label="Reason for rejecting" placeholder="Reason" required; };
    html! {
        @if approval.created_by == *user {
            (visit.action("Withdraw", "approvals.withdraw", selector).confirm(format!("Withdraw the request {title}?")))
        } @else if approval.approvals.iter().all(|vote| vote.principal != *user) {
            (visit.action("Reject", "approvals.reject", selector).fields(reason))
            (visit.action("Approve", "approvals.approve", vote).primary().confirm(format!("Approve {title}?")))
        }
    }
}

/// Each effect of a pending request, with every value in full.
fn effects(plan: Option<&[Effect]>) -> Markup {
    let Some(effects) = plan else {
        let why = "No plan was recorded, because an earlier release created this request.";
        return notice("warn", html! { (why) });
    };
    let rows = table(&["Action", "Resource", "Values"], effects, "", |effect| {
        html! {
            td { @if effect.counts_as.is_empty() { (effect.action) } @else { (badge("bad", &effect.action)) } }
            td { (effect.subject) div.muted { (effect.id) } }
            td.wrap {
                (effect.note)
                @for field in &effect.fields {
                    div {
                        (field.path) ": "
                        @if let Some(before) = &field.before { code { (before) } " → " }
                        @if let Some(after) = &field.after { code { (after) } } @else { "none" }
                    }
                }
            }
        }
    });
    html! { @if !effects.is_empty() { (card("Plan", rows)) } }
}
