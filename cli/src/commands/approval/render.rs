//! Renders approval requests.

use palisade_approvals::api::{ApprovalRecord, ApprovalResponse, State};

use crate::output::{Table, View, cell, shown, shown_or_dash, word};

/// The maximum number of scope entries shown for a request.
const SCOPE_MAX: usize = 100;

/// How approval requests are named.
pub(crate) struct Approvals;

impl View for Approvals {
    const KIND: &'static str = "approval";
}

fn who(approval: &ApprovalResponse, principal: &str) -> String {
    shown(&approval.label_of(principal))
}

/// Describes the owner of the request's targets.
fn whose(record: &ApprovalRecord) -> String {
    match record.tenant.as_str() {
        "" => "the cluster".to_owned(),
        tenant => format!("tenant {}", shown(tenant)),
    }
}

/// Who must do what next.
pub(crate) fn progress(approval: &ApprovalResponse) -> String {
    let ApprovalRecord { id, approved, required, not_after, created_by, .. } = &approval.record;
    let left = required.saturating_sub(*approved);
    let people = if left == 1 { "operator" } else { "operators" };
    format!(
        "approval {id} needs {left} more {people} of {}, other than {}, by {not_after} ({approved} of {required} have \
         approved): `palisade approval approve {id}`",
        whose(&approval.record),
        who(approval, created_by),
    )
}

/// One approval as a page: what it does, to what, and who has approved.
pub(super) fn page(approval: &ApprovalResponse) -> String {
    let record = &approval.record;
    let mut page = String::new();
    for (label, value) in [
        ("Id", shown(&record.id)),
        ("State", word(&record.state)),
        ("Of", whose(record)),
        ("By", who(approval, &record.created_by)),
        ("Reason", shown(&record.reason)),
        ("Created", shown(&record.created_at)),
        ("Not after", shown(&record.not_after)),
        ("Approved", format!("{} of {}", record.approved, record.required)),
        ("Digest", shown(&record.digest)),
    ] {
        page.push_str(&format!("{label:<10} {value}\n"));
    }
    if let Some(ended) = &record.ended {
        let by = who(approval, &ended.by);
        page.push_str(&format!(
            "{:<10} {} by {by}: {}\n",
            "Ended",
            shown(&ended.at),
            shown(&ended.why)
        ));
    }
    page.push('\n');
    page.push_str(&does(approval).render());
    page.push_str(&plan(approval));
    if !record.approvals.is_empty() {
        page.push('\n');
        page.push_str(&approvers(approval).render());
    }
    page
}

fn does(ApprovalResponse { record, targets, .. }: &ApprovalResponse) -> Table {
    let mut table = Table::new(&["DOES", "TO", "WITH"]);
    for (position, one) in record.scope.iter().take(SCOPE_MAX).enumerate() {
        let with = record.calls.get(position).map(|call| cell(&call.input, "")).unwrap_or_default();
        table.row(vec![shown(&one.kind), shown(&one.subject), with]);
        if let Some(target) = targets.get(position).filter(|target| !target.is_null()) {
            table.row(vec![String::new(), "resolves to".to_owned(), cell(target, "")]);
        }
    }
    table
}

/// Each effect, with every value in full.
fn plan(approval: &ApprovalResponse) -> String {
    let mut lines = Vec::new();
    for effect in approval.plan.iter().flatten() {
        let id =
            if effect.id.is_empty() { String::new() } else { format!(" ({})", shown(&effect.id)) };
        lines.push(format!("  {} {}{id}", shown(&effect.action), shown(&effect.subject)));
        if !effect.note.is_empty() {
            lines.push(format!("      {}", shown(&effect.note)));
        }
        for field in &effect.fields {
            let path = shown(&field.path);
            let [before, after] =
                [&field.before, &field.after].map(|value| shown_or_dash(value.as_ref()));
            lines.push(match (&field.before, &field.after) {
                (None, _) => format!("    + {path}: {after}"),
                (_, None) => format!("    - {path}: {before}"),
                _ => format!("    ~ {path}: {before} -> {after}"),
            });
        }
    }
    if approval.record.state == State::Held && approval.plan.is_none() {
        lines.push(
            "  none was recorded, because an earlier release created this request".to_owned(),
        );
    }
    if lines.is_empty() { String::new() } else { format!("\nPLAN\n{}\n", lines.join("\n")) }
}

