//! The device's link, address and routes, over rtnetlink.

use std::{io, net::Ipv4Addr};

use palisade_node_config::network::Cidr;
use rustix::io::Errno;

use crate::{
    DEVICE, context,
    netlink::{CREATE, EXCLUSIVE, Message, REPLACE, allowing, array, attribute, is},
};

const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_LINKINFO: u16 = 18;
const IFLA_IFALIAS: u16 = 20;
const IFLA_INFO_KIND: u16 = 1;
const IFA_LOCAL: u16 = 2;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_PREFSRC: u16 = 7;
const RTA_METRICS: u16 = 8;
const RTAX_MTU: u16 = 2;
const IFF_UP: u32 = 1;
const AF_INET: u8 = 2;
const RT_TABLE_MAIN: u8 = 254;
const RTPROT_STATIC: u8 = 4;
const RT_SCOPE_LINK: u8 = 253;
const RTN_UNICAST: u8 = 1;
const KERNEL_KIND: &str = "wireguard";

/// The device, as the kernel has it.
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) is_up: bool,
    pub(crate) is_kernel: bool,
    pub(crate) label: String,
}

/// An `ifinfomsg` that sets these flags, and the device's name.
fn named(flags: u32) -> Message {
    let flags = flags.to_ne_bytes();
    Message::new(&[[0; 4], [0; 4], flags, flags].concat()).with_text(IFLA_IFNAME, DEVICE)
}

fn text(value: Option<&[u8]>) -> String {
    String::from_utf8_lossy(value.unwrap_or_default()).trim_end_matches('\0').to_owned()
}

pub(crate) fn find() -> io::Result<Option<Link>> {
    let bodies = match named(0).send(None, RTM_GETLINK, 0) {
        Err(error) if is(&error, Errno::NODEV) => return Ok(None),
        bodies => bodies.map_err(context("cannot inspect it"))?,
    };
    Ok(bodies.first().and_then(|body| {
        let rest = body.get(16..)?;
        let kind = attribute(rest, IFLA_LINKINFO).and_then(|info| attribute(info, IFLA_INFO_KIND));
        Some(Link {
            index: u32::from_ne_bytes(array(body, 4)?),
            is_up: u32::from_ne_bytes(array(body, 8)?) & IFF_UP != 0,
            is_kernel: text(kind) == KERNEL_KIND,
            label: text(attribute(rest, IFLA_IFALIAS)),
        })
    }))
}

/// Returns `false` if the kernel has no WireGuard. It loads the module by itself.
pub(crate) fn create_in_kernel() -> io::Result<bool> {
    let message =
        named(0).with_nested(IFLA_LINKINFO, |info| info.with_text(IFLA_INFO_KIND, KERNEL_KIND));
    match message.send(None, RTM_NEWLINK, CREATE | EXCLUSIVE) {
        Ok(_) => Ok(true),
        Err(error) if is(&error, Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(context("cannot create it")(error)),
    }
}

/// Its address and routes go with it.
pub(crate) fn delete() -> io::Result<()> {
    allowing(named(0).send(None, RTM_DELLINK, 0), &[Errno::NODEV])
        .map_err(context("cannot delete it"))
}

pub(crate) fn bring_up(mtu: u16, label: &str) -> io::Result<()> {
    let message = named(IFF_UP).with(IFLA_MTU, &u32::from(mtu).to_ne_bytes());
    let sent = message.with(IFLA_IFALIAS, label.as_bytes()).send(None, RTM_NEWLINK, 0);
    sent.map(drop).map_err(context("cannot bring it up"))
}

/// The routes through the device, with the node's own address as their source.
#[derive(Clone, Copy)]
pub(crate) struct Routes {
    pub(crate) index: u32,
    pub(crate) source: Ipv4Addr,
}

impl Routes {
    fn to(self, subnet: Cidr) -> Message {
        let header = [
            [AF_INET, subnet.prefix(), 0, 0],
            [RT_TABLE_MAIN, RTPROT_STATIC, RT_SCOPE_LINK, RTN_UNICAST],
            [0; 4],
        ];
        Message::new(&header.concat())
            .with(RTA_DST, &subnet.first().octets())
            .with(RTA_OIF, &self.index.to_ne_bytes())
            .with(RTA_PREFSRC, &self.source.octets())
    }

    /// Adds the address and the route to the range, if they are missing.
    pub(crate) fn ensure(self, range: Cidr) -> io::Result<()> {
        let header = [[AF_INET, 32, 0, 0], self.index.to_ne_bytes()].concat();
        let address = Message::new(&header).with(IFA_LOCAL, &self.source.octets());
        allowing(address.send(None, RTM_NEWADDR, CREATE | EXCLUSIVE), &[Errno::EXIST])
            .map_err(context(format_args!("cannot give it the address {}", self.source)))?;
        allowing(self.to(range).send(None, RTM_NEWROUTE, CREATE | EXCLUSIVE), &[Errno::EXIST])
            .map_err(context(format_args!("cannot route {range} to it")))
    }

    /// Gives a peer's subnets routes with a lower MTU than the device's, or removes those routes.
    pub(crate) fn limit(self, subnets: &[Cidr], mtu: Option<u16>) -> io::Result<()> {
        subnets.iter().try_for_each(|subnet| self.limit_one(*subnet, mtu))
    }

    fn limit_one(self, subnet: Cidr, mtu: Option<u16>) -> io::Result<()> {
        let sent = match mtu.map(|mtu| u32::from(mtu).to_ne_bytes()) {
            None => self.to(subnet).send(None, RTM_DELROUTE, 0),
            Some(mtu) => self
                .to(subnet)
                .with_nested(RTA_METRICS, |metrics| metrics.with(RTAX_MTU, &mtu))
                .send(None, RTM_NEWROUTE, CREATE | REPLACE),
        };
        allowing(sent, &[Errno::SRCH])
            .map_err(context(format_args!("cannot set the MTU of the route to {subnet}")))
    }
}
