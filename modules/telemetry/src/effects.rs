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

/// Records how the rules that a transaction has written lower the limits of these nodes' logs.
pub(crate) fn record(tx: &mut Tx, nodes: &[Node]) -> Result<()> {
    let written = tx.scan(&RULES, b"")?.into_iter().map(|(_, rule)| rule).collect();
    let rules = [Rules::read(tx.view())?, Rules::of(written)];
    let mut lowered = BTreeMap::<_, Vec<&str>>::new();
    for node in nodes {
        let [before, after] = rules.each_ref().map(|rules| {
            let (settings, _) = rules.resolve(node);
            (
                settings.log_retention_seconds.unwrap_or(RETENTION_SECONDS),
                settings.log_budget_bytes.unwrap_or(BUDGET_BYTES),
            )
        });
        if after.0 < before.0 || after.1 < before.1 {
            lowered.entry([before, after]).or_default().push(&node.name);
        }
    }
    for (limits, names) in lowered {
        let [before, after] = limits.map(
            |(seconds, bytes)| json!({ "logRetentionSeconds": seconds, "logBudgetBytes": bytes }),
        );
        Effect::new("delete logs of", "nodes".to_owned())
            .changing(&before, &after)
            .counting_as(REMOVES_LOGS)
            .noting(format!("on {}", names.join(" ")))
            .record(tx);
    }
    Ok(())
}
