//! Parts of a node's plan that its agent cannot apply, such as a reload that fails. The node stays ready.

use palisade_contract::{
    Finding, Severity,
    node::{Condition, NodeStatus},
};

use crate::records::NodeRow;

/// The codes of these conditions start with this.
const PREFIX: &str = "PLAN_";
/// How many are stored for a node, and how many characters of each.
const COUNT_MAX: usize = 20;
const MESSAGE_MAX: usize = 500;
const FINDINGS_MAX: usize = 20;

/// The warnings in an agent's report.
pub(crate) fn reported(status: &NodeStatus) -> Vec<Condition> {
    let short = |text: &str| text.chars().take(MESSAGE_MAX).collect();
    let found = status.conditions.iter().filter(|one| one.code.starts_with(PREFIX)).take(COUNT_MAX);
    found.map(|one| Condition { code: short(&one.code), message: short(&one.message) }).collect()
}

/// A node's warnings as one text. What a disconnected node last reported may no longer be true.
pub(crate) fn describe(row: &NodeRow) -> Option<String> {
    let all: Vec<_> =
        row.warnings.iter().map(|one| format!("{}: {}", one.code, one.message)).collect();
    (row.node.session.is_some() && !all.is_empty()).then(|| all.join(". "))
}

/// One finding for each of the first nodes that have warnings.
pub(crate) fn findings(nodes: &[NodeRow]) -> impl Iterator<Item = Finding> {
    let finding = |row: &NodeRow| {
        Some(Finding {
            check: "nodes.plan-not-applied".to_owned(),
            severity: Severity::Warning,
            message: format!(
                "node {} cannot apply part of its plan: {}",
                row.node.name,
                describe(row)?
            ),
            fix: "remove the cause; the agent retries by itself".to_owned(),
            count: u64::try_from(row.warnings.len()).ok(),
        })
    };
    nodes.iter().filter_map(finding).take(FINDINGS_MAX)
}
