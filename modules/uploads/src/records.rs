//! What is stored about an upload.

use std::collections::BTreeSet;

use palisade_contract::{NodeId, Result, node_spec};
use palisade_state::{Index, Table, Tx};
use serde::{Deserialize, Serialize};

/// An upload. Its key is the text of its `UploadId`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct UploadRow {
    pub(crate) tenant: String,
    pub(crate) digest: String,
    /// Uploads of one name usually share layers, so they go to the same nodes.
    pub(crate) name: String,
    /// Of an image. Empty for files.
    pub(crate) architecture: String,
    /// As an agent has measured it.
    pub(crate) bytes: u64,
    /// The node to which a client is sending it.
    pub(crate) receiver: Option<NodeId>,
    /// The nodes that have confirmed that they have it.
    pub(crate) stored: Vec<NodeId>,
    /// The node that has been told to get it.
    pub(crate) fetch: Option<Fetch>,
    /// The last fetch, if that failed.
    pub(crate) failure: Option<Failure>,
    /// Logical milliseconds at which it was first seen that no spec names it.
    pub(crate) unused_since_ms: Option<u64>,
    /// Wall-clock milliseconds.
    pub(crate) created_at_ms: u64,
    /// The revision at which a client last offered it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sent_rev: Option<u64>,
    /// Only past specs name it, so its nodes delete it when they need space.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_spare: bool,
    /// The node that built it last, and so has its cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) builder: Option<NodeId>,
    /// The digests of the inputs from which nodes have built it, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) built_from: Vec<String>,
}

/// A copy that is being made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Fetch {
    pub(crate) node: NodeId,
    /// The key of the command.
    pub(crate) command: String,
}

/// A copy that could not be made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Failure {
    pub(crate) node: NodeId,
    pub(crate) message: String,
    /// How many fetches in a row have failed.
    pub(crate) count: u32,
    /// Logical milliseconds before which no other is started.
    pub(crate) retry_at_ms: u64,
}

/// The index by the nodes that have stored it.
pub(crate) const BY_NODE: &str = "node";
/// The index by the node that is fetching it.
pub(crate) const BY_FETCHER: &str = "fetcher";
pub(crate) const BY_TENANT: &str = "tenant";
/// The index by [`UploadRow::family`].
pub(crate) const BY_FAMILY: &str = "family";

pub(crate) const UPLOADS: Table<String, UploadRow> = Table::new(
    "uploads",
    &[
        Index {
            name: BY_NODE,
            keys: |row: &UploadRow| row.stored.iter().map(NodeId::key).collect(),
        },
        Index {
            name: BY_FETCHER,
            keys: |row: &UploadRow| row.fetch.iter().map(|fetch| fetch.node.key()).collect(),
        },
        Index { name: BY_TENANT, keys: |row: &UploadRow| vec![format!("{}/", row.tenant)] },
        Index { name: BY_FAMILY, keys: |row: &UploadRow| vec![row.family()] },
    ],
);

impl UploadRow {
    /// What it has in common with the other versions of the same image or directory.
    pub(crate) fn family(&self) -> String {
        format!("{}/{}", self.tenant, self.name)
    }
}

/// Writes or deletes a row if that changes it, and updates the specs of the nodes that gain or lose a copy.
pub(crate) fn save(tx: &mut Tx, id: &String, row: Option<&UploadRow>) -> Result<()> {
    let before = tx.get(&UPLOADS, id)?;
    if before.as_ref() == row {
        return Ok(());
    }
    let nodes = |row: Option<&UploadRow>| -> BTreeSet<(NodeId, bool)> {
        row.iter()
            .flat_map(|row| row.stored.iter().map(|node| (node.clone(), row.is_spare)))
            .collect()
    };
    for (node, _) in nodes(before.as_ref()).symmetric_difference(&nodes(row)) {
        node_spec::invalidate(tx, node)?;
    }
    match row {
        Some(row) => tx.put(&UPLOADS, id, row)?,
        None => tx.delete(&UPLOADS, id)?,
    }
    Ok(())
}
