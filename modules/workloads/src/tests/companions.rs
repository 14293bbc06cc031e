//! Init tasks, sidecars, container settings and ports, up to what an agent is sent.

use palisade_node_config::instance::{IMAGE_VOLUME, Role};

use super::*;

fn shop() -> Value {
    json!({
        "name": "shop",
        "task": {"image": "shop:1", "user": "app", "mounts": [{"volume": "data", "path": "/data", "fromImage": true}]},
        "init": [{"name": "migrate", "command": ["migrate"]}],
        "sidecars": [{"name": "proxy", "image": "proxy:2", "mounts": [{"volume": "data", "path": "/srv", "readOnly": true}]}],
        "update": {"minHealthy": "0s"},
    })
}

fn world(drivers: &[&str]) -> World {
    let world = World::new(&["a"]);
    world.change_node("a", |node| node.facts.drivers.extend(drivers.iter().map(|&one| one.into())));
    world
}

#[test]
fn companions_wait_for_a_driver_that_supports_them_and_inherit_from_the_main_task() {
    let world = world(&["docker", "docker.v2", "docker.v3"]);
    world.apply(shop());
    world.settle(&["a"]);
    let message = world.instances()[0]["status"]["message"].to_string();
    assert!(message.contains("does not support the settings in this spec"), "{message}");
    world.change_node("a", |node| node.facts.drivers.push("docker.v4".into()));
    world.settle(&["a"]);
    let (id, options) = world.told("a").spec.instance_options.pop_first().unwrap();
    let seen = options.companions.iter().map(|one| {
        let image = one.options.container.as_ref().unwrap().image.as_str();
        (one.options.settings.role, image, one.user.as_str(), json!(one.volumes))
    });
    let wanted = [
        (Role::Init, "shop:1", "app", json!({"/data": "/data"})),
        (Role::Sidecar, "proxy:2", "", json!({"/srv": "/data"})),
    ];
    assert_eq!(seen.collect::<Vec<_>>(), wanted);
    let task = |name| crate::placed::task(&world.bench.view(), &id, Some(name));
    assert_eq!(task("proxy").unwrap().as_str(), format!("{id}.proxy"));
    assert!(task("prox").unwrap_err().hint.unwrap().contains("migrate, proxy"));
}

#[test]
fn each_mistake_is_reported_where_it_is() {
    let world = World::new(&[]);
    let container =
        |settings: Value| json!({"task": {"image": "x", "container": settings}, "sidecars": []});
    let sidecar = |fields: Value| json!({"sidecars": [with(json!({"name": "s"}), &fields)]});
    let limited = |own: Value| {
        with(
            sidecar(json!({"resources": own})),
            &json!({"resources": {"cpumem": {"memory-limit": "64MiB"}}}),
        )
    };
    let twice = |second: Value| json!({"ports": [{"name": "a", "port": 53}, with(json!({"name": "b", "port": 53}), &second)]});
    for (changes, pointer) in [
        (container(json!({"ulimits": {"files": 1}})), "/ulimits/files"),
        (container(json!({"ulimits": {"nofile": {"soft": 2, "hard": 1}}})), "/ulimits/nofile"),
        (container(json!({"shmSize": "big"})), "/shmSize"),
        (container(json!({"tmpfs": {"/tmp": "bind"}})), "/tmpfs/~1tmp"),
        (container(json!({"sysctls": {"vm.max_map_count": "1"}})), "/sysctls/vm.max_map_count"),
        (container(json!({"extraHosts": {"a b": "192.0.2.1"}})), "/extraHosts/a b"),
        (container(json!({"labels": {"palisade.node": "x"}})), "/labels/palisade.node"),
        (json!({"labels": {"palisade.settings": "{}"}}), "/labels/palisade.settings"),
        (json!({"health": {"interval": "1s"}}), "/health"),
        (sidecar(json!({"name": "migrate"})), "/sidecars/0/name"),
        (sidecar(json!({"image": "A B"})), "/sidecars/0/image"),
        (sidecar(json!({"env": {"A=": "x"}})), "/sidecars/0/env/A="),
        (sidecar(json!({"container": {"hostname": "x"}})), "/sidecars/0/container/hostname"),
        (sidecar(json!({"mounts": [{"volume": "other", "path": "/x"}]})), "/sidecars/0/mounts/0"),
        (sidecar(json!({"mounts": [{"hostPath": "/srv", "path": "/x"}]})), "/sidecars/0/mounts/0"),
        (json!({"task": {"command": ["x"]}}), "/sidecars/0/image"),
        (limited(json!({})), "/sidecars/0/resources/cpumem/memory-limit"),
        (
            limited(json!({"cpumem": {"memory-limit": "64MiB"}})),
            "/sidecars/0/resources/cpumem/memory-limit",
        ),
        (twice(json!({"address": "127.0.0.1"})), "/ports/1/port"),
        (
            with(twice(json!({"protocol": "udp"})), &json!({"health": {"tcp": {"port": "b"}}})),
            "/health/tcp/port",
        ),
        (
            json!({"ports": [{"name": "a", "address": "::1"}], "routes": [{"host": "a.example"}]}),
            "/routes/0/port",
        ),
    ] {
        let refused = world.refusal(&with(shop(), &changes));
        assert!(refused.contains(&format!("{pointer}\"")), "{changes}: {refused}");
    }
}

