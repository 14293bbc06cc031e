//! Named volumes through updates, scaling, lost nodes and deletion.

use palisade_contract::{
    Code, SessionId, Sweep,
    command::{Answer, CommandResult},
    instance_options::Mount,
    node::NodePhase,
};
use palisade_state::Fence;

use super::*;
use crate::NODES_KIND;

const BOTH: [&str; 2] = ["a", "b"];

/// Two nodes whose agents know volumes.
pub(super) fn world() -> World {
    let world = World::new(&BOTH);
    BOTH.iter().for_each(|node| upgrade(&world, node));
    world
}

pub(super) fn upgrade(world: &World, node: &str) {
    let kinds = [palisade_capacity::NODES_KIND];
    let drivers = ["process.v2", "process.v4"].map(str::to_owned);
    world.bench.change_node(node, &kinds, |node| node.facts.drivers.extend(drivers.clone()));
}

pub(super) fn set_phase(world: &World, node: &str, phase: NodePhase) {
    let kinds = [NODES_KIND, palisade_capacity::NODES_KIND];
    world.bench.change_node(node, &kinds, |node| node.phase = phase);
}

pub(super) fn db(count: usize, program: &str) -> Value {
    json!({
        "name": "db", "count": count, "update": {"minHealthy": "0s"},
        "task": {"command": [program], "mounts": [{"volume": "data", "path": "data"}]},
    })
}

