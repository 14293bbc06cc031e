//! Public addresses that follow a healthy ingress node.

use std::{
    fs,
    net::IpAddr,
    process::Command,
    sync::{Mutex, mpsc},
};

use palisade_contract::{
    Context,
    node::{Node, NodePhase},
};
use palisade_inventory::LabelGuard;
use palisade_node_config::ingress::Claim;
use palisade_provider::{Class, FloatingIps, async_trait};

use super::*;
use crate::{DnsHooks, last_node::LastNode};

const IP: &str = "192.0.2.100";

impl World {
    pub(super) fn with_public_nodes() -> Self {
        let world = Self::with_ingress(json!({"localCa": true}));
        world.alter_node("edge-1", |node| node.facts.address = "192.0.2.1".into());
        world.alter_node("edge-2", |node| node.facts.address = "192.0.2.2".into());
        world
    }

    fn with_address() -> Self {
        let world = Self::with_public_nodes();
        world.call("ingress.setAddress", json!({"address": IP})).unwrap();
        assert_eq!(world.whereabouts(), "active edge-1");
        world
    }

    pub(super) fn alter_node(&self, name: &str, change: impl FnOnce(&mut Node)) {
        self.bench.change_node(name, &["workloads.nodes"], change);
        self.settle();
    }

    fn public_address(&self) -> Value {
        self.bench.call("ingress.get", json!({})).unwrap()["addresses"][0].clone()
    }

    pub(super) fn whereabouts(&self) -> String {
        let address = self.public_address();
        format!("{} {}", address["state"].as_str().unwrap(), address["node"].as_str().unwrap())
    }

    fn router_settings(&self, node: &str) -> Settings {
        serde_json::from_value(self.spec(node).spec.host_config[KEY].clone()).unwrap()
    }

    fn claim_of(&self, node: &str) -> Option<Claim> {
        self.router_settings(node).addresses[0].claim
    }

    fn drain_waits(&self, node: &str) -> bool {
        LastNode.handover(&self.bench.context, &self.bench.view(), self.id(node)).unwrap().is_some()
    }
}

#[test]
fn an_address_leaves_a_lost_node_but_not_a_restarting_agent_and_does_not_return() {
    let world = World::with_address();
    let first = world.claim_of("edge-1");
    assert!(first.is_some() && world.claim_of("edge-2").is_none());

    let mut session = None;
    world.alter_node("edge-1", |node| {
        node.phase = NodePhase::Unhealthy;
        session = node.session.take();
    });
    assert_eq!(world.whereabouts(), "active edge-1");

    world.alter_node("edge-1", |node| node.phase = NodePhase::Lost);
    assert!(world.claim_of("edge-2") > first, "ING-10");
    world.alter_node("edge-1", |node| {
        node.phase = NodePhase::Ready;
        node.session = session;
    });
    assert_eq!(world.whereabouts(), "active edge-2");
    assert_eq!(world.claim_of("edge-1"), None);
    assert!(world.findings().is_empty());

    world.call("ingress.removeAddress", json!({"address": IP})).unwrap();
    assert!(world.router_settings("edge-2").addresses.is_empty());
}

#[test]
fn a_drained_node_keeps_the_address_until_the_next_one_has_it() {
    let world = World::with_address();
    world.bench.change_node("edge-1", &["workloads.nodes"], |node| node.schedulable = false);
    assert!(world.drain_waits("edge-1"));
    world.bench.settle();
    assert_eq!(world.whereabouts(), "moving edge-1");
    assert!(world.drain_waits("edge-1") && world.claim_of("edge-1").is_some());
    world.settle();
    assert!(!world.drain_waits("edge-1"));

    world.alter_node("edge-2", |node| node.schedulable = false);
    assert_eq!(world.whereabouts(), "active edge-2");
    assert!(!world.drain_waits("edge-2"), "the address has nowhere to go");
}

#[test]
fn a_node_that_cannot_take_the_address_is_reported_before_it_is_needed() {
    let world = World::with_address();
    world.unplugged.borrow_mut().insert("edge-2");
    world.settle();
    assert_eq!(world.public_address()["standbys"], 0);
    assert_eq!(world.findings(), ["ingress.addresses"]);

    world.unplugged.borrow_mut().insert("edge-1");
    world.settle();
    assert_eq!(world.whereabouts(), "failed edge-1");
    world.unplugged.borrow_mut().remove("edge-2");
    world.settle();
    assert_eq!(world.whereabouts(), "active edge-2");
}

#[test]
fn the_ingress_leaves_a_node_only_after_the_address_has() {
    let world = World::with_address();
    world.apply("web", &json!({"routes": [{"host": "a.test"}]})).unwrap();
    world.advance(1000);
    world.unplugged.borrow_mut().insert("edge-2");
    world.settle();
    world.call("ingress.enable", json!({"nodeNames": ["edge-2"]})).unwrap();
    assert_eq!(world.whereabouts(), "active edge-1");
    has(world.call("ingress.get", json!({})).unwrap(), "until the public address");

    world.unplugged.borrow_mut().clear();
    world.settle();
    assert_eq!(world.whereabouts(), "active edge-2");
    assert!(world.table_of("edge-1").is_err());
}

