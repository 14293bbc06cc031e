//! Keeps the device's peers as configured, probes them, and acts on the results: a silent peer is tried at its next
//! endpoint, and a narrow path gets a route with a lower MTU.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    Config, DEVICE, Peer, PeerStatus, State,
    device::{Device, PeerActivity},
    key::{self, Key},
    probe::{MTU_MIN, Pinger, Probe, ceiling},
};

const PROBE_EVERY: Duration = Duration::from_secs(10);
/// Where peers were last reached. A new process cannot learn that of a peer behind NAT until the peer starts a handshake.
const ENDPOINTS: &str = "endpoints.json";
/// The entry of that file with the port that this node had.
const OWN: &str = "self";

struct Running {
    probe: Probe,
    /// The peer's counter when the probe began.
    received: u64,
    /// The value of [`Config::check`] when it began.
    check: u64,
}

struct Tracked {
    name: String,
    key: Key,
    peer: Peer,
    status: PeerStatus,
    running: Option<Running>,
    due: Instant,
    checked: Option<u64>,
    /// How often its endpoint was changed because it was silent.
    turns: usize,
}

pub(crate) struct Peers {
    own_key: Key,
    dir: PathBuf,
    /// By the address that is probed.
    all: BTreeMap<Ipv4Addr, Tracked>,
    reached: BTreeMap<String, SocketAddr>,
    /// Why some peers are left out.
    pub(crate) ignored: Vec<String>,
}

fn read_endpoints(dir: &Path) -> BTreeMap<String, SocketAddr> {
    let read = fs::read(dir.join(ENDPOINTS)).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    read.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(file = ENDPOINTS, %error, "ignoring a file that cannot be read");
        }
        BTreeMap::new()
    })
}

/// All nodes change their port together. A port that a NAT chose for the old one leads nowhere then.
fn at_port(mut reached: BTreeMap<String, SocketAddr>, port: u16) -> BTreeMap<String, SocketAddr> {
    if let Some(old) = reached.remove(OWN).map(|own| own.port()).filter(|old| *old != port) {
        reached.retain(|_, endpoint| endpoint.port() == old);
        reached.values_mut().for_each(|endpoint| endpoint.set_port(port));
    }
    reached
}

impl Peers {
    pub(crate) fn new(own_key: Key, dir: &Path, port: u16) -> Self {
        let (all, reached) = (BTreeMap::new(), at_port(read_endpoints(dir), port));
        Self { own_key, dir: dir.to_owned(), all, reached, ignored: Vec::new() }
    }

