//! Snapshots, and going back to them.

use palisade_contract::{harms::HarmKind, node::NodePhase};
use palisade_workloads::NODES_KIND;
use serde_json::{Value, json};

use super::world::{World, lines, spec};

/// A database on node `a`, a migration, and a web service with uploads on node `b`.
pub(super) fn shop(release: &str, migration: &str) -> Value {
    let on = |node| json!({"task": {"mounts": [{"volume": "data", "path": "data"}]}, "placement": {"includes": [node]}});
    json!({
        "app": "shop",
        "workloads": [spec("web", release, &on("b")), spec("db", "db", &on("a")), spec("worker", release, &json!({"count": 2}))],
        "steps": [{"spec": spec("migrate", migration, &json!({}))}],
        "after": {"migrate": {"db": "healthy"}, "web": {"migrate": "completed"}},
    })
}

pub(super) fn world() -> World {
    let world = World::with_volumes();
    world.up(shop("v1", "true"));
    assert_eq!(world.state(), "running");
    world.effects();
    world
}

pub(super) fn snapshots(world: &World, fields: &[&str]) -> Vec<String> {
    lines(&world.call("apps.snapshots", json!({"app": "shop"}))["snapshots"], fields)
}

fn live_volumes(world: &World) -> Vec<String> {
    let mut all = lines(&world.call("volumes.list", json!({})), &["/name", "/id"]);
    all.retain(|line| !line.contains('~'));
    all
}

fn steps(world: &World, response: &Value) -> String {
    world.call("jobs.steps", json!({"job": response["job"]})).to_string()
}

fn with_data() -> Value {
    json!({"app": "shop", "withData": true})
}

#[track_caller]
fn assert_order(effects: &[String], expected: &[&str]) {
    let positions = Vec::from_iter(
        expected.iter().map(|wanted| effects.iter().position(|effect| effect == wanted)),
    );
    assert!(positions.is_sorted() && !positions.contains(&None), "{effects:#?}");
}

#[test]
fn no_node_continues_and_no_migration_runs_until_all_nodes_have_paused() {
    let world = world();
    world.slow_work.set("pause on b");
    world.up(shop("v2", "true"));
    assert_eq!(world.effects(), ["copy on a", "copy on b", "pause on a"], "UNDO-1");

    world.slow_work.set("");
    world.pass(3);
    assert_order(&world.effects(), &["pause on b", "finish on a", "start shop-web-1 v2"]);
    assert_eq!(snapshots(&world, &["/cause", "/deploy", "/beforeDeploy"]), ["deploy 1 2"]);
}

#[test]
fn a_deploy_that_allows_no_undo_goes_on_without_a_snapshot_unless_one_is_required() {
    let world = world();
    world.failing_work.set("pause on b");
    let deploy = world.up(shop("v2", "true"));
    assert_eq!(world.state(), "running");
    assert!(steps(&world, &deploy).contains("no snapshot was taken: node b: the disk is full"));
    assert_order(&world.effects(), &["pause on a", "discard on a"]);
    assert!(
        world
            .refusal("apps.rollback", with_data())
            .contains("no snapshot from when it left deploy 1")
    );

    world.call("apps.setSnapshots", json!({"app": "shop", "beforeDeploy": "required"}));
    world.up(shop("v3", "true"));
    assert!(world.state().contains("no snapshot was taken"), "{}", world.state());
    assert!(world.effects().iter().all(|effect| !effect.starts_with("st")));
}

/// The shop, whose next snapshot fails. Its calls allow no harm.
fn without_undo() -> World {
    let mut world = world();
    world.bench.allowed.clear();
    world.failing_work.set("copy on a");
    world
}

