//! The module in memory, with real sealed secrets.

use std::sync::Arc;

use futures::{executor::block_on, future::ready};
use palisade_contract::{Code, Module, Registry, node_spec::NODE_SPEC_KIND};
use palisade_secrets::{SecretsModule, keyring::KeyRing};
use palisade_testing::Bench;
use serde_json::{Value, json};
use ssh_key::{Certificate, PrivateKey, PublicKey, private::Ed25519Keypair};

use crate::SshModule;

struct World {
    bench: Bench,
    _keys: tempfile::TempDir,
}

impl World {
    fn new() -> Self {
        let secrets = SecretsModule::default();
        let (bench, keys) = (Bench::new(&[&secrets, &SshModule]), tempfile::tempdir().unwrap());
        let ring = KeyRing::open(keys.path().to_owned(), Arc::new(|| Box::pin(ready(vec![]))));
        bench.context.ports.secret_keys.fill(Arc::new(ring.unwrap())).unwrap();
        palisade_secrets::fill(&bench.context).unwrap();
        secrets.bind(&Registry::new(vec![Arc::new(SecretsModule::default())]).unwrap());
        for _ in 0..3 {
            block_on(palisade_secrets::look(&bench.context)).unwrap();
            bench.settle();
        }
        bench.node("web-1", 1000, 1 << 30);
        Self { bench, _keys: keys }
    }

    fn change(&self, verb: &str) {
        self.bench.call(&format!("sshCa.{verb}"), json!({})).unwrap();
    }

    fn sign(&self) -> Certificate {
        let signed = self.bench.call("sshCa.sign", request()).unwrap();
        signed["certificate"].as_str().unwrap().parse().unwrap()
    }

    /// The CA keys in the node's spec.
    fn sent(&self) -> Vec<PublicKey> {
        let (context, view) = (&self.bench.context, self.bench.view());
        let node = context.ports.nodes.get().unwrap().find(&view, "web-1").unwrap().unwrap();
        let access = SshModule.node_spec(context, &view, &node).unwrap().access;
        let keys = access.values().flat_map(|keys| keys.as_array().unwrap());
        keys.map(|key| key.as_str().unwrap().parse().unwrap()).collect()
    }

    fn secrets(&self) -> Vec<Value> {
        let all = self.bench.call("secrets.list", json!({})).unwrap();
        all.as_array().unwrap().iter().map(|secret| secret["name"].clone()).collect()
    }
}

fn request() -> Value {
    let key = PrivateKey::from(Ed25519Keypair::from_seed(&[7; 32]));
    let line = key.public_key().to_openssh().unwrap();
    json!({"node": "web-1", "publicKey": format!("\u{feff}{line} a comment\r\n")})
}

fn trusts(keys: &[PublicKey], certificate: &Certificate) -> bool {
    keys.iter().any(|key| key.key_data() == certificate.signature_key())
}

#[test]
fn a_certificate_names_one_node_and_its_user_and_a_dry_run_gets_none() {
    let world = World::new();
    let error = world.bench.call("sshCa.sign", request()).unwrap_err();
    assert!(error.hint.unwrap().contains("ssh-ca create"));
    world.change("create");
    let other = world.bench.node("web-2", 1000, 1 << 30);
    let certificate = world.sign();
    let [principal] = certificate.valid_principals() else { panic!("SSH-1: {certificate:?}") };
    assert!(principal.starts_with("nd_") && principal != other.as_str());
    assert_eq!(certificate.key_id(), "user/ada");
    assert_eq!(certificate.valid_before(), world.bench.context.rt.wall_ms() / 1000 + 300);
    let dry = world.bench.request("sshCa.sign", request()).dry_run(true).send().unwrap();
    assert_eq!(dry["certificate"], "", "SSH-1");

    let two_keys = request()["publicKey"].as_str().unwrap().repeat(2);
    for (field, value, code) in [
        ("ttlSeconds", json!(3601), Code::InvalidInput),
        ("ttlSeconds", json!(0), Code::InvalidInput),
        ("publicKey", json!("ssh-ed25519 AAAA"), Code::InvalidInput),
        ("publicKey", json!(two_keys), Code::InvalidInput),
        ("publicKey", json!(certificate.to_openssh().unwrap()), Code::InvalidInput),
        ("node", json!("web-9"), Code::NotFound),
    ] {
        let mut input = request();
        input[field] = value;
        assert_eq!(world.bench.call("sshCa.sign", input).unwrap_err().code, code, "{field}");
    }
}

#[test]
fn a_rotation_revokes_old_certificates_and_keeps_offline_nodes_reachable() {
    let world = World::new();
    assert_eq!(world.sent(), []);
    world.change("create");
    assert_eq!(world.bench.call("sshCa.create", json!({})).unwrap_err().code, Code::Conflict);
    let (before, old) = (world.sent(), world.sign());
    assert!(trusts(&before, &old));

    world.change("rotate");
    assert!(trusts(&before, &world.sign()), "SSH-2");
    assert!(trusts(&world.sent(), &world.sign()) && !trusts(&world.sent(), &old));
    assert_eq!(world.secrets(), ["ssh-ca.key-2", "ssh-ca.key-3"]);
    world.change("rotate");
    assert!(world.sent().iter().all(|key| !before.contains(key)));

    world.change("remove");
    assert_eq!((world.sent(), world.secrets()), (vec![], vec![]));
}

#[test]
fn a_change_wakes_the_spec_of_every_node() {
    let world = World::new();
    for number in 0..crate::NODES_PER_COMMIT {
        world.bench.node(&format!("n-{number}"), 1000, 1 << 30);
    }
    world.change("create");
    world.bench.settle();
    let view = world.bench.view();
    let woken = view.all_work().filter(|((kind, _), _)| ***kind == *NODE_SPEC_KIND);
    assert_eq!(woken.count(), crate::NODES_PER_COMMIT + 1);
}
