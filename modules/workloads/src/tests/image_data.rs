//! The data at a `VOLUME` of an image follows its instance's successors.

use palisade_contract::node::NodePhase;
use palisade_instances::volumes::{VOLUMES, VolumeRow, find_in};
use palisade_node_config::instance::IMAGE_VOLUME;

use super::{volumes::set_phase, *};

const ALL: [&str; 2] = ["a", "b"];

fn site(port: u16) -> Value {
    json!({
        "name": "site", "update": {"minHealthy": "0s", "autoRevert": true},
        "ports": [{"name": format!("p{port}")}],
        "task": {"image": "site:1"},
    })
}

/// Lets the agents work. A version with port 0 crashes. No two instances ever have the same data.
fn settle(world: &World) {
    for node in ALL.into_iter().cycle().take(30) {
        world.bench.settle();
        let (mut status, told) = (world.status_of(node), world.told(node));
        for one in &mut status.instances {
            status.images.insert(one.id.clone(), "digest".into());
            match told.spec.instances[&one.id].ports.contains_key("p0") {
                true => (one.phase, one.restarts) = (InstancePhase::CrashLoop, 5),
                false => one.code = IMAGE_VOLUME.into(),
            }
        }
        world.report_as(node, &status);
        assert!(data(world).windows(2).all(|pair| pair[0] != pair[1]), "SAFE-1");
    }
}

/// Whose data the instances on `b` have.
fn data(world: &World) -> Vec<String> {
    let all = world.told("b").spec.instance_options.into_iter();
    let mut all = Vec::from_iter(
        all.map(|(id, task)| task.settings.container.image_volumes_of.unwrap_or(id.key())),
    );
    all.sort();
    all
}

/// The workload runs on `b`, which is not the node that the placer would choose now.
fn running(spec: Value) -> World {
    let world = World::new(&ALL);
    for node in ALL {
        world.change_node(node, |node| {
            node.facts.drivers.extend(["docker", "docker.v4"].map(str::to_owned));
            node.schedulable = node.name == "b";
        });
    }
    world.apply(spec);
    settle(&world);
    world.change_node("a", |node| node.schedulable = true);
    world
}

#[test]
fn data_survives_an_update_a_revert_and_a_scale_to_zero() {
    let world = running(with(site(1), &json!({"count": 2})));
    let before = data(&world);
    let scaled = |count| with(site(2), &json!({"count": count}));
    for specs in [vec![site(2)], vec![site(0)], vec![scaled(0), scaled(2)]] {
        for spec in specs {
            assert_eq!(world.apply(spec)["plan"]["warnings"], Value::Null);
            settle(&world);
        }
        assert_eq!(world.lines(), ["site-1 b healthy", "site-2 b healthy"]);
        assert!(world.instances().iter().all(|one| one["ports"]["p2"].is_number()));
        assert_eq!(data(&world), before);
    }
}

#[test]
fn the_fix_of_an_instance_that_never_stayed_up_gets_its_data() {
    let limit = json!({"placement": {"limit": 1}});
    let world = running(with(site(0), &limit));
    let before = data(&world);
    for port in [1, 2] {
        world.apply(with(site(port), &limit));
        settle(&world);
        assert_eq!((world.phase("site"), data(&world)), ("running".into(), before.clone()));
    }
}

#[test]
fn a_change_that_would_strand_the_data_is_refused() {
    let world = running(site(1));
    let elsewhere = json!({"placement": {"excludes": ["b"]}});
    for (change, why) in [
        (&elsewhere, "rules out"),
        (&json!({"resources": {"cpumem": {"cpu-request": 9}}}), "cannot take"),
        (&json!({"update": {"canary": 1}}), "canary"),
    ] {
        assert!(world.refusal(&with(site(2), change)).contains(why), "{why}");
    }
    assert_eq!(world.workload("site")["version"], 1);
    let mut spec = with(site(2), &elsewhere);
    spec["task"]["container"]["keepImageVolumes"] = false.into();
    world.apply(spec);
    settle(&world);
    assert_eq!(world.lines(), ["site-2 a healthy"]);
}

#[test]
fn a_finished_instance_is_not_run_again_without_its_data() {
    let world = running(with(site(1), &json!({"restart": {"mode": "never"}})));
    let mut status = world.status_of("b");
    status.instances.iter_mut().for_each(|one| one.phase = InstancePhase::Exited);
    world.report_as("b", &status);
    world.bench.settle();
    world.change_node("b", |node| node.pool = "other".into());
    let refusal = world.call("workloads.start", json!({"workload": "site", "revive": true}));
    assert!(refusal.unwrap_err().detail.contains("rules out"));
}

