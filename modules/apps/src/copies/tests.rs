//! The table covers the schema, and its rules reach every place that their paths mean.

use std::collections::BTreeSet;

use palisade_batch::Pipeline;
use palisade_node_config::instance::CONTAINER_NAME_LABEL;
use palisade_state::json::from_value;
use palisade_workloads::{apps::Desired, spec::WorkloadSpec};
use schemars::SchemaGenerator;
use serde_json::{Map, Value, json};

use super::{
    Case, Rewriter, confine, refusals,
    table::{KEPT, RULES},
};
use crate::{
    clones::{Cloned, Permit},
    document::Document,
};

/// Adds the path of each field in a schema, and in all its variants.
fn add_paths(types: &Map<String, Value>, schema: &Value, at: &str, paths: &mut BTreeSet<String>) {
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|target| target.rsplit_once('/')) {
        add_paths(types, &types[name], at, paths);
    }
    for keyword in ["allOf", "anyOf", "oneOf"] {
        for variant in schema[keyword].as_array().into_iter().flatten() {
            add_paths(types, variant, at, paths);
        }
    }
    for entry in ["items", "additionalProperties"].iter().filter_map(|key| schema.get(key)) {
        add_paths(types, entry, &format!("{at}/*"), paths);
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        paths.insert(format!("{at}/{name}"));
        add_paths(types, field, &format!("{at}/{name}"), paths);
    }
}

/// The paths of a workload's spec and of a scheduled step, as the table writes them.
fn paths_of_schema() -> BTreeSet<String> {
    let mut generator = SchemaGenerator::default();
    let spec = json!(generator.subschema_for::<WorkloadSpec>());
    let schedule = json!(generator.subschema_for::<Pipeline>());
    let (mut paths, mut scheduled) = (BTreeSet::new(), BTreeSet::new());
    add_paths(generator.definitions(), &spec, "", &mut paths);
    add_paths(generator.definitions(), &schedule, "", &mut scheduled);

    let of_steps = scheduled.iter().filter_map(|path| path.strip_prefix("/steps/*"));
    let all = paths.iter().map(String::as_str).chain(of_steps);
    let all = all.filter(|path| !["/init", "/sidecars"].contains(path));
    all.map(|path| path.replace("/init/*/", "/task/").replace("/sidecars/*/", "/task/")).collect()
}

#[test]
fn the_table_has_every_path_of_the_schema_and_no_other() {
    let ruled = RULES.iter().flat_map(|(_, _, paths)| paths.split_whitespace());
    let mut listed = BTreeSet::from_iter(ruled.map(str::to_owned));
    for line in KEPT.trim().lines() {
        let (parent, fields) = line.trim().split_once(": ").unwrap();
        for field in fields.split(' ') {
            assert!(listed.insert(format!("{parent}/{field}")), "{parent}/{field} is listed twice");
        }
    }

    let schema = paths_of_schema();
    assert_eq!(&listed - &schema, BTreeSet::new(), "the schema lacks these paths");
    let mut lacking = &schema - &listed;
    lacking.retain(|path| !listed.iter().any(|other| other.starts_with(&format!("{path}/"))));
    assert!(lacking.is_empty(), "decide in `table.rs` what a copy does with {lacking:?}");
}

#[test]
fn a_preview_and_a_clone_drop_what_a_staging_copy_keeps() {
    let labelled = json!({"container": {"labels": {"proxy": "on"}}});
    let written = json!({
        "name": "web", "failover": {}, "priority": 5, "backup": {"store": "offsite"},
        "routes": [{"host": "pr.shop.test", "moveTo": "other"}],
        "task": labelled, "init": [labelled], "sidecars": [labelled],
    });
    let rewritten = |case| {
        let step = json!({"spec": {"name": "migrate", "priority": -1, "backup": {}}});
        let mut document: Document =
            from_value(&json!({"workloads": [written], "steps": [step]})).unwrap();
        Rewriter { app: "pr", ..Rewriter::default() }.document(case, &mut document);
        (document.workloads.remove(0).value, document.steps.remove(0).spec.value)
    };

    let plain = json!({"container": {}});
    let workload = json!({
        "name": "web", "backup": {"enabled": false}, "routes": [{"host": "pr.shop.test"}],
        "task": plain, "init": [plain], "sidecars": [plain],
    });
    for case in [Case::Preview, Case::Cloned] {
        assert_eq!(rewritten(case), (workload.clone(), json!({"name": "migrate", "priority": -1})));
    }
    assert_eq!(rewritten(Case::Staging).0, written);
}

