//! When a lost or removed node has certainly stopped its restic processes, so that its locks can be removed (`LOCK-1`).

use std::collections::BTreeMap;

use palisade_contract::node::Node;
use palisade_inventory::NodeQuestions;
use palisade_node_config::volumes::LOCK_LEASE;

/// The time for an order that was under way, and for the kill.
const MARGIN_SECONDS: u64 = 10;
/// So many fit in the message to the agent. The locks of further hosts only expire.
const HOSTS_MAX: usize = 2000;

/// See [`palisade_node_config::volumes::StoreAccess::fenced_in_seconds`]. `nodes` are those that may use the store.
pub(crate) fn by_host(nodes: &[Node], now_ms: u64) -> BTreeMap<String, i64> {
    let (absent, present): (Vec<&Node>, Vec<&Node>) =
        nodes.iter().partition(|node| !node.is_presumed_running());

    // A lock names only a host, so it may belong to any node with that host name.
    let mut fences = BTreeMap::new();
    for node in absent {
        let seconds = fenced_in_seconds(node, now_ms);
        let latest = fences.entry(node.facts.hostname.clone()).or_insert(seconds);
        *latest = seconds.max(*latest);
    }
    for node in present {
        fences.remove(&node.facts.hostname);
    }
    fences.into_iter().take(HOSTS_MAX).collect()
}

fn fenced_in_seconds(node: &Node, now_ms: u64) -> i64 {
    // Clocks may differ in rate by a tenth.
    let stops_within_seconds = LOCK_LEASE.as_secs() * 11 / 10 + MARGIN_SECONDS;
    // A node that was connected when it was removed has no such time.
    let absent_ms = now_ms.saturating_sub(node.away_since_ms().unwrap_or(now_ms));
    stops_within_seconds.cast_signed() - (absent_ms / 1000).cast_signed()
}

#[cfg(test)]
mod tests {
    use palisade_state::json::from_value;
    use serde_json::json;

    use super::*;

    fn node(host: &str, phase: &str, disconnected_at_ms: Option<u64>) -> Node {
        let node = json!({
            "id": "nd_01arz3ndektsv4rrffq69g5fav", "name": host, "pool": "default", "phase": phase,
            "schedulable": true, "joinedAtMs": 0, "disconnectedAtMs": disconnected_at_ms,
            "facts": {"hostname": host},
        });
        from_value(&node).unwrap()
    }

    #[test]
    fn a_host_is_fenced_when_the_leases_of_all_its_nodes_have_run_out() {
        let nodes = [
            node("away", "unhealthy", Some(0)),
            node("lost", "lost", Some(0)),
            node("removed", "retired", None),
            node("shared", "ready", None),
            node("shared", "lost", Some(0)),
            node("twins", "lost", Some(100_000)),
            node("twins", "lost", Some(0)),
        ];
        let wanted = json!({"lost": -91, "removed": 109, "twins": 9});
        assert_eq!(json!(by_host(&nodes, 200_000)), wanted, "LOCK-1");
    }
}
