//! Deploys that the routers cannot follow, and routes that change with a version or move.

use palisade_capacity::moves::{Move, Mover};
use palisade_contract::{InstanceId, node::NodePhase};

use super::{draining::version, *};

impl World {
    pub(super) fn test_candidates(&self, node: &str, table: &Table, report: &mut Report) {
        report.probes = true;
        let is = |what: &str| self.blocked.borrow().contains(what);
        let found = self.bench.context.ports.nodes.get().unwrap().find(&self.bench.view(), node);
        if is("silent") || found.unwrap().unwrap().session.is_none() {
            return;
        }
        for (key, backend) in &table.backends {
            if is("7001") && backend.routes.iter().any(|route| route.tcp == 7001) {
                report.problems.push("cannot listen for a TCP route on port 7001: in use".into());
            }
            for (name, candidate) in &backend.candidates {
                let is_mute = !candidate.handshakes.is_empty() && is("handshakes");
                let is_blocked = is(node) && !candidate.ports.is_empty();
                if (candidate.repeat && is("listeners")) || is_mute || is_blocked {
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

fn request_move(world: &World, id: &str) {
    let (mover, mut tx) =
        (world.bench.context.service::<dyn Mover>().unwrap(), Tx::new(world.bench.view()));
    mover.request(&mut tx, &InstanceId::parse(id).unwrap(), &Move::default()).unwrap();
    assert!(world.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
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
    (0..2).for_each(|_| world.advance(3000));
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
    request_move(&world, &old);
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

#[test]
fn a_protocol_that_the_instances_do_not_speak_gets_no_requests() {
    for (number, field) in [(2, "backendTls"), (2, "http2"), (1, "backendTls"), (1, "http2")] {
        let (world, _) = serving(&json!({}));
        let served = || world.table().backends.remove("/web").map(|one| (one.routes, one.targets));
        let before = served();
        world.blocked.borrow_mut().insert("handshakes");
        let more = json!({"routes": [{"host": "a.test", field: true}]});
        world.apply("web", &version(number, &more)).unwrap();
        world.advance(3000);
        assert_eq!(served(), before, "ING-5");
        has(&world.status()["message"], "cannot connect");
        world.blocked.borrow_mut().clear();
        world.advance(3000);
        assert_ne!(served(), before);
    }
}

fn stops_first() -> Value {
    json!({"update": {"minHealthy": "0s", "maxSurge": 0, "maxUnavailable": 1}})
}

#[test]
fn a_rollout_that_stops_first_waits_for_a_router_without_its_agent() {
    let (world, old) = serving(&stops_first());
    disconnect(&world, "edge-2");
    world.apply("web", &version(2, &stops_first())).unwrap();
    world.advance(3_600_000);
    assert!(!world.routes_to(&old).is_empty(), "ING-5");
    has(&world.status()["message"], "waiting for the ingress on edge-2");
    world.blocked.borrow_mut().insert("listeners");
    (0..2).for_each(|_| world.advance(3000));
    assert!(!world.running().contains(&old));
}

#[test]
fn a_move_that_stops_first_waits_for_a_router_without_its_agent() {
    let mut more = stops_first();
    let (world, old) = serving(&more);
    more["placement"] = json!({});
    world.apply("web", &version(1, &more)).unwrap();
    disconnect(&world, "edge-2");
    request_move(&world, &old);
    // The replacement gets a place, and is not healthy yet.
    world.bench.settle();
    assert!(!world.routes_to(&old).is_empty(), "ING-5");
    world.blocked.borrow_mut().insert("listeners");
    (0..2).for_each(|_| world.advance(3000));
    assert!(!world.running().contains(&old));
}

#[test]
fn one_tenant_or_workload_cannot_fill_a_report() {
    let mut report = Report::default();
    let many = (0..2000).flat_map(|n| [(format!("a/w{n}"), 0), ("b/big".to_owned(), n)]);
    for (key, n) in many.chain([("b/web".to_owned(), 0), ("c/web".to_owned(), 0)]) {
        report.reached.entry(key.clone()).or_default().insert(format!("in_{n}/1@"));
        let failures = report.unreachable.entry(key).or_default();
        failures.entry(format!("in_{n}/80")).or_default();
        failures.entry("nd_1".to_owned()).or_default();
    }
    crate::reports::limit(&mut report);
    for key in ["b/web", "c/web"] {
        assert!(report.reached.contains_key(key) && report.unreachable.contains_key(key));
    }
    assert!(report.unreachable[crate::reports::LISTENERS].contains_key("nd_1"));
    assert_eq!(report.unreachable.values().flatten().count(), 301);
}

#[test]
fn a_rollout_halts_if_a_router_never_reports_on_it() {
    let (world, old) = serving(&json!({}));
    world.blocked.borrow_mut().insert("silent");
    let more = json!({"update": {"minHealthy": "0s", "healthDeadline": "2m"}});
    world.apply("web", &version(2, &more)).unwrap();
    world.advance(110_000);
    has(&world.status()["message"], "waiting for the ingress");
    world.advance(20_000);
    has(&world.status()["rollout"]["halt"]["reason"], "has not connected to web-");
    assert!(world.running().contains(&old), "ING-5");
}

#[test]
fn an_address_that_all_nodes_share_does_not_show_that_a_lost_one_serves() {
    let (world, old) = serving(&json!({}));
    world.call("ingress.enable", json!({"listen": "127.0.0.9"})).unwrap();
    disconnect(&world, "edge-2");
    world.apply("web", &version(2, &json!({}))).unwrap();
    world.advance(590_000);
    assert!(world.running().contains(&old), "ING-5");
    world.advance(20_000);
    assert!(!world.running().contains(&old));
}

#[test]
fn reports_are_decoded_only_when_they_change() {
    let (world, _) = serving(&json!({}));
    let read = || crate::reach::Routers::read(&world.bench.context, &world.bench.view()).unwrap();
    read();
    let before = palisade_state::table::decoded_rows();
    read();
    assert_eq!(palisade_state::table::decoded_rows() - before, 1, "only the settings");
}

/// The part of a spec with one route for `a.test`.
fn routed(mut route: Value) -> Value {
    route["host"] = json!("a.test");
    json!({"routes": [route]})
}

fn private() -> Value {
    routed(json!({"allow": ["192.0.2.1"]}))
}

fn served(world: &World) -> Vec<palisade_node_config::ingress::Route> {
    world.table().backends.remove("/web").unwrap().routes
}

#[test]
fn a_rollback_undoes_a_change_of_routes_and_drops_no_protection_unasked() {
    let (world, _) = serving(&json!({}));
    let back = || world.call("workloads.rollback", json!({"workload": "web"}));
    world.apply("web", &version(2, &private())).unwrap();
    world.advance(3000);
    let (running, before, mut more) = (world.running(), served(&world), private());
    for (field, is_on) in [("maintenance", true), ("compress", true), ("maintenance", false)] {
        more["routes"][0][field] = json!(is_on);
        world.apply("web", &version(2, &more)).unwrap();
    }
    back().unwrap();
    assert_eq!((world.running(), served(&world)), (running, before));
    world.call("workloads.rollback", json!({"workload": "web", "to": 1})).unwrap();
    world.advance(3000);
    assert!(served(&world).iter().all(|route| route.rules.is_guarded()));
}

#[test]
fn an_automatic_revert_keeps_protections() {
    let (world, _) = serving(&json!({}));
    world.blocked.borrow_mut().insert("edge-2");
    let routes =
        ["/", "/admin"].map(|path| json!({"host": "a.test", "path": path, "allow": ["::1"]}));
    let more = json!({"routes": routes, "update": {"minHealthy": "0s", "autoRevert": true}});
    world.apply("web", &version(2, &more)).unwrap();
    world.advance(3000);
    assert_eq!(world.status()["rollout"]["revert"]["to"], 1);
    assert_eq!(Vec::from_iter(served(&world).iter().map(|one| one.rules.is_guarded())), [true; 2]);
}

#[test]
fn a_protection_covers_all_versions_at_once() {
    let (world, _) = serving(&json!({}));
    for mut more in [json!({}), private()] {
        more["update"] = json!({"canary": 1, "minHealthy": "0s"});
        world.apply("web", &version(2, &more)).unwrap();
    }
    assert_eq!(world.route("web")["targets"], 2);
    assert!(served(&world).iter().all(|route| route.rules.is_guarded()));
}

#[test]
fn a_protection_waits_for_a_router_without_its_agent() {
    let (world, _) = serving(&json!({}));
    disconnect(&world, "edge-2");
    world.apply("web", &version(1, &routed(json!({"compress": true})))).unwrap();
    assert_eq!(world.status()["phase"], "running");
    world.apply("web", &version(1, &private())).unwrap();
    world.advance(3000);
    assert_eq!(world.status()["phase"], "progressing");
    has(&world.route("web")["problem"], "waiting for the ingress on edge-2");
    world.blocked.borrow_mut().insert("listeners");
    (0..2).for_each(|_| world.advance(3000));
    assert!(world.table().backends["/web"].candidates.is_empty());
    disconnect(&world, "edge-1");
    assert_eq!(world.status()["phase"], "running");
}

#[test]
fn a_complete_rollout_does_not_make_a_later_protection_done() {
    let (world, _) = serving(&json!({}));
    let verdict = || world.call("workloads.verdict", json!({"workload": "web"})).unwrap();
    world.apply("web", &version(2, &json!({}))).unwrap();
    world.advance(3000);
    assert_eq!(world.status()["rollout"]["state"], "complete");
    assert_eq!(verdict()["state"], "done");

    disconnect(&world, "edge-2");
    world.apply("web", &version(2, &private())).unwrap();
    world.advance(3000);
    assert_eq!(verdict()["reason"], "routesPending");
    has(&verdict()["message"], "waiting for the ingress on edge-2");
}

#[test]
fn a_workload_is_progressing_until_its_routes_have_changed() {
    let (world, _) = serving(&json!({}));
    let mut spec = world.call("workloads.get", json!({"workload": "web"})).unwrap()["spec"].take();
    spec["workload"] = json!("web");
    spec["routes"][0]["compress"] = json!(true);
    world.bench.call("workloads.apply", spec).unwrap();
    has(&world.status()["message"], "waiting for the ingress");
    world.settle();
    assert_eq!(world.status()["phase"], "running");
}

#[test]
fn a_route_keeps_its_port_and_protection_until_the_new_port_is_reached() {
    let at = |port: &str, mut more: Value| {
        more["ports"] = json!([{"name": "http"}, {"name": "other"}]);
        more["routes"][0]["port"] = json!(port);
        more
    };
    let (world, old) = serving(&at("http", private()));
    let before = served(&world);
    world.blocked.borrow_mut().insert("edge-2");
    world.apply_opening("web", &version(1, &at("other", routed(json!({}))))).unwrap();
    world.advance(3000);
    assert_eq!((served(&world), world.routes_to(&old).len()), (before, 1));
    has(&world.status()["message"], "cannot connect");
    world.blocked.borrow_mut().clear();
    world.advance(3000);
    assert_eq!(served(&world)[0].port, "other");
}

#[test]
fn a_host_stays_with_a_wildcard_until_its_workload_is_reached() {
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("all", &json!({"routes": [{"host": "*.a.test"}]})).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    world.apply("web", &json!({"routes": [{"host": "b.a.test"}]})).unwrap();
    assert_eq!(served(&world), []);
    world.blocked.borrow_mut().clear();
    world.advance(3000);
    assert_eq!(served(&world).len(), 1);
}

#[test]
fn a_tcp_route_keeps_its_port_until_the_routers_listen_on_the_new_one() {
    let (world, _) = serving(&json!({"routes": [{"tcp": 7000}]}));
    let ports = || BTreeSet::from_iter(served(&world).iter().map(|route| route.tcp));
    world.blocked.borrow_mut().insert("7001");
    world.apply("web", &version(1, &json!({"routes": [{"tcp": 7001}]}))).unwrap();
    world.advance(30_000);
    assert_eq!(ports(), [7000, 7001].into());
    assert_eq!(world.status()["phase"], "degraded");
    has(&world.route("web")["problem"], "cannot listen");
    world.blocked.borrow_mut().clear();
    (0..2).for_each(|_| world.advance(30_000));
    assert_eq!(ports(), [7001].into());
    assert_eq!(world.status()["phase"], "running");
}

#[test]
fn a_route_that_serves_cannot_get_a_forward_auth_that_leads_nowhere() {
    let (world, _) = serving(&json!({}));
    let spec = version(1, &routed(json!({"forwardAuth": {"route": "auth.test", "path": "/"}})));
    has(format!("{:?}", world.apply("web", &spec).unwrap_err()), "/routes/0/forwardAuth/route");
    world.apply("auth", &json!({"routes": [{"host": "auth.test"}]})).unwrap();
    world.apply("web", &spec).unwrap();
}

#[test]
fn a_route_that_is_to_move_polls_for_a_router_without_its_agent() {
    let (world, old) = serving(&routed(json!({"moveTo": "next"})));
    disconnect(&world, "edge-2");
    world.apply("next", &version(1, &json!({}))).unwrap();
    assert!(!world.routes_to(&old).is_empty());
    world.blocked.borrow_mut().insert("listeners");
    (0..2).for_each(|_| world.advance(3000));
    assert!(world.routes_to(&old).is_empty());
}

#[test]
fn a_forward_auth_cannot_arrive_with_the_version_that_serves_it() {
    let (world, _) = serving(&json!({}));
    let guarded = json!({"host": "a.test", "forwardAuth": {"route": "auth.test", "path": "/"}});
    let spec = version(2, &json!({"routes": [guarded, {"host": "auth.test"}]}));
    has(format!("{:?}", world.apply("web", &spec).unwrap_err()), "/routes/0/forwardAuth/route");
}

#[test]
fn an_old_port_is_not_kept_without_its_protected_path() {
    let with = |routes| json!({"ports": [{"name": "http"}, {"name": "proxy"}], "routes": routes});
    let admin = json!({"host": "a.test", "path": "/admin", "port": "http", "allow": ["::1"]});
    let (world, _) = serving(&with(json!([{"host": "a.test", "port": "http"}, admin])));
    world.blocked.borrow_mut().insert("edge-2");
    let proxied = with(json!([{"host": "a.test", "port": "proxy"}]));
    world.apply_opening("web", &version(1, &proxied)).unwrap();
    assert_eq!(Vec::from_iter(served(&world).into_iter().map(|one| one.port)), ["proxy"]);
}

#[test]
fn a_host_does_not_stay_with_the_wildcard_of_another_owner() {
    let world = World::with_ingress(json!({"localCa": true}));
    world.call("domains.grant", json!({"domain": "b.a.test", "to": "acme"})).unwrap();
    world.apply("all", &json!({"routes": [{"host": "*.a.test"}]})).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    world.apply("web", &json!({"tenant": "acme", "routes": [{"host": "b.a.test"}]})).unwrap();
    assert_eq!(world.table().backends["acme/web"].routes.len(), 1);
}

#[test]
fn during_a_move_neither_the_old_node_nor_the_new_one_stands_in_for_the_other() {
    let world = World::new();
    world.bench.nodes.change("edge-2", |node| node.facts.address = "192.0.2.99".to_owned());
    world.call("ingress.enable", json!({"nodeNames": ["edge-1"]})).unwrap();
    world.apply("web", &json!({"routes": [{"host": "a.test"}]})).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    world.call("ingress.enable", json!({"nodeNames": ["edge-2"]})).unwrap();
    let cx = &world.bench.context;
    let is_needed = |name: &str| {
        let guard = cx.service::<dyn palisade_inventory::LabelGuard>().unwrap();
        guard.needs(cx, &world.bench.view(), world.id(name), &[]).unwrap().is_some()
    };
    assert_eq!(NODES.map(is_needed), [true, true, false]);
    world.blocked.borrow_mut().clear();
    world.settle();
    assert_eq!(NODES.map(is_needed), [false, true, false]);
}
