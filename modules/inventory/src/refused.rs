//! Machines that keep connecting with a certificate of this cluster, and that the records do not account for.
//!
//! They are stored, because an agent and `doctor` may talk to different replicas.

use palisade_contract::{Finding, NodeId, Result, Severity, node::Node, pki::RefusedMachine};
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::{
    NodeQuestions,
    check::{finding, names},
    clones::{ACTIVE_MS, REFRESH_MS},
    join::has_address,
    records::NODES,
};

/// By the node id in the certificate.
pub(crate) static REFUSED: Table<String, RefusedRow> = Table::new("refused_machines", &[]);

const ROWS_MAX: usize = 100;
/// How long a machine is reported. The record of a removed node is deleted in the end, and its machine is then unknown too.
const REPORTED_MS: u64 = 7 * 24 * 60 * 60 * 1000;

const UNKNOWN_FIX: &str = "they may have joined after the backup that this cluster was restored from, and may have \
    volumes. Before you deploy anything with a volume, stop each agent, run the command that `palisade join-token create` \
    prints there with the same --data-dir, and start the agent. That keeps its volumes, and stops its old instances. If \
    you no longer want a machine, stop its agent; this finding then ends within 3 min";
const COPY_FIX: &str = "stop the agent there, and run `palisade agent join --new-identity` with a new token and another \
    --name. If it is the node's own machine with an old disk image, its volumes are old too: put the newer disk back if \
    you can. This finding ends within 3 min";

/// A machine's attempts to connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RefusedRow {
    /// The node name that it claims.
    name: Option<String>,
    address: String,
    /// Logical milliseconds of its first attempt.
    first_ms: u64,
    /// Logical milliseconds of its last recorded attempt.
    last_ms: u64,
}

impl RefusedRow {
    fn is_active(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_ms) <= ACTIVE_MS
    }
}

/// See [`palisade_contract::ports::Nodes::note_refused`].
pub(crate) fn note(tx: &mut Tx, id: &NodeId, machine: &RefusedMachine) -> Result<()> {
    let is_unexpected = match NODES.get(tx.view(), &id.key())? {
        Some(found) => machine.is_copy && found.value.node.is_member(),
        None => true,
    };
    if !is_unexpected {
        return Ok(());
    }

    let now_ms = tx.view().clock().now_ms;
    let mut row = RefusedRow {
        name: machine.name.clone(),
        address: machine.address.clone(),
        first_ms: now_ms,
        last_ms: now_ms,
    };
    let known = tx.get(&REFUSED, &id.key())?;
    if let Some(known) = known.filter(|known| known.is_active(now_ms)) {
        let learns_name = known.name.is_none() && row.name.is_some();
        if !learns_name && now_ms.saturating_sub(known.last_ms) < REFRESH_MS {
            return Ok(());
        }
        row.name = known.name.or(row.name);
        row.first_ms = known.first_ms;
    } else if forget(tx, |other| !other.is_active(now_ms))? >= ROWS_MAX {
        return Ok(());
    }
    Ok(tx.put(&REFUSED, &id.key(), &row)?)
}

/// Forgets the machine that has joined as `node`. If that was another one, its next attempt is recorded again.
pub(crate) fn joined(tx: &mut Tx, node: &Node) -> Result<()> {
    let is_same = |row: &RefusedRow| {
        row.name.as_ref() == Some(&node.name) || has_address(&node.facts, &row.address)
    };
    forget(tx, is_same).map(drop)
}

/// Deletes the rows that match, and returns how many are left.
fn forget(tx: &mut Tx, matches: impl Fn(&RefusedRow) -> bool) -> Result<usize> {
    let mut left = 0;
    for (id, found) in REFUSED.all(tx.view())? {
        if matches(&found.value) {
            tx.delete(&REFUSED, &id)?;
        } else {
            left += 1;
        }
    }
    Ok(left)
}

/// The findings for the machines that still try to connect.
pub(crate) fn findings(view: &View) -> Result<Vec<Finding>> {
    let now_ms = view.clock().now_ms;
    let (mut findings, mut unknown) = (Vec::new(), Vec::new());
    for (id, found) in REFUSED.all(view)? {
        let row = found.value;
        if !row.is_active(now_ms) {
            continue;
        }
        match NODES.get(view, &id)?.map(|found| found.value.node) {
            Some(node) if node.is_member() => {
                let message = format!(
                    "the machine at {} has an old copy of the identity of node {}, and must run no instances",
                    row.address, node.name
                );
                findings.push(finding("nodes.quarantined", Severity::Error, message, COPY_FIX, 1));
            }
            None if now_ms.saturating_sub(row.first_ms) <= REPORTED_MS => {
                unknown.push(format!("{} at {}", row.name.unwrap_or(id), row.address));
            }
            _ => {}
        }
    }

    if !unknown.is_empty() {
        let message = format!(
            "machines connect with a certificate of this cluster, and are refused because it has no record of them: {}",
            names(unknown.iter().map(String::as_str))
        );
        findings.push(finding(
            "nodes.unknown",
            Severity::Warning,
            message,
            UNKNOWN_FIX,
            unknown.len(),
        ));
    }
    Ok(findings)
}
