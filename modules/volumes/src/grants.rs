//! `VOL-8`: what an agent may reach for its work.

use palisade_contract::{
    Code, Context, Error, NodeId, Result, SecretBytes,
    rebuild::Rebuild,
    uploads::TransferTarget,
    volumes::{Grant, VolumeGrants},
};
use palisade_instances::volumes::VOLUMES;
use palisade_jobs::Jobs;
use palisade_node_config::volumes::{
    Order, StoreAccess, Transfer, UPLOADS_REPOSITORY, WORK_COMMAND, Work,
};
use palisade_state::{Tx, View, json::from_value};

use crate::{
    claims, history, refresh,
    snapshots::AppSnapshots,
    stores::{self, sources},
};

pub(crate) struct Grants;

fn denied() -> Error {
    Error::new(Code::AccessDenied, "the command is not part of an unfinished job")
}

/// The order in a node's command, if its job is unfinished.
fn open_order(cx: &Context, view: &View, node: &NodeId, key: &str) -> Result<Order> {
    // The agent may have connected to a replica that is behind.
    let unknown = || Error::new(Code::Unavailable, "this replica does not know the command");

    let command = cx.ports.commands.get()?.by_key(view, node, key)?;
    let command = command.filter(|command| command.kind == WORK_COMMAND).ok_or_else(unknown)?;
    let order: Order = from_value(&command.payload).map_err(Error::internal)?;
    if cx.service::<Jobs>()?.is_open(view, &order.job)? { Ok(order) } else { Err(denied()) }
}

fn store_grant(access: &StoreAccess, work: &Work) -> Result<Grant> {
    let message = SecretBytes::new(serde_json::to_vec(access).map_err(Error::internal)?);
    Ok(match work {
        Work::ReadManifest { .. } => Grant::StoreWithReply(message),
        _ => Grant::Store(message),
    })
}

impl VolumeGrants for Grants {
    fn accept(
        &self,
        cx: &Context,
        tx: &mut Tx,
        node: &NodeId,
        key: &str,
        reply: &SecretBytes,
    ) -> Result<()> {
        let order = open_order(cx, tx.view(), node, key)?;
        match &order.work {
            Work::ReadManifest { store, .. } if sources::is_source(store) => {
                sources::keep_manifest(cx, tx, store, reply)
            }
            Work::ReadManifest { .. } => refresh::keep_manifest(cx, tx, &order.job, reply),
            _ => Err(denied()),
        }
    }

    fn grant(&self, cx: &Context, view: &View, node: &NodeId, key: &str) -> Result<Grant> {
        let order = open_order(cx, view, node, key)?;
        let uploads = UPLOADS_REPOSITORY.to_owned();
        let (store, names) = match &order.work {
            Work::Copy { source, is_last, .. } => {
                let source = VOLUMES.get(view, source)?.ok_or_else(denied)?.value;
                let home = claims::home(cx, view, &source);
                let home = home.map_err(|error| Error::new(Code::Unavailable, error.detail))?;
                let transfer =
                    Transfer::Pass { volume: source.id, is_used: source.used, is_last: *is_last };
                return Ok(Grant::Source(TransferTarget::new(home.id, transfer.to_string())));
            }
            Work::Snapshot { store, volumes, .. } => {
                (store, volumes.iter().map(|(_, name)| name).collect())
            }
            Work::Verify { store, name, .. }
            | Work::Prune { store, name, .. }
            | Work::Expire { store, name, .. }
            | Work::DeleteBackup { store, name, .. }
            | Work::List { store, name }
            | Work::Restore { store, name, .. } => (store, vec![name]),
            Work::SaveUploads { store, .. }
            | Work::PruneUploads { store, .. }
            | Work::RestoreUploads { store, .. } => (store, vec![&uploads]),
            Work::Survey { store, .. }
            | Work::SaveManifest { store, .. }
            | Work::ReadManifest { store, .. }
            | Work::TryPassword { store }
            | Work::CheckStore { store, .. } => (store, Vec::new()),
            _ => return Err(denied()),
        };

        let node = match names.is_empty() {
            true => cx.ports.nodes.get()?.find(view, node.as_str())?.ok_or_else(denied)?,
            false => claims::node(cx, view, &order.tenant, node.as_str())?,
        };
        if sources::is_source(store) {
            return store_grant(&sources::access(cx, view, store, &node, &order)?, &order.work);
        }
        let store = stores::choose(view, Some(store), &node)?;

        let mut access = stores::access(cx, view, &store, &order)?;
        crate::rebuild::limit_access(view, &order.work, &mut access)?;
        for name in names {
            if history::expects(view, (&order.tenant, name), &store)? {
                access.known.push(name.clone());
            }
        }
        if matches!(order.work, Work::TryPassword { .. }) {
            access.known.extend(history::any_expected(view, &store)?);
        }
        if let Work::SaveManifest { app, snapshot, .. } = &order.work {
            let apps = cx.service::<dyn AppSnapshots>()?;
            access.manifest = apps.manifest(cx, view, (&order.tenant, app), snapshot)?;
        }
        if order.work.locks_repository() {
            let mut peers = cx.ports.nodes.get()?.list(view)?;
            peers.retain(|peer| peer.tenant == node.tenant);
            // The old cluster may still renew the leases of its nodes.
            if let Some(rebuild) = Rebuild::read(view)? {
                peers.retain(|peer| !rebuild.is_former(peer));
            }
            access.fenced_in_seconds = stores::fences::by_host(&peers, view.clock().now_ms);
        }

        store_grant(&access, &order.work)
    }
}
