//! Publishes a container's ports on the node.
#![expect(clippy::disallowed_types, reason = "the engine's client takes a HashMap")]

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv4Addr},
};

use bollard::models::PortBinding;
use palisade_node_config::instance::Settings;
use palisade_proto::agent::{Container, InstanceSpec};

use super::{api::Image, create, record::Record};
use crate::driver::Problem;

/// The container with the numbers of the ports that take them from the image. `network` is the container whose network it
/// joins, which has read them from the main task's image.
pub(super) fn with_exposed(
    container: &Container,
    settings: &Settings,
    image: &Image,
    network: Option<&Record>,
) -> Result<Container, Problem> {
    let mut container = container.clone();
    if let Some(network) = network {
        container.ports.extend(network.named_ports.clone());
        return Ok(container);
    }
    let exposed = image.config.iter().flat_map(|config| &config.exposed_ports);
    let exposed: Vec<&String> = exposed.flat_map(BTreeMap::keys).collect();
    for (name, port) in settings.ports.iter().filter(|(_, port)| port.from_image) {
        let protocol = if port.udp { "udp" } else { "tcp" };
        let numbers = exposed.iter().filter_map(|text| {
            let (number, own) = text.split_once('/').unwrap_or((text, "tcp"));
            number.parse::<u16>().ok().filter(|_| own == protocol)
        });
        let lowest = numbers.min().ok_or_else(|| {
            let why = format!("the image exposes no {protocol} port; set containerPort of {name}");
            Problem::new("INVALID_SPEC", why)
        })?;
        container.ports.insert(name.clone(), lowest.into());
    }
    Ok(container)
}

/// The bindings of each port in the container. `node` is the node's configured address.
pub(super) fn bindings(
    (spec, container): (&InstanceSpec, &Container),
    settings: &Settings,
    node: &str,
) -> HashMap<String, Option<Vec<PortBinding>>> {
    // A node that is configured to be reached over loopback publishes ports nowhere else.
    let is_local = node.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    let mut all: HashMap<String, Option<Vec<PortBinding>>> = HashMap::new();
    for (name, on_node, inner) in create::ports(spec, container).filter(|port| port.1 > 0) {
        let own = settings.ports.get(name).copied().unwrap_or_default();
        let address = own.address.filter(|address| !is_local || address.is_loopback());
        let address = address.or(is_local.then_some(Ipv4Addr::LOCALHOST.into()));
        let binding = PortBinding {
            host_ip: address.map(|address| address.to_string()),
            host_port: Some(on_node.to_string()),
        };
        let key = format!("{inner}/{}", if own.udp { "udp" } else { "tcp" });
        let known = all.entry(key).or_default().get_or_insert_default();
        if !known.contains(&binding) {
            known.push(binding);
        }
    }
    all
}
