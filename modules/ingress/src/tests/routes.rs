use palisade_contract::Code;

use super::*;

fn host(host: &str) -> Value {
    json!({"routes": [{"host": host}]})
}

fn of(tenant: &str, route: Value) -> Value {
    json!({"tenant": tenant, "routes": [route]})
}

#[test]
fn only_ingress_nodes_get_routes_and_a_change_of_routes_replaces_no_instance() {
    let world = World::with_ingress(json!({"localCa": true, "httpsPort": 8443}));
    world.apply("shop", &host("Shop.Example.com")).unwrap();
    let route = world.route("shop");
    assert_eq!(route["url"], "https://shop.example.com:8443/");
    assert_eq!((&route["targets"], &route["problem"]), (&json!(1), &json!("")));
    assert_eq!(world.table().backends["/shop"].targets[0].address, "worker.test");
    assert_eq!(world.table_of("worker").unwrap_err().code, Code::AccessDenied, "GATE-11");
    assert!(!world.spec("worker").spec.host_config.contains_key(KEY));
    assert!(world.findings().is_empty());

    let before = world.running();
    world.apply("shop", &json!({"routes": [{"host": "example.com", "path": "/shop/"}]})).unwrap();
    assert_eq!(world.table().backends["/shop"].routes[0].path, "/shop");
    assert_eq!(world.running(), before);

    world.bench.change_node("worker", &[palisade_workloads::NODES_KIND], |node| {
        node.facts.address = "moved.test".to_owned();
    });
    world.settle();
    assert_eq!(world.table().backends["/shop"].targets[0].address, "moved.test");

    world.call("workloads.remove", json!({"workload": "shop"})).unwrap();
    assert!(world.table().backends.is_empty());
    assert_eq!(world.bench.view().count("ingress_routes"), 0);
}

#[test]
fn a_node_is_not_called_ready_before_it_has_applied_new_settings() {
    let world = World::with_ingress(json!({}));
    let node = || world.bench.call("ingress.get", json!({})).unwrap()["nodes"][0].take();
    world.bench.call("ingress.enable", json!({"httpPort": 8080})).unwrap();
    assert_eq!(node()["problems"], json!(["it has not applied the settings yet"]));
    assert_eq!(node()["starting"], true);
    world.settle();
    assert_eq!((&node()["problems"], node().get("starting")), (&json!([]), None));
}

#[test]
fn a_lost_node_is_not_said_to_serve() {
    let world = World::with_ingress(json!({}));
    world.bench.nodes.change("edge-1", |node| {
        (node.session, node.phase) = (None, palisade_contract::node::NodePhase::Lost);
    });
    let ingress = world.bench.call("ingress.get", json!({})).unwrap();
    let problems = ingress["nodes"][0]["problems"].to_string();
    assert!(problems.contains("it is lost") && !problems.contains("serves"), "{problems}");
}

#[test]
fn a_tenants_node_is_never_an_ingress_node() {
    let world = World::with_ingress(json!({}));
    world.bench.nodes.change("edge-2", |node| node.tenant = "acme".to_owned());
    assert_eq!(world.table_of("edge-2").unwrap_err().code, Code::AccessDenied);
}

#[test]
fn a_tenant_routes_only_what_it_was_granted_and_no_route_is_taken_over() {
    let world = World::with_ingress(json!({"localCa": true}));
    let shop = json!({"host": "shop.acme.test"});
    assert_eq!(world.apply("web", &of("acme", shop.clone())).unwrap_err().code, Code::AccessDenied);
    world.call("domains.grant", json!({"domain": "acme.test", "to": "acme"})).unwrap();
    world.apply("web", &of("acme", shop.clone())).unwrap();

    let below = json!({"host": "shop.acme.test", "path": "/cart"});
    for route in [below.clone(), json!({"host": "*.acme.test"}), json!({"tcp": 5432})] {
        assert_eq!(
            world.apply("web", &of("rival", route)).unwrap_err().code,
            Code::AccessDenied,
            "ING-2"
        );
    }
    assert!(world.apply("web", &of("acme", json!({"host": "notacme.test"}))).is_err());
    has(world.apply("own", &of("", below.clone())).unwrap_err().detail, "belongs to tenant acme");
    has(world.apply("other", &of("acme", shop)).unwrap_err().detail, "workload web already has");
    world.apply("cart", &of("acme", below)).unwrap();
    for domain in ["test", "shop.acme.test", "acme.test"] {
        let grant = world.call("domains.grant", json!({"domain": domain, "to": "rival"}));
        assert_eq!(grant.unwrap_err().code, Code::Conflict);
    }
}