#[test]
fn access_to_the_node_is_refused_in_each_task() {
    let mount = |path| json!({"mounts": [{"hostPath": path, "path": "/a"}]});
    for (mut task, needs_permit) in [
        (json!({"container": {"privileged": true}}), true),
        (json!({"container": {"hostPid": true}}), true),
        (json!({"container": {"hostIpc": true}}), true),
        (json!({"container": {"devices": ["/dev/fuse"]}}), true),
        (json!({"container": {"hostNetwork": true}}), true),
        (json!({"container": {"capAdd": ["SYS_ADMIN"]}}), true),
        (json!({"container": {"securityOpt": ["seccomp=unconfined"]}}), true),
        (json!({"container": {"postStart": [{"command": ["x"], "privileged": true}]}}), true),
        (mount("/run/docker.sock"), true),
        (mount("/srv/files"), false),
    ] {
        task["image"] = json!("web");
        let main = json!({"name": "web", "task": task});
        task["name"] = json!("helper");
        let beside = json!({"name": "web", "task": {"image": "web"}, "sidecars": [task]});
        for written in [main, beside] {
            let spec = Desired::parse(&written).unwrap().spec;
            let is_refused = |case| !refusals(case, &spec).is_empty();
            assert!(is_refused(Case::Preview) && !is_refused(Case::Staging), "{written}");
            assert_eq!(is_refused(Case::Without(Permit::Node)), needs_permit, "{written}");
        }
    }
}

#[test]
fn a_process_needs_the_permit_only_if_it_names_root() {
    for (user, needs_permit) in [("", false), ("www-data", false), ("root", true), ("0:5", true)] {
        let written = json!({"name": "web", "task": {"command": ["x"], "user": user}});
        let spec = Desired::parse(&written).unwrap().spec;
        for case in [Case::Preview, Case::Without(Permit::Node)] {
            assert_eq!(!refusals(case, &spec).is_empty(), needs_permit, "{user}");
        }
    }
}

#[test]
fn kvm_is_no_access_to_the_node() {
    let written = json!({"name": "vm", "task": {"image": "vm", "container": {"kvm": true}}});
    let spec = Desired::parse(&written).unwrap().spec;
    for case in [Case::Preview, Case::Test, Case::Without(Permit::Node)] {
        assert!(refusals(case, &spec).is_empty());
    }
}

#[test]
fn a_clone_has_neither_the_networks_nor_the_container_names_of_its_source() {
    let mut spec = json!({
        "network": "cluster", "networks": {"back": {"name": "data", "external": true}},
        "labels": {CONTAINER_NAME_LABEL: "db"},
    });
    confine(&Cloned { permits: [Permit::Network].into(), ..Cloned::default() }, &mut spec);
    assert_eq!(spec, json!({"network": "cluster", "networks": {"back": {}}, "labels": {}}));
}

#[test]
fn each_permit_lifts_only_its_own_limit() {
    let written = json!({
        "network": "cluster", "networks": {"front": {"aliases": ["www"]}},
        "ports": [{"name": "http", "containerPort": 80, "publish": true}],
        "routes": [{"host": "shop.test"}],
    });
    let limits =
        [(Permit::Network, "networks"), (Permit::Ports, "ports"), (Permit::Routes, "routes")];
    for (permit, lifted) in limits {
        let mut spec = written.clone();
        confine(&Cloned { permits: [permit].into(), ..Cloned::default() }, &mut spec);
        for (_, field) in limits {
            assert_eq!(spec[field] == written[field], field == lifted, "{permit:?}: {spec}");
        }
    }
}
