//! The references within a project: which parts are needed, and whether they agree with each other.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{ModelOptions, RESOURCES, entries, items, remove, retain, texts};
use crate::{
    node::{Node, Report},
    paths::children,
};

/// Keys of a service, each with the pointer of the key in `deploy` that means the same.
const SYNONYMS: [(&str, &str); 5] = [
    ("scale", "/replicas"),
    ("cpus", "/resources/limits/cpus"),
    ("mem_limit", "/resources/limits/memory"),
    ("mem_reservation", "/resources/reservations/memory"),
    ("pids_limit", "/resources/limits/pids"),
];
const CONDITIONS: [&str; 3] =
    ["service_started", "service_healthy", "service_completed_successfully"];

/// Removes what is not wanted, and checks the rest. Returns the services, each after those that it depends on.
pub(super) fn select(project: &mut Value, wanted: &ModelOptions, report: &Report) -> Vec<String> {
    let mut walk = Walk::default();
    for name in &wanted.selected {
        if project["services"].get(name).is_none() {
            report.refuse("services", format!("no such service: {name}"));
        }
    }
    for (name, _) in entries(&project["services"]) {
        if wanted.selected.is_empty() || wanted.selected.contains(name) {
            walk.visit(&project["services"], name);
        }
    }
    retain(&mut project["services"], |name| walk.seen.contains(name));

    if !wanted.skips_consistency {
        if let Some(cycle) = &walk.cycle {
            report.refuse("services", format!("`depends_on` has a cycle: {cycle}"));
        }
        check(&Node::at(project, String::new(), report));
    }
    if !wanted.selected.is_empty() {
        for service in children(project, "services") {
            retain_in(service, "depends_on", &walk.seen);
        }
    }
    if !wanted.keeps_unused {
        for section in RESOURCES {
            let used =
                entries(&project["services"]).flat_map(|(_, service)| references(service, section));
            let used = BTreeSet::from_iter(used.map(str::to_owned));
            retain_in(project, section, &used);
        }
    }
    walk.ordered
}

/// Keeps these entries of a field, and removes the field if none is left.
fn retain_in(parent: &mut Value, key: &str, names: &BTreeSet<String>) {
    retain(&mut parent[key], |name| names.contains(name));
    if entries(&parent[key]).count() == 0 {
        remove(parent, key);
    }
}

/// A depth-first walk along `depends_on`.
#[derive(Default)]
struct Walk {
    path: Vec<String>,
    seen: BTreeSet<String>,
    ordered: Vec<String>,
    cycle: Option<String>,
}

impl Walk {
    fn visit(&mut self, services: &Value, name: &str) {
        if let Some(begin) = self.path.iter().position(|earlier| earlier == name) {
            self.cycle = Some(format!("{} → {name}", self.path[begin..].join(" → ")));
        }
        if services.get(name).is_none() || !self.seen.insert(name.to_owned()) {
            return;
        }

        self.path.push(name.to_owned());
        for (dependency, _) in entries(&services[name]["depends_on"]) {
            self.visit(services, dependency);
        }
        self.path.pop();
        self.ordered.push(name.to_owned());
    }
}

/// The entries of a top-level section that a service uses.
fn references<'a>(service: &'a Value, section: &str) -> Vec<&'a str> {
    if let Value::Object(named) = &service[section] {
        return named.keys().map(String::as_str).collect();
    }
    let mounts = items(&service[section]).chain(items(&service["build"][section]));
    let mounts = mounts.filter(|mount| section != "volumes" || mount["type"] == "volume");
    mounts.filter_map(|mount| mount["source"].as_str()).collect()
}

fn check(project: &Node) {
    let mut container_names = BTreeMap::new();
    for (key, service) in project.child("services").entries() {
        check_references(&service, project.value);
        check_service(&service);
        if let Some(name) = service.value["container_name"].as_str()
            && let Some(other) = container_names.insert(name, key)
        {
            service.child("container_name").refuse(format!("is also that of service {other}"));
        }
    }

    for (_, secret) in project.child("secrets").entries() {
        if !["file", "environment", "external"].iter().any(|key| secret.has(key)) {
            secret.refuse("needs one of file, environment and external");
        }
    }
}

fn check_references(service: &Node, project: &Value) {
    for section in RESOURCES {
        for name in references(service.value, section) {
            if project[section].get(name).is_none() {
                service
                    .child(section)
                    .refuse(format!("{name} is not defined; add it to the top-level `{section}`"));
            }
        }
    }

    for (name, dependency) in service.child("depends_on").entries() {
        if dependency.value["required"] == true && project["services"].get(name).is_none() {
            dependency.refuse("names no service of this file, or one whose profile is not active");
        }
        if !CONDITIONS.iter().any(|condition| dependency.value["condition"] == *condition) {
            dependency.child("condition").refuse(format!("must be {}", CONDITIONS.join(" or ")));
        }
    }
}

fn check_service(service: &Node) {
    let (build, deploy) = (service.child("build"), &service.value["deploy"]);
    if !["image", "build", "provider"].iter().any(|key| service.has(key)) {
        service.refuse("needs `image` or `build`");
    }
    if build.has("dockerfile") && build.has("dockerfile_inline") {
        build.refuse("cannot have both `dockerfile` and `dockerfile_inline`");
    }
    if service.has("network_mode") && service.has("networks") {
        service.refuse("cannot have both `network_mode` and `networks`");
    }
    if let (Some(platform), Some(built)) =
        (service.value.get("platform"), build.value["platforms"].as_array())
        && !built.contains(platform)
    {
        service.child("platform").refuse("must be one of `build.platforms`");
    }

    let test = service.child("healthcheck").child("test");
    if !matches!(texts(test.value).next(), None | Some("CMD" | "CMD-SHELL" | "NONE")) {
        test.refuse("must begin with CMD, CMD-SHELL or NONE");
    }
    for rule in service.child("develop").child("watch").items() {
        if !rule.has("target")
            && !matches!(rule.value["action"].as_str(), Some("rebuild" | "restart"))
        {
            rule.refuse("needs a `target`");
        }
    }

    for (key, pointer) in SYNONYMS {
        if service.has(key)
            && deploy.pointer(pointer).is_some_and(|other| *other != service.value[key])
        {
            let other = pointer.replace('/', ".");
            service.child(key).refuse(format!("differs from deploy{other}; remove one of them"));
        }
    }
    let count = service.value["scale"].as_i64().or(deploy["replicas"].as_i64()).unwrap_or(1);
    if count < 0 {
        service.refuse("cannot have a negative number of replicas");
    } else if count > 1 && service.has("container_name") {
        service.child("container_name").refuse("cannot be shared by several replicas");
    }
}
