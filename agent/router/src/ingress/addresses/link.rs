//! The Ethernet frames about a public address: announcements for the neighbours, and claims for the other nodes.
//!
//! A claim is [`MAGIC`], the length of the address in one byte, the address, and the epoch and revision in big endian.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    num::NonZeroU32,
    os::fd::{AsRawFd, OwnedFd},
    time::Instant,
};

use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{LinkAddr, MsgFlags, bind, sendto},
};
use palisade_node_config::ingress::Claim;
use palisade_wireguard::netlink::array;
use rustix::{
    io::Errno,
    net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType, recv, socket_with},
};

use super::interface::octets;

type Mac = [u8; 6];

const BROADCAST: Mac = [0xff; 6];
const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ETHERNET_HEADER: usize = 14;
const ARPHRD_ETHER: u16 = 1;
const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
const ICMPV6: u8 = 58;
/// The first EtherType that IEEE 802 leaves to local use.
const CLAIM: u16 = 0x88b5;
const MAGIC: &[u8] = b"palisade1";
/// The most frames that are read at a time.
const FRAMES_MAX: usize = 1024;

/// A socket on one interface.
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) opened_at: Instant,
    pub(super) socket: OwnedFd,
    address: LinkAddr,
    mac: Mac,
}

impl Link {
    pub(super) fn open(index: u32, now: Instant) -> io::Result<Self> {
        let unfit = || io::Error::other("its interface in the address's subnet is not Ethernet");
        let address = getifaddrs()?
            .filter_map(|interface| interface.address?.as_link_addr().copied())
            .find(|link| link.ifindex() == index as usize && link.hatype() == ARPHRD_ETHER)
            .ok_or_else(unfit)?;
        let mac = address.addr().ok_or_else(unfit)?;

        let protocol = NonZeroU32::new(CLAIM.to_be().into()).map(Protocol::from_raw);
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, protocol)?;
        // The address names no protocol, so the socket keeps its own.
        bind(socket.as_raw_fd(), &address)?;
        Ok(Self { index, opened_at: now, socket, address, mac })
    }

    fn send(&self, to: Mac, ether_type: u16, payload: &[u8]) -> io::Result<()> {
        let frame: [&[u8]; 4] = [&to, &self.mac, &ether_type.to_be_bytes(), payload];
        match sendto(self.socket.as_raw_fd(), &frame.concat(), &self.address, MsgFlags::empty()) {
            // A full queue loses a frame, as the network may. Each is repeated.
            Ok(_) | Err(nix::Error::ENOBUFS | nix::Error::EAGAIN) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the neighbours send the address's packets here.
    pub(super) fn announce(&self, ip: IpAddr) -> io::Result<()> {
        match ip {
            IpAddr::V4(ip) => self.send(BROADCAST, ARP, &arp_announcement(ip, self.mac)),
            IpAddr::V6(ip) => self.send(ALL_NODES_MAC, IPV6, &advertisement(ip, self.mac)),
        }
    }

    pub(super) fn claim(&self, ip: IpAddr, claim: Claim) -> io::Result<()> {
        let mut payload = claim_prefix(ip);
        payload.extend(claim.epoch.to_be_bytes());
        payload.extend(claim.revision.to_be_bytes());
        self.send(BROADCAST, CLAIM, &payload)
    }

    /// The highest claim to an address that has arrived since the last call.
    pub(super) fn highest_claim(&self, ip: IpAddr) -> io::Result<Option<Claim>> {
        let prefix = claim_prefix(ip);
        let mut highest = None;
        let mut frame = [0_u8; 128];
        for _ in 0..FRAMES_MAX {
            match recv(&self.socket, &mut frame[..], RecvFlags::empty()) {
                Ok((length, _)) => highest = highest.max(parse_claim(&frame[..length], &prefix)),
                Err(Errno::AGAIN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(highest)
    }
}

fn claim_prefix(ip: IpAddr) -> Vec<u8> {
    let mut prefix = MAGIC.to_vec();
    prefix.push(if ip.is_ipv4() { 4 } else { 16 });
    prefix.extend(octets(ip));
    prefix
}

fn parse_claim(frame: &[u8], prefix: &[u8]) -> Option<Claim> {
    let rest = frame.get(ETHERNET_HEADER..)?.strip_prefix(prefix)?;
    Some(Claim::new(u64::from_be_bytes(array(rest, 0)?), u64::from_be_bytes(array(rest, 8)?)))
}

/// An ARP request for the sender's own address.
fn arp_announcement(ip: Ipv4Addr, mac: Mac) -> Vec<u8> {
    // Ethernet, IPv4, the lengths of their addresses, and "request".
    let header = [0, 1, 8, 0, 6, 4, 0, 1];
    let parts: [&[u8]; 5] = [&header, &mac, &ip.octets(), &[0; 6], &ip.octets()];
    parts.concat()
}

/// An IPv6 packet with an unsolicited neighbour advertisement.
fn advertisement(ip: Ipv6Addr, mac: Mac) -> Vec<u8> {
    const LENGTH: u8 = 32;
    let addresses = [ip.octets(), ALL_NODES.octets()].concat();
    // The type and the flag "override"; the target; the option with its hardware address.
    let parts: [&[u8]; 4] = [&[136, 0, 0, 0, 0x20, 0, 0, 0], &ip.octets(), &[2, 1], &mac];
    let mut message = parts.concat();

    let summed: [&[u8]; 3] = [&addresses, &[0, LENGTH, 0, ICMPV6], &message];
    let sum = checksum(&summed.concat());
    message[2..4].copy_from_slice(&sum.to_be_bytes());

    // Receivers require the hop limit 255.
    [vec![0x60, 0, 0, 0, 0, LENGTH, ICMPV6, 255], addresses, message].concat()
}

/// The Internet checksum of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let mut sum = 0_u16;
    for word in bytes.as_chunks::<2>().0 {
        let (added, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum = added + u16::from(carry);
    }
    !sum
}
