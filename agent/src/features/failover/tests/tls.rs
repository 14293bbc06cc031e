//! The real transport between two nodes, over loopback.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use futures::StreamExt;
use palisade_node_config::failover::Peer;
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType,
    date_time_ymd,
};

use super::{disk::Disk, machine::Machine};
use crate::{
    config::Config,
    engine::Engine,
    features::failover::{Failover, Parts, Task, Transport, network::Network},
    identity::{Grant, Identity},
    system::TokioRuntime,
};

struct Authority {
    der: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let der = params.self_signed(&key).unwrap().der().to_vec();
        Self { der, issuer: Issuer::new(params, key) }
    }

    /// Stores an identity that was valid for two days, long ago.
    fn issue(&self, dir: &Path, holder: &str, day: u8) {
        let mut params = CertificateParams::default();
        let uri = format!("palisade://lineage/{holder}");
        params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = date_time_ymd(2001, 1, day);
        params.not_after = date_time_ymd(2001, 1, day + 2);

        let key = KeyPair::generate().unwrap();
        let grant = Grant {
            node_id: holder.to_owned(),
            node_name: String::new(),
            lineage: "lineage".to_owned(),
            servers: Vec::new(),
            chain_der: vec![params.signed_by(&key, &self.issuer).unwrap().der().to_vec()],
            ca_der: vec![self.der.clone()],
        };
        Identity::new(grant, &key).unwrap().save(dir).unwrap();
    }
}

async fn responds(from: &Network, node: &str, port: u16) -> bool {
    let peer = Peer { node: node.to_owned(), address: "127.0.0.1".to_owned(), port };
    from.call(&peer, Bytes::from_static(b"{}")).next().await.unwrap().is_ok()
}

#[tokio::test]
async fn nodes_know_each_other_by_their_newest_certificates() {
    let rt = TokioRuntime::shared();
    let (server_dir, client_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let server = Arc::new(Network::new(&rt, &Config::new(server_dir.path()), "127.0.0.1"));
    let client = Network::new(&rt, &Config::new(client_dir.path()), "127.0.0.1");
    let (_engine, handle) = Engine::open(Machine::new(rt.clone()).engine_parts()).await.unwrap();
    let parts = Parts::new(rt.clone(), handle, Arc::new(Disk::default()), server.clone());

    // Another agent has its last port.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let last_port = taken.local_addr().unwrap().port();
    let (port, serving) = server.listen(last_port, Failover::new(parts)).await.unwrap();
    let _task = Task::spawn(&rt, "serve", serving);

    let cluster = Authority::new();
    cluster.issue(server_dir.path(), "node/a", 1);
    cluster.issue(client_dir.path(), "node/b", 2);
    assert!(responds(&client, "a", port).await, "neither could renew");
    assert!(!responds(&client, "c", port).await, "it is another node");

    cluster.issue(server_dir.path(), "node/a", 10);
    assert!(!responds(&client, "a", port).await, "the caller's certificate has expired");
    cluster.issue(client_dir.path(), "node/b", 10);
    assert!(responds(&client, "a", port).await, "both have renewed");

    cluster.issue(client_dir.path(), "operator/b", 10);
    assert!(!responds(&client, "a", port).await, "the caller is no node");
    let stranger = Authority { der: cluster.der, ..Authority::new() };
    stranger.issue(client_dir.path(), "node/b", 10);
    assert!(!responds(&client, "a", port).await, "another authority has signed");
}
