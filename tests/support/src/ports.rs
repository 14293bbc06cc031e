//! Ports that no other test can get.
//!
//! A test that listens itself should bind port 0 and keep the socket. Once that socket is closed, the kernel may give its
//! port to any other test. So a port for another program, for a server that restarts, or one that must stay closed comes
//! from here. These ports are below the range that the kernel assigns, and a process hands out each of them only once.

use std::{
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    sync::{Mutex, PoisonError},
};

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use crate::Claim;

/// `palisade dev` has its ports below and above these.
const ALL: Range<u16> = 10_000..18_000;
/// A process claims this many at a time, and keeps them until it exits.
const BLOCK: u16 = 100;

static SUPPLY: Mutex<Supply> = Mutex::new(Supply::new());

/// A port that nothing listens on, and that no other test gets while this process runs.
pub fn port() -> u16 {
    ports(1).start
}

/// A [`port`] on 127.0.0.1.
pub fn address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port()).into()
}

/// As [`port`], for up to 100 consecutive ports.
pub fn ports(count: u16) -> Range<u16> {
    SUPPLY.lock().unwrap_or_else(PoisonError::into_inner).take(count)
}

/// The ports of one process.
struct Supply {
    blocks: Vec<Claim>,
    unused: Range<u16>,
}

impl Supply {
    const fn new() -> Self {
        Self { blocks: Vec::new(), unused: 0..0 }
    }

    fn take(&mut self, count: u16) -> Range<u16> {
        assert!((1..=BLOCK).contains(&count), "ask for 1 to {BLOCK} ports, not {count}");
        loop {
            if self.unused.len() < count.into() {
                self.claim_block();
            }
            let taken = self.unused.start..self.unused.start + count;
            self.unused.start = taken.end;

            // A program that is no test, or that an earlier run left behind, may be listening there.
            if taken.clone().all(is_free) {
                return taken;
            }
        }
    }

    fn claim_block(&mut self) {
        let Some(block) = Claim::first_free("ports", ALL.step_by(BLOCK.into())) else {
            panic!("running tests have claimed all ports in {ALL:?}");
        };
        self.unused = block.number()..block.number() + BLOCK;
        self.blocks.push(block);
    }
}

/// It binds without listening. When another thread starts a program, the child briefly keeps a copy of this socket, and
/// a copy that listens would keep the port from the test that asked for it.
fn is_free(port: u16) -> bool {
    let (family, flags) = (AddressFamily::INET, SocketFlags::CLOEXEC);
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None).unwrap();
    sockopt::set_socket_reuseaddr(&socket, true).unwrap();
    rustix::net::bind(&socket, &SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))).is_ok()
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, net::TcpListener};

    use super::*;

    #[test]
    fn two_processes_never_get_the_same_port() {
        // Locks on files exclude each other within a process too, so each supply stands for a process.
        let mut supplies = [Supply::new(), Supply::new()];
        let mut seen = BTreeSet::new();
        for count in [1, 60, 60, 7] {
            for supply in &mut supplies {
                let taken = supply.take(count);
                assert_eq!(taken.len(), usize::from(count));
                assert!(taken.into_iter().all(|port| seen.insert(port)));
            }
        }
    }

    #[test]
    fn a_port_on_which_a_stranger_listens_is_left_out() {
        let mut supply = Supply::new();
        let taken = supply.take(1);
        let _stranger = TcpListener::bind((Ipv4Addr::LOCALHOST, taken.start)).unwrap();

        supply.unused.start = taken.start;
        assert_ne!(supply.take(1), taken);
    }
}
