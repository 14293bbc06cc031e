//! Renders approval requests.

use jiff::Timestamp;
use serde_json::Value;

use crate::output::{self, Cell, Column, Table, View, cell, computed, number, text};

/// The maximum number of scope entries shown for a request.
const SCOPE_MAX: usize = 100;

/// How approval requests are listed.
pub(crate) struct Approvals;

impl Approvals {
    fn what(record: &Value) -> String {
        let scope = record.pointer("/scope").and_then(Value::as_array);
        let first = scope.and_then(|scope| scope.first());
        let Some(first) = first else { return "-".to_owned() };
        let more = match number(record, "/size") {
            0 | 1 => String::new(),
            size => format!(" and {} more", size - 1),
        };
        format!("{} {}{more}", cell(first, "/kind"), cell(first, "/subject"))
    }

    fn table_at(records: &[Value], wide: bool, now: Timestamp) -> Table {
        let columns = [
            Column::text("ID", "/id"),
            Column::text("TENANT", "/tenant"),
            Column::text("STATE", "/state"),
            computed("APPROVED", |one| {
                format!("{}/{}", number(one, "/approved"), number(one, "/required"))
            }),
            computed("WHAT", Self::what),
            computed("BY", |approval| who(approval, "/createdBy")),
            Column::new("AGE", Cell::Age("/createdAt")),
            Column::text("NOT AFTER", "/notAfter").wide(),
            Column::text("REASON", "/reason").wide(),
        ];
        output::tabulate_at(records, wide, now, &columns)
    }
}

impl View for Approvals {
    const KIND: &'static str = "approval";

    fn table(records: &[Value], wide: bool) -> Table {
        Self::table_at(records, wide, Timestamp::now())
    }

    fn name(record: &Value) -> &str {
        text(record, "/id").unwrap_or("-")
    }
}

/// The principal at a pointer. A token keeps its id beside its name, because it could be named after someone else.
fn who(record: &Value, pointer: &str) -> String {
    let principal = cell(record, pointer);
    match record["tokenNames"].get(&principal) {
        Some(name) => format!("{} ({principal})", cell(name, "")),
        None => principal,
    }
}

/// Describes the owner of the request's targets.
fn whose(record: &Value) -> String {
    match text(record, "/tenant") {
        Some(_) => format!("tenant {}", cell(record, "/tenant")),
        None => "the cluster".to_owned(),
    }
}

/// Who must do what next.
pub(crate) fn progress(record: &Value) -> String {
    let id = cell(record, "/id");
    let (approved, required) = (number(record, "/approved"), number(record, "/required"));
    let left = required.saturating_sub(approved);
    let people = if left == 1 { "operator" } else { "operators" };
    format!(
        "approval {id} needs {left} more {people} of {}, other than {}, by {} ({approved} of {required} have \
         approved): `palisade approval approve {id}`",
        whose(record),
        who(record, "/createdBy"),
        cell(record, "/notAfter"),
    )
}

/// One approval as a page: what it does, to what, and who has approved.
pub(super) fn page(record: &Value) -> String {
    let mut page = String::new();
    let approved = format!("{} of {}", number(record, "/approved"), number(record, "/required"));
    for (label, value) in [
        ("Id", cell(record, "/id")),
        ("State", cell(record, "/state")),
        ("Of", whose(record)),
        ("By", who(record, "/createdBy")),
        ("Reason", cell(record, "/reason")),
        ("Created", cell(record, "/createdAt")),
        ("Not after", cell(record, "/notAfter")),
        ("Approved", approved),
        ("Digest", cell(record, "/digest")),
    ] {
        page.push_str(&format!("{label:<10} {value}\n"));
    }
    if record.pointer("/ended").is_some_and(|ended| !ended.is_null()) {
        let [at, why] = ["/ended/at", "/ended/why"].map(|pointer| cell(record, pointer));
        let by = who(record, "/ended/by");
        page.push_str(&format!("{:<10} {at} by {by}: {why}\n", "Ended"));
    }
    page.push('\n');
    page.push_str(&does(record).render());
    page.push_str(&plan(record));
    let approvals = record.pointer("/approvals").and_then(Value::as_array);
    if let Some(all) = approvals.filter(|all| !all.is_empty()) {
        page.push('\n');
        page.push_str(&approvers(record, all).render());
    }
    page
}