#[test]
fn a_revoked_domain_is_no_longer_served_and_returns_with_its_grant() {
    let world = World::with_ingress(json!({"localCa": true}));
    let grant = json!({"domain": "acme.test", "to": "acme"});
    world.call("domains.grant", grant.clone()).unwrap();
    world.apply("web", &of("acme", json!({"host": "acme.test"}))).unwrap();
    has(
        world.call("domains.revoke", json!({"domain": "acme.test"})).unwrap_err().detail,
        "1 route",
    );
    world.call("domains.revoke", json!({"domain": "acme.test", "force": true})).unwrap();
    assert!(world.table().backends["acme/web"].routes.is_empty(), "ING-2");
    assert!(world.table().certificates.is_empty());
    assert_eq!(world.findings(), ["ingress.refused"]);
    world
        .call("workloads.scale", json!({"workload": "web", "tenant": "acme", "count": 2}))
        .unwrap();
    world.call("domains.grant", grant).unwrap();
    assert_eq!(world.table().backends["acme/web"].routes.len(), 1);
    assert!(world.findings().is_empty());
}

#[test]
fn a_bad_route_is_refused_with_its_place() {
    let world = World::with_ingress(json!({}));
    for (route, pointer) in [
        (json!({"host": "https://shop.test"}), "/routes/0/host"),
        (json!({"host": "10.0.0.1"}), "/routes/0/host"),
        (json!({"host": "bücher.test"}), "/routes/0/host"),
        (json!({"host": "a.*.test"}), "/routes/0/host"),
        (json!({"host": "a.test", "path": "/a/../b"}), "/routes/0/path"),
        (json!({"host": "a.test", "path": "/a%2fb"}), "/routes/0/path"),
        (json!({"host": "a.test", "path": "shop"}), "/routes/0/path"),
        (json!({"host": "a.test", "port": "web"}), "/routes/0/port"),
        (json!({"host": "a.test", "tcp": 1}), "/routes/0"),
        (json!({}), "/routes/0"),
    ] {
        let error = world.apply("web", &of("", route)).unwrap_err();
        assert_eq!(error.problems[0].pointer, pointer, "{error:?}");
    }
    has(world.apply("web", &of("", json!({"tcp": 443}))).unwrap_err().detail, "uses port 443");
}

#[test]
fn a_route_says_what_it_lacks() {
    let world = World::new();
    world.apply("web", &host("a.test")).unwrap();
    has(&world.route("web")["problem"], "the ingress is off");
    has(
        world.call("ingress.enable", json!({"selector": {"a": "b"}})).unwrap_err().detail,
        "no node",
    );
    world.call("ingress.enable", json!({})).unwrap();
    has(&world.route("web")["problem"], "it has no certificate");
    assert_eq!(world.findings(), ["ingress.routes"]);
    has(world.call("ingress.disable", json!({})).unwrap_err().detail, "it has 1");
    world.call("ingress.disable", json!({"force": true})).unwrap();
    assert!(!world.spec("edge-1").spec.host_config.contains_key(KEY));
    assert_eq!(world.bench.view().count("ingress_reports"), 0);
}

#[test]
fn the_first_path_of_a_host_below_its_tenants_wildcard_gets_a_warning() {
    let world = World::with_ingress(json!({"localCa": true}));
    world.call("domains.grant", json!({"domain": "acme.w.test", "to": "acme"})).unwrap();
    world.apply("all", &host("*.w.test")).unwrap();
    let warnings = |name, tenant, host: &str, path: &str| {
        let spec = of(tenant, json!({"host": host, "path": path}));
        world.apply(name, &spec).unwrap()["plan"]["warnings"].take()
    };
    has(warnings("first", "", "X.w.test", "/api"), "other paths of x.w.test will return 404");
    assert_eq!(warnings("second", "", "x.w.test", "/more"), Value::Null);
    assert_eq!(warnings("root", "", "y.w.test", "/"), Value::Null);
    assert_eq!(warnings("deep", "", "a.b.w.test", "/api"), Value::Null);
    assert_eq!(warnings("foreign", "acme", "acme.w.test", "/api"), Value::Null);
}

#[test]
fn a_route_that_keeps_failing_on_an_ingress_node_is_an_error() {
    let world = World::with_ingress(json!({"localCa": true}));
    let cx = &world.bench.context;
    let report = json!({"listening": true, "failing": {"acme/web": ["a.test"]}}).to_string();
    let mut tx = Tx::new(world.bench.view());
    Feed.report(cx, &mut tx, world.id("edge-2"), report.as_bytes()).unwrap();
    world.bench.store.apply(tx.build().unwrap().into()).unwrap();

    let found = IngressModule.self_check(cx, &world.bench.view()).unwrap();
    assert_eq!(found[0].severity, palisade_contract::Severity::Error);
    has(&found[0].message, "five minutes: a.test (acme/web)");
    world.settle();
    assert!(world.findings().is_empty());
}
