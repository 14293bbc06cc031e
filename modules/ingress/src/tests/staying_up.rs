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
    admin["forwardAuth"] = json!({"route": "auth.test", "path": "/"});
    world.apply("web", &json!({"routes": [route("/", true), admin, route("/new", true)]})).unwrap();
    assert_eq!(paths(true), ["/"]);
    assert_eq!(paths(false), ["/admin", "/new", "/.well-known/acme-challenge"]);
    has(&world.route("web")["problem"], "still served over plain HTTP");

    let (chain, key) = certificates::own(&["*.a.test"]);
    world.call("routes.addCertificate", json!({"chain": chain, "key": key})).unwrap();
    assert_eq!(paths(false), ["/", "/admin", "/new"]);
    world.call("routes.removeCertificate", json!({"name": "*.a.test", "force": true})).unwrap();
    world.apply("web", &json!({"routes": [route("/", true)]})).unwrap();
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
