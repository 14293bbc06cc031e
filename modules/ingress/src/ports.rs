//! The ports that placement keeps free on ingress nodes.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use palisade_capacity::reserved::{ByNode, ReservedPorts, Source};
use palisade_contract::Result;
use palisade_state::View;

use crate::{
    members,
    records::{GRANTS, ONLY, ROUTES, SETTINGS, SettingsRow, get},
};

pub(crate) struct Ports;

/// The port and the revision of each row whose key is `tcp:<port>`.
fn tcp_rows<'a>(view: &'a View, table: &'a str) -> impl Iterator<Item = (u16, u64)> + 'a {
    view.rows(table, b"tcp:", Some(b"tcp;")).filter_map(|(key, row)| {
        let port = String::from_utf8_lossy(key).strip_prefix("tcp:")?.parse().ok()?;
        Some((port, row.stamp().modified_rev))
    })
}

impl Source for Ports {
    fn revisions(&self, view: &View) -> Vec<u64> {
        let Some(settings) = view.row(SETTINGS.name(), ONLY.as_bytes()) else { return Vec::new() };
        let rows = tcp_rows(view, GRANTS.name()).chain(tcp_rows(view, ROUTES.name()));
        rows.map(|(_, revision)| revision).chain([settings.stamp().modified_rev]).collect()
    }

    fn read(&self, view: &View) -> Result<ByNode> {
        let (settings, mut ports) = (SettingsRow::read(view)?, BTreeMap::new());
        for (port, _) in tcp_rows(view, GRANTS.name()) {
            ports.insert(port, get(&GRANTS, view, &format!("tcp:{port}"))?.map(|row| row.tenant));
        }
        ports.extend(tcp_rows(view, ROUTES.name()).map(|(port, _)| (port, None)));
        ports.extend([(settings.http_port, None), (settings.https_port, None)]);
        let ports = Arc::new(ports);
        Ok(Box::new(move |node| {
            let mut reserved = ReservedPorts::default();
            if members::selects(&settings, node) {
                let own = node.facts.address.parse::<IpAddr>().ok();
                let address = match settings.listen.as_str() {
                    "node" => own,
                    other => other.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified()),
                };
                (reserved.ports, reserved.address) = (ports.clone(), address);
                reserved.is_separate = address.is_some() && address != own;
            }
            reserved
        }))
    }
}
