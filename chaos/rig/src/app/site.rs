//! Clients of the example application.

use std::{
    net::SocketAddr,
    sync::{OnceLock, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::{
    clock::{self, Clock},
    history::{Action, Operation, Outcome},
};
use reqwest::{Client, Method};
use tokio::task::JoinHandle;

use super::{APP, NODES};
use crate::{http, net::Host, rig::spaces, watch::Stop};

const REQUEST_LIMIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);

/// Trusts only the cluster's CA, which exists once the first route has its certificate.
#[derive(Default)]
pub(crate) struct Site(OnceLock<rustls::ClientConfig>);

/// Reaches one app through one node, and keeps its connection.
pub(crate) struct Visitor {
    client: Client,
    url: String,
}

pub(super) fn url(app: &str) -> String {
    format!("https://{app}.localhost/")
}

impl Site {
    pub(crate) fn trust(&self, ca_pem: &str) -> Result<()> {
        self.0.set(http::tls(ca_pem)?).ok().context("the clients already trust a CA")
    }

    pub(crate) fn visitor(&self, app: &str, node: usize) -> Result<Visitor> {
        let address = SocketAddr::new(spaces::address(Host::Agent(node)), 443);
        let client = Client::builder()
            .tls_backend_preconfigured(self.0.get().context("the clients trust no CA yet")?.clone())
            .no_proxy()
            .resolve(&format!("{app}.localhost"), address)
            .timeout(REQUEST_LIMIT)
            .build()?;
        Ok(Visitor { client, url: url(app) })
    }

    /// Starts one client for each node, which alternates between a read and an upload.
    pub(super) fn load(&self, clock: Clock) -> Result<Load> {
        let (stop, mut clients) = (Stop::default(), Vec::new());
        for (client, node) in (0..).zip(0..NODES) {
            let visits = self.visitor(APP, node)?.repeat(client, clock, stop.clone());
            clients.push(clock::spawn(visits));
        }
        Ok(Load { stop, clients })
    }
}

impl Visitor {
    pub async fn get(&self, name: &str) -> Result<String> {
        self.request(Method::GET, name, "").await
    }

    pub async fn put(&self, name: &str, text: &'static str) -> Result<String> {
        self.request(Method::PUT, name, text).await
    }

    async fn request(&self, method: Method, name: &str, body: &'static str) -> Result<String> {
        let url = format!("{}{name}", self.url);
        let response = self.client.request(method.clone(), &url).body(body).send().await?;
        let (status, text) = (response.status(), response.text().await?);
        ensure!(status.is_success(), "{method} {url}: {status}: {}", text.trim());
        Ok(text)
    }

    async fn repeat(self, client: u32, clock: Clock, stop: Stop) -> Vec<Operation> {
        let (name, mut operations) = (format!("load-{client}"), Vec::new());
        while !stop.load(Ordering::Relaxed) {
            let invoked = clock.micros();
            let result = match operations.len() % 2 {
                0 => self.get("").await,
                _ => self.put(&name, "steady load").await,
            };
            let outcome = match result {
                Ok(_) => Outcome::Ok { revision: None, value: None, version: None },
                Err(error) => Outcome::Unknown { reason: format!("{error:#}") },
            };
            let (action, ended) = (Action::Add { name: name.clone() }, clock.micros());
            operations.push(Operation { client, action, invoked, ended, tries: 1, outcome });
            clock::sleep(PAUSE).await;
        }
        operations
    }
}

pub(super) struct Load {
    stop: Stop,
    clients: Vec<JoinHandle<Vec<Operation>>>,
}

impl Load {
    pub async fn finish(self) -> Result<Vec<Operation>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for client in self.clients {
            all.extend(client.await.context("a client ended")?);
        }
        Ok(all)
    }
}
