//! Servers that the account already had (`VPS-4`).

use std::{net::IpAddr, sync::Arc};

use palisade_contract::{Code, Module, NodeId, Result};
use palisade_provider::{
    self as provider, Provider, Transport, async_trait,
    ssh::{Exec, HostKey, Ssh},
};
use palisade_provider_emulator::{Api, FakeHost, hcloud::Hcloud, proxmox::Vm};
use palisade_provider_hetzner::HetznerCloud;
use serde_json::{Value, json};

use super::{World, cloud, proxmox, robot};
use crate::VpsModule;

fn fingerprint() -> String {
    format!("SHA256:{}", "A".repeat(43))
}

/// A project with server 1, and a pool that installs agents.
fn project() -> World<Hcloud> {
    let world = cloud().with_bootstrap();
    world.api.api().add("mine", &json!({}));
    world
}

impl<A: Api> World<A> {
    fn adopt(&self, name: &str, id: &str) -> Result<Value> {
        self.host.state().key = fingerprint();
        let host_key = self.pool.get("bootstrap").map(|_| fingerprint());
        let input = json!({"machine": name, "name": "p", "serverId": id, "hostKey": host_key});
        self.call("providerPools.adopt", input)
    }

    #[track_caller]
    fn assert_only_read(&self) {
        assert_eq!(self.api.count(""), self.api.count("GET "), "VPS-4");
    }
}

fn joins_and_leaves<A: Api>(mut world: World<A>, id: &str) {
    world.adopt("m", id).unwrap();
    world.run(30);
    assert_eq!(world.status("m"), "joining");
    let sent = format!("{:?}", world.host.state().commands);
    assert!(sent.contains("palisade-join.service") && !sent.contains("installimage"), "VPS-4");

    let node = NodeId::mint(&*world.bench.context.rt);
    world.fakes.state().joined.insert("0".to_owned(), node);
    world.run(300);
    assert_eq!(world.status("m"), "running");

    let forced = json!({"machine": "m", "force": true});
    assert_eq!(world.call("machines.stop", forced.clone()).unwrap_err().code, Code::InvalidState);
    world.call("machines.remove", forced).unwrap();
    world.run(10);
    assert_eq!(world.records(), 0);
    world.assert_only_read();
}

#[test]
fn a_server_becomes_a_node_and_outlives_its_machine() {
    joins_and_leaves(project(), "1");

    let world = robot(1, "AX41").with_bootstrap();
    world.api.api().add("mine");
    joins_and_leaves(world, "2");

    let world = proxmox().with_bootstrap();
    let config = json!({"name": "mine", "agent": "1"});
    world.api.api().vms.insert(100, Vm { node: "pve1".to_owned(), status: "running", config });
    joins_and_leaves(world, "100");
}

#[test]
fn a_server_outlives_a_failed_installation_autoscaling_and_its_tenant() {
    let mut world = project();
    world.change_pool(&json!({"owner": "t", "autoscale": true}));
    world.host.state().outcome = "1\nno space left".into();
    world.adopt("m", "1").unwrap();
    world.change_pool(&json!({"max": 0}));
    world.run(90);
    let machine = world.call("machines.get", json!({"machine": "m", "tenant": "t"})).unwrap();
    assert_eq!(machine["reason"], "INSTALL_FAILED");

    let (module, cx) = (&world.module, &world.bench.context);
    world.bench.commit(|tx| module.tenant_deleted(cx, tx, "t").map(|_| ()));
    world.run(10);
    assert_eq!((world.records(), world.rented()), (0, 1));
    world.assert_only_read();
}

#[test]
fn a_server_is_priced_and_its_loss_is_noticed() {
    let mut world = cloud();
    world.api.api().add("mine", &json!({}));
    world.adopt("m", "1").unwrap();
    world.run(400);
    assert_eq!(world.on("get", "m")["offer"]["pricePerHour"], 0.01);
    assert_eq!((world.findings().as_str(), world.api.count("GET /v1/servers/1")), ("[]", 1));

    world.api.api().servers.clear();
    world.run(3600);
    assert_eq!(world.status("m"), "lost NOT_FOUND");
}

#[test]
fn the_wrong_server_gets_no_command() {
    let mut world = project();
    world.api.api().add("theirs", &json!({"palisade-key": "theirs"}));
    let unverified = json!({"machine": "m", "name": "p", "serverId": "1"});
    assert_eq!(world.call("providerPools.adopt", unverified).unwrap_err().code, Code::InvalidInput);

    world.change_pool(&json!({"max": 3}));
    for (name, id) in [("other-key", "1"), ("marked", "2"), ("absent", "3")] {
        world.adopt(name, id).unwrap();
    }
    assert_eq!(world.adopt("twice", "1").unwrap_err().code, Code::InvalidState);
    assert_eq!(world.adopt("fourth", "4").unwrap_err().code, Code::QuotaExceeded);

    world.host.state().key = "another".into();
    world.run(30);
    assert_eq!(
        ["other-key", "marked", "absent"].map(|name| world.status(name)),
        ["failed INVALID_CONFIG", "failed CONFLICT", "failed INVALID_CONFIG"]
    );
    assert!(world.host.state().commands.is_empty());
}

#[test]
fn a_dedicated_server_is_never_both_adopted_and_claimed() {
    let mut world = robot(1, "AX41");
    world.adopt("free", "1").unwrap();
    world.run(10);
    assert_eq!(world.status("free"), "failed CONFLICT");
    world.on("remove", "free");
    world.run(10);

    world.api.api().servers.get_mut(&1).unwrap()["server_name"] = json!("mine");
    world.adopt("m", "1").unwrap();
    world.run(10);
    world.api.api().servers.get_mut(&1).unwrap()["server_name"] = json!("palisade-free");
    world.create("new");
    world.run(10);
    assert_eq!(world.status("new"), "creating SOLD_OUT");
    world.assert_only_read();
}

/// A host that runs a replica.
struct Replica(Arc<FakeHost>);

#[async_trait]
impl Ssh for Replica {
    async fn host_keys(&self, host: IpAddr) -> provider::Result<Vec<HostKey>> {
        self.0.host_keys(host).await
    }

    async fn run(&self, exec: Exec<'_>) -> provider::Result<String> {
        assert!(exec.command.starts_with("ls "), "{}", exec.command);
        Ok("/var/lib/palisade/replica.toml\n".to_owned())
    }
}

#[test]
fn an_existing_installation_is_not_replaced() {
    let mut world = project();
    let providers: Vec<Arc<dyn Provider>> = vec![Arc::new(HetznerCloud)];
    let transport =
        Transport { http: world.api.clone(), ssh: Arc::new(Replica(world.host.clone())) };
    world.worker = VpsModule::new(providers, transport).reconcilers().remove(0);

    world.adopt("m", "1").unwrap();
    world.run(30);
    assert_eq!(world.status("m"), "failed INVALID_STATE");
}
