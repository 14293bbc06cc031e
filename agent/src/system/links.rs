//! The node's bridges, their ports, its addresses and its routes, over rtnetlink. The calls block briefly.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use palisade_node_config::network::Cidr;
use palisade_wireguard::{
    DEVICE,
    netlink::{CREATE, DUMP, EXCLUSIVE, Message, allowing, array, attribute},
};
use rustix::{
    io::Errno,
    net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with},
};

const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_NEWADDR: u16 = 20;
const RTM_GETADDR: u16 = 22;
const RTM_GETROUTE: u16 = 26;
const RTM_GETNSID: u16 = 90;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_LINK_NETNSID: u16 = 37;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_INFO_SLAVE_DATA: u16 = 5;
const IFLA_BR_NF_CALL_IPTABLES: u16 = 36;
const IFLA_BR_NF_CALL_IP6TABLES: u16 = 37;
const IFLA_BRPORT_MODE: u16 = 4;
const IFF_UP: u32 = 1;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_F_DEPRECATED: u8 = 0x20;
const NETNSA_NSID: u16 = 1;
const NETNSA_PID: u16 = 2;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const AF_INET: u8 = 2;
const RTN_UNICAST: u8 = 1;
const RTN_LOCAL: u8 = 2;
/// The length of an `ifinfomsg`.
const LINK_HEADER: usize = 16;
/// The length of an `ifaddrmsg`: family, prefix, flags, scope and index.
const ADDRESS_HEADER: usize = 8;
/// The length of an `rtmsg`.
const ROUTE_HEADER: usize = 12;

/// Starts the name of each bridge, which is also the name of the engine's network.
pub(crate) const BRIDGE_PREFIX: &str = "palbr";

pub(crate) fn bridge_name(subnet: Cidr) -> String {
    format!("{BRIDGE_PREFIX}{:08x}", subnet.first().to_bits())
}

/// Docker before version 25 derives this address itself, and takes no other through the same field.
pub(crate) fn mac_octets(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0x42, a, b, c, d]
}

pub(crate) fn mac_address(address: Ipv4Addr) -> String {
    mac_octets(address).map(|octet| format!("{octet:02x}")).join(":")
}

/// One of the cluster network's bridges.
pub(crate) struct Bridge {
    pub(crate) name: String,
    pub(crate) index: u32,
    /// The packets that it forwards pass through the IP firewall, whatever the node's `sysctl` says.
    pub(crate) is_filtered: bool,
}

fn named(name: &str) -> Message {
    Message::new(&[0; LINK_HEADER]).with_text(IFLA_IFNAME, name)
}

fn of_bridges(message: Message) -> Message {
    message.with_nested(IFLA_LINKINFO, |info| info.with_text(IFLA_INFO_KIND, "bridge"))
}

/// `None` for a name that could not stand in a rule.
fn name_in(attributes: &[u8]) -> Option<String> {
    let name = attribute(attributes, IFLA_IFNAME)?.strip_suffix(&[0])?;
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    name.iter().all(is_plain).then(|| String::from_utf8_lossy(name).into_owned())
}

pub(crate) fn has_tunnel() -> bool {
    named(DEVICE).send(None, RTM_GETLINK, 0).is_ok()
}

pub(crate) fn bridges() -> io::Result<Vec<Bridge>> {
    let bodies = of_bridges(Message::new(&[0; LINK_HEADER])).send(None, RTM_GETLINK, DUMP)?;
    let bridge = |body: &Vec<u8>| {
        let rest = body.get(LINK_HEADER..)?;
        let name = name_in(rest).filter(|name| name.starts_with(BRIDGE_PREFIX))?;
        let data = attribute(attribute(rest, IFLA_LINKINFO)?, IFLA_INFO_DATA)?;
        let is_filtered = attribute(data, IFLA_BR_NF_CALL_IPTABLES) == Some(&[1][..]);
        Some(Bridge { name, index: u32::from_ne_bytes(array(body, 4)?), is_filtered })
    };
    Ok(bodies.iter().filter_map(bridge).collect())
}

