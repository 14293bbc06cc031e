//! Reaches a cluster through the user's own `ssh`. TLS still runs from the client to the replica.
//!
//! ```text
//! HTTP client ─ CONNECT → proxy on loopback ─ ssh -W → shared login ═ SSH ═ any one server → each replica
//! ```

mod login;
mod proxy;

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use serde::{Deserialize, Serialize};

use self::login::Login;
use crate::{Address, ClientError, edge, error};

/// The SSH servers that lead to a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route {
    /// Destinations as `ssh` takes them. The first that accepts the login carries all connections.
    pub destinations: Vec<String>,
    /// The absolute path of an SSH configuration to use in place of the user's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<PathBuf>,
}

impl Route {
    /// A route through any of these servers.
    #[must_use]
    pub fn new(destinations: Vec<String>, config: Option<PathBuf>) -> Self {
        Self { destinations, config }
    }
}

/// Carries connections along a route. It logs in when that is needed, and lasts as long as the process.
#[derive(Clone, Debug)]
pub struct Tunnel {
    login: Arc<Login>,
    proxy: Arc<reqwest::Proxy>,
}

fn failed(error: io::Error) -> ClientError {
    ClientError::Ssh(error.to_string())
}

impl Tunnel {
    /// This process's tunnel for a route. Nothing is sent yet.
    ///
    /// # Errors
    /// Its directory or its port cannot be set up.
    pub fn along(route: &Route) -> Result<Self, ClientError> {
        static TUNNELS: Mutex<BTreeMap<Route, Tunnel>> = Mutex::new(BTreeMap::new());
        let mut tunnels = TUNNELS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tunnel) = tunnels.get(route) {
            return Ok(tunnel.clone());
        }

        let login = Arc::new(Login::new(route).map_err(failed)?);
        let proxy = Arc::new(proxy::start(login.clone()).map_err(failed)?);
        let tunnel = Self { login, proxy };
        tunnels.insert(route.clone(), tunnel.clone());
        Ok(tunnel)
    }

    /// An HTTP client that connects only through this tunnel.
    pub fn http(&self, tls: rustls::ClientConfig) -> reqwest::ClientBuilder {
        palisade_https::client(tls).proxy(reqwest::Proxy::clone(&self.proxy))
    }

    /// Logs in, unless a login is open. Call it before a request's time starts to run: `ssh` may ask for a passphrase.
    ///
    /// # Errors
    /// No server accepts the login.
    pub async fn log_in(&self) -> Result<(), ClientError> {
        if self.login.is_open() {
            return Ok(());
        }

        // A thread of the runtime would delay the program's exit.
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let login = self.login.clone();
        edge::try_thread(move || drop(sender.send(login.open()))).map_err(failed)?;
        receiver.await.map_err(|error| ClientError::Ssh(error.to_string()))?.map_err(failed)
    }

    /// Sends a request. If the replica is unreachable, the error has what `ssh` has reported meanwhile.
    pub(crate) async fn send(
        &self,
        address: &Address,
        request: reqwest::RequestBuilder,
    ) -> Result<reqwest::Response, ClientError> {
        let log_position = self.login.log_position();
        request.send().await.map_err(|unsent| {
            let is_timeout = unsent.is_timeout();
            let mut error = error::sending(address, unsent);
            if let ClientError::Unreachable { reason, .. } = &mut error {
                let reported = self.login.problem_since(log_position).filter(|_| !is_timeout);
                *reason =
                    format!("through SSH: {}", reported.as_deref().unwrap_or(reason.as_str()));
            }
            error
        })
    }
}
