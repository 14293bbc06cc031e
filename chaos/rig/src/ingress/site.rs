//! The workloads and their hosts, and single requests to them.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use reqwest::tls::TlsInfo;
use serde_json::{Value, json};

use super::NODES;
use crate::{
    http,
    net::Host,
    rig::{spaces, tool},
};

/// Debian's Python, which has Debian's modules.
pub(super) const PYTHON: &str = "/usr/bin/python3";
/// The workload that is under load.
pub(super) const LOADED: &str = "site";
pub(super) const INSTANCES: u64 = 2;
const REQUEST_LIMIT: Duration = Duration::from_secs(20);

/// The host of the loaded workload that resolves to this node.
pub(super) fn host(node: usize) -> String {
    format!("edge-{}.test", node + 1)
}

pub(super) fn hosts() -> impl Iterator<Item = String> {
    (0..NODES).map(host)
}

pub(super) fn address(node: usize) -> IpAddr {
    spaces::address(Host::Agent(node))
}

/// A successful response.
pub(super) struct Served {
    /// As DER.
    pub(super) certificate: Vec<u8>,
    pub(super) release: String,
    /// The node of the instance that responded.
    pub(super) node: String,
}

pub(super) struct Site {
    program: PathBuf,
    tls: rustls::ClientConfig,
    /// The only root that clients trust.
    pub(super) root_file: PathBuf,
}

impl Site {
    /// Writes the files, and makes the hosts resolve inside the rig's mount namespace.
    pub(super) async fn prepare(dir: &Path, root: &str) -> Result<Self> {
        let [program, root_file, hosts] =
            ["server.py", "root.pem", "hosts"].map(|name| dir.join(name));
        let lines = (0..NODES).map(|node| format!("{} {}", address(node), host(node)));
        fs::write(&hosts, format!("127.0.0.1 localhost\n{}\n", Vec::from_iter(lines).join("\n")))?;
        fs::write(&program, include_str!("server.py"))?;
        fs::write(&root_file, root)?;
        tool::run("mount", &[&"--bind", &hosts, &"/etc/hosts"]).await?;
        let mut tls = http::tls(root)?;
        // A resumed session would show the certificate of an earlier connection.
        tls.resumption = rustls::client::Resumption::disabled();
        Ok(Self { program, tls, root_file })
    }

    /// The same site for a client that trusts only this certificate.
    pub(super) fn trusting(&self, pem: &str) -> Result<Self> {
        let (mut tls, root_file) = (http::tls(pem)?, self.root_file.with_file_name("own.pem"));
        tls.resumption = rustls::client::Resumption::disabled();
        fs::write(&root_file, pem)?;
        Ok(Self { program: self.program.clone(), tls, root_file })
    }

    /// A spec that leaves updates and draining at their defaults.
    pub(super) fn spec(&self, name: &str, count: u64, release: u64, hosts: &[String]) -> Value {
        let mut routes = Vec::from_iter(hosts.iter().map(|host| json!({"host": host})));
        let private = |host| json!({"host": host, "path": "/private", "allow": ["2001:db8::1"]});
        routes.extend(hosts.iter().filter(|_| name == LOADED).map(private));
        json!({
            "name": name,
            "count": count,
            "task": {"command": [PYTHON, self.program], "env": {"RELEASE": release.to_string()}},
            "ports": [{"name": "http"}],
            "health": {"http": {"port": "http", "path": "/health"}},
            "routes": routes,
        })
    }

    /// Requests a host from one node, on a new connection.
    pub(super) async fn get(&self, host: &str, node: usize) -> Result<Served> {
        self.get_path(host, node, "/").await
    }

    /// Fails if a node serves the path that allows no client of the rig.
    pub(super) async fn check_private(&self) -> Result<()> {
        for node in 0..NODES {
            for path in ["/private", "/PRIVATE/a"] {
                let is_served = self.get_path(&host(node), node, path).await.is_ok();
                anyhow::ensure!(!is_served, "{}{path} is served", host(node));
            }
        }
        Ok(())
    }

    async fn get_path(&self, host: &str, node: usize, path: &str) -> Result<Served> {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls.clone())
            .tls_info(true)
            .no_proxy()
            .resolve(host, SocketAddr::new(address(node), 443))
            .timeout(REQUEST_LIMIT)
            .build()?;
        let response =
            client.get(format!("https://{host}{path}")).send().await?.error_for_status()?;
        let certificate = response.extensions().get().and_then(TlsInfo::peer_certificate);
        let certificate = certificate.context("there is no certificate")?.to_vec();
        let body = response.text().await?;
        let (release, node) =
            body.split_once(' ').with_context(|| format!("the response is {body:?}"))?;
        Ok(Served { certificate, release: release.to_owned(), node: node.to_owned() })
    }
}
