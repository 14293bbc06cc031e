//! The TCP ports that a node keeps for the ingress.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// What one node keeps. None of these ports is given as an automatic one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservedPorts {
    /// Each port, with the tenant that may still have it as a fixed port.
    pub ports: Arc<BTreeMap<u16, Option<String>>>,
    /// The only address on which they are used.
    pub address: Option<IpAddr>,
    /// That address is not the node's own, so the cluster's workloads are trusted to stay off it.
    pub is_separate: bool,
}

impl ReservedPorts {
    /// Whether an instance of this tenant may not listen there.
    pub(super) fn refuses(&self, tenant: &str, socket: SocketAddr) -> bool {
        let overlaps = match socket.ip().to_canonical() {
            ip if ip.is_unspecified() => !(self.is_separate && tenant.is_empty()),
            ip => self.address.is_none_or(|own| own == ip),
        };
        overlaps && self.ports.get(&socket.port()).is_some_and(|to| to.as_deref() != Some(tenant))
    }
}
