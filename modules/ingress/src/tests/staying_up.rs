//! Changes that must not take a working site down.

use palisade_contract::node::NodePhase;
use palisade_inventory::LabelGuard;

use super::*;

#[test]
fn only_a_route_that_was_plain_stays_so_until_it_has_a_certificate() {
    let world = World::with_ingress(json!({}));
    let paths = |plain: bool| {
        let routes = world.table().backends.remove("/web").unwrap().routes.into_iter();
        Vec::from_iter(routes.filter(|one| one.plain == plain).map(|one| one.path))
    };
    let route = |path: &str, tls: bool| json!({"host": "w.a.test", "path": path, "tls": tls});
    world.apply("web", &json!({"routes": [route("/", false), route("/admin", false)]})).unwrap();
    let mut admin = route("/admin", true);
    admin["forwardAuth"] = json!({"route": "w.a.test", "path": "/"});
    world.apply("web", &json!({"routes": [route("/", true), admin, route("/new", true)]})).unwrap();
    assert_eq!(paths(true), ["/"]);
    assert_eq!(paths(false), ["/admin", "/new", "/.well-known/acme-challenge"]);
    has(&world.route("web")["problem"], "still served over plain HTTP");

    let (chain, key) = certificates::own(&["*.a.test"]);
    world.call("routes.addCertificate", json!({"chain": chain, "key": key})).unwrap();
    assert_eq!(paths(false), ["/", "/admin", "/new"]);
    world.call("routes.removeCertificate", json!({"name": "*.a.test", "force": true})).unwrap();
    world.apply_opening("web", &json!({"routes": [route("/", true)]})).unwrap();
    assert!(paths(true).is_empty());
}

#[test]
fn the_last_ingress_node_keeps_its_label_while_there_are_routes() {
    let world = World::with_ingress(json!({}));
    let unlabel = |name: &str| {
        let (cx, view) = (&world.bench.context, world.bench.view());
        let before = cx.ports.nodes.get()?.find(&view, name)?.unwrap();
        let mut after = before.clone();
        after.labels.clear();
        cx.service::<dyn LabelGuard>()?.admit(cx, &view, &before, &after)
    };
    world.bench.nodes.change("edge-2", |node| node.phase = NodePhase::Lost);
    unlabel("edge-1").unwrap();
    world.apply("web", &json!({"routes": [{"host": "a.test"}]})).unwrap();
    has(unlabel("edge-1").unwrap_err().detail, "edge-1 is the last ingress node");
    unlabel("edge-2").unwrap();
    unlabel("worker").unwrap();
}

#[test]
fn doctor_and_the_list_of_routes_name_what_is_missing() {
    let world = World::with_ingress(json!({}));
    let both_say = |problem: &str| {
        has(world.call("routes.list", json!({})).unwrap(), problem);
        let found = IngressModule.self_check(&world.bench.context, &world.bench.view()).unwrap();
        has(String::from_iter(found.into_iter().map(|one| one.message)), problem);
    };
    let route =
        json!({"host": "a.test", "tls": false, "forwardAuth": {"route": "auth.test", "path": "/"}});
    world.apply("web", &json!({"routes": [route]})).unwrap();
    both_say("it returns 503, because its forward auth auth.test leads to no workload");
    for name in ["edge-1", "edge-2"] {
        world.bench.nodes.change(name, |node| node.phase = NodePhase::Retired);
    }
    both_say("no ingress node is listening");
}

#[test]
fn a_redirect_below_its_own_path_needs_a_route_there() {
    let world = World::with_ingress(json!({}));
    for to in ["/app", "https://A.test/app/start"] {
        let apply = |path: &str| {
            let redirect = json!({"host": "a.test", "redirect": {"to": to}});
            world.apply("web", &json!({"routes": [redirect, {"host": "a.test", "path": path}]}))
        };
        has(format!("{:?}", apply("/ap").unwrap_err()), "in a circle");
        apply("/app").unwrap();
    }
}

#[test]
fn the_last_ingress_node_is_a_needed_node_unless_it_is_lost() {
    let world = World::with_ingress(json!({}));
    world.apply("web", &json!({"routes": [{"host": "a.test"}]})).unwrap();
    let (cx, other) = (&world.bench.context, [world.id("edge-2").clone()]);
    let is_needed = |going: &[NodeId]| {
        let guard = cx.service::<dyn LabelGuard>().unwrap();
        guard.needs(cx, &world.bench.view(), world.id("edge-1"), going).unwrap().is_some()
    };
    assert!(!is_needed(&[]) && is_needed(&other));
    world.bench.nodes.change("edge-1", |node| node.phase = NodePhase::Lost);
    assert!(!is_needed(&other));
}

