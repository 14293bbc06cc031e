//! Deletes the kernel's entries of connections that lead to the wrong place. The rules choose an instance only for a
//! connection's first packet, and a UDP client that keeps sending never has another first packet.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv4Addr,
};

use palisade_node_config::network::{Cidr, Plan};
use palisade_wireguard::netlink::{DUMP, Message, allowing, array, attribute};
use rustix::{io::Errno, net::netlink::NETFILTER};

const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
/// An `nfgenmsg` for IPv4.
const HEADER: [u8; 4] = [2, 0, 0, 0];
const NESTED: u16 = 0x8000;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const IPS_SEEN_REPLY: u32 = 2;
const TCP: u8 = 6;

/// Where a plan's addresses lead.
#[derive(Clone, Debug, Default)]
pub(super) struct Targets {
    virtual_range: Option<Cidr>,
    /// The ready members behind each virtual address.
    ready: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    /// The node's instances, by address.
    local: BTreeMap<Ipv4Addr, String>,
}

struct Entry {
    source: Ipv4Addr,
    destination: Ipv4Addr,
    /// The destination after NAT.
    target: Ipv4Addr,
    is_open_stream: bool,
}

impl Targets {
    pub(super) fn of(plan: &Plan) -> Self {
        let ready = plan.services.values().map(|service| {
            let ready = service.members.iter().filter(|member| member.ready);
            (service.address, ready.map(|member| member.address).collect())
        });
        let local = plan.instances.iter().map(|(id, one)| (one.address, id.clone())).collect();
        Self { virtual_range: plan.virtual_range, ready: ready.collect(), local }
    }

    fn leads(&self, from: Ipv4Addr, to: Ipv4Addr) -> bool {
        self.ready.get(&from).is_some_and(|ready| ready.contains(&to))
    }

    /// The addresses whose instances have left the node since `old`.
    fn left_since(&self, old: &Self) -> BTreeSet<Ipv4Addr> {
        let left = old.local.iter().filter(|(address, id)| self.local.get(address) != Some(id));
        left.map(|(address, _)| *address).collect()
    }

    /// Whether the change from `old` can have made an entry stale.
    pub(super) fn outdates(&self, old: &Self) -> bool {
        let mut pairs =
            old.ready.iter().flat_map(|(from, all)| all.iter().map(move |to| (*from, *to)));
        pairs.any(|(from, to)| !self.leads(from, to)) || !self.left_since(old).is_empty()
    }

    /// An open TCP connection stays with an instance that is no longer ready, so that it can finish.
    fn is_stale(&self, entry: &Entry, left: &BTreeSet<Ipv4Addr>) -> bool {
        let is_virtual = self.virtual_range.is_some_and(|all| all.contains(entry.destination));
        let is_served = entry.is_open_stream || self.leads(entry.destination, entry.target);
        (is_virtual && !is_served) || left.contains(&entry.source) || left.contains(&entry.target)
    }

    /// Deletes the stale entries. It reads all entries of the node, and blocks.
    pub(super) fn enforce(&self, old: &Self) -> io::Result<()> {
        let left = self.left_since(old);
        for body in Message::new(&HEADER).send(Some(NETFILTER), GET, DUMP)? {
            let entry = body.get(HEADER.len()..).and_then(parse);
            if let Some((_, tuple)) = entry.filter(|(entry, _)| self.is_stale(entry, &left)) {
                let request = Message::new(&HEADER).with(CTA_TUPLE_ORIG | NESTED, tuple);
                allowing(request.send(Some(NETFILTER), DELETE, 0), &[Errno::NOENT])?;
            }
        }
        Ok(())
    }
}

/// An entry, and the tuple that identifies it.
fn parse(attributes: &[u8]) -> Option<(Entry, &[u8])> {
    let address = |tuple, which| {
        array::<4>(attribute(attribute(tuple, CTA_TUPLE_IP)?, which)?, 0).map(Ipv4Addr::from)
    };
    let original = attribute(attributes, CTA_TUPLE_ORIG)?;
    let protocol = attribute(attribute(original, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)?;
    let status = u32::from_be_bytes(array(attribute(attributes, CTA_STATUS)?, 0)?);
    let entry = Entry {
        source: address(original, CTA_IP_V4_SRC)?,
        destination: address(original, CTA_IP_V4_DST)?,
        target: address(attribute(attributes, CTA_TUPLE_REPLY)?, CTA_IP_V4_SRC)?,
        is_open_stream: protocol == [TCP] && status & IPS_SEEN_REPLY != 0,
    };
    Some((entry, original))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_open_stream_stays_with_a_member_that_is_not_ready() {
        let targets = |is_ready: bool, id: &str| {
            let plan = serde_json::json!({
                "virtualRange": "10.9.0.0/16", "instances": {id: {"address": "10.0.0.2", "profile": "p"}},
                "services": {"db": {"address": "10.9.0.1", "members": [{"number": 1, "address": "10.0.1.2", "ready": is_ready}]}},
            });
            Targets::of(&serde_json::from_value(plan).unwrap())
        };
        let (ready, unready, replaced) =
            (targets(true, "a"), targets(false, "a"), targets(true, "b"));
        assert!(unready.outdates(&ready) && replaced.outdates(&ready) && !ready.outdates(&unready));
        let is_stale = |now: &Targets, is_open_stream| {
            let [source, destination, target] =
                [[10, 0, 0, 2], [10, 9, 0, 1], [10, 0, 1, 2]].map(Ipv4Addr::from);
            now.is_stale(
                &Entry { source, destination, target, is_open_stream },
                &now.left_since(&ready),
            )
        };
        assert!(!is_stale(&ready, false) && !is_stale(&unready, true));
        assert!(is_stale(&unready, false) && is_stale(&replaced, true));
    }
}
