//! `VOL-8`: what an agent may reach for its work.

use palisade_contract::{
    Code, Context, Error, NodeId, Result, SecretBytes,
    uploads::TransferTarget,
    volumes::{Grant, VolumeGrants},
};
use palisade_instances::volumes::VOLUMES;
use palisade_jobs::Jobs;
use palisade_plan::volumes::{Order, Transfer, UPLOADS_REPOSITORY, WORK_COMMAND, Work};
use palisade_state::{View, json::from_value};

use crate::{claims, history, stores};

pub(crate) struct Grants;

impl VolumeGrants for Grants {
    fn grant(&self, cx: &Context, view: &View, node: &NodeId, key: &str) -> Result<Grant> {
        let denied =
            || Error::new(Code::AccessDenied, "the command is not part of an unfinished job");
        // The agent may have connected to a replica that is behind.
        let unknown = || Error::new(Code::Unavailable, "this replica does not know the command");

        let command = cx.ports.commands.get()?.by_key(view, node, key)?;
        let command = command.filter(|command| command.kind == WORK_COMMAND).ok_or_else(unknown)?;
        let order: Order = from_value(&command.payload).map_err(Error::internal)?;
        if !cx.service::<Jobs>()?.is_open(view, &order.job)? {
            return Err(denied());
        }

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
            | Work::PruneLineage { store, name, .. }
            | Work::List { store, name }
            | Work::Restore { store, name, .. } => (store, vec![name]),
            Work::SaveUploads { store, .. }
            | Work::PruneUploads { store, .. }
            | Work::RestoreUploads { store, .. } => (store, vec![&uploads]),
            Work::Survey { store, .. }
            | Work::TryPassword { store }
            | Work::CheckStore { store, .. } => (store, Vec::new()),
            _ => return Err(denied()),
        };

        let node = match names.is_empty() {
            true => cx.ports.nodes.get()?.find(view, node.as_str())?.ok_or_else(denied)?,
            false => claims::node(cx, view, &order.tenant, node.as_str())?,
        };
        let store = stores::choose(view, Some(store), &node)?;

        let mut access = stores::access(cx, view, &store, &order)?;
        for name in names {
            if history::expects(view, (&order.tenant, name), &store)? {
                access.known.push(name.clone());
            }
        }
        if matches!(order.work, Work::TryPassword { .. }) {
            access.known.extend(history::any_expected(view, &store)?);
        }
        if order.work.locks_repository() {
            let mut peers = cx.ports.nodes.get()?.list(view)?;
            peers.retain(|peer| peer.tenant == node.tenant);
            access.fenced_in_seconds = stores::fences::by_host(&peers, view.clock().now_ms);
        }

        serde_json::to_vec(&access).map(SecretBytes::new).map(Grant::Store).map_err(Error::internal)
    }
}