/// Turns on filtering for a subnet's bridge. Podman creates the bridge only with the first container, so this does if
/// it is missing. Podman then leaves its address and its state to us.
pub(crate) fn prepare_bridge(subnet: Cidr, mtu: u16) -> io::Result<()> {
    let (name, gateway, up) = (bridge_name(subnet), subnet.gateway(), IFF_UP.to_ne_bytes());
    let create = Message::new(&[[0; 4], [0; 4], up, up].concat()).with_text(IFLA_IFNAME, &name);
    let create = create
        .with(IFLA_ADDRESS, &mac_octets(gateway))
        .with(IFLA_MTU, &u32::from(mtu).to_ne_bytes());
    allowing(of_bridges(create).send(None, RTM_NEWLINK, CREATE | EXCLUSIVE), &[Errno::EXIST])?;
    let links = named(&name).send(None, RTM_GETLINK, 0)?;
    let index = links.first().and_then(|body| array(body, 4)).ok_or(io::ErrorKind::InvalidData)?;
    let address = Message::new(&[[AF_INET, subnet.prefix(), 0, 0], index].concat());
    let added =
        address.with(IFA_LOCAL, &gateway.octets()).send(None, RTM_NEWADDR, CREATE | EXCLUSIVE);
    allowing(added, &[Errno::EXIST])?;
    filter(&name)
}

/// Lets NAT lead from 127.0.0.1 to a bridge, which is how Podman publishes a port there. Podman 5 sets this only on a
/// bridge that it has created itself.
pub(crate) fn route_loopback(bridge: &str) -> io::Result<()> {
    std::fs::write(format!("/proc/sys/net/ipv4/conf/{bridge}/route_localnet"), "1")
}

pub(crate) fn filter(bridge: &str) -> io::Result<()> {
    let message = named(bridge).with_nested(IFLA_LINKINFO, |info| {
        info.with_text(IFLA_INFO_KIND, "bridge").with_nested(IFLA_INFO_DATA, |data| {
            data.with(IFLA_BR_NF_CALL_IPTABLES, &[1]).with(IFLA_BR_NF_CALL_IP6TABLES, &[1])
        })
    });
    message.send(None, RTM_NEWLINK, 0).map(drop)
}

pub(crate) fn delete(name: &str) -> io::Result<()> {
    allowing(named(name).send(None, RTM_DELLINK, 0), &[Errno::NODEV])
}

/// The ports of a bridge, by the id of the network namespace at their other end.
pub(crate) fn ports(bridge: &Bridge) -> io::Result<BTreeMap<i32, String>> {
    let request = Message::new(&[0; LINK_HEADER]).with(IFLA_MASTER, &bridge.index.to_ne_bytes());
    let port = |body: &Vec<u8>| {
        let rest = body.get(LINK_HEADER..)?;
        Some((i32::from_ne_bytes(array(attribute(rest, IFLA_LINK_NETNSID)?, 0)?), name_in(rest)?))
    };
    Ok(request.send(None, RTM_GETLINK, DUMP)?.iter().filter_map(port).collect())
}

/// The id of a process's network namespace, as in [`ports`]. `None` if the process has ended.
pub(crate) fn namespace_of(pid: u32) -> io::Result<Option<i32>> {
    let request = Message::new(&[0; 4]).with(NETNSA_PID, &pid.to_ne_bytes());
    let bodies = match request.send(None, RTM_GETNSID, 0) {
        Ok(bodies) => bodies,
        error => return allowing(error, &[Errno::SRCH]).map(|()| None),
    };
    let id = bodies.first().and_then(|body| array(attribute(body.get(4..)?, NETNSA_NSID)?, 0));
    Ok(id.map(i32::from_ne_bytes))
}

/// Lets a packet leave by the port that it came from, as it must when a service reaches itself.
pub(crate) fn allow_hairpin(port: &str) -> io::Result<()> {
    let message = named(port).with_nested(IFLA_LINKINFO, |info| {
        info.with_nested(IFLA_INFO_SLAVE_DATA, |data| data.with(IFLA_BRPORT_MODE, &[1]))
    });
    allowing(message.send(None, RTM_NEWLINK, 0), &[Errno::NODEV])
}