    /// The peers that can be used, by their keys.
    fn usable<'a>(&mut self, config: &'a Config) -> BTreeMap<Key, (&'a String, &'a Peer)> {
        let (mut usable, mut addresses) = (BTreeMap::new(), BTreeSet::from([config.address]));
        self.ignored.clear();
        for (name, peer) in &config.peers {
            let why = match key::decode(&peer.public_key) {
                None => "its WireGuard key is not valid",
                Some(key) if key == self.own_key || usable.contains_key(&key) => {
                    "another node has the same WireGuard key; on a cloned machine, delete the directory \
                     `wireguard` in the agent's data directory and restart the agent"
                }
                Some(_) if !addresses.insert(peer.address) => "another node has its address",
                Some(key) => {
                    usable.insert(key, (name, peer));
                    continue;
                }
            };
            self.ignored.push(format!("node {name} is not a peer: {why}"));
        }
        usable
    }

    /// Changes only the peers that differ, so the others keep their sessions.
    pub(crate) async fn follow(&mut self, config: &Config, device: &mut Device) -> io::Result<()> {
        let (usable, seen) = (self.usable(config), device.peers().await?);
        for key in seen.keys().filter(|key| !usable.contains_key(*key)) {
            device.remove_peer(*key).await?;
        }
        for (address, old) in std::mem::take(&mut self.all) {
            let is_same = |(name, peer): &(&String, &Peer)| {
                **name == old.name && peer.allowed() == old.peer.allowed()
            };
            if usable.get(&old.key).is_some_and(is_same) {
                self.all.insert(address, old);
            } else {
                device.routes.limit(&old.peer.allowed(), None)?;
            }
        }
        for (key, (name, peer)) in usable {
            let first = peer.endpoints.first().copied();
            if let Some(tracked) = self.all.get_mut(&peer.address) {
                if tracked.peer.endpoints != peer.endpoints {
                    (tracked.peer, tracked.turns, tracked.due) = (peer.clone(), 0, Instant::now());
                    // One that can be reached has told its new address itself, or will fail this probe.
                    if !tracked.status.state.is_reached() {
                        tracked.running = None;
                        device.set_peer(key, &peer.allowed(), first).await?;
                    }
                }
                continue;
            }
            let known = seen.get(&key).and_then(|seen| seen.endpoint);
            let endpoint = known.or(self.reached.get(&peer.public_key).copied()).or(first);
            device.set_peer(key, &peer.allowed(), endpoint).await?;
            self.all.insert(peer.address, Tracked::new(name, key, peer));
        }
        Ok(())
    }

    pub(crate) fn record(&mut self, from: Ipv4Addr, size: u16) {
        if let Some(running) = self.all.get_mut(&from).and_then(|one| one.running.as_mut()) {
            running.probe.record(size);
        }
    }

    /// Starts, continues and ends probes. Returns whether one has ended.
    pub(crate) async fn probe(
        &mut self,
        config: &Config,
        device: &mut Device,
        pinger: &Pinger,
    ) -> io::Result<bool> {
        let (now, mut has_ended) = (Instant::now(), false);
        if self.all.values().all(|one| one.running.is_none() && !one.is_due(config, now)) {
            return Ok(false);
        }
        let seen = device.peers().await?;
        for (address, one) in &mut self.all {
            let gone = || io::Error::other(format!("something else removed its peer {}", one.name));
            let seen = *seen.get(&one.key).ok_or_else(gone)?;
            one.running.take_if(|running| running.check != config.check);
            if one.running.is_none() && one.is_due(config, now) {
                let known = one.status.state.is_reached().then_some(one.status.mtu);
                let probe = Probe::new(ceiling(seen.endpoint, config.mtu), known, now);
                one.running = Some(Running { probe, received: seen.received, check: config.check });
            }
            let Some(mut running) = one.running.take() else { continue };
            if let Some(sizes) = running.probe.step(now) {
                sizes.into_iter().for_each(|size| pinger.send(*address, size));
                one.running = Some(running);
            } else {
                one.conclude(&running, seen, config, device).await?;
                has_ended = true;
            }
        }
        if has_ended {
            self.remember(config.port);
        }
        Ok(has_ended)
    }

    fn remember(&mut self, port: u16) {
        let reached = self.all.values().filter_map(|one| {
            let key = &one.peer.public_key;
            Some((key.clone(), one.status.endpoint.or(self.reached.get(key).copied())?))
        });
        let own = (OWN.to_owned(), SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)));
        let reached: BTreeMap<_, _> = reached.chain([own]).collect();
        if reached != self.reached {
            let bytes = serde_json::to_vec(&reached).map_err(io::Error::from);
            if let Err(error) = bytes.and_then(|bytes| key::replace(&self.dir, ENDPOINTS, &bytes)) {
                tracing::warn!(%error, "after a restart, peers behind NAT will take longer to reach");
            }
            self.reached = reached;
        }
    }

    pub(crate) fn statuses(&self) -> BTreeMap<String, PeerStatus> {
        self.all.values().map(|one| (one.name.clone(), one.status.clone())).collect()
    }

    pub(crate) fn have_checked(&self, check: u64) -> bool {
        self.all.values().all(|one| one.checked == Some(check))
    }
}

impl Tracked {
    fn new(name: &str, key: Key, peer: &Peer) -> Self {
        let (name, peer, status) = (name.to_owned(), peer.clone(), PeerStatus::default());
        Self {
            name,
            key,
            peer,
            status,
            running: None,
            due: Instant::now(),
            checked: None,
            turns: 0,
        }
    }

