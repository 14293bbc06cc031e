//! Decides whether a node may fetch an upload, and from where.

use palisade_contract::{
    Code, Context, Error, NodeId, Result,
    instance_options::Task,
    node_spec,
    uploads::{TransferTarget, UploadSources},
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::uploads::{Transfer, UploadId};
use palisade_state::{Tx, View};

use crate::{
    copies,
    records::{UPLOADS, save},
};

pub(crate) struct Sources;

fn names(options: &Task, upload: &UploadId) -> bool {
    let image = options.container.as_ref().and_then(|one| UploadId::of_wire_image(&one.image));
    let seeds = options.mounts.iter().filter_map(|mount| UploadId::of_wire_seed(&mount.host_path));
    image.map(|(id, _)| id).into_iter().chain(seeds).any(|id| id == *upload)
        || options.companions.iter().any(|companion| names(&companion.options, upload))
}

fn has_instance_with(view: &View, node: &NodeId, upload: &UploadId) -> Result<bool> {
    let record = node_spec::read(view, node.as_str())?;
    Ok(record.is_some_and(|one| one.spec.instance_options.values().any(|it| names(it, upload))))
}

impl UploadSources for Sources {
    fn note_missing(&self, tx: &mut Tx, node: &NodeId, upload: &str) -> Result<()> {
        let id = upload.to_owned();
        if UPLOADS.get(tx.view(), &id)?.is_some_and(|row| row.value.stored.contains(node))
            && let Some(mut row) = tx.get(&UPLOADS, &id)?
        {
            row.stored.retain(|other| other != node);
            save(tx, &id, Some(&row))?;
            tx.enqueue(copies::KIND, &id)?;
        }
        Ok(())
    }

    fn source(
        &self,
        cx: &Context,
        view: &View,
        node: &NodeId,
        upload: &str,
        attempt: usize,
    ) -> Result<TransferTarget> {
        let id = UploadId::parse(upload);
        let id = id.ok_or_else(|| Error::new(Code::InvalidInput, "not the id of an upload"))?;
        let row = UPLOADS.get(view, &upload.to_owned())?.map(|row| row.value);
        let fetch = row.as_ref().and_then(|row| row.fetch.as_ref());
        // `UPL-1`
        if fetch.is_none_or(|fetch| fetch.node != *node) && !has_instance_with(view, node, &id)? {
            let detail = "this replica's copy of the node's spec does not name the upload";
            return Err(Error::new(Code::AccessDenied, detail));
        }
        let hint = "run `palisade up` or `palisade upload` to send it";
        let Some(row) = row.filter(|row| !row.stored.is_empty()) else {
            let detail = match id.tenant() {
                "" => "the cluster has no such upload".to_owned(),
                tenant => format!("tenant {tenant} has no such upload"),
            };
            return Err(Error::new(Code::NotFound, detail).hint(hint));
        };
        let mut holders = Vec::new();
        for holder in row.stored.iter().filter(|holder| *holder != node) {
            holders.extend(
                cx.ports
                    .nodes
                    .get()?
                    .find(view, holder.as_str())?
                    .filter(NodeQuestions::can_be_asked),
            );
        }
        // Nodes start at different holders.
        let first: usize = node.as_str().bytes().map(usize::from).sum();
        let position = first.wrapping_add(attempt).checked_rem(holders.len());
        match position.and_then(|position| holders.get(position)) {
            Some(holder) => {
                Ok(TransferTarget::new(holder.id.clone(), Transfer::Send(id).to_string()))
            }
            None => Err(Error::new(Code::Unavailable, "no connected node has it").hint(hint)),
        }
    }
}
