//! Describes the plan of a workload's dry run in sentences.

use serde_json::Value;

use crate::output::{self, cell, text};

/// The lists of instances in a plan, and what would happen to each.
const EFFECTS: [(&str, &str); 7] = [
    ("stay", "stay unchanged"),
    ("resize", "be resized without a restart"),
    ("restart", "restart in place"),
    ("halt", "be stopped"),
    ("resume", "be started again"),
    ("replace", "be replaced"),
    ("stop", "be removed"),
];

/// One indented line for each effect of the plan.
pub(super) fn sentences(plan: &Value) -> String {
    let items = |field: &str| plan[field].as_array().into_iter().flatten();
    let mut lines = Vec::new();
    for (field, effect) in EFFECTS {
        let names: Vec<&str> = items(field).filter_map(Value::as_str).collect();
        if !names.is_empty() {
            lines.push(format!("{} would {effect}.", names.join(", ")));
        }
    }
    for start in items("start") {
        let name = cell(start, "/instance");
        lines.push(match text(start, "/node") {
            Some(node) => format!("{name} would start on {node}."),
            None => format!("{name} would be created, and has no node yet."),
        });
    }
    for misfit in items("misfits") {
        let node = text(misfit, "/node").filter(|node| *node != "*");
        let subject = node.map_or_else(|| "Placement".to_owned(), |node| format!("Not on {node}"));
        lines.push(format!("{subject}: {}", cell(misfit, "/reason")));
    }
    lines.extend(items("warnings").filter_map(Value::as_str).map(|one| format!("Warning: {one}")));
    lines.into_iter().map(|line| ["  ", &output::on_one_line(line), "\n"].concat()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_plan_is_described_in_sentences() {
        let plan = json!({
            "stay": ["web-1", "web-2"], "restart": [], "stop": ["web-5"],
            "start": [{"instance": "web-3", "node": "a"}, {"instance": "web-4", "node": null}],
            "misfits": [{"node": "b", "reason": "it is cordoned"}], "warnings": ["data is lost"],
        });
        let wanted = [
            "  web-1, web-2 would stay unchanged.",
            "  web-5 would be removed.",
            "  web-3 would start on a.",
            "  web-4 would be created, and has no node yet.",
            "  Not on b: it is cordoned",
            "  Warning: data is lost",
        ];
        assert_eq!(super::sentences(&plan).lines().collect::<Vec<_>>(), wanted);
    }
}
