//! Chooses the nodes that carry a tenant's uploads to and from stores.

use palisade_contract::{Context, NodeId, Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_state::View;
use palisade_workloads::backup_setting::{KEY, SETTING};
use serde::{Deserialize, Serialize};

use crate::stores::{self, STORES, sources::BackupSource};

/// A node, and a store that it may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    pub node: NodeId,
    pub store: String,
}

/// The routes of one tenant, the best first.
pub(super) struct Routes(Vec<Route>);

/// The nodes that can do this work for a tenant now, the best first.
pub(crate) fn able_nodes(cx: &Context, view: &View, tenant: &str) -> Result<Vec<Node>> {
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| node.can_be_asked() && (node.tenant.is_empty() || node.tenant == tenant));

    // A node with volumes is the most likely to have restic.
    let with_volumes = palisade_workloads::nodes_with_volumes(view)?;
    nodes.sort_by_key(|node| (!node.applies_its_spec(), !with_volumes.contains(&node.id)));
    Ok(nodes)
}

fn store_of_setting(view: &View) -> Result<Option<String>> {
    Ok(SETTING.get(view, &KEY.to_owned())?.map(|row| row.value.store))
}

impl Routes {
    /// The cluster's nodes write to the setting's store, and a tenant's own to their default store.
    pub(super) fn for_saving(cx: &Context, view: &View, tenant: &str) -> Result<Self> {
        let of_setting = store_of_setting(view)?;
        let mut routes = Vec::new();
        for node in able_nodes(cx, view, tenant)? {
            let name = of_setting.as_deref().filter(|_| node.tenant.is_empty());
            // `findings::omitted` reports the uploads of nodes that have no store.
            if let Ok(store) = stores::choose(view, name, &node) {
                routes.push(Route { node: node.id, store: store.name });
            }
        }
        Ok(Self(routes))
    }

    /// A digest means the same in every store, so a restore may read any. That of the setting comes first.
    pub(super) fn for_restoring(cx: &Context, view: &View, tenant: &str) -> Result<Self> {
        let of_setting = store_of_setting(view)?;
        let mut stores = STORES.all(view)?;
        stores.sort_by_key(|(name, _)| Some(name) != of_setting.as_ref());

        let nodes = able_nodes(cx, view, tenant)?;
        let mut routes = Vec::new();
        for (name, store) in stores {
            let users = nodes.iter().filter(|node| store.value.is_open_to(node));
            routes.extend(users.map(|node| Route { node: node.id.clone(), store: name.clone() }));
        }
        for (id, _) in BackupSource::all(cx, view)? {
            let users = nodes.iter().filter(|node| node.tenant.is_empty());
            routes.extend(users.map(|node| Route { node: node.id.clone(), store: id.clone() }));
        }
        Ok(Self(routes))
    }

    /// Whether an upload is only on nodes that have no route.
    pub(super) fn bypass(&self, holders: &[NodeId]) -> bool {
        !holders.is_empty() && self.0.iter().all(|route| !holders.contains(&route.node))
    }

    /// The routes of these nodes, and then one for each store that those do not reach.
    pub(super) fn preferring(&self, nodes: &[NodeId]) -> Vec<&Route> {
        let mut chosen = Vec::from_iter(self.0.iter().filter(|route| nodes.contains(&route.node)));
        for route in &self.0 {
            if chosen.iter().all(|other| other.store != route.store) {
                chosen.push(route);
            }
        }
        chosen
    }
}
