//! Finds the changes of rules that make nodes delete logs sooner, which an approval policy can hold.

use std::collections::BTreeMap;

use palisade_contract::{
    Result,
    effects::{Effect, REMOVES_LOGS},
    node::Node,
};
use palisade_history_wire::logs::{BUDGET_BYTES, RETENTION_SECONDS};
use palisade_state::Tx;
use serde_json::json;

use crate::rules::{RULES, Rules};

/// The retention and the budget of a node with this name and these labels, before and after, if either is lowered.
fn lowering(
    rules: &[Rules; 2],
    name: &str,
    labels: &BTreeMap<String, String>,
) -> Option<[(u64, u64); 2]> {
    let [before, after] = rules.each_ref().map(|rules| {
        let own = || rules.0.iter().filter(|rule| rule.matches(name, labels));
        (
            own().find_map(|rule| rule.settings.log_retention_seconds).unwrap_or(RETENTION_SECONDS),
            own().find_map(|rule| rule.settings.log_budget_bytes).unwrap_or(BUDGET_BYTES),
        )
    });
    (after.0 < before.0 || after.1 < before.1).then_some([before, after])
}

/// Records how the rules that a transaction has written lower the limits of logs, on these nodes or on any that they select
/// later. Labelling a node needs no approval.
pub(crate) fn record(tx: &mut Tx, nodes: &[Node]) -> Result<()> {
    let written = tx.scan(&RULES, b"")?.into_iter().map(|(_, rule)| rule).collect();
    let rules = [Rules::read(tx.view())?, Rules::of(written)];
    let mut lowered = BTreeMap::<_, Vec<&str>>::new();
    for node in nodes {
        if let Some(limits) = lowering(&rules, &node.name, &node.labels) {
            lowered.entry(limits).or_default().push(&node.name);
        }
    }
    // A limit passes between the changed rule and at most one other, so the nodes that match such pairs stand for all.
    let all = || rules.iter().flat_map(|rules| &rules.0);
    for changed in all().filter(|rule| !rules.iter().all(|rules| rules.0.contains(rule))) {
        for other in all() {
            let name = changed.node.as_deref().or(other.node.as_deref()).unwrap_or_default();
            let mut labels = other.labels.clone();
            labels.extend(changed.labels.clone());
            if let Some(limits) = lowering(&rules, name, &labels) {
                lowered.entry(limits).or_default();
            }
        }
    }
    for (limits, mut names) in lowered {
        names.sort_unstable();
        let (subject, nodes) = match names.is_empty() {
            true => ("nodes that match later", json!(null)),
            false => ("nodes", json!({ "nodes": names })),
        };
        let [before, after] = limits.map(
            |(seconds, bytes)| json!({ "logRetentionSeconds": seconds, "logBudgetBytes": bytes }),
        );
        Effect::new("delete logs of", subject.to_owned())
            .changing(&before, &after)
            .counting_as(REMOVES_LOGS)
            .setting(&nodes)
            .record(tx);
    }
    Ok(())
}
