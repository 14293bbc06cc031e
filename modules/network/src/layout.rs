//! How the range is divided into subnets, nodes' own addresses and virtual addresses. Pure.

use std::net::Ipv4Addr;

use palisade_node_config::network::Cidr;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The prefix length of a subnet.
const SUBNET_PREFIX: u8 = 24;
/// The prefix lengths that a range may have.
pub(crate) const PREFIXES: std::ops::RangeInclusive<u8> = 8..=22;

/// The ranges from which `network enable` takes the first that no node has a route to.
pub(crate) fn default_ranges() -> [Cidr; 3] {
    [[10, 208, 0, 0], [10, 80, 0, 0], [100, 80, 0, 0]].map(|first| Cidr::new(first.into(), 12))
}

/// Whether a range is reserved for private use, so that it hides no host on the internet.
pub(crate) fn is_private(range: Cidr) -> bool {
    let private = [([10, 0], 8), ([172, 16], 12), ([192, 168], 16), ([100, 64], 10)];
    private.into_iter().any(|([a, b], prefix)| {
        let private = Cidr::new([a, b, 0, 0].into(), prefix);
        private.contains(range.first()) && private.contains(range.last())
    })
}

/// The range and its reserved parts. All else is subnets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Layout {
    /// Rises when the range is replaced, which frees all subnets.
    pub serial: u64,
    pub range: Cidr,
    pub virtual_range: Cidr,
    /// Where nodes' own addresses come from. Each widening of the range adds one.
    pub node_ranges: Vec<Cidr>,
}

/// The prefix length of a block with one address for each subnet of a range.
fn node_prefix(range: Cidr) -> u8 {
    (range.prefix() + 8).min(SUBNET_PREFIX)
}

impl Layout {
    /// The last sixteenth holds the virtual addresses, and the start holds the nodes' own.
    pub(crate) fn new(range: Cidr, serial: u64) -> Self {
        let virtual_range = Cidr::new(range.last(), (range.prefix() + 4).min(SUBNET_PREFIX));
        let node_ranges = vec![Cidr::new(range.first(), node_prefix(range))];
        Self { serial, range, virtual_range, node_ranges }
    }

    /// The layout of a range that contains this one, in which all addresses stay valid.
    pub(crate) fn widened(&self, range: Cidr) -> Self {
        let ends = [range.first(), range.last()].map(|end| Cidr::new(end, node_prefix(range)));
        let mut wider = Self { range, ..self.clone() };
        wider.node_ranges.extend(ends.into_iter().find(|block| !block.overlaps(self.range)));
        wider
    }

    /// The layout of an earlier range that was widened to this one. `None` if `range` cannot be one.
    pub(crate) fn narrowed(&self, range: Cidr) -> Option<Self> {
        let covers = |part: &Cidr| range.contains(part.first()) && range.contains(part.last());
        let mut narrower = Self { range, ..self.clone() };
        narrower.node_ranges.retain(covers);
        (covers(&self.virtual_range) && self.node_ranges.first().is_some_and(covers))
            .then_some(narrower)
    }

    /// All subnets. `seed` chooses where they start, so that nodes which allocate at once seldom conflict.
    pub(crate) fn subnets(&self, seed: &str) -> impl Iterator<Item = Cidr> {
        let (first, count) = (self.range.first().to_bits(), size(self.range) >> 8);
        let subnet = move |index: u32| Cidr::new((first + (index << 8)).into(), SUBNET_PREFIX);
        rotated(count, seed).map(subnet).filter(|subnet| {
            !self.node_ranges.iter().chain([&self.virtual_range]).any(|one| one.overlaps(*subnet))
        })
    }

    pub(crate) fn node_addresses<'a>(&'a self, seed: &'a str) -> impl Iterator<Item = Ipv4Addr> {
        self.node_ranges.iter().flat_map(move |block| addresses(*block, seed))
    }

    /// The same seed gives the same order, so a workload that is created again usually gets its address back.
    pub(crate) fn virtual_addresses(&self, seed: &str) -> impl Iterator<Item = Ipv4Addr> {
        addresses(self.virtual_range, seed)
    }
}

fn size(range: Cidr) -> u32 {
    (range.last().to_bits() - range.first().to_bits()).saturating_add(1)
}

fn rotated(count: u32, seed: &str) -> impl Iterator<Item = u32> + use<> {
    let digest = Sha256::digest(seed);
    let start = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]) % count.max(1);
    (start..count).chain(0..start)
}

/// Some programs refuse an address that ends in 0 or 255.
fn addresses(block: Cidr, seed: &str) -> impl Iterator<Item = Ipv4Addr> + use<> {
    let all =
        rotated(size(block), seed).map(move |at| Ipv4Addr::from(block.first().to_bits() + at));
    all.filter(|address| !matches!(address.octets()[3], 0 | 255))
}

/// The addresses for instances in these subnets. They start after `last`, so that each is reused as late as possible.
pub(crate) fn hosts(subnets: &[Cidr], last: Option<Ipv4Addr>) -> Vec<Ipv4Addr> {
    let of = |subnet: &Cidr| subnet.gateway().to_bits() + 1..subnet.last().to_bits();
    let mut all: Vec<Ipv4Addr> = subnets.iter().flat_map(of).map(Ipv4Addr::from).collect();
    let start = all.iter().position(|address| Some(*address) == last).map_or(0, |at| at + 1);
    all.rotate_left(start);
    all
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_parts_of_a_range_are_disjoint_also_after_widening() {
        let range = |text: &str| text.parse::<Cidr>().unwrap();
        let small = Layout::new(range("10.1.4.0/22"), 0);
        let before: BTreeSet<Cidr> = small.subnets("a").collect();
        assert_eq!(before, [range("10.1.5.0/24"), range("10.1.6.0/24")].into());
        let default = Layout::new(default_ranges()[0], 0);
        assert_eq!(default.subnets("a").count(), 3824);
        for layout in [small.widened(range("10.0.0.0/12")), small.widened(range("10.1.0.0/21"))] {
            let subnets: BTreeSet<Cidr> = layout.subnets("b").collect();
            assert!(subnets.is_superset(&before));
            assert!(layout.node_addresses("c").count() >= subnets.len());
            for address in layout.node_addresses("c").chain(layout.virtual_addresses("d")) {
                assert!(layout.range.contains(address));
                assert!(!subnets.contains(&Cidr::new(address, SUBNET_PREFIX)));
            }
        }
        assert_eq!(hosts(&Vec::from_iter(before), None).len(), 2 * 253);
    }
}
