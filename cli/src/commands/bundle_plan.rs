//! `palisade bundle-plan`.

use std::path::PathBuf;

use palisade_client::{BASE, Call, segment};
use serde_json::{Value, json};

use super::file_diff;
use crate::{
    Session, document,
    output::{self, Exit, Failure, Format, Outcome, cell, text},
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
                // The schema comes from the cluster, because this crate does not link the module of bundles.
                let api = session.client()?.call(Call::get("/openapi.json")).await?.body;
                let bundle = bundle.conform(&api["components"]["schemas"]["Bundle"], &api);
                Call::post(format!("{path}/preview")).json(json!({ "bundle": bundle }))
            }
        };
        let plan = session.client()?.call(call).await?.body;
        if self.json {
            return output::data(
                format!("{}\n", output::visible_json(&plan["plan"].to_string())).as_bytes(),
            );
        }
        print(session, &plan, || page(&plan))?;
        let problem = match (items(&plan, "refusals"), items(&plan, "failures")) {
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
    let all = client.call(Call::get(format!("{}/dependents", path_of(gone)))).await?.body;
    let mut all = all.as_array().cloned().unwrap_or_default();
    if let Some(node) = node {
        let name = client.call(Call::get(path_of(node))).await?.body["node"].take();
        all.retain(|one| one["node"] == name);
    }
    let line = |one: &Value| format!("{}: {}", cell(one, "/node"), take(one));
    print(session, &json!(all), || match all.is_empty() {
        true => format!("Nothing loses its provider without {gone}.\n"),
        false => {
            section(&format!("Without {gone}, these lose their provider"), all.iter().map(line))
        }
    })
}

fn items<'a>(plan: &'a Value, field: &str) -> &'a [Value] {
    plan[field].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn section(title: &str, lines: impl Iterator<Item = String>) -> String {
    let body: String = lines.map(|line| format!("  {line}\n")).collect();
    if body.is_empty() { body } else { format!("{title}:\n{body}") }
}

/// A field between `before` and `after`, or nothing if it is empty.
fn optional(record: &Value, pointer: &str, before: &str, after: &str) -> String {
    let found = text(record, pointer).filter(|text| !text.is_empty());
    found.map(|text| format!("{before}{text}{after}")).unwrap_or_default()
}

fn take(one: &Value) -> String {
    let [consumer, name, provider] =
        ["/consumer", "/provision", "/provider"].map(|at| cell(one, at));
    let pinned = if one["pinned"] == true { " (pinned)" } else { "" };
    format!(
        "{consumer}{} uses {name} from {provider}{pinned}",
        optional(one, "/tenant", " of ", "")
    )
}

fn file(change: &Value) -> String {
    let name = format!("{} ({})", cell(change, "/path"), cell(change, "/bundle"));
    if change["before"] == change["after"] {
        return format!("  file {name} unchanged\n");
    }
    let side = |at: &str| {
        let file = change.get(at).filter(|file| !file.is_null())?;
        let (mode, owner) =
            (output::number(file, "/mode"), optional(file, "/owner", ", owner ", ""));
        Some(json!(format!("(mode {mode:04o}{owner})\n{}", optional(file, "/content", "", ""))))
    };
    file_diff::one(&name, side("before").as_ref(), side("after").as_ref())
}

fn page(plan: &Value) -> String {
    let bundle = |(name, by): (&String, &Value)| {
        format!("{name}{}", optional(by, "", " (required by ", ")"))
    };
    let state = |one: &Value, name: String, at| {
        format!("{name}: {}{}", cell(one, at), optional(one, "/message", " (", ")"))
    };
    let instance = |one: &Value| state(one, cell(one, "/name"), "/phase");
    let credential = |one: &Value| {
        let [user, consumer, provider] =
            ["/user", "/consumer", "/provider"].map(|at| cell(one, at));
        state(one, format!("{user} for {consumer} from {provider}"), "/stage")
    };
    let files: String = items(plan, "files").iter().map(file).collect();
    let texts = |field| items(plan, field).iter().filter_map(Value::as_str).map(str::to_owned);
    let page = [
        section("Bundles", plan["bundles"].as_object().into_iter().flatten().map(bundle)),
        if files.is_empty() { files } else { format!("Files:\n{files}") },
        section("Instances", items(plan, "instances").iter().map(instance)),
        section("Credentials", items(plan, "credentials").iter().map(credential)),
        section("Provided from elsewhere", items(plan, "takes").iter().map(take)),
        section("Refused", texts("refusals")),
        section("Failed on the node", texts("failures")),
    ];
    match page.concat() {
        page if page.is_empty() => {
            format!("{} has no bundles or requirements.\n", cell(plan, "/node"))
        }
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
        assert_eq!(page(&plan), expected);
        assert_eq!(page(&json!({"node": "a"})), "a has no bundles or requirements.\n");
    }
}
