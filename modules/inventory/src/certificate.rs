//! Node keys: authentication, certificate renewal, and the detection of cloned disks.

use palisade_contract::{Code, Context, Error, NodeId, Result, node::Node};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    NodeQuestions,
    records::{CloneMark, NODES, live_node, store},
    token::is_sha256_hex,
};

/// The outcome of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// The new key is now bound to the node.
    Bound,
    /// The caller used the previous key to request a key other than the current one, so another machine has already
    /// renewed. Nothing was written.
    Cloned,
}

fn unauthenticated(node: &NodeId) -> Error {
    Error::new(
        Code::Unauthenticated,
        format!("the certificate of node {node} is not accepted: the node was removed, or has newer keys"),
    )
    .hint(crate::join::AGAIN)
}

/// See [`palisade_contract::ports::Nodes::authenticate`].
pub(crate) fn authenticate(view: &View, id: &NodeId, key: &str) -> Result<Node> {
    NODES
        .get(view, &id.key())?
        .map(|found| found.value.node)
        .filter(Node::is_member)
        .filter(|node| node.keys.iter().any(|known| known == key))
        .ok_or_else(|| unauthenticated(id))
}

/// Binds a new key to a node. Idempotent for the same new key, so an agent can retry after a lost response.
pub(crate) fn renew(tx: &mut Tx, id: &NodeId, old_key: &str, new_key: &str) -> Result<Renewal> {
    if !is_sha256_hex(new_key) {
        return Err(Error::new(
            Code::InvalidInput,
            "the new key must be a SHA-256 hash in lower-case hexadecimal",
        ));
    }
    let row = live_node(tx, id)?.ok_or_else(|| unauthenticated(id))?;
    let keys = row.node.keys.as_slice();
    let (current, previous) = (keys.first(), keys.get(1));
    if current.is_some_and(|current| current == new_key)
        && keys.iter().any(|known| known == old_key)
    {
        return Ok(Renewal::Bound);
    }
    if previous.is_some_and(|previous| previous == old_key) {
        return Ok(Renewal::Cloned);
    }
    if current.is_none_or(|current| current != old_key) {
        return Err(unauthenticated(id));
    }
    if let Some((taken, _)) = tx.by_index(&NODES, "key", new_key)?.into_iter().next() {
        return Err(Error::new(Code::Conflict, format!("the new key is bound to node {taken}"))
            .hint("renew with a key that has never been used"));
    }
    let mut renewed = row.clone();
    renewed.node.keys = vec![new_key.to_owned(), old_key.to_owned()];
    store(tx, &row, &renewed)?;
    Ok(Renewal::Bound)
}

/// The error for the holder of the older key.
pub(crate) fn cloned(id: &NodeId) -> Error {
    Error::new(
        Code::InvalidState,
        format!("node {id} has already renewed with a newer key, so two machines share its identity"),
    )
    .hint("give the clone its own identity: stop its agent, and run `palisade agent join --new-identity` with a new token and another --name")
}

/// Records a detected clone, once per key.
pub(crate) fn note_clone(tx: &mut Tx, id: &NodeId, old_key: &str) -> Result<()> {
    let Some(row) = live_node(tx, id)? else { return Ok(()) };
    let still_so = row.node.keys.get(1).is_some_and(|previous| previous == old_key);
    let known = row.clone.as_ref().is_some_and(|mark| mark.key == old_key);
    if !still_so || known {
        return Ok(());
    }
    let mut marked = row.clone();
    marked.clone = Some(CloneMark { key: old_key.to_owned(), at_ms: tx.view().clock().wall_ms });
    store(tx, &row, &marked)?;
    let node = &row.node;
    let data = json!({
        "node": id, "name": node.name, "currentKey": node.keys.first(), "presentedKey": old_key,
    });
    tx.publish("node.cloned", &node.tenant, format!("node/{id}"), &data);
    Ok(())
}

/// Records the clone in a separate transaction, because the refused renewal commits nothing.
pub(crate) fn note_clone_later(cx: &Context, id: &NodeId, old_key: &str) {
    let (context, id, old_key) = (cx.clone(), id.clone(), old_key.to_owned());
    let task = async move {
        if let Err(error) = context.commit(|tx| note_clone(tx, &id, &old_key)).await {
            tracing::error!(node = %id, %error, "failed to record that a node was cloned");
        }
    };
    cx.rt.spawn("note-clone", Box::pin(task));
}
