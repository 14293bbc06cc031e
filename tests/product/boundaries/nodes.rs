//! Code asks the questions of `docs/internals/nodes.md`, and does not test a node's phase or session itself.

use super::*;

/// The files outside the inventory that may read a node's state, and why a question does not serve them.
const ALLOWED: [(&str, &str); 14] = [
    ("api/contract/src/node.rs", "defines the record"),
    ("api/contract/src/ports.rs", "has the defaults of `Nodes`, below the inventory"),
    ("api/server/src/gateway/mod.rs", "compares the IDs of sessions"),
    ("api/server/src/gateway/relay.rs", "finds the replica that holds the session"),
    ("api/server/src/gateway/sweep.rs", "closes the sessions that have no task"),
    ("api/server/src/gateway/witnesses.rs", "declares nodes lost, below the inventory"),
    ("modules/capacity/src/fit.rs", "imagines the node as ready and empty"),
    ("modules/capacity/src/request.rs", "displays the phase in a placement failure"),
    ("modules/history/src/timeline/subject.rs", "displays the phase"),
    ("modules/volumes/src/failover/shutdown.rs", "compares the runs of an agent"),
    ("modules/vps/src/cluster.rs", "imagines the node of a machine that is not rented yet"),
    ("modules/workloads/src/volumes/status.rs", "displays the phase in a volume's message"),
    ("scheduler/src/node_controllers.rs", "skips removed nodes, below the inventory"),
    ("src/cli/cluster/install/records.rs", "reads the phase from a REST response"),
];

/// The product code of the replica, by path, without whitespace so that line breaks hide nothing.
pub(super) fn replica_code() -> Vec<(String, String)> {
    let root = root();
    let dirs = ["api/contract", "api/server", "modules", "scheduler", "src"];
    let files = dirs.into_iter().flat_map(|dir| sources(&root.join(dir)));
    files
        .map(|file| {
            let path = file.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
            (path, product_code(&file).split_whitespace().collect())
        })
        .filter(|(path, _)| !path.contains("tests"))
        .collect()
}

#[test]
fn only_the_listed_files_test_a_nodes_phase_or_session() {
    let marks = [
        "NodePhase",
        "node.phase",
        "node.session",
        ".session.is_",
        ".session.as_ref",
        ".disconnected_at_ms",
    ];
    let mut found = BTreeSet::new();
    for (path, code) in replica_code() {
        // The inventory changes these fields, and answers the questions.
        if !path.starts_with("modules/inventory/") && marks.iter().any(|mark| code.contains(mark)) {
            found.insert(path);
        }
    }
    let allowed = BTreeSet::from(ALLOWED.map(|(path, _)| path.to_owned()));
    assert_eq!(found, allowed, "ask a question of `NodeQuestions`");
}

#[test]
fn only_the_questions_test_whether_an_instance_is_cut_off() {
    let mut callers = replica_code();
    callers.retain(|(_, code)| code.contains(".is_cut_off(") || code.contains("::is_cut_off"));
    let paths = Vec::from_iter(callers.into_iter().map(|(path, _)| path));
    assert_eq!(paths, ["modules/instances/src/loss.rs"], "ask one of the questions in that file");
}