#[test]
fn an_instance_with_data_is_not_moved_and_waits_for_its_lost_node() {
    let world = running(site(1));
    world.ask("site-1", |_| {});
    settle(&world);
    assert_eq!(world.lines(), ["site-1 b healthy"]);
    set_phase(&world, "b", NodePhase::Lost);
    world.settle(&["a"]);
    assert_eq!(world.lines(), ["site-1 b lost"]);
    set_phase(&world, "b", NodePhase::Retired);
    world.settle(&["a"]);
    assert_eq!(world.lines(), ["site-1 a healthy"]);
}

#[test]
fn an_empty_volume_does_not_hide_the_data() {
    let world = running(site(1));
    let mut status = world.status_of("b");
    status.instances[0].message = "the data in the image's VOLUME /a, /b stays on this node; \
                                   side: the data in the image's VOLUME /c is on this node"
        .into();
    world.report_as("b", &status);
    let mounting = |path: &str, shared: bool| {
        let mut spec = site(1);
        spec["task"]["mounts"] = json!([{"volume": "data", "path": path, "shared": shared}]);
        spec
    };
    for shared in [false, true] {
        assert!(world.refusal(&mounting("/b", shared)).contains("would hide"));
    }
    world.apply(mounting("/c", false));
}

#[test]
fn a_removal_or_a_host_path_over_the_data_needs_consent() {
    let world = running(site(1));
    let mut status = world.status_of("b");
    status.instances[0].message = "the data in the image's VOLUME /a stays on this node".into();
    world.report_as("b", &status);

    let mut spec = site(1);
    spec["task"]["mounts"] = json!([{"hostPath": "/srv/a", "path": "/a"}]);
    assert!(world.refusal(&spec).contains("would hide"));

    let removal = json!({"workload": "site"});
    let refusal = world.call("workloads.remove", removal.clone()).unwrap_err();
    assert!(refusal.hint.unwrap().ends_with("--allow strand-data"));
    assert_eq!(world.stranding("workloads.remove", removal)["harms"][0]["allowed"], true);
}

#[test]
fn a_spec_of_0_7_0_keeps_the_data_from_its_first_update_on() {
    let world = running(with(site(1), &json!({"name": "other", "count": 0})));
    let keeps = || world.workload("site")["spec"]["task"]["container"]["keepImageVolumes"].take();
    let on_b = |port| with(site(port), &json!({"placement": {"includes": ["b"]}}));
    world.apply(on_b(1));
    world.remove_from_specs("keepImageVolumes");
    settle(&world);
    let before = data(&world);

    assert_eq!(world.apply(on_b(1))["change"], "unchanged");
    assert_eq!(keeps(), Value::Null);

    // The first one fails, and is reverted to the spec that lacks the setting.
    for port in [0, 2] {
        world.apply(on_b(port));
        settle(&world);
        assert_eq!(world.lines(), ["site-1 b healthy"]);
        assert_eq!((keeps(), data(&world)), (json!(true), before.clone()));
    }
}

/// Puts a volume for `/data` of `site-1` in place, as a restore does.
fn restore(world: &World, node: &str) {
    let name = "site-1.VOLUME-data~restored".to_owned();
    let mut copy = VolumeRow::new(&world.bench.context, &world.bench.view(), "", name);
    (copy.node, copy.node_name, copy.used) = (Some(world.node_id(node)), node.to_owned(), true);
    world.bench.commit(|tx| {
        let mut copy = copy.clone();
        crate::volume_users::give_to_next_instance(tx, &mut copy)?;
        copy.name = copy.plain_name().to_owned();
        Ok(tx.put(&VOLUMES, &copy.id, &copy)?)
    });
    settle(world);
}

fn mounted_paths(world: &World, node: &str) -> Vec<String> {
    let tasks = world.told(node).spec.instance_options.into_values();
    tasks.flat_map(|task| task.mounts).map(|mount| mount.path).collect()
}

#[test]
fn a_restored_volume_follows_the_successors_until_the_data_is_given_up() {
    let world = running(site(1));
    restore(&world, "a");
    let scaled = |count| with(site(2), &json!({"count": count}));
    for specs in [vec![], vec![site(2)], vec![site(0)], vec![scaled(0), scaled(1)]] {
        for spec in specs {
            assert_eq!(world.apply(spec)["plan"]["warnings"], Value::Null);
            settle(&world);
        }
        assert_eq!(world.lines(), ["site-1 a healthy"]);
        assert_eq!(mounted_paths(&world, "a"), ["/data"]);
    }

    let mut spec = with(site(2), &json!({"placement": {"excludes": ["a"]}}));
    spec["task"]["container"]["keepImageVolumes"] = false.into();
    world.apply(spec);
    settle(&world);
    assert_eq!(world.lines(), ["site-2 b healthy"]);
}

