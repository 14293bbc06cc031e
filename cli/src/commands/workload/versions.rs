//! `palisade workload versions`: the versions of a workload and their rollouts.

use palisade_contract::changes::{Difference, differences};
use palisade_workloads::api::{LIST_VERSIONS, OneWorkload, WorkloadVersion};
use serde_json::{Value, json};

use crate::{
    Session,
    commands::{file_diff, history},
    output::{self, Format, Layout, Outcome, Table, shown, text, word},
    session::Whose,
};

pub(super) async fn list(session: &Session, workload: &str, whose: &Whose) -> Outcome {
    let request = OneWorkload { workload: workload.to_owned(), tenant: whose.tenant.clone() };
    let response = session.client()?.fetch(LIST_VERSIONS, &request).await?;
    let mut bodies = response.body["items"].as_array().cloned().unwrap_or_default();
    let changes = add_differences(&mut bodies);

    let format = session.format();
    Layout::of_table("workload", table(&response.items, &changes, format == Format::Wide))
        .with_reference(|version| text(version, "/spec/name").unwrap_or("-"))
        .print_list(format, &bodies)?;
    if matches!(format, Format::Table | Format::Wide) {
        for (version, differences) in response.items.iter().zip(&changes) {
            let heading = format!("version {}", version.version);
            output::data(file_diff::of_change(&heading, differences).as_bytes())?;
        }
    }
    Ok(())
}

/// Adds to each version how its spec differs from the one listed before it, and returns those differences.
fn add_differences(versions: &mut [Value]) -> Vec<Vec<Difference>> {
    let mut changes = vec![Vec::new()];
    for at in 1..versions.len() {
        let found = differences(&versions[at - 1]["spec"], &versions[at]["spec"]);
        versions[at]["differences"] = json!(found);
        changes.push(found);
    }
    changes
}

fn table(versions: &[WorkloadVersion], changes: &[Vec<Difference>], wide: bool) -> Table {
    // `workload rollback --to` takes the first number, and `app rollback --to` the deploy's.
    let is_in_app = versions.iter().any(|version| version.origin.deploy.is_some());
    let mut header = vec!["VERSION", "TIME", "BY", "REASON", "ROLLOUT"];
    header.extend(if is_in_app { &["DEPLOY", "DIFFERENCES"][..] } else { &["DIFFERENCES"] });

    let mut table = Table::new(&header);
    for (version, differences) in versions.iter().zip(changes) {
        let rollout = match &version.halt {
            Some(halt) if wide => format!("halted: {}", halt.reason),
            _ => version.rollout.as_ref().map(word).unwrap_or_default(),
        };
        let mut row = vec![
            version.version.to_string(),
            shown(&version.created_at),
            shown(&version.by),
            shown(&version.reason),
            rollout,
        ];
        if is_in_app {
            row.push(version.origin.deploy.map(|number| number.to_string()).unwrap_or_default());
        }
        row.push(history::differences(differences, wide));
        table.row(row);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_shows_what_it_changed() {
        let mut items = [
            json!({"version": 1, "by": "ada", "reason": "apply", "spec": {"count": 1, "task": {}}}),
            json!({"version": 2, "by": "ada", "reason": "apply", "rollout": "halted",
                "spec": {"count": 2, "task": {"files": {"a": "x"}}}}),
        ];
        let changes = add_differences(&mut items);
        insta::assert_snapshot!(table(&items.map(crate::samples::sample), &changes, false).render(), @r"
        VERSION  TIME  BY   REASON  ROLLOUT  DIFFERENCES
        1        -     ada  apply   -        -
        2        -     ada  apply   halted   /count: 1 → 2; /task/files: see below
        ");
    }
}
