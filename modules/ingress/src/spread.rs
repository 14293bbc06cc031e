//! The reconciler that applies changed settings to nodes and certificates.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use palisade_contract::{ReconcileContext, Reconciler, Result, Run, ShardBy, node_spec};
use palisade_node_config::ingress::KEY;
use palisade_state::Tx;

use crate::{
    certificates, members,
    records::{ONLY, ROUTES, SettingsRow},
};

const KIND: &str = "ingress.settings";
/// The most nodes or certificates that one transaction wakes.
const BATCH_MAX: usize = 1000;

/// Call it in the transaction that changes the settings or the ACME account.
pub(crate) fn wake(tx: &mut Tx) -> Result<()> {
    Ok(tx.enqueue(KIND, ONLY)?)
}

pub(crate) struct Spread;

impl Reconciler for Spread {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let view = cx.view();
            let settings = SettingsRow::read(&view)?;
            let mut nodes = Vec::new();
            for node in cx.context.ports.nodes.get()?.list(&view)? {
                // A spec that is being merged may be about to get the earlier settings.
                let is_concerned = members::selects(&settings, &node)
                    || view.work(node_spec::NODE_SPEC_KIND, node.id.as_str()).is_some()
                    || node_spec::read(&view, node.id.as_str())?
                        .is_some_and(|record| record.spec.host_config.contains_key(KEY));
                if is_concerned {
                    nodes.push(node);
                }
            }

            for batch in nodes.chunks(BATCH_MAX) {
                let mut refresh = |tx: &mut Tx| -> Result<()> {
                    let settings = SettingsRow::read(tx.view())?;
                    for node in batch {
                        palisade_workloads::network::node_changed(&cx.context, tx, &node.id)?;
                        members::refresh(tx, &settings, &node.id, Some(node))?;
                    }
                    Ok(())
                };
                cx.commit(&mut refresh).await?;
            }

            let routes = ROUTES.all(&view)?.into_iter().map(|(_, row)| row.value.route);
            let hosts: BTreeSet<_> =
                routes.filter(|route| route.has_tls()).map(|route| route.host()).collect();
            for batch in Vec::from_iter(hosts).chunks(BATCH_MAX) {
                cx.commit(|tx| batch.iter().try_for_each(|host| certificates::wake(tx, host)))
                    .await?;
            }
            Ok(Run::Done)
        })
    }
}
