//! Revoked keys are refused from the moment a replica starts.

use std::sync::Arc;

use palisade_raft::{
    PeerTls, RevokedKeys,
    peer::{Gateway, wire::ReadRequest},
};
use palisade_state::View;

use crate::support::{CLUSTER, Cluster, holds, steady, write};

/// SHA-256 of the public key of a certificate, hex.
fn key_of(tls: &PeerTls) -> String {
    use sha2::{Digest as _, Sha256};
    use x509_parser::prelude::FromDer as _;
    let (_, leaf) = x509_parser::certificate::X509Certificate::from_der(&tls.chain_der[0]).unwrap();
    let digest = Sha256::digest(leaf.public_key().raw);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_starts_alone_refuses_what_it_knows_to_be_revoked() {
    let mut cluster = Cluster::formed(steady()).await;
    let (stolen, good) = (cluster.ca.gateway("edge-1"), cluster.ca.gateway("edge-1"));
    let key = key_of(&stolen);
    let is_revoked = key.clone();
    let revoked: RevokedKeys = Arc::new(move |view: &View| {
        Ok(holds(view, &is_revoked).then(|| is_revoked.clone()).into_iter().collect())
    });
    let is_served = async |cluster: &Cluster, id: u64, tls: &PeerTls| {
        let gateway = Gateway { name: "edge-1".into(), cluster: CLUSTER.into(), epoch: 0 };
        let addr = cluster.node(id).addr.to_string();
        let Ok(mut store) = gateway.connect(id, &addr, tls.clone()).await else { return false };
        let asked = ReadRequest { table: "t".into(), local: true, ..ReadRequest::default() };
        store.read(asked).await.is_ok()
    };
    assert!(is_served(&cluster, 1, &stolen).await && is_served(&cluster, 1, &good).await);
    write(cluster.replica(1).as_ref(), &key, b"revoked").await.unwrap();
    cluster.same_state().await;
    for id in 1..=3 {
        cluster.kill(id);
    }
    cluster.node_mut(1).neighbours.revoked = Some(revoked);
    cluster.start(1).await;
    assert!(cluster.replica(1).revoked_at_start().contains(&key), "PEER-6");
    assert!(is_served(&cluster, 1, &good).await);
    assert!(!is_served(&cluster, 1, &stolen).await, "PEER-6");
    // A later update replaces the keys found at startup.
    cluster.replica(1).refuse_keys([].into());
    assert!(is_served(&cluster, 1, &stolen).await);
}
