//! Which ports a directory of `dev` has: chosen once, kept for ever.
//!
//! Ports come in numbered blocks below the ephemeral range, so that no outgoing connection takes
//! one while its owner is down. The first port of a block is held (over UDP, so that nobody can
//! connect) by the supervisor as long as it lives: two of them never choose the same block, and
//! instances' ports follow from the block without being asked for.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};

use palisade_cli::output::{Exit, Failure, Outcome};
use serde::{Deserialize, Serialize};

use super::{AGENTS, REPLICAS};

/// Where the first block starts.
pub(crate) const FIRST: u16 = 7400;
/// Where the last block starts.
pub(crate) const LAST: u16 = FIRST + (BLOCKS - 1) * STEP;
const STEP: u16 = 20;
const BLOCKS: u16 = 16;
const INSTANCES_FIRST: u16 = 20_000;
const INSTANCES_PER_AGENT: u16 = 300;

/// A block of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Block {
    block: u16,
}

impl Block {
    pub fn at(block: u16) -> Self {
        Self { block }
    }

    fn base(self) -> u16 {
        FIRST + self.block * STEP
    }

    /// The port of a replica for clients and agents.
    pub fn api(self, replica: u64) -> u16 {
        self.base() + offset(replica)
    }

    /// The port of a replica for its peers.
    pub fn peer(self, replica: u64) -> u16 {
        self.base() + STEP / 2 + offset(replica)
    }

    /// The ports that an agent gives to its instances.
    pub fn instances(self, agent: u64) -> (u16, u16) {
        let agents = offset(AGENTS);
        let first = INSTANCES_FIRST
            + (self.block * agents + offset(agent).saturating_sub(1)) * INSTANCES_PER_AGENT;
        (first, first + INSTANCES_PER_AGENT - 1)
    }

    /// The ingress's ports for HTTP and HTTPS.
    pub fn ingress(self) -> (u16, u16) {
        (self.base() + 8, self.base() + 9)
    }

    /// The port of the emulated cloud.
    pub fn cloud(self) -> u16 {
        self.base() + STEP / 2
    }

    /// The ports of an agent in the emulated cloud. They follow those of all blocks' own agents.
    pub(crate) fn cloud_instances(self, agent: u64) -> (u16, u16) {
        let after = INSTANCES_FIRST + BLOCKS * offset(AGENTS) * INSTANCES_PER_AGENT;
        let first =
            after + (self.block * offset(super::CLOUD_AGENTS) + offset(agent - AGENTS - 1)) * 30;
        (first, first + 29)
    }

    fn all(self) -> impl Iterator<Item = u16> {
        (1..=REPLICAS).flat_map(move |id| [self.api(id), self.peer(id)])
    }

    /// Holds the block.
    pub fn reserve(self) -> Outcome<Reservation> {
        match UdpSocket::bind((Ipv4Addr::LOCALHOST, self.base())) {
            Ok(socket) => Ok(Reservation { _socket: socket }),
            Err(error) => Err(Failure::new(
                Exit::Conflict,
                format!(
                    "the ports assigned to this directory, starting at {}, are in use by another `palisade dev`: {error}",
                    self.base()
                ),
            )
            .hint("stop that cluster, or start over with different ports: `palisade dev --fresh`")),
        }
    }

    /// Whether the block's instance ports are free. Checked only when choosing a block: later, the cluster's own
    /// instances may be using them.
    fn instances_are_free(self) -> bool {
        (1..=AGENTS).all(|agent| {
            let (first, last) = self.instances(agent);
            (first..=last).all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
        })
    }

    /// The first port of the block on which something listens already.
    pub fn taken(self) -> Option<u16> {
        self.all().find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_err())
    }
}

fn offset(id: u64) -> u16 {
    u16::try_from(id).unwrap_or(STEP / 2 - 1).min(STEP / 2 - 1)
}

/// Holds a block until it is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    _socket: UdpSocket,
}

/// Chooses the first free block that starts at or after the port `first`.
pub(super) fn choose(first: u16) -> Outcome<(Block, Reservation)> {
    for block in (0..BLOCKS).map(Block::at).filter(|block| block.base() >= first) {
        if let Ok(reservation) = block.reserve()
            && block.taken().is_none()
            && block.instances_are_free()
        {
            return Ok((block, reservation));
        }
    }
    Err(Failure::new(
        Exit::NoRoom,
        format!("no block of free ports is left between {first} and {}", LAST + STEP - 1),
    )
    .hint("stop another `palisade dev`, or whatever else listens on those ports"))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Mutex};

    use super::*;

    /// The end-to-end tests use the blocks from 7480 to 7639. One test at a time, these stay below them.
    static LOW_BLOCKS: Mutex<()> = Mutex::new(());

    #[test]
    fn no_port_is_assigned_twice() {
        let mut seen = BTreeSet::new();
        for block in (0..BLOCKS).map(Block::at) {
            for port in block.all().chain([block.base(), block.ingress().0, block.ingress().1]) {
                assert!(seen.insert(port), "{port}");
            }
            for agent in 1..=AGENTS {
                let (first, last) = block.instances(agent);
                assert!((first..=last).all(|port| seen.insert(port)), "{first}");
            }
        }
        assert!(seen.last().is_some_and(|last| *last < 32_768), "below the ephemeral ports");
    }

    #[test]
    fn a_block_whose_instance_ports_are_taken_is_not_chosen() {
        let _alone = LOW_BLOCKS.lock().unwrap();
        let (block, held) = choose(FIRST).unwrap();
        let (first, _) = block.instances(2);
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, first)).unwrap();
        drop(held);
        assert_ne!(choose(FIRST).unwrap().0, block);
    }

    #[test]
    fn no_block_below_the_first_port_is_chosen() {
        let (block, _held) = choose(7661).unwrap();
        assert!(block.base() >= 7680, "{block:?}");
    }

    #[test]
    fn two_clusters_get_different_blocks() {
        let _alone = LOW_BLOCKS.lock().unwrap();
        let (one, held) = choose(FIRST).unwrap();
        let (other, _other_held) = choose(FIRST).unwrap();
        assert_ne!(one, other);
        drop(held);
    }
}