/// The node's addresses and the destinations of its routes, in all routing tables. It leaves out loopback, those of the
/// cluster network, and default routes, which a VPN splits into halves.
pub(crate) fn routes() -> io::Result<BTreeSet<Cidr>> {
    let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    let mut known = BTreeMap::new();
    let mut is_ours = |index: u32| {
        *known.entry(index).or_insert_with(|| {
            let name = netdevice::index_to_name(&socket, index);
            // A device that has just gone has no routes any more.
            name.ok().is_none_or(|name| name == DEVICE || name.starts_with(BRIDGE_PREFIX))
        })
    };
    let mut header = [0; ROUTE_HEADER];
    header[0] = AF_INET;
    let route = |body: &Vec<u8>| {
        let [_, prefix, _, _, _, _, _, kind] = array(body, 0)?;
        let rest = body.get(ROUTE_HEADER..)?;
        let first = Ipv4Addr::from(array::<4>(attribute(rest, RTA_DST)?, 0)?);
        let device = attribute(rest, RTA_OIF).and_then(|value| array(value, 0));
        let counts = matches!(kind, RTN_UNICAST | RTN_LOCAL) && prefix > 1 && !first.is_loopback();
        (counts && !device.map(u32::from_ne_bytes).is_some_and(&mut is_ours))
            .then(|| Cidr::new(first, prefix))
    };
    Ok(Message::new(&header).send(None, RTM_GETROUTE, DUMP)?.iter().filter_map(route).collect())
}

/// The node's own addresses by the index of their interface.
pub(crate) fn interface_addresses() -> io::Result<BTreeMap<u32, Vec<IpAddr>>> {
    let bodies = Message::new(&[0; ADDRESS_HEADER]).send(None, RTM_GETADDR, DUMP)?;
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (index, address) in
        bodies.iter().filter(|body| !is_public(body)).filter_map(|body| address(body))
    {
        found.entry(index).or_default().push(address);
    }
    Ok(found)
}

/// Whether the node has an address only while it is the ingress's public one.
pub(crate) fn is_public_address(ip: IpAddr) -> io::Result<bool> {
    let bodies = Message::new(&[0; ADDRESS_HEADER]).send(None, RTM_GETADDR, DUMP)?;
    Ok(bodies
        .iter()
        .any(|body| is_public(body) && address(body).is_some_and(|(_, held)| held == ip)))
}

/// The router adds a public address as a single host that is deprecated.
fn is_public(body: &[u8]) -> bool {
    matches!(body, [AF_INET, 32, flags, ..] | [_, 128, flags, ..] if flags & IFA_F_DEPRECATED != 0)
}

fn address(body: &[u8]) -> Option<(u32, IpAddr)> {
    let rest = body.get(ADDRESS_HEADER..)?;
    let value = attribute(rest, IFA_LOCAL).or_else(|| attribute(rest, IFA_ADDRESS))?;
    Some((u32::from_ne_bytes(array(body, 4)?), ip(value)?))
}

fn ip(value: &[u8]) -> Option<IpAddr> {
    if let Ok(four) = <[u8; 4]>::try_from(value) {
        return Some(Ipv4Addr::from(four).into());
    }
    <[u8; 16]>::try_from(value).ok().map(|six| Ipv6Addr::from(six).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_deprecated_single_host_is_a_public_address() {
        assert!(
            is_public(&[AF_INET, 32, IFA_F_DEPRECATED]) && is_public(&[10, 128, IFA_F_DEPRECATED])
        );
        assert!(!is_public(&[AF_INET, 32, 0]) && !is_public(&[10, 64, IFA_F_DEPRECATED]));
    }

    #[test]
    fn the_loopback_address_is_found() {
        let all = interface_addresses().unwrap();
        assert!(all.values().flatten().any(IpAddr::is_loopback), "{all:?}");
    }
}
