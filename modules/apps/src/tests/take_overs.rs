//! An app whose data Docker Compose has on a node (`ADOPT-3`).

use std::sync::Arc;

use futures::{
    future::{BoxFuture, ready},
    stream,
};
use palisade_contract::{NodeId, Result, access::NodeHistory, method::ByteStream};
use serde_json::{Value, json};

use super::world::{World, lines, spec};

/// An engine that all nodes share. Its project has the volumes `shop_db` and `shop_media`.
struct Engine;

impl NodeHistory for Engine {
    fn ask(&self, _: NodeId, _: Vec<u8>) -> BoxFuture<'static, Result<ByteStream>> {
        let volumes =
            ["shop_db", "shop_media"].map(|name| json!({"source": name, "directory": "/v"}));
        let containers = json!([{"service": "web", "number": 1, "isRunning": true}]);
        let project = json!({"name": "shop", "volumes": volumes, "containers": containers});
        let response: ByteStream =
            Box::pin(stream::iter([Ok(format!("{project}\n").into_bytes())]));
        Box::pin(ready(Ok(response)))
    }
}

fn beside_compose() -> World {
    with_engine(Arc::new(Engine))
}

pub(super) fn with_engine(engine: Arc<dyn NodeHistory>) -> World {
    let world = World::with_volumes();
    world.bench.context.provide::<dyn NodeHistory>(engine).unwrap();
    // A take-over puts the data on `a`, so the app's own is there too.
    world.bench.nodes.change("b", |node| node.schedulable = false);
    world
}

pub(super) fn document(app: &str, volumes: &[&str]) -> Value {
    let mount = |volume| json!({"volume": volume, "shared": true, "path": format!("/{volume}")});
    let task = json!({"image": "web:1", "mounts": Vec::from_iter(volumes.iter().map(mount))});
    json!({"app": app, "workloads": [spec("web", "serve", &json!({"task": task}))]})
}

pub(super) fn starting_empty(mut document: Value) -> Value {
    document["startEmpty"] = true.into();
    document
}

impl World {
    /// The document with the `takeOver` that `apps.findCompose` returns for it.
    fn taking_over(&self, mut document: Value, use_data: Option<&str>) -> Value {
        let input = json!({"app": "shop", "document": document, "useData": use_data});
        document["takeOver"] =
            self.call("apps.findCompose", input)["projects"][0]["takeOver"].take();
        assert!(document["takeOver"].is_object());
        document
    }

    fn id_of(&self, volume: &str) -> Value {
        self.call("volumes.get", json!({"volume": volume}))["id"].take()
    }
}

#[test]
fn a_deploy_over_rest_starts_nothing_until_it_chooses() {
    let world = beside_compose();
    // The first attempt reserves the volume, which must not make it pass for one with data.
    for _ in 0..2 {
        world.up(document("shop", &["db"]));
        let state = world.state();
        assert!(state.contains("--take-over") && state.contains("--start-empty"), "{state}");
        assert_eq!(world.effects(), [""; 0]);
    }
    let refusal = world.refusal("apps.run", json!({"app": "shop", "service": "web"}));
    assert!(refusal.contains("without the data of the Compose project shop"), "{refusal}");

    world.up(starting_empty(document("shop", &["db"])));
    assert_eq!(world.state(), "running");
}

#[test]
fn a_running_app_is_asked_only_about_a_volume_that_it_has_never_had() {
    let world = beside_compose();
    world.up(starting_empty(document("shop", &["db"])));
    world.up(document("shop", &["db", "cache"]));
    assert_eq!(world.state(), "running");

    world.effects();
    world.up(document("shop", &["db", "cache", "media"]));
    assert!(world.state().contains("Compose project shop"), "{}", world.state());
    assert_eq!(world.effects(), [""; 0]);

    world.up(document("shop", &["db", "cache"]));
    assert_eq!(world.state(), "running");
}

#[test]
fn a_deploy_continues_as_soon_as_the_nodes_have_answered() {
    let world = beside_compose();
    world.call("apps.up", document("shop", &["cache"]));
    // No time passes, so no poll comes due.
    world.settle();
    assert_eq!(world.names("workloads.list"), ["shop-web"]);
}

#[test]
fn a_node_that_cannot_be_asked_gives_a_warning() {
    let world = beside_compose();
    world.bench.nodes.change("b", |node| node.session = None);
    let warnings = world.up(document("shop", &["cache"]))["warnings"].to_string();
    assert!(warnings.contains("cannot look for data of Docker Compose on b"), "{warnings}");
    assert_eq!(world.state(), "running");
}