#[test]
fn the_ingress_leaves_a_node_only_once_another_reaches_the_instances() {
    let world = World::new();
    world.bench.nodes.change("edge-2", |node| node.facts.address = "192.0.2.99".to_owned());
    let choose = |node: &str| world.call("ingress.enable", json!({"nodeNames": [node]})).unwrap();
    let serving =
        || ["edge-1", "edge-2"].map(|it| world.spec(it).spec.host_config.contains_key(KEY));
    choose("edge-1");
    world.apply("web", &json!({"routes": [{"host": "a.test"}]})).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    for _ in 0..2 {
        choose("edge-2");
        assert_eq!(serving(), [true, true]);
        has(world.call("ingress.get", json!({})).unwrap(), "edge-2 cannot connect");
    }
    choose("edge-1");
    assert_eq!(serving(), [true, false]);
    choose("edge-2");
    world.blocked.borrow_mut().clear();
    world.settle();
    assert_eq!(serving(), [false, true]);
    // An instance that no node reaches holds nothing up.
    world.blocked.borrow_mut().extend(["edge-1", "edge-2"]);
    choose("edge-1");
    assert_eq!(serving(), [true, false]);
}

#[test]
fn a_redirect_to_the_own_port_is_a_circle() {
    let world = World::with_ingress(json!({"httpsPort": 8443}));
    let apply = |to: &str| {
        world.apply("web", &json!({"routes": [{"host": "a.test", "redirect": {"to": to}}]}))
    };
    for to in ["https://a.test:443", "https://a.test:8443/x", "http://a.test:80"] {
        has(format!("{:?}", apply(to).unwrap_err()), "in a circle");
    }
    apply("https://a.test:4430").unwrap();
    apply("https://b.test:443").unwrap();
}

#[test]
fn a_node_that_loses_its_label_serves_until_another_reaches_the_instances() {
    loses_its_label(false);
}

#[test]
fn a_node_that_reconnects_without_its_label_serves_until_another_reaches_the_instances() {
    loses_its_label(true);
}

fn loses_its_label(was_away: bool) {
    let world = World::with_ingress(json!({}));
    world.bench.nodes.change("edge-2", |node| node.facts.address = "192.0.2.99".to_owned());
    world.apply("web", &json!({"routes": [{"host": "a.test"}]})).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    let cx = &world.bench.context;
    let mut node =
        cx.ports.nodes.get().unwrap().find(&world.bench.view(), "edge-1").unwrap().unwrap();
    let before = node.clone();
    node.labels.clear();
    if was_away {
        world.bench.nodes.change("edge-1", |stored| stored.session = None);
    }
    world.bench.commit(|tx| {
        cx.service::<dyn LabelGuard>()?.prepare(cx, tx, &before, &node)?;
        node_spec::invalidate(tx, &node.id)
    });
    world.bench.nodes.change("edge-1", |stored| stored.clone_from(&node));
    let serves = || {
        world.settle();
        world.spec("edge-1").spec.host_config.contains_key(KEY)
    };
    assert!(serves());
    world.blocked.borrow_mut().clear();
    assert!(!serves());
}

#[test]
fn a_working_host_cannot_redirect_to_one_of_ours_without_a_certificate() {
    let world = World::with_ingress(json!({}));
    let upload = |host: &str| {
        let (chain, key) = certificates::own(&[host]);
        world.call("routes.addCertificate", json!({"chain": chain, "key": key})).unwrap();
    };
    let redirect = |to: &str| {
        let old = json!({"host": "a.test", "redirect": {"to": to}});
        world.apply("web", &json!({"routes": [old, {"host": "b.test"}]}))
    };
    world.apply("web", &json!({"routes": [{"host": "a.test"}]})).unwrap();
    upload("a.test");
    has(redirect("https://B.test:443/x").unwrap_err().detail, "b.test has no certificate");
    redirect("https://elsewhere.test").unwrap();
    upload("b.test");
    redirect("https://b.test").unwrap();
}
