//! `palisade bundle-plan`.

use std::path::PathBuf;

use palisade_client::{BASE, Call, segment, typed};
use palisade_services::api::{
    BundleInstance, FileChange, GET_PLAN, LIST_DEPENDENTS, OnePlan, PlanRecord, PlannedCredential,
    Take,
};
use serde_json::{Value, json};

use super::file_diff;
use crate::{
    Session, document,
    output::{self, Exit, Failure, Format, Outcome, shown, text, word},
};

/// Arguments of `bundle-plan`.
#[derive(Debug, clap::Args)]
pub struct Plan {
    /// Node name or id
    #[arg(required_unless_present = "without")]
    node: Option<String>,
    /// Print only the document that the node's agent is sent
    #[arg(long, conflicts_with_all = ["file", "without"])]
    json: bool,
    /// Show what would change if this bundle were applied and assigned to the node
    #[arg(short, long, value_name = "FILE", conflicts_with = "without")]
    file: Option<PathBuf>,
    /// List the requirements that would lose their provider without this node
    #[arg(long, value_name = "NODE")]
    without: Option<String>,
}

pub(super) fn print(session: &Session, value: &Value, page: impl FnOnce() -> String) -> Outcome {
    match session.format() {
        format @ (Format::Json | Format::Yaml) => {
            output::data(output::render_value(format, value)?.as_bytes())
        }
        _ => output::data(output::visible(&page()).as_bytes()),
    }
}

fn path_of(node: &str) -> String {
    format!("{BASE}/plans/{}", segment(node))
}

impl Plan {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        if let Some(gone) = &self.without {
            return without(session, self.node.as_deref(), gone).await;
        }
        let path = path_of(&self.node.unwrap_or_default());
        let call = match &self.file {
            None => Call::get(path),
            Some(file) => {
                let bundle = document::read_object(file)?;
                // The schema comes from the cluster, whose release may have more fields.
                let api = session.client()?.call(Call::get("/openapi.json")).await?.body;
                let bundle = bundle.conform(&api["components"]["schemas"]["Bundle"], &api);
                Call::post(format!("{path}/preview")).json(json!({ "bundle": bundle }))
            }
        };
        let plan = typed::read(GET_PLAN, session.client()?.call(call).await?.body)?;
        if self.json {
            return output::data(
                format!("{}\n", output::visible_json(&plan.plan.to_string())).as_bytes(),
            );
        }
        print(session, &plan.body, || page(&plan))?;
        let problem = match (plan.refusals.as_slice(), plan.failures.as_slice()) {
            ([], []) => return Ok(()),
            ([], _) => "the node's agent cannot apply part of its plan",
            _ => {
                "cannot resolve the node's requirements; it keeps its last good plan, which is shown"
            }
        };
        Err(Failure::new(Exit::Error, problem))
    }
}

async fn without(session: &Session, node: Option<&str>, gone: &str) -> Outcome {
    let client = session.client()?;
    let of = |node: &str| OnePlan { node: node.to_owned() };
    let mut all = client.fetch(LIST_DEPENDENTS, &of(gone)).await?.value;
    if let Some(node) = node {
        let name = client.fetch(GET_PLAN, &of(node)).await?.value.node;
        all.retain(|one| one.node == name);
    }
    let line = |one: &Take| format!("{}: {}", shown(&one.node), take(one));
    print(session, &json!(all), || match all.is_empty() {
        true => format!("Nothing loses its provider without {gone}.\n"),
        false => {
            section(&format!("Without {gone}, these lose their provider"), all.iter().map(line))
        }
    })
}

fn section(title: &str, lines: impl Iterator<Item = String>) -> String {
    let body: String = lines.map(|line| format!("  {line}\n")).collect();
    if body.is_empty() { body } else { format!("{title}:\n{body}") }
}

/// A text between `before` and `after`, or nothing if it is empty.
fn optional(before: &str, text: &str, after: &str) -> String {
    if text.is_empty() { String::new() } else { format!("{before}{text}{after}") }
}

fn take(Take { consumer, tenant, provision, provider, pinned, .. }: &Take) -> String {
    let pinned = if *pinned { " (pinned)" } else { "" };
    format!("{consumer}{} uses {provision} from {provider}{pinned}", optional(" of ", tenant, ""))
}

fn file(change: &FileChange) -> String {
    let name = format!("{} ({})", shown(&change.path), change.bundle);
    if change.before == change.after {
        return format!("  file {name} unchanged\n");
    }
    let side = |file: &Value| {
        let mode = output::number(file, "/mode");
        let owner = optional(", owner ", text(file, "/owner").unwrap_or_default(), "");
        let content = text(file, "/content").unwrap_or_default();
        (!file.is_null()).then(|| json!(format!("(mode {mode:04o}{owner})\n{content}")))
    };
    file_diff::one(&name, side(&change.before).as_ref(), side(&change.after).as_ref())
}

fn page(plan: &PlanRecord) -> String {
    let bundle = |(name, by): (&String, &Option<String>)| {
        format!("{name}{}", optional(" (required by ", by.as_deref().unwrap_or_default(), ")"))
    };
    let instance = |BundleInstance { name, phase, message, .. }: &BundleInstance| {
        format!("{name}: {}{}", word(phase), optional(" (", message, ")"))
    };
    let credential =
        |PlannedCredential { user, consumer, provider, stage, message }: &PlannedCredential| {
            format!(
                "{user} for {consumer} from {provider}: {}{}",
                word(stage),
                optional(" (", message, ")")
            )
        };
    let files: String = plan.files.iter().map(file).collect();
    let page = [
        section("Bundles", plan.bundles.iter().map(bundle)),
        optional("Files:\n", &files, ""),
        section("Instances", plan.instances.iter().map(instance)),
        section("Credentials", plan.credentials.iter().map(credential)),
        section("Provided from elsewhere", plan.takes.iter().map(take)),
        section("Refused", plan.refusals.iter().cloned()),
        section("Failed on the node", plan.failures.iter().cloned()),
    ];
    match page.concat() {
        page if page.is_empty() => format!("{} has no bundles or requirements.\n", plan.node),
        page => page,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_shows_each_file_as_a_diff_and_what_it_takes() {
        let file = |content: &str| json!({"content": content, "mode": 0o644, "owner": ""});
        let plan = json!({
            "node": "a",
            "bundles": {"board": null, "shell": "board"},
            "files": [
                {"path": "/etc/a", "bundle": "board", "before": file("x\n"), "after": file("y\n")},
                {"path": "/etc/b", "bundle": "shell", "before": file(""), "after": file("")},
            ],
            "takes": [{
                "node": "a", "tenant": "", "consumer": "bundle/board", "provision": "database",
                "provider": "bundle/pg on b", "pinned": true,
            }],
            "refusals": ["nothing provides cache"],
        "failures": ["PLAN_RELOAD_FAILED: bundle board"],
        });
        let expected = "Bundles:\n  board\n  shell (required by board)\n\
            Files:\n  file /etc/a (board) changed\n    @@ -1,2 +1,2 @@\n     (mode 0644)\n    -x\n    +y\n  \
            file /etc/b (shell) unchanged\n\
            Provided from elsewhere:\n  bundle/board uses database from bundle/pg on b (pinned)\n\
            Refused:\n  nothing provides cache\nFailed on the node:\n  PLAN_RELOAD_FAILED: bundle board\n";
        assert_eq!(page(&crate::samples::sample(plan)), expected);
        assert_eq!(
            page(&crate::samples::sample(json!({"node": "a"}))),
            "a has no bundles or requirements.\n"
        );
    }
}
