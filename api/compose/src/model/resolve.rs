//! Writes out what a project leaves implied: defaults, the values of variables, and where paths start.

use serde_json::{Value, json};

use super::{ModelOptions, entries, remove, set_default, texts};
use crate::{
    Host,
    environment::{self, Environment},
    node::Node,
    paths::{self, children},
    variables::{Values, Variables},
};

pub(super) fn add_defaults(project: &mut Value) {
    let mut uses_default_network = false;
    for service in children(project, "services") {
        if service["network_mode"].is_null() && service["provider"].is_null() {
            set_default(service, "networks", json!({"default": null}));
            uses_default_network |= service["networks"].get("default").is_some();
        }
        if service["pull_policy"] == "if_not_present" {
            service["pull_policy"] = json!("missing");
        }
        if let Some(build) = service.get_mut("build")
            && build["dockerfile_inline"].is_null()
        {
            set_default(build, "dockerfile", json!("Dockerfile"));
        }
        if let Some(image) = service.get("image").cloned() {
            for hook in children(service, "pre_start") {
                set_default(hook, "image", image.clone());
            }
        }
        add_implied_dependencies(service);
    }
    if uses_default_network {
        set_default(&mut project["networks"], "default", Value::Null);
    }

    let prefix = project["name"].as_str().unwrap_or_default().to_owned();
    for section in ["networks", "volumes", "secrets", "configs"] {
        let Some(Value::Object(resources)) = project.get_mut(section) else { continue };
        for (key, resource) in resources {
            let name =
                if resource["external"] == true { key.clone() } else { format!("{prefix}_{key}") };
            set_default(resource, "name", json!(name));
        }
    }
}

fn add_implied_dependencies(service: &mut Value) {
    let name_in = |text: &str| text.split(':').next().unwrap_or(text).to_owned();
    let mut followed = Vec::from_iter(texts(&service["links"]).map(name_in));
    for namespace in ["network_mode", "ipc", "pid", "uts", "cgroup"] {
        if let Some(name) =
            service[namespace].as_str().and_then(|mode| mode.strip_prefix("service:"))
        {
            followed.push(name.to_owned());
        }
    }
    let mounted = texts(&service["volumes_from"]).filter(|text| !text.starts_with("container:"));
    let mounted = Vec::from_iter(mounted.map(name_in));

    for name in followed {
        let dependency = json!({"condition": "service_started", "restart": true, "required": true});
        set_default(&mut service["depends_on"], &name, dependency);
    }
    for name in mounted {
        let dependency = json!({"condition": "service_started", "required": true});
        set_default(&mut service["depends_on"], &name, dependency);
    }
}

/// Fills in the variables that a service passes on by name, and reads its files of variables and labels.
pub(super) fn add_variables(
    service: &mut Value,
    written: &Node,
    variables: &Variables,
    wanted: &ModelOptions,
) {
    let mut own = Environment::of(written, variables);
    if !wanted.keeps_env_files {
        own = own.with_files(written, variables);
        remove(service, "env_file");
    }
    for (name, value) in own.values {
        service["environment"][name] = json!(value);
    }

    let mut labels = Values::new();
    for file in written.child("label_file").one_or_more() {
        environment::read_file(&file, &variables.only(&labels), &mut labels);
    }
    remove(service, "label_file");
    for (key, value) in labels {
        set_default(&mut service["labels"], &key, json!(value));
    }

    let Some(build) = service.get_mut("build") else { return };
    let args = build["args"].take();
    remove(build, "args");
    for (name, value) in entries(&args) {
        let value =
            value.as_str().map(str::to_owned).or_else(|| variables.pass(&written.path, name));
        if let Some(value) = value {
            build["args"][name] = json!(value);
        }
    }
}

pub(super) fn make_paths_absolute(project: &mut Value, host: &dyn Host) {
    let resolve = |value: Option<&mut Value>| {
        if let Some(Value::String(path)) = value
            && !(path.starts_with(['/', '$'])
                || path.starts_with("service:")
                || paths::is_remote(path))
        {
            *path = paths::clean(&host.absolute(path));
        }
    };

    for section in ["secrets", "configs"] {
        children(project, section).for_each(|definition| resolve(definition.get_mut("file")));
    }
    for volume in children(project, "volumes") {
        if volume["driver"] == "local" && volume["driver_opts"]["o"] == "bind" {
            resolve(volume.pointer_mut("/driver_opts/device"));
        }
    }
    for service in children(project, "services") {
        resolve(service.pointer_mut("/build/context"));
        if let Some(Value::Object(contexts)) = service.pointer_mut("/build/additional_contexts") {
            contexts.values_mut().for_each(|context| resolve(Some(context)));
        }
        if let Some(develop) = service.get_mut("develop") {
            children(develop, "watch").for_each(|rule| resolve(rule.get_mut("path")));
        }
        children(service, "env_file").for_each(|file| resolve(file.get_mut("path")));
        children(service, "label_file").for_each(|file| resolve(Some(file)));
        for mount in children(service, "volumes") {
            if mount["type"] == "bind" {
                resolve(mount.get_mut("source"));
            }
        }
    }
}
