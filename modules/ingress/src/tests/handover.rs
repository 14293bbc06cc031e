//! Protected routes that pass to another workload or version.

use palisade_testing::worker;

use super::{draining::version, *};
use crate::backends::{Backends, KIND};

/// `shop` offers `/admin` to `store`, whose version 1 serves `/`. Its version 2 has both, and is a canary.
fn moving(is_reachable: bool) -> World {
    let world = World::with_ingress(json!({"localCa": true}));
    let (root, admin) = (
        json!({"host": "a.test"}),
        json!({"host": "a.test", "path": "/admin", "allow": ["192.0.2.1"]}),
    );
    let mut offered = admin.clone();
    offered["moveTo"] = json!("store");
    world.apply("shop", &json!({"routes": [offered]})).unwrap();
    world.apply("store", &version(1, &json!({}))).unwrap();
    world.blocked.borrow_mut().extend((!is_reachable).then_some("edge-2"));
    let more = json!({"routes": [root, admin], "update": {"canary": 1, "minHealthy": "0s"}});
    world.apply("store", &version(2, &more)).unwrap();
    world.advance(3000);
    world
}

/// The backends that protect `/admin`, with the number of its targets.
fn guards(world: &World) -> Vec<String> {
    let mut all = Vec::new();
    for (key, backend) in world.table().backends {
        for route in backend.routes.iter().filter(|route| route.rules.allow.is_some()) {
            let targets = backend.targets.iter().filter(|one| one.ports.contains_key(&route.port));
            all.push(format!("{key} {}", targets.count()));
        }
    }
    all
}

#[test]
fn a_route_moves_only_once_all_instances_have_it_in_their_version() {
    assert_eq!(guards(&moving(false)), ["/shop 1"]);
    let world = moving(true);
    assert_eq!(guards(&world), ["/shop 1"]);
    world.call("workloads.promote", json!({"workload": "store"})).unwrap();
    world.advance(3000);
    assert_eq!(guards(&world), ["/store 1"]);
}

#[test]
fn a_protected_route_stays_in_the_table_if_its_workload_is_removed_before_the_move() {
    for (is_reachable, wanted) in [(false, "/store 0"), (true, "/store 1")] {
        let world = moving(is_reachable);
        world.bench.call("workloads.remove", json!({"workload": "shop"})).unwrap();
        let mut tx = Tx::new(world.bench.view());
        tx.enqueue(KIND, "/shop").unwrap();
        world.bench.store.apply(tx.build().unwrap().into()).unwrap();
        worker::run(&Backends, &world.bench.begin(KIND, "/shop"), 50).unwrap();
        assert_eq!(guards(&world), [wanted], "in the same transaction");
        world.advance(3000);
        assert_eq!(guards(&world), [wanted]);
    }
}

#[test]
fn a_new_path_stays_with_the_shorter_one_until_it_is_reached_unless_it_is_protected() {
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("web", &version(1, &json!({}))).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    let routes = json!([{"host": "a.test", "path": "/api"}, {"host": "a.test", "path": "/admin", "allow": ["192.0.2.1"]}]);
    world.apply("api", &json!({"routes": routes})).unwrap();
    let paths =
        || Vec::from_iter(world.table().backends["/api"].routes.iter().map(|it| it.path.clone()));
    assert_eq!(paths(), ["/admin"]);
    world.blocked.borrow_mut().clear();
    world.advance(3000);
    assert_eq!(paths(), ["/api", "/admin"]);
    world.apply("api", &json!({"routes": routes, "count": 0})).unwrap();
    assert_eq!(paths(), ["/api", "/admin"]);
}

#[test]
fn a_route_does_not_move_to_a_workload_that_lacks_its_protection() {
    let world = World::with_ingress(json!({"localCa": true}));
    let offered = json!({"host": "a.test", "allow": ["::1"], "moveTo": "store"});
    world.apply("shop", &json!({"routes": [offered]})).unwrap();
    has(world.apply("store", &version(1, &json!({}))).unwrap_err().detail, "with `allow`");
    assert_eq!(guards(&world), ["/shop 1"]);
}