    fn is_due(&self, config: &Config, now: Instant) -> bool {
        self.due <= now || self.checked != Some(config.check)
    }

    async fn conclude(
        &mut self,
        running: &Running,
        seen: PeerActivity,
        config: &Config,
        device: &mut Device,
    ) -> io::Result<()> {
        let Probe { best, ceiling, .. } = running.probe;
        let state = match best {
            Some(best) if best == ceiling => State::Ok,
            Some(MTU_MIN..) => State::SmallMtu,
            None if seen.received == running.received => State::NoHandshake,
            _ => State::NoReply,
        };
        let endpoint = seen.endpoint.filter(|_| state != State::NoHandshake);
        let mut status =
            PeerStatus { state, endpoint, mtu: best.unwrap_or(0), ..Default::default() };
        status.is_translated =
            endpoint.is_some() && endpoint != self.peer.endpoints.first().copied();
        status.message = self.explain(&status, config.port);
        if status != self.status {
            let (node, mtu) = (&self.name, status.mtu);
            tracing::info!(node, ?state, ?endpoint, mtu, "the state of a peer has changed");
            if state.is_reached() {
                device
                    .routes
                    .limit(&self.peer.allowed(), best.filter(|best| *best < config.mtu))?;
            }
        }
        let pause = if state.is_reached() { PROBE_EVERY } else { Duration::ZERO };
        (self.status, self.checked, self.due) =
            (status, Some(running.check), Instant::now() + pause);
        if state == State::NoHandshake {
            let endpoints = &self.peer.endpoints;
            let mut others = endpoints.iter().cycle().skip(self.turns).take(endpoints.len());
            let skipped = others.position(|endpoint| Some(*endpoint) != seen.endpoint);
            if let Some(index) = skipped.map(|skipped| (self.turns + skipped) % endpoints.len()) {
                self.turns = index + 1;
                device
                    .set_peer(self.key, &self.peer.allowed(), endpoints.get(index).copied())
                    .await?;
            }
        }
        Ok(())
    }

    fn explain(&self, status: &PeerStatus, port: u16) -> String {
        let (name, mtu) = (&self.name, status.mtu);
        let tried: Vec<_> = self.peer.endpoints.iter().map(SocketAddr::to_string).collect();
        match status.state {
            State::Ok | State::Pending => String::new(),
            State::SmallMtu => format!(
                "the path to {name} silently drops packets above an MTU of {mtu} inside the tunnel, so its route \
                 now has that MTU; to get full-size packets, fix the link's MTU"
            ),
            State::NoHandshake if tried.is_empty() => format!(
                "{name} has no known address and has not connected; if it is behind NAT, allow UDP port {port} \
                 in this node's firewall"
            ),
            State::NoHandshake => format!(
                "no WireGuard packet arrives from {name} (tried {}): a firewall blocks UDP port {port}, both \
                 nodes are behind NAT, or {name} is down; allow or forward that port on one of them",
                tried.join(", ")
            ),
            State::NoReply => format!(
                "WireGuard packets arrive from {name}, but probes get no reply: a firewall drops ICMP echoes on \
                 {DEVICE}, or lets UDP port {port} through in one direction only; allow both on both nodes"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_endpoints_follow_a_change_of_the_port() {
        let dir = tempfile::tempdir().unwrap();
        let open = |port| Peers::new(Key::default(), dir.path(), port);
        let mut peers = open(7);
        for (number, name, port) in [(1, "direct", 7), (2, "translated", 4000)] {
            let address = Ipv4Addr::new(192, 0, 2, number);
            let peer = Peer::new(name.to_owned(), address, vec![], vec![]);
            let mut tracked = Tracked::new(name, Key::default(), &peer);
            tracked.status.endpoint = Some((address, port).into());
            peers.all.insert(address, tracked);
        }
        peers.remember(7);
        let ports = |own| Vec::from_iter(open(own).reached.values().map(SocketAddr::port));
        assert_eq!((ports(7), ports(8)), (vec![7, 4000], vec![8]));
    }
}