#[test]
fn a_take_over_of_an_app_with_data_needs_a_choice() {
    for whose in ["app", "compose"] {
        let world = beside_compose();
        world.up(starting_empty(document("shop", &["db"])));
        world.run("apps.down", json!({"app": "shop"}));
        let (ours, both) = (world.id_of("shop_db"), document("shop", &["db", "media"]));

        let refusal = world.refusal("apps.up", world.taking_over(both.clone(), None));
        assert!(refusal.contains("both have data for shop_db"), "ADOPT-3: {refusal}");

        world.up(world.taking_over(both, Some(whose)));
        world.pass(3);
        assert_eq!(world.state(), "running");
        let snapshots = world.call("apps.snapshots", json!({"app": "shop"}));
        let listed = lines(&snapshots["snapshots"], &["/cause"]);
        if whose == "app" {
            assert_eq!((world.id_of("shop_db"), listed.len()), (ours, 0));
        } else {
            assert_ne!(world.id_of("shop_db"), ours);
            assert_eq!(listed, ["restore"], "{snapshots}");
        }
    }
}

#[test]
fn the_old_data_is_set_aside_after_a_success() {
    for (failing, is_asked, says) in [
        ("", true, "Nothing is deleted"),
        ("retireProject on a", true, "still in place"),
        ("importProject on a", false, "as it was before"),
    ] {
        let world = beside_compose();
        world.failing_work.set(failing);
        let deploy = world.up(world.taking_over(document("shop", &["db"]), None));
        world.pass(3);

        let was_asked = world.effects().iter().any(|effect| effect == "retireProject on a");
        let steps = world.call("jobs.steps", json!({"job": deploy["job"]})).to_string();
        assert!(was_asked == is_asked && steps.contains(says), "ADOPT-5: {says}: {steps}");
        assert_eq!(world.state() == "running", failing != "importProject on a");
    }
}

#[test]
fn a_take_over_says_if_the_app_is_too_large_for_an_undo() {
    for (gib, is_too_large) in [(1, false), (3, true)] {
        let world = beside_compose();
        world.imported_bytes.set(gib << 30);
        let deploy = world.up(world.taking_over(document("shop", &["db", "media"]), None));
        world.pass(3);

        assert_eq!(world.state(), "running");
        let steps = world.call("jobs.steps", json!({"job": deploy["job"]})).to_string();
        let warns = steps.contains("has no undo") && steps.contains("shop --instant on");
        assert_eq!(warns, is_too_large, "{steps}");
    }
}

#[test]
fn a_take_over_never_replaces_a_volume_that_another_app_uses() {
    let world = beside_compose();
    world.up(starting_empty(document("shop", &["db", "media"])));
    world.up(starting_empty(document("blog", &["shop_media"])));
    world.run("apps.down", json!({"app": "shop"}));

    let mut request = world.taking_over(document("shop", &["db", "media"]), Some("compose"));
    assert_eq!(request["takeOver"]["volumes"], json!({"shop_db": "shop_db"}));

    request["takeOver"]["volumes"]["shop_media"] = "shop_media".into();
    let refusal = world.refusal("apps.up", request);
    assert!(refusal.contains("cannot replace volume shop_media"), "ADOPT-3: {refusal}");
}

#[test]
fn a_take_over_is_refused_if_a_service_without_data_would_not_get_its_port() {
    let world = beside_compose();
    let listening = |name, port: u16| {
        let more = json!({"task": {"image": "proxy:1"}, "ports": [{"name": "http", "port": port}]});
        spec(name, "serve", &more)
    };
    world.up(starting_empty(json!({"app": "blog", "workloads": [listening("web", 8080)]})));

    let with_proxy = |port| {
        let (mut document, mut proxy) = (document("shop", &["db"]), listening("proxy", port));
        // This keeps the take-over from tying it to the node, as in a cluster of one.
        proxy["placement"] = json!({"excludes": ["b"]});
        document["workloads"].as_array_mut().unwrap().push(proxy);
        world.taking_over(document, None)
    };
    let refusal = world.refusal("apps.up", with_proxy(8080));
    assert!(refusal.contains("service proxy would not get its ports on node a"), "{refusal}");

    world.up(with_proxy(8081));
    world.pass(3);
    assert_eq!(world.state(), "running");
}

#[test]
fn a_project_of_another_name_counts_if_it_has_a_service_of_the_app() {
    let world = beside_compose();
    let find = |document: Value| {
        world.call("apps.findCompose", json!({"app": "store", "document": document}))
    };
    let mut own = document("store", &["shop_db"]);
    assert!(find(own.clone())["verdict"]["refusal"].as_str().unwrap().contains("project shop"));

    own["copyOf"] = "shop".into();
    let found = find(own.clone());
    assert!(found["verdict"]["refusal"].is_null() && found["projects"][0]["takeOver"].is_object());

    own["workloads"][0]["name"] = "wiki".into();
    assert_eq!(find(own)["projects"], json!([]));
}
