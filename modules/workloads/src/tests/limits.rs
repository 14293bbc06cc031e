//! Limits that nodes cannot enforce.

use super::*;

#[test]
fn doctor_names_an_instance_whose_limit_is_not_enforced_until_it_is() {
    let world = World::new(&["a"]);
    world.apply(web(1));
    world.settle(&["a"]);
    let findings = || world.module.self_check(&world.bench.context, &world.bench.view()).unwrap();
    let told = world.told("a");
    let id = &told.spec.instances.values().next().unwrap().id;
    let instance = json!({"id": id, "phase": "healthy", "code": "LIMIT_NOT_ENFORCED"});
    let status = json!({"generation": told.generation, "instances": [instance]});
    world.report_as("a", &serde_json::from_value(status).unwrap());
    let [finding] = findings().try_into().unwrap();
    assert_eq!((finding.check.as_str(), finding.count), ("workloads.limits", Some(1)));
    assert!(finding.message.ends_with("web-1 on a"), "{finding:?}");
    world.report("a");
    assert!(findings().is_empty());
}

#[test]
fn limits_bind_unless_an_earlier_release_accepted_them() {
    let limited = |program: &str, size: &str| {
        let resources = json!({"cpumem": {"memory-limit": size}});
        with(web(1), &json!({"task": {"command": [program]}, "resources": resources}))
    };
    let is_binding = |world: &World, program: &str| {
        for _ in 0..3 {
            world.settle(&["a"]);
            world.bench.advance(10_000);
        }
        let mut instances = world.told("a").spec.instances.into_values();
        let instance = instances.find(|instance| instance.command == [program]).unwrap();
        instance.labels.contains_key(palisade_node_config::instance::BINDING_LIMITS_LABEL)
    };
    let world = World::new(&["a"]);
    world.apply(limited("one", "64MiB"));
    world.remove_from_specs("exemptions");
    assert!(!is_binding(&world, "one"));

    world.apply(limited("two", "64MiB"));
    assert!(!is_binding(&world, "two"));

    world.apply(limited("three", "128MiB"));
    assert!(is_binding(&world, "three"));
}