fn approvers(approval: &ApprovalResponse) -> Table {
    let mut table = Table::new(&["APPROVED BY", "AT", "COUNTS"]);
    for vote in &approval.record.approvals {
        let counts =
            vote.why.as_ref().map_or("yes".to_owned(), |why| format!("no: {}", shown(why)));
        table.row(vec![who(approval, &vote.principal), shown(&vote.at), counts]);
    }
    table
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::samples::sample;

    fn record() -> ApprovalResponse {
        sample(json!({
            "id": "ap_1", "tenant": "acme", "state": "held", "size": 2, "approved": 1,
            "required": 2, "createdBy": "user/ada", "createdAt": "2026-01-01T00:00:00.000Z",
            "notAfter": "2026-01-02T00:00:00.000Z", "reason": "old", "digest": "4be1",
            "scope": [{"subject": "workload/web", "kind": "workloads.remove"},
                {"subject": "workload/db", "kind": "workloads.remove"}],
            "calls": [{"method": "workloads.remove", "input": {"workload": "web"}},
                {"method": "workloads.remove", "input": {"workload": "db"}}],
            "approvals": [
                {"principal": "user/bob", "at": "2026-01-01T00:01:00.000Z", "why": null},
                {"principal": "user/eve", "at": "2026-01-01T00:02:00.000Z",
                    "why": "user/eve would not be let in any more"},
            ],
            "ended": null, "plan": [],
        }))
    }

    #[test]
    fn a_call_is_shown_with_what_it_resolves_to() {
        let mut record = record();
        record.targets = vec![json!({"disk": "/dev/sda"}), json!(null)];
        insta::assert_snapshot!(does(&record).render(), @r#"
        DOES              TO            WITH
        workloads.remove  workload/web  {"workload":"web"}
        -                 resolves to   {"disk":"/dev/sda"}
        workloads.remove  workload/db   {"workload":"db"}
        "#);
    }

    #[test]
    fn a_plan_shows_each_value_and_no_control_characters() {
        let fields = json!([{"path": "/count", "before": "1", "after": "2"}, {"path": "/a\u{1b}", "after": "3"}]);
        let effect =
            json!({"action": "update", "subject": "workload/web", "id": "wl_1", "fields": fields});
        assert_eq!(
            plan(&sample(json!({ "plan": [effect] }))),
            "\nPLAN\n  update workload/web (wl_1)\n    ~ /count: 1 -> 2\n    + /a\\u{1b}: 3\n"
        );
        assert!(plan(&sample(json!({"state": "held"}))).contains("none was recorded"));
    }

    #[test]
    fn an_approval_is_a_page() {
        insta::assert_snapshot!(page(&record()), @r#"
        Id         ap_1
        State      held
        Of         tenant acme
        By         user/ada
        Reason     old
        Created    2026-01-01T00:00:00.000Z
        Not after  2026-01-02T00:00:00.000Z
        Approved   1 of 2
        Digest     4be1

        DOES              TO            WITH
        workloads.remove  workload/web  {"workload":"web"}
        workloads.remove  workload/db   {"workload":"db"}

        APPROVED BY  AT                        COUNTS
        user/bob     2026-01-01T00:01:00.000Z  yes
        user/eve     2026-01-01T00:02:00.000Z  no: user/eve would not be let in any more
        "#);
        assert_eq!(
            progress(&record()),
            "approval ap_1 needs 1 more operator of tenant acme, other than user/ada, by \
             2026-01-02T00:00:00.000Z (1 of 2 have approved): `palisade approval approve ap_1`"
        );
    }
}