#[test]
fn a_migration_without_an_undo_needs_consent_each_time() {
    let world = without_undo();
    let is_refused = |release| {
        world.effects();
        world.up(shop(release, "true"));
        world.state().contains("--allow no-undo")
            && world.effects().iter().all(|effect| !effect.starts_with("st"))
    };
    assert!(is_refused("v2"), "UNDO-11: {}", world.state());

    world.bench.request("apps.up", shop("v2", "true")).allowing(HarmKind::NoUndo).send().unwrap();
    world.pass(2);
    assert_eq!(world.state(), "running");
    assert!(is_refused("v3"), "{}", world.state());

    world.call("apps.setSnapshots", json!({"app": "shop", "beforeDeploy": "off"}));
    world.up(shop("v3", "true"));
    assert_eq!(world.state(), "running");
}

#[test]
fn a_migration_under_dev_runs_with_a_warning_if_its_data_cannot_be_copied() {
    let world = without_undo();
    let label = palisade_contract::node::Node::DEV_LABEL;
    world.bench.nodes.change("a", |node| node.labels.extend([(label.to_owned(), "1".to_owned())]));

    let deploy = world.up(shop("v2", "true"));
    assert_eq!(world.state(), "running");
    assert!(steps(&world, &deploy).contains("no snapshot was taken"));
}

#[test]
fn a_rollback_and_a_deploy_without_a_step_need_no_undo() {
    let world = without_undo();
    world.bench.request("apps.up", shop("v2", "true")).allowing(HarmKind::NoUndo).send().unwrap();
    world.pass(2);
    assert_eq!(world.state(), "running");

    world.run("apps.rollback", json!({"app": "shop", "runSteps": true}));
    assert_eq!(world.state(), "running");

    let mut document = shop("v3", "true");
    document["steps"] = json!([]);
    document["after"] = json!({});
    world.up(document);
    assert_eq!(world.state(), "running");
}

#[test]
fn the_snapshot_before_a_migration_may_copy_any_amount() {
    let world = world();
    world.slow_work.set("copy on a");
    world.up(shop("v2", "true"));

    let (ports, view) = (&world.bench.context.ports, world.bench.view());
    let node = ports.nodes.get().unwrap().find(&view, "a").unwrap().unwrap();
    let due = ports.deliveries.get().unwrap().due(&view, &node.id).unwrap();
    let mut work = due.iter().map(|command| &command.payload["work"]);
    let capture = work.find(|work| work["stage"] == "copy").unwrap();
    assert_eq!(capture["expectedPauseMsMax"], 15_000);
    assert_eq!(capture["copiedBytesMax"], Value::Null);
}

#[test]
fn code_and_data_go_back_together_whenever_the_leader_changes() {
    let world = world();
    world.up(shop("v2", "true"));
    let before = live_volumes(&world);
    world.effects();

    world.kills_leaders.set(true);
    world.run("apps.rollback", with_data());
    world.pass(8);
    assert_eq!(world.state(), "running");
    let effects = world.effects();
    assert_order(
        &effects,
        &[
            "fill on b",
            "stop shop-web-1",
            "stop shop-db-1",
            "start shop-db-1 db",
            "start shop-web-1 v1",
        ],
    );
    assert!(effects.iter().all(|effect| !effect.ends_with("v2")), "UNDO-2: {effects:#?}");
    assert!(live_volumes(&world).iter().all(|volume| !before.contains(volume)));
    assert_eq!(snapshots(&world, &["/cause", "/deploy"]), ["restore 2", "deploy 1"]);

    world.run("apps.rollback", json!({"app": "shop", "snapshot": snapshots(&world, &["/id"])[0]}));
    world.pass(8);
    assert_order(&world.effects(), &["fill on a", "start shop-web-1 v2"]);
}

