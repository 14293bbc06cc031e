//! `ING-9`: what a client can reach before and after a change.

use super::{draining::version, *};

fn world() -> World {
    World::with_ingress(json!({"localCa": true}))
}

/// Routes such as `a.test/admin ::1`, where the second word is an allow list.
fn routes(all: &[&str]) -> Value {
    let route = |text: &&str| {
        let (address, allow) = text.split_once(' ').unwrap_or((text, ""));
        let (host, path) = address.split_once('/').unwrap_or((address, ""));
        let mut route = json!({"host": host, "path": format!("/{path}")});
        if !allow.is_empty() {
            route["allow"] = json!([allow]);
        }
        route
    };
    json!({"routes": Vec::from_iter(all.iter().map(route))})
}

/// The routes that routers have, in the same form.
fn served(world: &World) -> BTreeSet<String> {
    let all = world.table().backends.into_values().flat_map(|backend| backend.routes);
    let text = |route: palisade_node_config::ingress::Route| {
        let allow = route.rules.allow.unwrap_or_default().concat();
        format!("{}{} {allow}", route.host, route.path).trim_end().to_owned()
    };
    all.map(text).collect()
}

fn set(all: &[&str]) -> BTreeSet<String> {
    all.iter().map(|one| (*one).to_owned()).collect()
}

#[test]
fn a_deploy_that_lets_more_clients_in_needs_consent() {
    let cases: [(&[&str], &[&str], &str); 8] = [
        (&["a.test ::1"], &["a.test"], "a.test/"),
        (&["a.test ::1"], &["a.test ::1", "a.test/api"], "a.test/api"),
        (&["a.test", "a.test/admin ::1"], &["a.test"], "a.test/admin"),
        (&["a.test ::2", "a.test/admin ::1"], &["a.test ::2"], "a.test/admin"),
        (&["*.w.test ::1"], &["*.w.test ::1", "x.w.test"], "x.w.test/"),
        (&["*.w.test/admin ::1"], &["*.w.test/admin ::1", "x.w.test"], "x.w.test/admin"),
        (&["*.w.test", "x.w.test ::1"], &["*.w.test"], "x.w.test/"),
        (&["a.test ::1"], &["b.test"], "b.test/"),
    ];
    for (before, after, opened) in cases {
        let world = world();
        world.apply("web", &routes(before)).unwrap();
        let refusal = world.apply("web", &routes(after)).unwrap_err();
        has(refusal.detail, &format!("does not protect {opened} with `allow`"));
        has(refusal.hint.unwrap(), "--allow open-route");
        world.apply_opening("web", &routes(after)).unwrap();
    }
}

#[test]
fn publishing_the_port_of_a_protected_route_needs_consent_also_in_a_rollback() {
    let with = |port: Value| json!({"ports": [port], "routes": routes(&["a.test ::1"])["routes"]});
    let closed = with(json!({"name": "http"}));
    for port in [json!({"name": "http", "port": 8080}), json!({"name": "http", "publish": true})] {
        let world = world();
        let published = with(port);
        world.apply("web", &published).unwrap();
        world.apply("web", &closed).unwrap();

        has(world.apply("web", &published).unwrap_err().detail, "published port `http`");
        let rollback = json!({"workload": "web", "to": 1});
        has(world.call("workloads.rollback", rollback).unwrap_err().detail, "published port");
        world.apply_opening("web", &published).unwrap();
    }
}

#[test]
fn ordinary_changes_need_no_consent() {
    let cases: [(&[&str], &[&str]); 7] = [
        (&["a.test ::1"], &["a.test ::2"]),
        (&["a.test ::1"], &["a.test ::1", "a.test/api ::2", "b.test"]),
        (&["a.test ::1", "a.test/admin ::1"], &["a.test ::1"]),
        (&["a.test", "b.test ::1"], &["a.test"]),
        (&["a.test", "a.test/admin ::1"], &["b.test", "b.test/admin ::1"]),
        (&["a.test", "a.test/admin ::1"], &["a.test", "a.test/admin ::1", "a.test/administer"]),
        (&["a.test", "a.test/admin ::1"], &[]),
    ];
    for (before, after) in cases {
        let world = world();
        world.apply("web", &routes(before)).unwrap();
        assert!(world.apply("web", &routes(after)).is_ok(), "{before:?} to {after:?}");
        world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    }
}

#[test]
fn the_routes_of_other_workloads_count_too() {
    let world = world();
    world.apply("all", &routes(&["*.w.test ::1"])).unwrap();
    has(world.apply("one", &routes(&["x.w.test"])).unwrap_err().detail, "*.w.test/ of all");

    world.apply("web", &routes(&["a.test"])).unwrap();
    world.apply("admin", &routes(&["a.test/admin ::1"])).unwrap();
    let remove = |name: &str| world.call("workloads.remove", json!({"workload": name}));
    has(remove("admin").unwrap_err().detail, "web does not protect a.test/admin");
    remove("web").unwrap();
    remove("admin").unwrap();
}

#[test]
fn a_rollback_keeps_the_newest_protections_unless_it_may_open_routes() {
    let world = world();
    let old = ["a.test/", "a.test/api", "b.test/ ::1", "c.test/"];
    world.apply("web", &version(1, &routes(&old))).unwrap();
    let new = ["a.test ::1", "b.test ::2", "c.test", "c.test/admin ::1"];
    world.apply("web", &version(2, &routes(&new))).unwrap();
    world.advance(3000);

    let input = json!({"workload": "web", "to": 1});
    let back = world.call("workloads.rollback", input.clone()).unwrap();
    has(&back["plan"]["warnings"], "a.test/api keeps its newest protections");
    world.advance(3000);
    let kept = ["a.test/ ::1", "a.test/api ::1", "b.test/ ::2", "c.test/", "c.test/admin ::1"];
    assert_eq!(served(&world), set(&kept));

    world.call_opening("workloads.rollback", input).unwrap();
    world.advance(3000);
    assert_eq!(served(&world), set(&old));
}

#[test]
fn the_check_reads_no_more_rows_on_a_host_with_many_routes() {
    let decoded = |others: usize| {
        let world = world();
        world.apply("web", &routes(&["a.test", "a.test/admin ::1"])).unwrap();
        let paths = Vec::from_iter((0..others).map(|number| format!("a.test/p{number}")));
        let paths = Vec::from_iter(paths.iter().map(String::as_str));
        world.apply("other", &routes(&paths)).unwrap();

        let before = palisade_state::table::decoded_rows();
        world.bench.call("workloads.apply", workload("web", &routes(&["a.test"]))).unwrap_err();
        palisade_state::table::decoded_rows() - before
    };
    assert!(decoded(100) < decoded(1) + 50);
}