#[test]
fn a_volume_on_a_removed_node_does_not_keep_its_instance_from_starting() {
    let world = running(site(1));
    restore(&world, "b");
    set_phase(&world, "b", NodePhase::Retired);
    world.settle(&["a"]);
    assert_eq!(world.lines(), ["site-1 a healthy"]);
    assert!(mounted_paths(&world, "a").is_empty());
}

/// The workload runs on `b` with a volume for its `VOLUME`, whose last backup has files or not.
fn backed_up(is_empty: bool) -> World {
    let world = running(site(1));
    restore(&world, "b");
    world.bench.commit(|tx| {
        let mut volume = find_in(tx, "", "site-1.VOLUME-data")?.unwrap();
        let backup = json!({"id": "0000abcd", "isEmpty": is_empty});
        volume.upkeep.last_backup = Some(serde_json::from_value(backup).unwrap());
        Ok(tx.put(&VOLUMES, &volume.id, &volume)?)
    });
    world
}

/// What `palisade why` concludes about the workload.
fn why(world: &World) -> String {
    let found = crate::present::workloads(&world.bench.context, &world.bench.view(), "site", None);
    found.unwrap().remove(0).state
}

#[test]
fn a_volume_with_a_backup_waits_for_a_choice_when_its_node_is_removed() {
    let restore_command = "`palisade volume restore site-1.VOLUME-data --switch --tenant ";
    for is_scaled_to_zero in [false, true] {
        let world = backed_up(false);
        if is_scaled_to_zero {
            world.apply(with(site(1), &json!({"count": 0})));
            settle(&world);
        } else {
            set_phase(&world, "b", NodePhase::Lost);
            world.settle(&["a"]);
            assert!(why(&world).contains(restore_command), "{}", why(&world));
        }
        set_phase(&world, "b", NodePhase::Retired);
        for count in [u32::from(!is_scaled_to_zero), 1] {
            // The label makes the planner run, also while there is no instance.
            world.apply(with(site(1), &json!({"count": count, "labels": {"planned": "again"}})));
            world.settle(&["a"]);
        }

        assert!(world.told("a").spec.instances.is_empty(), "{:?}", world.lines());
        for command in [restore_command, "`palisade volume rm site-1.VOLUME-data --force"] {
            assert!(why(&world).contains(command), "{}", why(&world));
        }
    }
}

#[test]
fn deleting_a_stranded_volume_starts_its_instance_empty() {
    let world = backed_up(false);
    set_phase(&world, "b", NodePhase::Retired);
    world.settle(&["a"]);

    world.call("volumes.remove", json!({"volume": "site-1.VOLUME-data", "force": true})).unwrap();
    world.settle(&["a"]);

    assert_eq!(world.lines(), ["site-1 a healthy"]);
    assert!(mounted_paths(&world, "a").is_empty());
}

#[test]
fn a_backup_without_files_is_not_waited_for() {
    let world = backed_up(true);
    set_phase(&world, "b", NodePhase::Retired);
    world.settle(&["a"]);
    assert_eq!(world.lines(), ["site-1 a healthy"]);
}

#[test]
fn doctor_learns_of_a_volume_that_a_list_of_backed_up_volumes_leaves_out() {
    let mut spec = site(1);
    spec["task"]["mounts"] = json!([{"volume": "dumps", "path": "/dumps"}]);
    let world = running(spec);
    restore(&world, "b");
    let unlisted = || crate::risks::unlisted_image_data(&world.bench.view()).unwrap();
    assert_eq!(unlisted(), [""; 0]);

    // No module of this world has backups, so none would admit the spec.
    let id = world.workload("site")["id"].as_str().unwrap().to_owned();
    world.bench.commit(|tx| {
        let mut row = tx.get(&crate::records::WORKLOADS, &id)?.unwrap();
        row.spec.backup = serde_json::from_value(json!({"volumes": ["dumps"]})).unwrap();
        Ok(tx.put(&crate::records::WORKLOADS, &id, &row)?)
    });
    assert_eq!(unlisted(), ["site-1 (/data)"]);
}

#[test]
fn drains_and_removals_learn_of_the_data_without_reading_text() {
    let mut without_data = site(1);
    without_data["task"]["container"]["keepImageVolumes"] = false.into();
    for (spec, has_data) in [(site(1), true), (without_data, false)] {
        let world = running(spec);
        let id = palisade_contract::InstanceId::parse(world.instances()[0]["id"].as_str().unwrap())
            .unwrap();
        let is_tied = crate::has_only_image_data(&world.bench.context, &world.bench.view(), &id);
        assert_eq!(is_tied.unwrap(), has_data);

        let removal = world.call("workloads.remove", json!({"workload": "site"}));
        assert_eq!(removal.is_err(), has_data);
    }
}
