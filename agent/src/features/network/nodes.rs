//! The IP addresses of the cluster's nodes, some of which the plan gives as host names.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Mutex,
    time::Duration,
};

use futures::{StreamExt, stream};
use tokio::{net::lookup_host, time::timeout};

use super::lock;

const LOOKUPS_AT_ONCE: usize = 16;
const LOOKUP_LIMIT: Duration = Duration::from_secs(3);

/// The addresses of each host name that has been looked up.
#[derive(Default)]
pub(super) struct Nodes(Mutex<BTreeMap<String, BTreeSet<IpAddr>>>);

impl Nodes {
    /// Looks up only the names that are new.
    pub(super) async fn addresses(&self, nodes: &BTreeSet<String>) -> BTreeSet<IpAddr> {
        let new = {
            let mut known = lock(&self.0);
            known.retain(|name, _| nodes.contains(name));
            let is_new =
                |name: &&String| name.parse::<IpAddr>().is_err() && !known.contains_key(*name);
            nodes.iter().filter(is_new).cloned().collect()
        };
        self.look_up(new).await;
        self.known(nodes)
    }

    /// The addresses of these hosts, without a lookup.
    pub(super) fn known(&self, hosts: &BTreeSet<String>) -> BTreeSet<IpAddr> {
        let known = lock(&self.0);
        let named = hosts.iter().filter_map(|host| known.get(host)).flatten().copied();
        hosts.iter().filter_map(|host| host.parse().ok()).chain(named).collect()
    }

    /// The addresses of all host names.
    pub(super) fn named(&self) -> Vec<IpAddr> {
        lock(&self.0).values().flatten().copied().collect()
    }

    /// Looks up all names again.
    pub(super) async fn refresh(&self) {
        let names = lock(&self.0).keys().cloned().collect();
        self.look_up(names).await;
    }

    /// A name that fails keeps its addresses.
    async fn look_up(&self, names: Vec<String>) {
        let one = |name: String| async move {
            let found = timeout(LOOKUP_LIMIT, lookup_host((name.clone(), 0))).await;
            let mut known = lock(&self.0);
            let addresses = known.entry(name.clone()).or_default();
            match found.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(found) => *addresses = found.map(|address| address.ip()).collect(),
                Err(error) => {
                    tracing::warn!(name, %error, "cannot resolve the address of a node or a replica")
                }
            }
        };
        stream::iter(names).for_each_concurrent(LOOKUPS_AT_ONCE, one).await;
    }
}