#[test]
fn a_number_serves_tcp_and_udp_and_a_loopback_port_is_not_advertised() {
    use crate::directory::WorkloadDirectory;
    let world = world(&["docker", "docker.v4"]);
    let ports = json!([
        {"name": "udp", "port": 53, "protocol": "udp"},
        {"name": "tcp", "port": 53},
        {"name": "admin", "port": 8053, "containerPort": 53, "address": "127.0.0.1"},
    ]);
    world.apply(json!({"name": "dns", "task": {"image": "dns"}, "ports": ports}));
    world.settle(&["a"]);
    let (_, instance) = world.told("a").spec.instances.pop_first().unwrap();
    assert_eq!(json!(instance.ports), json!({"udp": 53, "tcp": 53, "admin": 8053}));
    let directory = world.bench.context.service::<dyn WorkloadDirectory>().unwrap();
    let published = directory.workload(&world.bench.view(), "", "dns").unwrap().unwrap();
    assert_eq!(json!(published.members[0].ports), json!({"udp": 53, "tcp": 53}));
    world.books_balance();
}

#[test]
fn another_spelling_of_a_setting_replaces_nothing() {
    let spec = |settings: Value| -> crate::spec::WorkloadSpec {
        let task = json!({"image": "x", "container": settings});
        let sidecar = with(task.clone(), &json!({"name": "s"}));
        serde_json::from_value(json!({"name": "a", "task": task, "sidecars": [sidecar]})).unwrap()
    };
    let one = spec(json!({"shmSize": "1KiB", "ulimits": {"nofile": 5}, "portVariables": true}));
    assert!(one.same_meaning(&spec(
        json!({"shmSize": 1024, "ulimits": {"nofile": {"soft": 5, "hard": 5}}})
    )));
    assert!(!one.same_process(&spec(json!({"shmSize": 1025, "ulimits": {"nofile": 5}}))));
}

#[test]
fn only_a_healthy_instance_shows_that_its_image_keeps_no_data() {
    let world = world(&["docker", "docker.v4"]);
    world.apply(
        json!({"name": "db", "task": {"image": "db", "container": {"keepImageVolumes": true}}}),
    );
    world.settle(&["a"]);
    for (phase, code, has_data) in [
        (InstancePhase::Healthy, IMAGE_VOLUME, true),
        (InstancePhase::Healthy, "", false),
        (InstancePhase::CrashLoop, "EXIT_CODE", true),
    ] {
        let mut status = world.status_of("a");
        (status.instances[0].phase, status.instances[0].code) = (phase, code.into());
        status.images.insert(status.instances[0].id.clone(), "digest".into());
        world.report_as("a", &status);
        let rows = INSTANCES.all(&world.bench.view()).unwrap();
        let rows = rows.iter().map(|(_, row)| &row.value);
        assert_eq!(crate::plan::has_image_data(rows), has_data, "{phase:?} {code}");
    }
}
