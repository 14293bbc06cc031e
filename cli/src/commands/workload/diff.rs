//! `palisade workload diff`: shows what a spec would change, using a server-side dry run.

use std::path::PathBuf;

use palisade_contract::changes::differences;
use serde_json::{Value, json};

use super::{
    apply::{calls, send},
    workload,
};
use crate::{
    Session,
    commands::{spec_diff::Disclosure, variables::VariableFlags},
    output::{self, Exit, Failure, Format, Outcome, Table, View, cell, text},
    session::Whose,
};

/// Flags of `workload diff`.
#[derive(Debug, clap::Args)]
pub struct Diff {
    /// Spec file (YAML, JSON or TOML), Compose file, directory of spec files, or - for standard input; repeatable
    #[arg(short, long, required = true, value_name = "FILE|DIR|-")]
    file: Vec<PathBuf>,
    /// Tenant for specs that do not name one
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    #[command(flatten)]
    variables: VariableFlags,
    /// Exit with code 1 if there are differences
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    disclosure: Disclosure,
}

impl Diff {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let calls = calls(session, &self.file, self.tenant.as_deref(), &self.variables)?;
        let client = session.client()?;
        let mut found = vec![];
        for (name, origin, call, compose) in calls {
            let after = send(&client, &origin, call.dry_run(true)).await?.body;
            let before = match (text(&after, "/change"), text(&after, "/id")) {
                (Some("created"), _) | (_, None) => Value::Null,
                // Look it up by id: another tenant may have a workload of the same name.
                (_, Some(id)) => workload(&client, id, &Whose::of(&after)).await?,
            };
            compose.map_or(Ok(()), |member| member.check_replaces(&origin, &before))?;
            found.push(compared(&name, &before, &after));
        }
        let differs = |one: &&Value| text(one, "/change") != Some("unchanged");
        let changed: Vec<Value> = found.iter().filter(differs).cloned().collect();
        match session.format() {
            Format::Name => output::print_list::<Diffs>(Format::Name, &changed)?,
            Format::Table | Format::Wide => output::data(page(&found, self.disclosure).as_bytes())?,
            format => output::print_list::<Diffs>(format, &found)?,
        }
        let changed = changed.len();
        if self.exit_code && changed > 0 {
            let detail = format!("{changed} of {} specs would change something", found.len());
            return Err(Failure::new(Exit::Error, detail));
        }
        Ok(())
    }
}

/// What a spec would change of a workload, and of its instances.
fn compared(name: &str, before: &Value, after: &Value) -> Value {
    let spec = |of: &Value| of.get("spec").cloned().unwrap_or(Value::Null);
    let differences = match before {
        Value::Null => vec![],
        before => differences(&spec(before), &spec(after)),
    };
    json!({
        "name": name, "tenant": after.get("tenant"), "change": after.get("change"),
        "differences": differences, "plan": after.get("plan"),
    })
}

fn page(found: &[Value], disclosure: Disclosure) -> String {
    let mut page = String::new();
    for one in found {
        page.push_str(&format!("workload/{} {}\n", cell(one, "/name"), would(one)));
        for difference in one.get("differences").and_then(Value::as_array).into_iter().flatten() {
            let [pointer, before, after] =
                ["pointer", "before", "after"].map(|key| &difference[key]);
            page.push_str(&disclosure.render(pointer, before, after));
        }
        if text(one, "/change") != Some("unchanged") {
            page.push_str(&format!("  instances: {}\n", plan(one)));
            let warnings = one.pointer("/plan/warnings").and_then(Value::as_array);
            for warning in warnings.into_iter().flatten().filter_map(Value::as_str) {
                page.push_str(&format!("  warning: {warning}\n"));
            }
        }
    }
    output::visible(&page).into_owned()
}

fn would(one: &Value) -> &'static str {
    match text(one, "/change") {
        Some("created") => "would be created",
        Some("unchanged") => "is unchanged",
        _ => "would be changed",
    }
}

/// Counts the instances for each planned action, such as `2 stay, 1 replace`.
pub(in crate::commands) fn plan(one: &Value) -> String {
    let count = |field: &str| {
        let all = one.pointer(&format!("/plan/{field}")).and_then(Value::as_array);
        (all.map_or(0, Vec::len), field.to_owned())
    };
    let words: Vec<String> =
        ["stay", "resize", "restart", "halt", "resume", "start", "replace", "stop"]
            .map(count)
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, word)| format!("{count} {word}"))
            .collect();
    if words.is_empty() { "none".to_owned() } else { words.join(", ") }
}

/// How diffs are shown.
struct Diffs;

impl View for Diffs {
    const KIND: &'static str = "workload";

    fn table(_: &[Value], _: bool) -> Table {
        Table::new(&[])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_lists_changed_fields_and_counts_affected_instances() {
        let of = |spec: Value, change: &str, plan: Value| json!({"tenant": "", "spec": spec, "change": change, "plan": plan});
        let before = of(json!({"count": 2, "task": {"env": {"A": "1"}}}), "", json!({}));
        let plan = json!({"stay": ["web-1", "web-2"], "start": [{"instance": "web-3", "node": "n"}], "stop": []});
        let after =
            of(json!({"count": 3, "task": {"env": {"A": {"secret": "db"}}}}), "updated", plan);
        let same =
            compared("api", &before, &json!({"change": "unchanged", "spec": before["spec"]}));
        let new = compared(
            "new",
            &Value::Null,
            &of(json!({"count": 1}), "created", json!({"start": [1]})),
        );
        let found = [compared("web", &before, &after), same, new];
        insta::assert_snapshot!(page(&found, Disclosure::default()), @r#"
        workload/web would be changed
          /count: 2 → 3
          /task/env/A: (hidden) → (new, hidden)
          instances: 2 stay, 1 start
        workload/api is unchanged
        workload/new would be created
          instances: 1 start
        "#);
    }
}