#[test]
fn a_restore_that_is_cancelled_at_any_time_leaves_the_app_whole_and_running() {
    let mut outcomes = std::collections::BTreeSet::new();
    for ticks in 0..8 {
        let world = world();
        world.up(shop("v2", "true"));
        let before = live_volumes(&world);
        let job = world.call("apps.rollback", with_data())["job"].clone();
        for _ in 0..ticks {
            world.settle();
            world.bench.advance(200);
        }
        if world.call("jobs.get", json!({"job": job}))["finishedAt"].is_null() {
            world.call("jobs.cancel", json!({"job": job}));
        }
        world.pass(8);

        let kept = live_volumes(&world).iter().filter(|volume| before.contains(volume)).count();
        let web = world.call("workloads.get", json!({"workload": "shop-web"}));
        outcomes.insert(format!("{kept} {}", web["spec"]["task"]["command"][0].as_str().unwrap()));
        assert_eq!(
            lines(&world.app()["instances"], &["/status/phase"]),
            ["healthy"; 4],
            "UNDO-3: {ticks}"
        );
    }
    assert_eq!(Vec::from_iter(outcomes), ["0 v1", "2 v2"], "UNDO-2");
}

/// Only the agent may be gone. The old release would then go on writing, also to the restored services.
#[test]
fn a_restore_does_not_switch_once_a_node_with_its_data_is_lost() {
    let world = world();
    world.up(shop("v2", "true"));
    let before = live_volumes(&world);
    world.effects();
    let set_phase = |phase| world.bench.change_node("a", &[NODES_KIND], |node| node.phase = phase);

    world.call("apps.rollback", with_data());
    for _ in 0..20 {
        if world.effects().contains(&"stop shop-web-1".to_owned()) {
            break;
        }
        world.bench.advance(100);
        world.settle();
    }
    set_phase(NodePhase::Lost);
    world.pass(3);
    assert_eq!(live_volumes(&world), before, "UNDO-2");
    assert!(world.state().contains("node a was lost before shop-db-1"), "{}", world.state());
    assert_order(&world.effects(), &["start shop-web-1 v2"]);

    set_phase(NodePhase::Ready);
    world.run("apps.rollback", json!({"app": "shop", "snapshot": snapshots(&world, &["/id"])[0]}));
    world.pass(8);
    assert_eq!(world.state(), "running");
    assert!(live_volumes(&world).iter().all(|volume| !before.contains(volume)));
}

#[test]
fn a_copy_that_cannot_be_filled_stops_nothing() {
    let world = world();
    world.up(shop("v2", "true"));
    let before = live_volumes(&world);
    world.effects();
    world.failing_work.set("fill on b");
    world.run("apps.rollback", with_data());

    assert!(world.state().contains("the disk is full"), "{}", world.state());
    assert!(world.effects().iter().all(|effect| effect.starts_with("fill")));
    assert_eq!(live_volumes(&world), before);
    let all = lines(&world.call("volumes.list", json!({})), &["/name", "/id"]);
    assert_eq!(all, before, "the unfilled copies are deleted");
}

#[test]
fn the_snapshot_from_before_a_bad_migration_outlives_the_attempts_to_fix_it() {
    let world = world();
    let failed = world.up(shop("v2", "false"));
    let first = snapshots(&world, &["/id"]).remove(0);
    assert!(steps(&world, &failed).contains(&format!("palisade app restore shop --to {first}")));
    for attempt in 3..15 {
        let retry = world.up(shop(&format!("v{attempt}"), "false"));
        assert!(steps(&world, &retry).contains(&format!("--to {first}")));
    }

    assert_eq!(world.call("apps.rollback", with_data())["snapshot"]["id"], first);
}

#[test]
fn a_plain_rollback_says_that_a_migration_stays_and_the_data_can_follow() {
    let world = world();
    world.up(shop("v2", "true"));
    let warnings = world.run("apps.rollback", json!({"app": "shop"}))["warnings"].to_string();
    assert!(
        warnings.contains("what migrate did") && warnings.contains("--to 1 --with-data"),
        "{warnings}"
    );
    assert_eq!(world.call("apps.rollback", with_data())["snapshot"]["beforeDeploy"], 2);
}

