//! Finds the members of services that this node cannot reach, so that virtual addresses do not lead there.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    sync::atomic::Ordering,
    time::Duration,
};

use palisade_node_config::network::{Plan, Service};
use palisade_router::tunnel::{State, Status};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use tokio::{
    net::UdpSocket,
    time::{sleep, timeout},
};

use super::{Network, lock};

/// The time for replies, and the pause between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// The echoes in one such time. A node that knows more members probes each less often.
const BATCH_MAX: usize = 128;
const MISSES_MAX: u8 = 3;
/// An ICMP echo request: type, code, checksum, id and sequence number.
const ECHO: [u8; 8] = [8, 0, 0x87, 0x93, 0x70, 0x6c, 0, 0];

#[derive(Default)]
pub(super) struct Reach {
    /// The names of the peers that have failed the tunnel's probe.
    peers: BTreeSet<String>,
    /// The echoes that each member has missed since its last reply. One that has never replied is not here, because
    /// a firewall may drop echoes.
    misses: BTreeMap<Ipv4Addr, u8>,
}

fn ready(service: &Service) -> impl Iterator<Item = Ipv4Addr> {
    service.members.iter().filter(|member| member.ready).map(|member| member.address)
}

impl Reach {
    /// The plan in which silent members are not ready. A service that has no others keeps them.
    pub(super) fn limit<'a>(&self, plan: &'a Plan) -> Cow<'a, Plan> {
        let peers = self.peers.iter().filter_map(|name| plan.peers.get(name));
        let subnets: Vec<_> = peers.flat_map(|peer| &peer.subnets).collect();
        let is_silent = |address| match self.misses.get(&address) {
            Some(misses) => *misses == MISSES_MAX,
            None => subnets.iter().any(|subnet| subnet.contains(address)),
        };
        let mut limited = Cow::Borrowed(plan);
        for (key, service) in &plan.services {
            if ready(service).any(is_silent)
                && !ready(service).all(is_silent)
                && let Some(service) = limited.to_mut().services.get_mut(key)
            {
                service.members.iter_mut().for_each(|one| one.ready &= !is_silent(one.address));
            }
        }
        limited
    }

    /// Returns whether the member has gone silent or come back.
    fn record(&mut self, address: Ipv4Addr, responds: bool) -> bool {
        let before = self.misses.get(&address).copied();
        let after = if responds { Some(0) } else { before.map(|count| MISSES_MAX.min(count + 1)) };
        self.misses.extend(after.map(|count| (address, count)));
        (before == Some(MISSES_MAX)) != (after == Some(MISSES_MAX))
    }
}

/// The addresses that reply to an echo.
async fn ping(addresses: &[Ipv4Addr]) -> io::Result<BTreeSet<IpAddr>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::ICMP))?;
    let (socket, mut replied, mut packet) =
        (UdpSocket::from_std(socket.into())?, BTreeSet::new(), [0; 64]);
    let exchange = async {
        for address in addresses {
            if let Err(error) = socket.send_to(&ECHO, (*address, 0)).await {
                tracing::debug!(%address, %error, "cannot send an echo");
            }
        }
        loop {
            match socket.recv_from(&mut packet).await {
                // The ICMP type follows the IP header, and is 0 in a reply.
                Ok((_, from)) => replied
                    .extend((packet[usize::from(packet[0] & 15) * 4] == 0).then(|| from.ip())),
                Err(error) => break error,
            }
        }
    };
    let failure = timeout(PAUSE, exchange).await.ok();
    failure.map_or(Ok(replied), Err)
}

impl Network {
    /// Takes the results of the tunnel's probes. A new router has none at first, and the last ones then stay.
    pub(crate) fn follow_tunnel(&self, status: &Status) {
        let mut reach = lock(&self.reach);
        let silent = status.peers.iter().filter(|(name, peer)| match peer.state {
            State::Pending => reach.peers.contains(*name),
            state => matches!(state, State::NoHandshake | State::NoReply),
        });
        let silent: BTreeSet<_> = silent.map(|(name, _)| name.clone()).collect();
        if silent != reach.peers && status.implementation.is_some() {
            reach.peers = silent;
            self.ask();
        }
    }

    /// The ready members of the services that have several.
    fn alternatives(&self) -> BTreeSet<Ipv4Addr> {
        let plan = self.plan();
        let is_on = plan.range.is_some() && self.has_joined.load(Ordering::SeqCst);
        plan.services
            .values()
            .filter(|one| is_on && ready(one).count() > 1)
            .flat_map(ready)
            .collect()
    }

    /// It never returns.
    pub(super) async fn probe_members(&self) {
        let mut has_warned = false;
        loop {
            sleep(PAUSE).await;
            let members = self.alternatives();
            lock(&self.reach).misses.retain(|address, _| members.contains(address));
            for batch in Vec::from_iter(members).chunks(BATCH_MAX) {
                match ping(batch).await {
                    Ok(replied) => self.record(batch, &replied),
                    Err(error) => {
                        lock(&self.reach).misses.clear();
                        if !std::mem::replace(&mut has_warned, true) {
                            tracing::warn!(%error, "cannot probe the members of services");
                        }
                    }
                }
            }
        }
    }

    fn record(&self, probed: &[Ipv4Addr], replied: &BTreeSet<IpAddr>) {
        for &address in probed {
            let responds = replied.contains(&IpAddr::V4(address));
            if lock(&self.reach).record(address, responds) {
                tracing::info!(%address, responds, "the state of a service's member has changed");
                self.ask();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_member_gets_no_connections_unless_all_are_silent() {
        let plan: Plan = serde_json::from_str(
            r#"{"peers": {"b": {"subnets": ["10.0.2.0/24"]}}, "services": {"db": {"address": "10.9.0.1", "members": [
                {"number": 1, "address": "10.0.1.2", "ready": true}, {"number": 2, "address": "10.0.2.2", "ready": true}]}}}"#,
        )
        .unwrap();
        let (mut reach, [a, b]) =
            (Reach::default(), [1, 2].map(|net| Ipv4Addr::new(10, 0, net, 2)));
        let after = |reach: &mut Reach, address, replies: &[bool]| {
            replies.iter().for_each(|reply| _ = reach.record(address, *reply));
            Vec::from_iter(ready(&reach.limit(&plan).services["db"]))
        };
        assert_eq!(after(&mut reach, b, &[false; 9]), [a, b], "it has never replied");
        reach.peers.insert("b".to_owned());
        assert_eq!(after(&mut reach, a, &[true, false, false]), [a]);
        assert_eq!(after(&mut reach, a, &[false]), [a, b]);
        assert_eq!(after(&mut reach, b, &[true]), [b]);
    }
}
