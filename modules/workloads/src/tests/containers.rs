//! Container specs, their placement, and the digest of a version.

use palisade_contract::{instance_options::Container, node::NodePhase};

use super::*;

fn redis(count: u32) -> Value {
    json!({
        "name": "redis", "count": count,
        "task": {"image": "redis:7", "args": ["--save", ""]},
        "ports": [{"name": "db", "containerPort": 6379}],
        "update": {"minHealthy": "0s"},
    })
}

impl World {
    fn add_engine(&self, node: &str) {
        let kinds = [palisade_capacity::NODES_KIND];
        let drivers = ["docker", "docker.v4"].map(str::to_owned);
        self.bench.change_node(node, &kinds, |node| node.facts.drivers.extend(drivers.clone()));
    }

    /// The spec version and the container of each instance on a node.
    fn containers(&self, node: &str) -> Vec<(u64, Container)> {
        let spec = self.told(node).spec;
        let one = |(id, instance): (_, &palisade_contract::node::InstanceSpec)| {
            (instance.spec_version, spec.instance_options[id].container.clone().unwrap())
        };
        spec.instances.iter().map(one).collect()
    }

    fn digests(&self, node: &str) -> Vec<(u64, String)> {
        self.containers(node).into_iter().map(|(version, one)| (version, one.digest)).collect()
    }

    fn report_digest(&self, node: &str, digest: &str) {
        let mut status = self.status_of(node);
        status.images =
            status.instances.iter().map(|one| (one.id.clone(), digest.into())).collect();
        self.report_as(node, &status);
        self.bench.settle();
    }
}

#[test]
fn a_container_waits_for_a_node_with_an_engine() {
    let world = World::new(&["a"]);
    assert_eq!(world.apply(redis(1))["spec"]["driver"], "docker");
    world.settle(&["a"]);
    let message = world.instances()[0]["status"]["message"].to_string();
    assert!(message.contains("no Docker or Podman engine"), "{message}");
    world.add_engine("a");
    world.settle(&["a"]);
    let container = &world.containers("a")[0].1;
    assert_eq!((container.entrypoint_len, container.ports["db"]), (0, 6379));
    let as_command = json!({"task": {"image": "redis:7", "command": ["--save", ""]}});
    assert_eq!(world.apply(with(redis(1), &as_command))["change"], "updated");
}

#[test]
fn all_instances_of_a_version_run_the_first_digest_that_was_reported() {
    let world = World::new(&["a", "b"]);
    world.add_engine("a");
    world.add_engine("b");
    world.apply(redis(1));
    world.bench.settle();
    // A version that is made before the first report shares the digest as well.
    world.apply(redis(2));
    world.bench.settle();
    world.report_digest("a", "one");
    world.report_digest("b", "two");
    assert_eq!(world.digests("a"), [(1, "one".to_owned())]);
    assert_eq!(world.digests("b"), [(2, "one".to_owned())], "it is restarted with the digest");
    world.report_digest("b", "one");
    assert_eq!(world.digests("b"), [(2, "one".to_owned())]);
    assert!(world.instances().iter().all(|one| one["status"]["imageDigest"] == "one"));

    let pinned = |world: &World| -> Vec<String> {
        world.settle(&["a", "b"]);
        ["a", "b"].iter().flat_map(|node| world.digests(node)).map(|one| one.1).collect()
    };
    world.apply(redis(3));
    assert_eq!(pinned(&world), ["one"; 3]);
    world.apply(with(redis(3), &json!({"task": {"image": "redis:7"}})));
    assert_eq!(pinned(&world), [""; 3], "a new template resolves the tag again");
    world.call("workloads.rollback", json!({"workload": "redis"})).unwrap();
    assert_eq!(pinned(&world), ["one"; 3]);
}

fn with_share() -> Value {
    let options = json!({"type": "nfs", "device": ":/export", "o": "addr=192.0.2.1"});
    let mut spec = redis(1);
    spec["task"]["mounts"] = json!([{"path": "/data", "remote": {"options": options}}]);
    spec
}

#[test]
fn a_remote_volume_follows_its_instance_to_any_node_that_allows_it() {
    let nodes = ["a", "b", "c"];
    let world = World::new(&nodes);
    for name in nodes {
        world.add_engine(name);
    }
    let allow = |name: &str| {
        world.change_node(name, |node| node.facts.drivers.push("remote-volumes.v1".into()));
    };
    allow("b");
    world.apply(with_share());
    world.settle(&nodes);
    let task = world.told("b").spec.instance_options.into_values().next().unwrap();
    assert!(task.mounts.is_empty() && task.settings.mounts["/data"].remote.is_some());

    allow("c");
    world.apply(with(with_share(), &json!({"placement": {"excludes": ["b"]}})));
    world.settle(&["a", "c"]);
    assert!(world.containers("c").is_empty(), "the old writer has not stopped");
    world.settle(&nodes);
    assert_eq!(nodes.map(|name| world.containers(name).len()), [0, 0, 1]);
}

