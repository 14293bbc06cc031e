//! Opens the device with either implementation, and keeps it as it should be.

use std::{collections::BTreeMap, io, net::SocketAddr};

use palisade_node_config::network::Cidr;

use crate::{
    Config, Implementation,
    kernel::Kernel,
    key::Key,
    link::{self, Routes},
    userspace::Userspace,
};

/// Keeps a NAT's mapping open. WireGuard's manual recommends this value.
pub(crate) const KEEPALIVE_SECONDS: u16 = 25;

/// What the device knows of a peer.
#[derive(Clone, Copy, Default)]
pub(crate) struct PeerActivity {
    /// The source of its last authentic packet, or else the address that was set.
    pub(crate) endpoint: Option<SocketAddr>,
    /// Authentic bytes.
    pub(crate) received: u64,
}

enum Engine {
    Kernel(Kernel),
    Userspace(Userspace),
}

pub(crate) struct Device {
    engine: Engine,
    pub(crate) routes: Routes,
}

impl Device {
    /// Takes over a device that has these settings, or else creates one.
    pub(crate) async fn open(private: Key, config: &Config) -> io::Result<Self> {
        let label = config.label();
        let is_kernel = match link::find()? {
            Some(link) if link.label == label => link.is_kernel,
            _ => {
                link::delete()?;
                !config.userspace && link::create_in_kernel()?
            }
        };
        let engine = match is_kernel {
            true => Engine::Kernel(Kernel::open(private, config.port)?),
            false => Engine::Userspace(Userspace::open(private, config).await?),
        };
        link::bring_up(config.mtu, &label)?;
        let index = link::find()?.ok_or_else(|| io::Error::other("it was deleted"))?.index;
        let routes = Routes { index, source: config.address };
        routes.ensure(config.range)?;
        Ok(Self { engine, routes })
    }

    /// Restores a missing address or route. Fails if the device must be opened again.
    pub(crate) fn repair(&mut self, config: &Config) -> io::Result<()> {
        if !link::find()?.is_some_and(|link| link.index == self.routes.index && link.is_up) {
            return Err(io::Error::other("something else deleted it or took it down"));
        }
        if let Engine::Userspace(engine) = &mut self.engine
            && engine.has_failed()
        {
            return Err(io::Error::other("it stopped passing packets"));
        }
        self.routes.ensure(config.range)
    }

    pub(crate) fn implementation(&self) -> Implementation {
        match self.engine {
            Engine::Kernel(_) => Implementation::Kernel,
            Engine::Userspace(_) => Implementation::Userspace,
        }
    }

    /// Adds or changes a peer. Its session stays, and so does its endpoint if none is given.
    pub(crate) async fn set_peer(
        &mut self,
        key: Key,
        allowed: &[Cidr],
        endpoint: Option<SocketAddr>,
    ) -> io::Result<()> {
        match &mut self.engine {
            Engine::Kernel(engine) => engine.set_peer(key, allowed, endpoint),
            Engine::Userspace(engine) => engine.set_peer(key, allowed, endpoint).await,
        }
    }

    pub(crate) async fn remove_peer(&self, key: Key) -> io::Result<()> {
        match &self.engine {
            Engine::Kernel(engine) => engine.remove_peer(key),
            Engine::Userspace(engine) => engine.remove_peer(key).await,
        }
    }

    pub(crate) async fn peers(&self) -> io::Result<BTreeMap<Key, PeerActivity>> {
        match &self.engine {
            Engine::Kernel(engine) => engine.peers(),
            Engine::Userspace(engine) => Ok(engine.peers().await),
        }
    }

    /// Frees the device for another process. The kernel's keeps passing packets.
    pub(crate) async fn close(self) {
        if let Engine::Userspace(engine) = self.engine {
            engine.close().await;
        }
    }
}