#[test]
fn what_cannot_work_is_refused() {
    let world = World::with_address();
    let refusal =
        |address: &str| world.call("ingress.setAddress", json!({"address": address})).unwrap_err();
    for address in ["127.0.0.1", "::", "192.0.2.0/24", "192.0.2.256"] {
        assert_eq!(refusal(address).code, palisade_contract::Code::InvalidInput, "{address}");
    }
    has(refusal("192.0.2.2"), "of node edge-2");
    has(refusal("www.b.test"), "needs DNS settings");
    has(world.call("ingress.enable", json!({"listen": "node"})).unwrap_err(), IP);
}

/// A provider that has only the machine of `edge-2`. It counts the calls for that one.
#[derive(Default)]
struct Cloud(Mutex<u32>);

#[async_trait]
impl FloatingIps for Cloud {
    fn check(&self, _: &Context, _: &str) -> Result<()> {
        Ok(())
    }

    async fn assign(
        &self,
        _: &Context,
        _: &str,
        _: IpAddr,
        machine: &[IpAddr],
    ) -> Result<palisade_provider::Result<()>> {
        if machine != [IpAddr::from([192, 0, 2, 2])] {
            return Ok(Err(Class::NotFound.error("no such server")));
        }
        let mut calls = self.0.lock().unwrap();
        *calls += 1;
        Ok(if *calls == 1 { Err(Class::InProgress.error("assigning")) } else { Ok(()) })
    }
}

#[test]
fn a_floating_ip_goes_to_a_node_that_the_provider_accepts_and_is_checked_again() {
    let (world, cloud) = (World::with_public_nodes(), Arc::new(Cloud::default()));
    world.bench.context.provide::<dyn FloatingIps>(cloud.clone()).unwrap();
    world.call("ingress.setAddress", json!({"address": IP, "provider": "cloud"})).unwrap();
    has(&world.public_address()["problem"], "edge-1: no such server");
    assert!(world.router_settings("edge-2").addresses[0].is_routed);

    world.advance(3000);
    world.advance(3000);
    assert_eq!(world.whereabouts(), "active edge-2");
    world.advance(31_000);
    assert_eq!(*cloud.0.lock().unwrap(), 3);
}

#[test]
fn a_hook_moves_a_name_and_a_drain_waits_for_the_caches() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let (world, dir) = (World::with_public_nodes(), tempfile::tempdir().unwrap());
    let at = |name: &str| dir.path().join(name);
    fs::write(at("draft"), "#!/bin/sh\necho \"$@\" >called\n").unwrap();
    // A file that this process has written can be busy while another test starts a program.
    Command::new("install").args([at("draft"), at("hook")]).status().unwrap();
    world.bench.context.provide(Arc::new(DnsHooks::new(dir.path().into()))).unwrap();
    let server = dns::NameServer::start();
    server.set("192.0.2.1");
    let domain =
        json!({"domain": "b.test", "hook": "hook", "waitSeconds": 0, "nameServer": server.address});
    world.call("ingress.setDns", domain).unwrap();
    world.call("ingress.setAddress", json!({"address": "WWW.b.test."})).unwrap();
    assert_eq!(fs::read_to_string(at("called")).unwrap(), "address www.b.test. 192.0.2.1\n");
    has(world.call("ingress.removeDns", json!({"domain": "b.test"})).unwrap_err(), "www.b.test");

    world.alter_node("edge-2", |node| node.facts.address = "10.0.0.2".into());
    has(&world.public_address()["problem"], "public-address=IP");
    world.alter_node("edge-2", |node| {
        node.labels.insert("public-address".into(), "192.0.2.9,2001:db8::9".into());
    });
    world.alter_node("edge-1", |node| node.schedulable = false);
    has(fs::read_to_string(at("called")).unwrap(), " 192.0.2.9,2001:db8::9");
    world.advance(60_000);
    assert_eq!(world.whereabouts(), "failed edge-1", "ING-11");
    has(&world.public_address()["problem"], "returns 192.0.2.1 instead of 192.0.2.9");
    assert!(world.drain_waits("edge-1"));

    server.set("2001:db8::9,192.0.2.9");
    world.advance(31_000);
    assert_eq!(world.whereabouts(), "active edge-2");
    assert!(world.drain_waits("edge-1"));
    world.advance(31_000);
    assert!(!world.drain_waits("edge-1"));
}

#[test]
fn one_dynamic_update_replaces_the_records_of_a_name() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let (world, (sender, updates)) = (World::with_public_nodes(), mpsc::channel());
    let server = dns::dns_server(sender);
    let domain =
        json!({"domain": "b.test", "server": server, "tsigName": "key", "tsigSecret": "c2VjcmV0"});
    world.call("ingress.setDns", domain).unwrap();
    world.call("ingress.setAddress", json!({"address": "www.b.test"})).unwrap();

    assert_eq!(world.whereabouts(), "active edge-1");
    let expected = ["ANY", "ANY", "IN"].map(|class| format!("b.test. www.b.test. {class}"));
    assert_eq!(Vec::from_iter(updates.try_iter()), expected);
}

#[test]
fn load_balancers_reach_the_routers_settings() {
    let world = World::with_ingress(json!({"proxyProtocol": ["192.0.2.0/24"]}));
    world.call("ingress.enable", json!({"proxyProtocol": ["balancer"]})).unwrap_err();
    world.call("ingress.enable", json!({"accessLog": true})).unwrap();
    assert_eq!(world.router_settings("edge-1").proxy_protocol, ["192.0.2.0/24"]);
    world.call("ingress.enable", json!({"proxyProtocol": ["none"]})).unwrap();
    assert!(world.router_settings("edge-1").proxy_protocol.is_empty());
}