#[test]
fn a_version_that_serves_keeps_the_protection_of_a_failed_one() {
    for (host, reverts, edits) in [("b.test", false, 0), ("a.test", false, 52), ("b.test", true, 0)]
    {
        let world = World::with_ingress(json!({"localCa": true}));
        world.apply("web", &version(1, &json!({}))).unwrap();
        world.blocked.borrow_mut().insert("edge-2");
        let private = json!({"routes": [{"host": "a.test", "allow": ["::1"]}]});
        world.apply("web", &version(2, &private)).unwrap();
        for number in 0..=edits {
            let update = json!({"minHealthy": "0s", "autoRevert": reverts});
            let more = json!({"routes": [{"host": host}], "update": update, "drainTimeout": format!("{}s", number + 1)});
            world.apply_opening("web", &version(3, &more)).unwrap();
        }
        world.advance(3000);
        assert_eq!(guards(&world), ["/web 1"], "{host} {reverts}");
        world.apply_opening("web", &version(1, &json!({}))).unwrap();
        assert!(guards(&world).is_empty());
    }
}

/// `ING-9`
#[test]
fn a_route_returns_with_its_latest_protection_until_its_workload_changes_it() {
    for (old, is_removed) in [(json!(null), true), (json!(["::2"]), false)] {
        let world = World::with_ingress(json!({"localCa": true}));
        let allowed = || json!(world.table().backends["/shop"].routes[0].rules.allow);
        let mut own = json!({"host": "a.test", "allow": old});
        own.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        let mut offered = own.clone();
        offered["moveTo"] = json!("store");
        world.apply("shop", &json!({"routes": [offered]})).unwrap();
        world.apply("store", &json!({"routes": [{"host": "a.test", "allow": ["::1"]}]})).unwrap();
        assert_eq!(guards(&world), ["/store 1"]);
        match is_removed {
            true => world.call("workloads.remove", json!({"workload": "store"})).unwrap(),
            false => world.apply("store", &json!({"routes": [{"host": "c.test"}]})).unwrap(),
        };
        assert_eq!(allowed(), json!(["::1"]));
        world.apply("shop", &json!({"routes": [offered, {"host": "b.test"}]})).unwrap();
        assert_eq!(allowed(), json!(["::1"]));
        has(&world.route("shop")["problem"], "keeps the protections that it had in workload store");
        world.apply_opening("shop", &json!({"routes": [own]})).unwrap();
        assert_eq!(allowed(), old);
    }
}

/// `ING-9`
#[test]
fn a_protection_that_is_added_during_a_move_outlives_its_workload() {
    let world = World::with_ingress(json!({"localCa": true}));
    let mut offered = json!({"host": "a.test", "moveTo": "store"});
    world.apply("shop", &json!({"routes": [offered]})).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    world.apply("store", &version(1, &json!({}))).unwrap();
    offered["allow"] = json!(["::1"]);
    world.apply("shop", &json!({"routes": [offered]})).unwrap();
    world.call("workloads.remove", json!({"workload": "shop"})).unwrap();
    assert_eq!(guards(&world), ["/store 1"]);
}

/// `ING-9`
#[test]
fn a_protected_path_stays_closed_while_the_only_version_that_has_it_is_down() {
    let world = World::with_ingress(json!({"localCa": true}));
    let targets = || {
        BTreeSet::from_iter(
            world.table().backends["/web"].targets.iter().map(|one| one.instance.clone()),
        )
    };
    world.apply("web", &version(1, &json!({}))).unwrap();
    let old = targets();
    let routes =
        json!([{"host": "a.test"}, {"host": "a.test", "path": "/admin", "allow": ["::1"]}]);
    let more = json!({"routes": routes, "update": {"canary": 1, "minHealthy": "0s"}});
    world.apply("web", &version(2, &more)).unwrap();
    assert_eq!(guards(&world), ["/web 1"]);

    world.unhealthy.replace(&targets() - &old);
    world.advance(1000);
    assert_eq!(targets(), old);
    assert_eq!(guards(&world), ["/web 0"]);

    world.unhealthy.take();
    world.advance(1000);
    assert_eq!(guards(&world), ["/web 1"]);

    world.apply_opening("web", &version(1, &json!({}))).unwrap();
    world.advance(3000);
    assert!(guards(&world).is_empty());
}