fn does(record: &Value) -> Table {
    let mut table = Table::new(&["DOES", "TO", "WITH"]);
    let none = vec![];
    let list = |pointer| record.pointer(pointer).and_then(Value::as_array).unwrap_or(&none);
    let (scope, calls) = (list("/scope"), list("/calls"));
    for (position, one) in scope.iter().take(SCOPE_MAX).enumerate() {
        let with = calls.get(position).map_or("-".to_owned(), |call| cell(call, "/input"));
        table.row(vec![cell(one, "/kind"), cell(one, "/subject"), with]);
        let target = format!("/targets/{position}");
        if record.pointer(&target).is_some_and(|target| !target.is_null()) {
            table.row(vec![String::new(), "resolves to".to_owned(), cell(record, &target)]);
        }
    }
    table
}

/// Each effect, with every value in full.
fn plan(record: &Value) -> String {
    let mut lines = Vec::new();
    for effect in record["plan"].as_array().into_iter().flatten() {
        let id =
            text(effect, "/id").map(|_| format!(" ({})", cell(effect, "/id"))).unwrap_or_default();
        lines.push(format!("  {} {}{id}", cell(effect, "/action"), cell(effect, "/subject")));
        lines.extend(text(effect, "/note").map(|_| format!("      {}", cell(effect, "/note"))));
        for field in effect["fields"].as_array().into_iter().flatten() {
            let [path, before, after] = ["/path", "/before", "/after"].map(|at| cell(field, at));
            lines.push(match (field.get("before"), field.get("after")) {
                (None, _) => format!("    + {path}: {after}"),
                (_, None) => format!("    - {path}: {before}"),
                _ => format!("    ~ {path}: {before} -> {after}"),
            });
        }
    }
    if record["state"] == "held" && record["plan"].is_null() {
        lines.push(
            "  none was recorded, because an earlier release created this request".to_owned(),
        );
    }
    if lines.is_empty() { String::new() } else { format!("\nPLAN\n{}\n", lines.join("\n")) }
}

fn approvers(record: &Value, all: &[Value]) -> Table {
    let mut table = Table::new(&["APPROVED BY", "AT", "COUNTS"]);
    for (position, one) in all.iter().enumerate() {
        let principal = who(record, &format!("/approvals/{position}/principal"));
        let counts = match text(one, "/why") {
            None => "yes".to_owned(),
            Some(_) => format!("no: {}", cell(one, "/why")),
        };
        table.row(vec![principal, cell(one, "/at"), counts]);
    }
    table
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn record() -> Value {
        json!({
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
        })
    }

    #[test]
    fn a_call_is_shown_with_what_it_resolves_to() {
        let mut record = record();
        record["targets"] = json!([{"disk": "/dev/sda"}, null]);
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
            plan(&json!({ "plan": [effect] })),
            "\nPLAN\n  update workload/web (wl_1)\n    ~ /count: 1 -> 2\n    + /a\\u{1b}: 3\n"
        );
        assert!(plan(&json!({"state": "held"})).contains("none was recorded"));
    }

    #[test]
    fn approvals_are_a_table_and_one_is_a_page() {
        let now = "2026-01-01T00:05:00Z".parse().unwrap();
        insta::assert_snapshot!(Approvals::table_at(&[record()], true, now).render(), @r"
        ID    TENANT  STATE  APPROVED  WHAT                                      BY        AGE  NOT AFTER                 REASON
        ap_1  acme    held   1/2       workloads.remove workload/web and 1 more  user/ada  5m   2026-01-02T00:00:00.000Z  old
        ");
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
