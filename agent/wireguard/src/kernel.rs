//! Configures the kernel's WireGuard, over generic netlink. The names are those of `linux/wireguard.h`.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
};

use palisade_node_config::network::Cidr;
use rustix::net::netlink::GENERIC;

use crate::{
    DEVICE, context,
    device::{KEEPALIVE_SECONDS, PeerActivity},
    key::Key,
    netlink::{DUMP, Message, array, attribute, attributes},
};

const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const WG_CMD_GET_DEVICE: u8 = 0;
const WG_CMD_SET_DEVICE: u8 = 1;
const WGDEVICE_A_IFNAME: u16 = 2;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;
const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_FLAGS: u16 = 3;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL: u16 = 5;
const WGPEER_A_RX_BYTES: u16 = 7;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGPEER_F_REMOVE_ME: u32 = 1;
const WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;
const WGALLOWEDIP_A_FAMILY: u16 = 1;
const WGALLOWEDIP_A_IPADDR: u16 = 2;
const WGALLOWEDIP_A_CIDR_MASK: u16 = 3;
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;
/// The length of a `genlmsghdr`.
const HEADER: usize = 4;

pub(crate) struct Kernel {
    family: u16,
}

fn command(number: u8) -> Message {
    Message::new(&[number, 1, 0, 0])
}

impl Kernel {
    /// Sessions survive if the key and the port stay the same.
    pub(crate) fn open(private: Key, port: u16) -> io::Result<Self> {
        let bodies = command(CTRL_CMD_GETFAMILY)
            .with_text(CTRL_ATTR_FAMILY_NAME, "wireguard")
            .send(Some(GENERIC), GENL_ID_CTRL, 0)
            .map_err(context("cannot find the kernel's WireGuard"))?;
        let family = bodies
            .first()
            .and_then(|body| array(attribute(body.get(HEADER..)?, CTRL_ATTR_FAMILY_ID)?, 0));
        let kernel = Self { family: u16::from_ne_bytes(family.ok_or(io::ErrorKind::InvalidData)?) };
        kernel.set(|device| {
            device
                .with(WGDEVICE_A_PRIVATE_KEY, &private)
                .with(WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes())
        })?;
        Ok(kernel)
    }

    fn set(&self, fill: impl FnOnce(Message) -> Message) -> io::Result<()> {
        let message = fill(command(WG_CMD_SET_DEVICE).with_text(WGDEVICE_A_IFNAME, DEVICE));
        message
            .send(Some(GENERIC), self.family, 0)
            .map(drop)
            .map_err(context("cannot configure it"))
    }

    fn change_peer(
        &self,
        key: Key,
        flags: u32,
        fill: impl FnOnce(Message) -> Message,
    ) -> io::Result<()> {
        let peer = |peer: Message| {
            fill(peer.with(WGPEER_A_PUBLIC_KEY, &key).with(WGPEER_A_FLAGS, &flags.to_ne_bytes()))
        };
        self.set(|device| device.with_nested(WGDEVICE_A_PEERS, |peers| peers.with_nested(0, peer)))
    }

    pub(crate) fn set_peer(
        &self,
        key: Key,
        allowed: &[Cidr],
        endpoint: Option<SocketAddr>,
    ) -> io::Result<()> {
        let add = |list: Message, subnet: &Cidr| {
            list.with_nested(0, |entry| {
                entry
                    .with(WGALLOWEDIP_A_FAMILY, &AF_INET.to_ne_bytes())
                    .with(WGALLOWEDIP_A_IPADDR, &subnet.first().octets())
                    .with(WGALLOWEDIP_A_CIDR_MASK, &[subnet.prefix()])
            })
        };
        self.change_peer(key, WGPEER_F_REPLACE_ALLOWEDIPS, |peer| {
            let peer = peer
                .with(WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL, &KEEPALIVE_SECONDS.to_ne_bytes())
                .with_nested(WGPEER_A_ALLOWEDIPS, |list| allowed.iter().fold(list, add));
            match endpoint {
                Some(endpoint) => peer.with(WGPEER_A_ENDPOINT, &to_sockaddr(endpoint)),
                None => peer,
            }
        })
    }

    pub(crate) fn remove_peer(&self, key: Key) -> io::Result<()> {
        self.change_peer(key, WGPEER_F_REMOVE_ME, |peer| peer)
    }

    pub(crate) fn peers(&self) -> io::Result<BTreeMap<Key, PeerActivity>> {
        let bodies = command(WG_CMD_GET_DEVICE)
            .with_text(WGDEVICE_A_IFNAME, DEVICE)
            .send(Some(GENERIC), self.family, DUMP)
            .map_err(context("cannot list its peers"))?;
        let lists =
            bodies.iter().filter_map(|body| attribute(body.get(HEADER..)?, WGDEVICE_A_PEERS));
        // A peer that continues in the next message has no counters there.
        let peers = lists.flat_map(attributes).filter_map(|(_, peer)| {
            let received = u64::from_ne_bytes(array(attribute(peer, WGPEER_A_RX_BYTES)?, 0)?);
            let endpoint = attribute(peer, WGPEER_A_ENDPOINT).and_then(from_sockaddr);
            Some((
                array(attribute(peer, WGPEER_A_PUBLIC_KEY)?, 0)?,
                PeerActivity { endpoint, received },
            ))
        });
        Ok(peers.collect())
    }
}

fn to_sockaddr(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => [&AF_INET.to_ne_bytes()[..], &port, &ip.octets(), &[0; 8]].concat(),
        IpAddr::V6(ip) => {
            [&AF_INET6.to_ne_bytes()[..], &port, &[0; 4], &ip.octets(), &[0; 4]].concat()
        }
    }
}

fn from_sockaddr(bytes: &[u8]) -> Option<SocketAddr> {
    let ip = match u16::from_ne_bytes(array(bytes, 0)?) {
        AF_INET => IpAddr::from(array::<4>(bytes, 4)?),
        AF_INET6 => IpAddr::from(array::<16>(bytes, 8)?),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(array(bytes, 2)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_have_the_sizes_that_the_kernel_requires() {
        for (text, size) in [("192.0.2.1:51820", 16), ("[2001:db8::1]:7", 28)] {
            let bytes = to_sockaddr(text.parse().unwrap());
            assert_eq!((bytes.len(), from_sockaddr(&bytes)), (size, text.parse().ok()));
        }
    }
}
