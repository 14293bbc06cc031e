//! WireGuard in this process, with gotatun.

use std::{collections::BTreeMap, io, net::SocketAddr};

use futures::FutureExt;
use gotatun::{
    device::{Device, DeviceBuilder, Error, Peer},
    x25519::PublicKey,
};
use ipnetwork::IpNetwork;
use palisade_node_config::network::Cidr;

use crate::{
    Config, context,
    device::{KEEPALIVE_SECONDS, PeerActivity},
    key::Key,
    tun, udp,
};

pub(crate) struct Userspace(Device<(udp::Factory, tun::Writer, tun::Reader)>);

fn to_io(error: Error) -> io::Error {
    match error {
        Error::Bind(error, _) | Error::IoError(error) => error,
        other => io::Error::other(other.to_string()),
    }
}

impl Userspace {
    pub(crate) async fn open(private: Key, config: &Config) -> io::Result<Self> {
        let (writer, reader) = tun::open(config.mtu)
            .map_err(context("the kernel has no WireGuard, and /dev/net/tun cannot be used"))?;
        let builder = DeviceBuilder::new().with_udp(udp::Factory).with_ip_pair(writer, reader);
        let device = builder.with_listen_port(config.port).build().await.map_err(to_io)?;
        // Without peers, the builder would not open the socket. A change of the key does.
        let listening = device.set_private_key(private.into()).await;
        listening.map_err(to_io).map_err(context("cannot listen"))?;
        Ok(Self(device))
    }

    pub(crate) async fn set_peer(
        &mut self,
        key: Key,
        allowed: &[Cidr],
        endpoint: Option<SocketAddr>,
    ) -> io::Result<()> {
        let allowed =
            allowed.iter().map(|subnet| IpNetwork::new(subnet.first().into(), subnet.prefix()));
        let allowed = allowed.collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
        let mut peer = Peer::new(key.into()).with_allowed_ips(allowed.clone());
        (peer.endpoint, peer.keepalive) = (endpoint, Some(KEEPALIVE_SECONDS));
        if self.0.add_peer(peer).await.map_err(to_io)? {
            return Ok(());
        }
        let key = PublicKey::from(key);
        let changed = self.0.modify_peer(&key, |peer| {
            peer.clear_allowed_ips();
            peer.add_allowed_ips(allowed);
            if endpoint.is_some() {
                peer.set_endpoint(endpoint);
            }
        });
        changed.await.map(drop).map_err(to_io)
    }

    pub(crate) async fn remove_peer(&self, key: Key) -> io::Result<()> {
        self.0.remove_peer(&key.into()).await.map(drop).map_err(to_io)
    }

    pub(crate) async fn peers(&self) -> BTreeMap<Key, PeerActivity> {
        let peers = self.0.peers().await.into_iter().map(|one| {
            let seen =
                PeerActivity { endpoint: one.peer.endpoint, received: one.stats.rx_bytes as u64 };
            (one.peer.public_key.to_bytes(), seen)
        });
        peers.collect()
    }

    pub(crate) fn has_failed(&mut self) -> bool {
        self.0.wait().now_or_never().is_some()
    }

    pub(crate) async fn close(self) {
        self.0.stop().await;
    }
}
