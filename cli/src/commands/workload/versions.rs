//! `palisade workload versions`: the versions of a workload and their rollouts.

use palisade_client::{BASE, Call, segment};
use palisade_contract::changes::differences;
use serde_json::{Value, json};

use crate::{
    Session,
    commands::history::{Changes, print_with_files},
    output::{Outcome, Table, View, cell, text},
    session::Whose,
};

pub(super) async fn list(session: &Session, workload: &str, whose: &Whose) -> Outcome {
    let call = Call::get(format!("{BASE}/workloads/{}/versions", segment(workload)));
    let response = session.client()?.call(whose.say(call)).await?.body;
    let items = response.get("items").and_then(Value::as_array);
    let versions = with_differences(items.map_or(&[], Vec::as_slice));
    print_with_files::<Versions>(session, &versions, "version")
}

/// Adds to each version how its spec differs from the one listed before it.
fn with_differences(items: &[Value]) -> Vec<Value> {
    let mut before = None;
    let mut versions = items.to_vec();
    for (version, item) in versions.iter_mut().zip(items) {
        let spec = item.get("spec");
        if let (Some(fields), Some(before), Some(spec)) = (version.as_object_mut(), before, spec) {
            fields.insert("differences".to_owned(), json!(differences(before, spec)));
        }
        before = spec;
    }
    versions
}

struct Versions;

impl View for Versions {
    const KIND: &'static str = "workload";

    fn table(versions: &[Value], wide: bool) -> Table {
        // `workload rollback --to` takes the first number, and `app rollback --to` the deploy's.
        let is_in_app = versions.iter().any(|version| version["deploy"].is_number());
        let mut header = vec!["VERSION", "TIME", "BY", "REASON", "ROLLOUT"];
        header.extend(if is_in_app { &["DEPLOY", "DIFFERENCES"][..] } else { &["DIFFERENCES"] });

        let mut table = Table::new(&header);
        for version in versions {
            let rollout = match text(version, "/halt/reason").filter(|_| wide) {
                Some(reason) => format!("halted: {reason}"),
                None => cell(version, "/rollout"),
            };
            let mut row =
                ["/version", "/createdAt", "/by", "/reason"].map(|at| cell(version, at)).to_vec();
            row.push(rollout);
            if is_in_app {
                row.push(cell(version, "/deploy"));
            }
            row.push(Changes::differences(version, wide));
            table.row(row);
        }
        table
    }

    fn name(version: &Value) -> &str {
        text(version, "/spec/name").unwrap_or("-")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_shows_what_it_changed() {
        let items = [
            json!({"version": 1, "by": "ada", "reason": "apply", "spec": {"count": 1, "task": {}}}),
            json!({"version": 2, "by": "ada", "reason": "apply", "rollout": "halted",
                "spec": {"count": 2, "task": {"files": {"a": "x"}}}}),
        ];
        insta::assert_snapshot!(Versions::table(&with_differences(&items), false).render(), @r"
        VERSION  TIME  BY   REASON  ROLLOUT  DIFFERENCES
        1        -     ada  apply   -        -
        2        -     ada  apply   halted   /count: 1 → 2; /task/files: see below
        ");
    }
}