/// The node and the mount of each instance that is in a node's spec, by name.
pub(super) fn mounted(
    world: &World,
    nodes: &[&'static str],
) -> BTreeMap<String, (&'static str, Mount)> {
    let mut found = BTreeMap::new();
    for node in nodes {
        let spec = world.told(node).spec;
        for (id, options) in spec.instance_options {
            found.insert(spec.instances[&id].name.clone(), (*node, options.mounts[0].clone()));
        }
    }
    found
}

pub(super) fn states(world: &World) -> Vec<String> {
    let list = world.call("volumes.list", json!({})).unwrap();
    let line = |one: &Value| format!("{} {}", one["name"], one["state"]).replace('"', "");
    let mut lines: Vec<String> = list.as_array().unwrap().iter().map(line).collect();
    lines.sort();
    lines
}

pub(super) fn remove(world: &World, volume: &str, force: bool) -> Result<Value> {
    world.call("volumes.remove", json!({"volume": volume, "force": force}))
}

fn message(world: &World, instance: &str) -> String {
    let found = world.call("instances.get", json!({ "instance": instance })).unwrap();
    found["status"]["message"].as_str().unwrap().to_owned()
}

/// The node's agent answers its next command. Returns the volume that it was to delete.
pub(super) fn answer_deletion(world: &World, node: &str, answer: &Answer) -> Option<String> {
    world.bench.settle();
    let (cx, node) = (&world.bench.context, world.node_id(node));
    let (port, session) = (cx.ports.deliveries.get().unwrap(), SessionId::mint(&*cx.rt));
    let command = port.due(&world.bench.view(), &node).unwrap().pop()?;
    world
        .bench
        .commit(|tx| port.send(tx, &command.id, (&node, &session), Fence::NONE, false).map(drop));
    world.bench.commit(|tx| port.answered(tx, &command.id, (&node, &session), answer));
    world.bench.settle();
    command.payload["volume"].as_str().map(str::to_owned)
}

pub(super) fn done() -> Answer {
    Answer::Succeeded(CommandResult::default())
}

#[test]
fn each_number_keeps_its_volume_and_node_through_updates_scaling_and_removal() {
    let world = world();
    world.apply(db(3, "v1"));
    world.settle(&BOTH);
    let first = mounted(&world, &BOTH);
    assert_eq!(first.keys().collect::<Vec<_>>(), ["db-1", "db-2", "db-3"]);
    assert!(first.values().all(|(_, mount)| mount.must_exist), "VOL-3");

    let plan = world.apply(db(3, "v2"))["plan"].clone();
    assert_eq!(plan["start"][0], json!({"instance": "db-1", "node": first["db-1"].0}));
    assert_eq!(plan["warnings"], Value::Null);
    world.bench.settle();
    assert_eq!(mounted(&world, &BOTH).len(), 2, "one stops, and nothing starts until it has");
    world.settle(&BOTH);
    assert_eq!((world.phase("db"), mounted(&world, &BOTH)), ("running".into(), first.clone()));

    // The highest numbers go, even if a lower one is the unhealthy one.
    world.answer(
        |name| if name == "db-1" { InstancePhase::Unhealthy } else { InstancePhase::Healthy },
    );
    world.settle(&BOTH);
    assert_eq!(world.apply(db(1, "v2"))["plan"]["stop"], json!(["db-2", "db-3"]));
    world.settle(&BOTH);
    assert_eq!(states(&world), ["db-1.data attached", "db-2.data detached", "db-3.data detached"]);

    world.call("workloads.remove", json!({"workload": "db"})).unwrap();
    world.settle(&BOTH);
    assert!(world.names().is_empty());
    world.apply(db(3, "v3"));
    world.settle(&BOTH);
    assert_eq!(mounted(&world, &BOTH), first);
    world.books_balance();
}

#[test]
fn an_update_that_cannot_run_on_the_volumes_node_halts_before_it_stops_anything() {
    let world = world();
    let sized = |memory: &str| json!({"resources": {"cpumem": {"memory-request": memory}}});
    world.apply(with(db(1, "v1"), &sized("3GiB")));
    world.settle(&BOTH);
    world.apply(with(db(1, "v2"), &sized("3GiB")));
    world.settle(&BOTH);
    assert_eq!(world.phase("db"), "running", "it fits in the old one's place");
    let before = world.instances();
    let other = if mounted(&world, &BOTH)["db-1"].0 == "a" { "b" } else { "a" };
    for change in [sized("5GiB"), json!({"placement": {"includes": [other]}})] {
        world.apply(with(db(1, "v3"), &change));
        world.settle(&BOTH);
        let status = world.workload("db")["status"].to_string();
        assert!(status.contains("halted") && status.contains("holds volume db-1.data"), "{status}");
        assert_eq!(world.instances(), before);
    }
}

#[test]
fn an_instance_waits_for_its_lost_node_until_its_volume_is_given_up() {
    let world = world();
    world.apply(db(1, "v1"));
    world.settle(&BOTH);
    let (home, old) = mounted(&world, &BOTH)["db-1"].clone();
    let other = [if home == "a" { "b" } else { "a" }];
    let id = world.instances()[0]["id"].clone();
    set_phase(&world, home, NodePhase::Lost);
    world.settle(&other);
    assert!(message(&world, "db-1").contains("volume rm db-1.data --force"));
    assert_eq!(
        (world.phase("db"), states(&world)),
        ("degraded".into(), vec!["db-1.data unavailable".into()])
    );
    set_phase(&world, home, NodePhase::Ready);
    world.settle(&BOTH);
    assert_eq!((world.phase("db"), &world.instances()[0]["id"]), ("running".into(), &id));

    set_phase(&world, home, NodePhase::Lost);
    world.apply(db(1, "v2"));
    world.settle(&other);
    assert!(mounted(&world, &other).is_empty());
    assert_eq!(remove(&world, "db-1.data", false).unwrap_err().code, Code::InvalidState);
    remove(&world, "db-1.data", true).unwrap();
    world.settle(&other);
    assert_ne!(mounted(&world, &other)["db-1"].1.volume, old.volume);
    assert_eq!(states(&world), ["db-1.data attached", "db-1.data deleting"]);
    assert!(mounted(&world, &[home]).is_empty());
    set_phase(&world, home, NodePhase::Retired);
    world.bench.advance(31_000);
    world.settle(&other);
    assert_eq!(
        (world.phase("db"), states(&world)),
        ("running".into(), vec!["db-1.data attached".into()])
    );
    world.books_balance();
}

#[test]
fn a_removed_node_leaves_the_instance_waiting() {
    let world = world();
    world.apply(db(1, "v1"));
    world.settle(&BOTH);
    let home = mounted(&world, &BOTH)["db-1"].0;
    let other = [if home == "a" { "b" } else { "a" }];
    set_phase(&world, home, NodePhase::Retired);
    world.settle(&other);
    assert!(message(&world, "db-1").contains("holds volume db-1.data, but was removed"));
    remove(&world, "db-1.data", true).unwrap();
    world.settle(&other);
    assert_eq!(world.phase("db"), "running");
}

#[test]
fn an_instance_on_a_removed_node_does_not_take_its_volume_back_there() {
    use palisade_instances::volumes::VOLUMES;
    let world = world();
    world.apply(db(1, "v1"));
    world.settle(&BOTH);
    let (home, mount) = mounted(&world, &BOTH)["db-1"].clone();
    set_phase(&world, home, NodePhase::Retired);
    // The machine joins again and reports the volume, before the instance is replaced.
    let again = world.bench.node("again", 1000, 1 << 30);
    world.bench.commit(|tx| {
        let mut volume = tx.get(&VOLUMES, &mount.volume)?.unwrap();
        volume.node = Some(again.clone());
        Ok(tx.put(&VOLUMES, &mount.volume, &volume)?)
    });
    world.apply(db(0, "v1"));
    world.bench.settle();
    let volume = VOLUMES.get(&world.bench.view(), &mount.volume).unwrap().unwrap();
    assert_eq!(volume.value.node, Some(again), "VOL-13");
}

#[test]
fn a_volume_is_deleted_on_its_node_once_nothing_uses_it() {
    let world = world();
    world.apply(db(1, "v1"));
    world.settle(&BOTH);
    let (home, mount) = mounted(&world, &BOTH)["db-1"].clone();
    for force in [false, true] {
        assert_eq!(
            remove(&world, "db-1.data", force).unwrap_err().detail,
            "volume db-1.data is in use by db-1"
        );
    }
    world.apply(db(0, "v1"));
    world.settle(&BOTH);
    remove(&world, "db-1.data", false).unwrap();
    let failure =
        Answer::Failed(CommandResult { message: "busy".into(), ..CommandResult::default() });
    assert_eq!(answer_deletion(&world, home, &failure).as_ref(), Some(&mount.volume));
    assert_eq!(
        world.call("volumes.get", json!({"volume": "db-1.data"})).unwrap()["message"],
        "busy"
    );
    world.bench.advance(1000);
    assert_eq!(answer_deletion(&world, home, &done()), Some(mount.volume));
    assert!(states(&world).is_empty());
}

#[test]
fn force_deletes_a_volume_whose_instance_last_ran_on_a_lost_or_removed_node() {
    for phase in [NodePhase::Lost, NodePhase::Retired] {
        let world = world();
        world.apply(db(1, "v1"));
        world.settle(&BOTH);
        let (home, _) = mounted(&world, &BOTH)["db-1"].clone();

        // No reconciler is woken, so the instance still has the process of its last report.
        world.bench.nodes.change(home, |node| node.phase = phase);
        let refusal = remove(&world, "db-1.data", true).err().map(|error| error.detail);
        assert_eq!(refusal, None, "{phase:?}");
    }
}

#[test]
fn tenants_have_their_own_volumes_and_a_deleted_tenant_loses_them() {
    let world = World::new(&["a"]);
    upgrade(&world, "a");
    for tenant in ["acme", "other"] {
        world.apply(with(db(1, "v1"), &json!({ "tenant": tenant })));
    }
    world.settle(&["a"]);
    let get = |volume: &Value, tenant: &str| {
        world.call("volumes.get", json!({"volume": volume, "tenant": tenant}))
    };
    let [acme, other] =
        ["acme", "other"].map(|tenant| get(&json!("db-1.data"), tenant).unwrap()["id"].clone());
    assert_ne!(acme, other);
    assert_eq!(get(&acme, "other").unwrap_err().code, Code::NotFound);
    let sweep = || {
        let (mut left, cx) = (Sweep::Done, &world.bench.context);
        world
            .bench
            .commit(|tx| WorkloadsModule.tenant_deleted(cx, tx, "acme").map(|now| left = now));
        world.settle(&["a"]);
        left
    };
    assert_eq!([sweep(), sweep()], [Sweep::Again; 2]);
    assert_eq!(json!(answer_deletion(&world, "a", &done())), acme);
    assert_eq!((sweep(), states(&world)), (Sweep::Done, vec!["db-1.data attached".into()]));
}

#[test]
fn a_plan_warns_of_data_that_an_update_leaves_behind() {
    let world = world();
    let bare = |program: &str| with(db(2, ""), &json!({"task": {"command": [program]}}));
    let warnings = |spec: Value| {
        let input = with(spec, &json!({"workload": "db"}));
        let plan = world.stranding("workloads.apply", input)["plan"].clone();
        world.settle(&BOTH);
        assert_eq!(world.phase("db"), "running");
        format!("{} {}", plan["warnings"], plan["warningCodes"])
    };
    assert_eq!(warnings(bare("v1")), "null null");
    assert!(warnings(bare("v2")).contains("discards any files written by db-1 and 1 more"));
    assert!(warnings(db(2, "v3")).ends_with(r#" [{"code":"discardsFiles"}]"#));
    assert_eq!(world.names(), ["db-1", "db-2"]);
    assert!(world.refusal(&bare("v4")).contains("--allow strand-data"));
    let unmounted = warnings(bare("v4"));
    assert!(unmounted.contains("do not mount volume data"));
    assert!(unmounted.ends_with(r#" [{"code":"unmountsVolume","volume":"data"}]"#), "{unmounted}");
}

#[test]
fn an_instance_that_keeps_away_from_its_peers_is_replaced_on_its_own_node() {
    let world = world();
    for program in ["v1", "v2"] {
        let mut spec = db(2, program);
        spec["placement"] = json!({"affinity": [{"awayFrom": "db"}]});
        world.apply(spec);
        world.settle(&BOTH);
    }
    assert_eq!(world.workload("db")["status"]["rollout"]["state"], "complete");
}

#[test]
fn a_renamed_volume_is_refused() {
    let world = world();
    world.apply(db(1, "v1"));
    world.settle(&BOTH);
    let mut renamed = with(db(1, "v1"), &json!({"workload": "db"}));
    renamed["task"]["mounts"][0]["volume"] = json!("other");

    assert!(world.refusal(&renamed).contains("its data is in db-1.data"));
}
