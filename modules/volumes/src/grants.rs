//! `VOL-8`: what an agent may reach for its work.

use palisade_contract::{
    Code, Context, Error, NodeId, Result,
    uploads::TransferTarget,
    volumes::{Grant, VolumeGrants},
};
use palisade_instances::volumes::VOLUMES;
use palisade_jobs::Jobs;
use palisade_plan::volumes::{Order, Transfer, WORK_COMMAND, Work};
use palisade_state::View;

use crate::{claims, stores};

pub(crate) struct Grants;

impl VolumeGrants for Grants {
    fn grant(&self, cx: &Context, view: &View, node: &NodeId, key: &str) -> Result<Grant> {
        let denied =
            || Error::new(Code::AccessDenied, "the command is not part of an unfinished job");
        // The agent may have connected to a replica that is behind.
        let unknown = || Error::new(Code::Unavailable, "this replica does not know the command");
        let command = cx.ports.commands.get()?.by_key(view, node, key)?;
        let command = command.filter(|command| command.kind == WORK_COMMAND).ok_or_else(unknown)?;
        let order: Order = serde_json::from_value(command.payload).map_err(Error::internal)?;
        if !cx.service::<Jobs>()?.is_open(view, &order.job)? {
            return Err(denied());
        }
        match &order.work {
            Work::Copy { source, is_last, .. } => {
                let source = VOLUMES.get(view, source)?.ok_or_else(denied)?.value;
                let home = claims::home(cx, view, &source);
                let home = home.map_err(|error| Error::new(Code::Unavailable, error.detail))?;
                let transfer =
                    Transfer::Pass { volume: source.id, is_used: source.used, is_last: *is_last };
                Ok(Grant::Source(TransferTarget::new(home.id, transfer.to_string())))
            }
            Work::Snapshot { store, .. }
            | Work::Verify { store, .. }
            | Work::Prune { store, .. }
            | Work::PruneLineage { store, .. }
            | Work::List { store, .. }
            | Work::Restore { store, .. } => {
                let node = claims::node(cx, view, &order.tenant, node.as_str())?;
                let store = stores::choose(view, Some(store), &node)?;
                stores::access(cx, view, &store, &order.tenant).map(Grant::Store)
            }
            _ => Err(denied()),
        }
    }
}
