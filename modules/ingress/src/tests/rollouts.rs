//! Deploys that the routers cannot follow, and routes that change with a version or move.

use palisade_capacity::moves::{Move, Mover};
use palisade_contract::{InstanceId, node::NodePhase};

use super::{draining::version, *};

impl World {
    pub(super) fn test_candidates(&self, node: &str, table: &Table, report: &mut Report) {
        report.probes = true;
        for (key, backend) in &table.backends {
            for (name, candidate) in &backend.candidates {
                let is_down = candidate.repeat && self.blocked.borrow().contains("listeners");
                if is_down || self.blocked.borrow().contains(node) {
                    let why = serde_json::from_value(json!({"reason": "refused", "seconds": 300}));
                    report
                        .unreachable
                        .entry(key.clone())
                        .or_default()
                        .insert(name.clone(), why.unwrap());
                } else {
                    report.reached.entry(key.clone()).or_default().insert(name.clone());
                }
            }
        }
    }

    fn status(&self) -> Value {
        self.bench.call("workloads.get", json!({"workload": "web"})).unwrap()["status"].clone()
    }

    /// The routes that lead to an instance.
    fn routes_to(&self, id: &str) -> Vec<String> {
        let mut all = Vec::new();
        for backend in self.table().backends.values() {
            for target in backend.targets.iter().filter(|target| target.instance == id) {
                let own = backend.routes.iter().filter(|one| target.ports.contains_key(&one.port));
                all.extend(own.map(|one| format!("{}{} {}", one.host, one.path, one.strip_path)));
            }
        }
        all
    }
}

/// A cluster with version 1, and the id of its instance.
fn serving(more: &Value) -> (World, String) {
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("web", &version(1, more)).unwrap();
    let old = world.running().pop_first().unwrap();
    (world, old)
}

fn disconnect(world: &World, name: &str) {
    let now_ms = world.bench.view().clock().now_ms;
    world.bench.nodes.change(name, |node| {
        (node.session, node.phase, node.disconnected_at_ms) = (None, NodePhase::Lost, Some(now_ms));
    });
}

#[test]
fn a_version_that_one_router_cannot_reach_halts_and_leaves_the_old_one_as_it_was() {
    let api =
        |strip: bool| json!({"routes": [{"host": "a.test", "path": "/api", "stripPath": strip}]});
    let (world, old) = serving(&json!({}));
    world.apply("web", &version(1, &api(true))).unwrap();
    let before = world.table().backends.remove("/web").unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    for (number, more) in [(2, json!({"routes": [{"host": "b.test"}]})), (3, api(false))] {
        world.apply("web", &version(number, &more)).unwrap();
        world.advance(3000);
        has(&world.status()["rollout"]["halt"]["reason"], "edge-2 cannot connect to web-");
        let after = world.table().backends.remove("/web").unwrap();
        assert_eq!((&after.routes, &after.targets), (&before.routes, &before.targets), "ING-5");
    }
    has(&world.route("web")["problem"], "edge-2 cannot connect");
    assert_eq!(world.findings(), ["ingress.routes"]);
    world.blocked.borrow_mut().clear();
    world.settle();
    world.call("workloads.resume", json!({"workload": "web"})).unwrap();
    world.advance(3000);
    assert!(!world.running().contains(&old) && world.findings().is_empty());
    assert_eq!(world.bench.view().count("ingress_routes"), 1);
}

#[test]
fn a_first_deploy_that_cannot_be_reached_is_degraded() {
    let world = World::with_ingress(json!({"localCa": true}));
    world.blocked.borrow_mut().insert("edge-1");
    world.apply("web", &version(1, &json!({}))).unwrap();
    assert_eq!(world.status()["phase"], "degraded");
}

#[test]
fn versions_that_serve_together_each_keep_their_own_routes() {
    let (world, old) = serving(&json!({"routes": [{"host": "a.test", "stripPath": true}]}));
    let routes = json!([{"host": "a.test"}, {"host": "b.test"}]);
    let more = json!({"routes": routes, "update": {"canary": 1, "minHealthy": "0s"}});
    world.apply("web", &version(2, &more)).unwrap();
    let new = world.running().into_iter().find(|id| *id != old).unwrap();
    assert_eq!(world.routes_to(&old), ["a.test/ true"], "ING-6");
    assert_eq!(world.routes_to(&new), ["a.test/ false", "b.test/ false"], "ING-6");
}

#[test]
fn a_router_without_its_agent_is_waited_for_while_it_listens() {
    let (world, old) = serving(&json!({}));
    disconnect(&world, "edge-2");
    world.apply("web", &version(2, &json!({}))).unwrap();
    world.advance(3_600_000);
    assert!(world.running().contains(&old), "ING-5");
    has(&world.status()["message"], "waiting for the ingress on edge-2");
    world.blocked.borrow_mut().insert("listeners");
    world.advance(3000);
    assert!(!world.running().contains(&old));
}

#[test]
fn routers_that_nobody_can_test_are_waited_for_ten_minutes() {
    let (world, old) = serving(&json!({}));
    ["edge-1", "edge-2"].iter().for_each(|name| disconnect(&world, name));
    world.apply("web", &version(2, &json!({}))).unwrap();
    world.advance(590_000);
    assert!(world.running().contains(&old), "ING-5");
    world.advance(20_000);
    assert!(!world.running().contains(&old));
}

#[test]
fn a_moving_instance_stays_until_its_replacement_is_reached() {
    let (world, old) = serving(&json!({}));
    world.apply("web", &version(1, &json!({"placement": {}}))).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    let (mover, mut tx) =
        (world.bench.context.service::<dyn Mover>().unwrap(), Tx::new(world.bench.view()));
    mover.request(&mut tx, &InstanceId::parse(&old).unwrap(), &Move::default()).unwrap();
    assert!(world.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
    world.advance(3000);
    assert!(world.running().contains(&old), "ING-5");
    world.blocked.borrow_mut().clear();
    world.advance(3000);
    assert!(!world.running().contains(&old));
}

#[test]
fn a_host_moves_with_its_certificate_once_its_next_workload_is_reached() {
    let (world, old) = serving(&json!({"routes": [{"host": "a.test", "moveTo": "next"}]}));
    let (certificates, next) = (world.table().certificates, version(1, &json!({})));
    has(world.apply("other", &next).unwrap_err().detail, "workload web already has");
    world.blocked.borrow_mut().insert("edge-2");
    world.apply("next", &next).unwrap();
    assert_eq!(world.routes_to(&old), ["a.test/ false"]);
    has(&world.route("next")["problem"], "workload web serves it");
    world.blocked.borrow_mut().clear();
    world.settle();
    assert!(world.routes_to(&old).is_empty() && world.findings().is_empty());
    assert_eq!(world.route("next")["targets"], 1);
    world.call("workloads.remove", json!({"workload": "next"})).unwrap();
    assert_eq!(world.routes_to(&old), ["a.test/ false"]);
    assert_eq!(world.table().certificates, certificates);
}
