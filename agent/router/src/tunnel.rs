//! Runs the WireGuard tunnel while the plan has one.

use std::time::Duration;

use palisade_wireguard::Tunnel;
pub use palisade_wireguard::{
    Config, DEVICE, Implementation, Peer, PeerStatus, State, Status, key_file, public_key,
};
use tokio::{sync::watch, time::timeout};

const REMOVE_LIMIT: Duration = Duration::from_secs(5);

/// Starts, changes and ends the tunnel.
#[derive(Default)]
pub(crate) struct Runner {
    running: Option<Tunnel>,
    pub(crate) status: watch::Sender<Status>,
}

impl Runner {
    pub(crate) fn follow(&mut self, config: Option<Config>) {
        match (self.running.take(), config) {
            (Some(tunnel), Some(config)) => self.running.insert(tunnel).follow(config),
            (Some(tunnel), None) => tunnel.remove(),
            (None, Some(config)) => match Tunnel::start(config, self.status.clone()) {
                Ok(tunnel) => self.running = Some(tunnel),
                Err(error) => self.status.send_modify(|status| {
                    status.problems = vec![format!("the router cannot start WireGuard: {error}")];
                }),
            },
            (None, None) => {}
        }
    }

    /// Leaves the device to the next router.
    pub(crate) fn leave(&mut self) {
        self.running = None;
    }

    /// Deletes the device, and waits for that.
    pub(crate) async fn remove(&mut self) {
        let Some(tunnel) = self.running.take() else { return };
        let mut status = self.status.subscribe();
        tunnel.remove();
        let removed = status.wait_for(|status| *status == Status::default());
        if timeout(REMOVE_LIMIT, removed).await.is_err() {
            tracing::warn!(device = DEVICE, "the WireGuard device may be left behind");
        }
    }
}