#[test]
fn an_automatic_revert_keeps_a_protected_path_below_its_wildcard() {
    let (world, all) = (World::with_ingress(json!({"localCa": true})), json!({"host": "*.a.test"}));
    world.apply("web", &version(1, &json!({"routes": [all]}))).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    let admin = json!({"host": "b.a.test", "path": "/admin", "allow": ["::1"]});
    let more = json!({"routes": [all, admin], "update": {"minHealthy": "0s", "autoRevert": true}});
    world.apply("web", &version(2, &more)).unwrap();
    world.advance(3000);
    assert_eq!(guards(&world), ["/web 1"]);
}

/// `ING-9`
#[test]
fn a_route_returns_along_a_chain_of_moves_with_its_latest_protection() {
    for removals in [[("b", "/c 1"), ("c", "/a 1")], [("c", "/b 1"), ("b", "/a 1")]] {
        let world = World::with_ingress(json!({"localCa": true}));
        for (name, route) in [
            ("a", json!({"host": "a.test", "moveTo": "b"})),
            ("b", json!({"host": "a.test"})),
            ("b", json!({"host": "a.test", "moveTo": "c"})),
            ("c", json!({"host": "a.test", "allow": ["::1"]})),
        ] {
            world.apply(name, &json!({"routes": [route]})).unwrap();
        }
        for (name, guard) in removals {
            world.call("workloads.remove", json!({"workload": name})).unwrap();
            assert_eq!(guards(&world), [guard]);
        }
    }
}

#[test]
fn a_protection_that_a_route_inherited_in_release_0_4_is_migrated() {
    use crate::records::{BACKENDS, Inherited, PROTECTIONS};
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("shop", &json!({"routes": [{"host": "a.test", "moveTo": "store"}]})).unwrap();
    palisade_testing::commit(&world.bench.context, |tx| {
        let mut row = tx.get(&BACKENDS, &"/shop".to_owned())?.unwrap();
        row.backend.routes[0].rules.allow = Some(vec!["::1".to_owned()]);
        let route = row.backend.routes[0].protection();
        row.inherited.push(Inherited { from: "store".to_owned(), route, digest: String::new() });
        tx.put(&BACKENDS, &"/shop".to_owned(), &row)?;
        Ok(tx.enqueue(KIND, "/shop")?)
    })
    .unwrap();
    world.settle();
    assert_eq!(world.bench.view().count(PROTECTIONS.name()), 1);
    assert_eq!(guards(&world), ["/shop 1"]);

    world.apply_opening("shop", &json!({"routes": [{"host": "a.test"}]})).unwrap();
    assert!(guards(&world).is_empty());
    assert_eq!(world.bench.view().count(PROTECTIONS.name()), 0);
}

#[test]
fn an_automatic_revert_keeps_a_protected_path_whose_port_the_old_version_lacks() {
    let world = World::with_ingress(json!({"localCa": true}));
    world.apply("web", &version(1, &json!({}))).unwrap();
    world.blocked.borrow_mut().insert("edge-2");
    let routes =
        json!([{"host": "a.test"}, {"host": "a.test", "path": "/admin", "allow": ["::1"]}]);
    let update = json!({"minHealthy": "0s", "autoRevert": true});
    world
        .apply(
            "web",
            &version(2, &json!({"ports": [{"name": "web"}], "routes": routes, "update": update})),
        )
        .unwrap();
    world.advance(3000);
    assert_eq!(guards(&world), ["/web 1"]);
}

#[test]
fn the_consent_of_a_reverted_update_does_not_cover_a_later_rollback() {
    let world = World::with_ingress(json!({"localCa": true}));
    let routes =
        json!([{"host": "a.test"}, {"host": "a.test", "path": "/admin", "allow": ["::1"]}]);
    let reverting = json!({"update": {"minHealthy": "0s", "autoRevert": true}});
    for spec in [version(1, &json!({})), version(2, &json!({"routes": routes}))] {
        world.apply("web", &spec).unwrap();
        world.advance(3000);
    }
    world.blocked.borrow_mut().insert("edge-2");
    world.apply_opening("web", &version(3, &reverting)).unwrap();
    world.advance(3000);

    let back = world.call("workloads.rollback", json!({"workload": "web"})).unwrap();
    assert_eq!(back["spec"]["task"]["command"][1], "1");
    assert_eq!(back["spec"]["routes"][1]["allow"], json!(["::1"]));
}