/// A world in which a spec has started on node `a`, and node `b` could run it too.
fn sharing(mut spec: Value) -> World {
    let world = World::new(&["a", "b"]);
    let allow = |name: &str| {
        world.add_engine(name);
        world.change_node(name, |node| node.facts.drivers.push("remote-volumes.v1".into()));
    };
    allow("a");
    spec["task"]["container"] = json!({"keepImageVolumes": false});
    world.apply(spec);
    world.settle(&["a", "b"]);
    allow("b");
    world
}

/// Gives node `a` a phase, and returns how many containers node `b` has five minutes later.
fn replacements(world: &World, phase: NodePhase) -> usize {
    let now_ms = world.bench.view().clock().now_ms;
    world.change_node("a", |node| {
        node.phase = phase;
        node.disconnected_at_ms = Some(now_ms);
    });
    world.settle(&["b"]);
    world.bench.advance(300_000);
    world.settle(&["b"]);
    world.containers("b").len()
}

#[test]
fn the_one_writer_of_a_remote_volume_waits_until_its_lost_node_is_removed() {
    let world = sharing(with_share());
    assert_eq!(replacements(&world, NodePhase::Lost), 0);
    assert_eq!(replacements(&world, NodePhase::Retired), 1);
}

#[test]
fn other_users_of_a_remote_volume_are_replaced() {
    let with_mount = |flag: &str| {
        let mut spec = with_share();
        spec["task"]["mounts"][0][flag] = json!(true);
        spec
    };
    for (spec, count) in [
        (with_mount("readOnly"), 1),
        (with_mount("overlap"), 1),
        (with(with_share(), &json!({"disconnect": {"replaceAfter": "1m"}})), 1),
        (with(with_share(), &json!({"count": 2})), 2),
    ] {
        let world = sharing(spec.clone());
        assert_eq!(replacements(&world, NodePhase::Lost), count, "{spec}");
    }
}

#[test]
fn no_task_of_a_tenant_gets_a_remote_volume() {
    let world = World::new(&[]);
    let mut spec = with(with_share(), &json!({"tenant": "acme"}));
    assert!(world.refusal(&spec).contains("/task/mounts/0/remote"));

    spec["sidecars"] = json!([{"name": "sync", "mounts": spec["task"]["mounts"]}]);
    spec["task"]["mounts"] = json!([]);
    assert!(world.refusal(&spec).contains("/sidecars/0/mounts/0/remote"));
}

#[test]
fn a_tenant_may_ask_for_kvm() {
    let world = World::new(&["a"]);
    world.add_engine("a");
    let task = json!({"image": "qemu", "user": "1000", "container": {"kvm": true}});
    world.apply(with(redis(1), &json!({"tenant": "acme", "task": task})));
    world.settle(&["a"]);
    let (_, task) = world.told("a").spec.instance_options.pop_first().unwrap();
    assert!(task.settings.container.kvm);
}

#[test]
fn a_restart_limit_applies_without_a_restart() {
    let world = World::new(&["a"]);
    world.add_engine("a");
    world.apply(redis(1));
    world.settle(&["a"]);
    let (id, before) = world.told("a").spec.instances.pop_first().unwrap();

    world.apply(with(redis(1), &json!({"maxRestarts": 3})));
    world.settle(&["a"]);
    let after = world.told("a").spec;
    assert_eq!(after.instances[&id].spec_version, before.spec_version);
    assert_eq!(after.instance_options[&id].settings.max_restarts, Some(3));
}

#[test]
fn container_fields_are_checked_against_each_other() {
    let world = World::new(&[]);
    let host = json!({"image": "x", "container": {"hostNetwork": true}});
    for (changes, pointer) in [
        (json!({"driver": "process"}), "/driver"),
        (json!({"driver": "docker", "task": {"command": ["x"]}}), "/task/image"),
        (json!({"task": {"image": "https://example.com/x"}}), "/task/image"),
        (json!({"task": {"image": "x", "workingDir": "relative"}}), "/task/workingDir"),
        (json!({"task": {"image": "x", "container": {"capAdd": ["a b"]}}}), "/capAdd/0"),
        (json!({"task": {"command": ["x"], "container": {"init": true}}}), "/task/container"),
        (json!({"task": {"command": ["x"]}}), "/ports/0/containerPort"),
        (json!({ "task": host }), "/ports/0/containerPort"),
    ] {
        let spec = with(with(redis(1), &changes), &json!({"workload": "redis"}));
        let refused = format!("{:?}", world.call("workloads.apply", spec).unwrap_err());
        assert!(refused.contains(pointer), "{changes}: {refused}");
    }
    let other = world.apply(with(redis(1), &json!({"driver": "firecracker"})));
    assert_eq!(other["spec"]["driver"], "firecracker");
}