#[test]
fn a_restore_undoes_a_failed_update_and_a_changed_list_of_services() {
    let world = world();
    let mut next = shop("false", "true");
    next["workloads"][2] = spec("mailer", "v2", &json!({}));
    world.up(next);
    world.pass(90);
    assert!(world.state().starts_with("failed"), "{}", world.state());

    world.run("apps.rollback", with_data());
    world.pass(8);
    assert_eq!(world.state(), "running");
    assert_eq!(world.names("workloads.list"), ["shop-db", "shop-web", "shop-worker"]);
}

#[test]
fn an_app_that_was_down_has_its_earlier_deploy_in_the_snapshot() {
    let world = world();
    world.run("apps.down", json!({"app": "shop"}));
    world.up(shop("v2", "true"));
    world.effects();
    world.run("apps.rollback", with_data());
    world.pass(8);
    assert_order(&world.effects(), &["fill on a", "start shop-web-1 v1"]);
}

#[test]
fn a_locked_app_takes_hourly_snapshots_and_is_not_restored() {
    let world = world();
    world.call("apps.lock", json!({"app": "shop", "message": "sale"}));
    world.run("apps.setSnapshots", json!({"app": "shop", "hourly": true}));
    world.bench.advance(3_600_000);
    world.pass(2);
    assert_eq!(snapshots(&world, &["/cause"]), ["hourly", "hourly"]);

    let back = json!({"app": "shop", "snapshot": snapshots(&world, &["/id"])[0]});
    assert!(world.refusal("apps.rollback", back).contains("is locked"));
}

#[test]
fn a_pause_ends_when_another_node_loses_its_agent() {
    let world = world();
    world.slow_work.set("pause on b");
    world.run("apps.snapshot", json!({"app": "shop"}));
    world.bench.nodes.change("b", |node| node.session = None);
    world.pass(3);
    assert_order(&world.effects(), &["pause on a", "discard on a"]);
}

#[test]
fn a_replaced_volume_does_not_take_a_users_snapshot_with_it_unasked() {
    let world = world();
    world.run("apps.snapshot", json!({"app": "shop"}));
    let id = snapshots(&world, &["/id"]).remove(0);
    world.run("apps.rollback", json!({"app": "shop", "snapshot": id}));
    world.pass(8);

    let old = world.names("volumes.list").into_iter().find(|name| name.contains('~')).unwrap();
    assert!(world.refusal("volumes.remove", json!({"volume": old})).contains(&id));
    world.run("apps.down", json!({"app": "shop", "volumes": true}));
}

#[test]
fn a_snapshot_that_a_move_leaves_behind_is_usable_only_while_its_node_is() {
    let world = World::with_volumes();
    world.up(super::world::shop("v1", "true"));
    world.run("apps.snapshot", json!({"app": "shop"}));
    let node = snapshots(&world, &["/volumes/0/node"]).remove(0);
    let back = json!({"app": "shop", "snapshot": snapshots(&world, &["/id"])[0]});
    world.run("volumes.move", json!({"volume": "shop-db-1.data"}));
    world.pass(8);

    world.bench.nodes.change(&node, |node| node.schedulable = false);
    assert!(world.refusal("apps.rollback", back.clone()).contains("it is cordoned"));

    world.bench.nodes.change(&node, |node| node.schedulable = true);
    assert!(world.run("apps.rollback", back)["warnings"].to_string().contains("move back"));
    world.pass(8);
    assert_eq!(world.state(), "running");

    world.bench.nodes.change(&node, |node| node.phase = NodePhase::Retired);
    assert_eq!(snapshots(&world, &["/cause"]), ["restore"]);
}

#[test]
fn the_data_of_a_service_that_has_left_is_reported() {
    let world = world();
    let findings = || crate::left_data::findings(&world.bench.view()).unwrap();
    assert!(findings().is_empty());

    let mut smaller = shop("v1", "true");
    smaller["workloads"].as_array_mut().unwrap().remove(0);
    smaller["after"] = json!({});
    world.up(smaller);
    world.pass(3);
    assert!(findings()[0].message.ends_with("used shop-web-1.data"));
}
