//! `palisade workload diff`: shows what a spec would change, using a server-side dry run.

use std::path::PathBuf;

use palisade_client::Record;
use palisade_contract::changes::{Difference, differences};
use palisade_workloads::api::{Change, ChangeResponse, WorkloadPlan};
use serde_json::{Value, json};

use super::apply::{calls, send};
use crate::{
    Session,
    commands::{
        responses::{workload, workload_change},
        spec_diff::Disclosure,
        variables::VariableFlags,
    },
    output::{self, Exit, Failure, Format, Outcome},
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
        for (_, origin, call, compose) in calls {
            let after = workload_change(send(&client, &origin, call.dry_run(true)).await?.body)?;
            let mut before = Value::Null;
            if after.change != Change::Created {
                // Look it up by id: another tenant may have a workload of the same name.
                let whose = Whose::named(&after.workload.tenant);
                before = workload(&client, after.workload.id.as_str(), &whose).await?.body;
            }
            compose.map_or(Ok(()), |member| member.check_replaces(&origin, &before))?;
            found.push(Compared::new(&before, after));
        }
        let differing = found.iter().filter(|one| one.after.change != Change::Unchanged);
        let changed = Vec::from_iter(differing.map(Compared::json));
        match session.format() {
            Format::Name => output::print_list::<super::Workloads>(Format::Name, &changed)?,
            Format::Table | Format::Wide => output::data(page(&found, self.disclosure).as_bytes())?,
            format => {
                let all = Vec::from_iter(found.iter().map(Compared::json));
                output::print_list::<super::Workloads>(format, &all)?;
            }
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
struct Compared {
    after: Record<ChangeResponse>,
    differences: Vec<Difference>,
}

impl Compared {
    /// `before` is null for a new workload.
    fn new(before: &Value, after: Record<ChangeResponse>) -> Self {
        let differences = match before.get("spec") {
            Some(spec) => differences(spec, &after.body["spec"]),
            None => Vec::new(),
        };
        Self { after, differences }
    }

    fn json(&self) -> Value {
        let ChangeResponse { workload, change, .. } = &self.after.value;
        json!({
            "name": workload.name, "tenant": workload.tenant, "change": change,
            "differences": self.differences, "plan": self.after.body["plan"],
        })
    }
}

fn page(found: &[Compared], disclosure: Disclosure) -> String {
    let mut page = String::new();
    for Compared { after, differences } in found {
        let would = match after.change.known() {
            Some(Change::Created) => "would be created",
            Some(Change::Updated) => "would be changed",
            Some(Change::Unchanged) => "is unchanged",
            None => &format!("would be {}", output::word(&after.change)),
        };
        page.push_str(&format!("workload/{} {would}\n", after.workload.name));
        for field in differences {
            page.push_str(&disclosure.render(&field.pointer, &field.before, &field.after));
        }
        if after.change != Change::Unchanged {
            page.push_str(&format!("  instances: {}\n", counts(&after.plan)));
            for warning in after.plan.warnings.texts() {
                page.push_str(&format!("  warning: {warning}\n"));
            }
        }
    }
    output::visible(&page).into_owned()
}

/// Counts the instances for each planned action, such as `2 stay, 1 replace`.
pub(in crate::commands) fn counts(plan: &WorkloadPlan) -> String {
    let all = [
        (plan.stay.len(), "stay"),
        (plan.resize.len(), "resize"),
        (plan.restart.len(), "restart"),
        (plan.halt.len(), "halt"),
        (plan.resume.len(), "resume"),
        (plan.start.len(), "start"),
        (plan.replace.len(), "replace"),
        (plan.stop.len(), "stop"),
    ];
    let present = all.into_iter().filter(|(count, _)| *count > 0);
    let words = Vec::from_iter(present.map(|(count, word)| format!("{count} {word}")));
    if words.is_empty() { "none".to_owned() } else { words.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_lists_changed_fields_and_counts_affected_instances() {
        let of = |name: &str, spec: Value, change: &str, plan: Value| {
            crate::samples::record(
                json!({"name": name, "spec": spec, "change": change, "plan": plan}),
            )
        };
        let old = json!({"name": "", "count": 2, "task": {"env": {"A": "1"}}});
        let new = json!({"name": "", "count": 3, "task": {"env": {"A": {"secret": "db"}}}});
        let before = json!({ "spec": old });
        let plan =
            json!({"stay": ["web-1", "web-2"], "start": [{"instance": "web-3", "node": "n"}]});
        let found = [
            Compared::new(&before, of("web", new.clone(), "updated", plan)),
            Compared::new(&before, of("api", old, "unchanged", json!({}))),
            Compared::new(&Value::Null, of("new", new, "created", json!({"start": [{}]}))),
        ];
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
