//! `APP-8`: rewrites a document so that a preview has its own hosts, ports and data.
//!
//! The result is what the app stores, so its job, a rollback and a partial deploy need no rule of their own.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::hosts;
use crate::{
    data::{each_task, items, specs},
    document::Document,
    project::vault,
    records::AppRow,
};

/// The settings of a spec, and of a task, that can have a host's name.
pub(super) const SPEC_TEXTS: [&str; 3] = ["/routes", "/health", "/networks"];
pub(super) const TASK_TEXTS: [&str; 6] =
    ["/command", "/args", "/env", "/files", "/container/postStart", "/container/preStop"];

/// Rewrites the document of a preview, and leaves that of any other app as it is. Returns warnings.
pub fn isolate(row: &mut AppRow, document: &mut Document) -> Vec<String> {
    let Some(preview) = &mut row.preview else { return Vec::new() };
    let app = row.name.as_str();
    for workload in &mut document.workloads {
        for route in items(&mut workload.value, "/routes") {
            let host = route["host"].as_str().and_then(|host| hosts::to_replace(app, host));
            preview.replaced_hosts.extend(host);
        }
    }

    let mut isolation =
        Isolation { app, hosts: &preview.replaced_hosts, warnings: BTreeSet::new() };
    for (_, spec) in specs(document) {
        isolation.spec(spec);
    }

    for workload in &mut document.workloads {
        if let Some(fields) = workload.value.as_object_mut() {
            fields.insert("backup".to_owned(), json!({ "enabled": false }));
        }
    }
    // The paths that these members shared are volumes now, which keep them on one node.
    document.together.clear();
    Vec::from_iter(isolation.warnings)
}

struct Isolation<'a> {
    app: &'a str,
    hosts: &'a BTreeSet<String>,
    warnings: BTreeSet<String>,
}

impl Isolation<'_> {
    fn spec(&mut self, spec: &mut Value) {
        let Some(fields) = spec.as_object_mut() else { return };
        fields.remove("backup");
        fields.remove("failover");
        // It would let the preview preempt production.
        if fields.get("priority").and_then(Value::as_i64).is_some_and(|priority| priority > 0) {
            fields.remove("priority");
        }

        free_fixed_ports(spec);
        replace_tcp_routes(spec);
        for route in items(spec, "/routes").filter_map(Value::as_object_mut) {
            route.remove("moveTo");
            if let Some(Value::String(host)) = route.get_mut("host") {
                *host = hosts::of_route(self.app, host);
            }
        }
        self.replace_hosts(spec, &SPEC_TEXTS);

        let can_share = spec["mode"] != "perNode";
        each_task(spec, |task| self.task(task, can_share));
    }

    fn task(&mut self, task: &mut Value, can_share: bool) {
        self.replace_hosts(task, &TASK_TEXTS);
        for mount in items(task, "/mounts").filter_map(Value::as_object_mut) {
            if let Some(outside) = Outside::of(mount) {
                self.warnings.insert(format!("the preview {}", outside.replace(mount, can_share)));
            }
        }

        // A proxy that watches the engine would take the container for one of production's backends.
        if let Some(container) = task.get_mut("container").and_then(Value::as_object_mut) {
            container.remove("labels");
        }

        let own_prefix = format!("{}--", self.app);
        for field in ["env", "files"] {
            for value in task[field].as_object().into_iter().flat_map(Map::values) {
                if let Some(secret) = value["secret"].as_str()
                    && !secret.starts_with(&own_prefix)
                    && !vault::is_value_of(self.app, secret)
                {
                    self.warnings.insert(format!(
                        "the preview gets the shared secret {secret}, and can reach whatever that opens"
                    ));
                }
            }
        }
    }

    fn replace_hosts(&self, value: &mut Value, pointers: &[&str]) {
        for pointer in pointers {
            if let Some(setting) = value.pointer_mut(pointer) {
                hosts::replace_in(setting, self.app, self.hosts);
            }
        }
    }
}

/// Data from outside an app.
pub struct Outside {
    /// The name of the volume that can stand in for it.
    pub volume: String,
    pub description: String,
}

impl Outside {
    pub fn of(mount: &Map<String, Value>) -> Option<Self> {
        let text = |field: &str| mount.get(field).and_then(Value::as_str);
        let (source, description) = if let Some(path) = text("hostPath") {
            // No volume can stand in for these, so the checks refuse them in a preview.
            if path.ends_with(".sock") || path.starts_with("/dev/") {
                return None;
            }
            (path.to_owned(), format!("the node's {path}"))
        } else if let Some(remote) = mount.get("remote").filter(|remote| !remote.is_null()) {
            let identity = json!([remote["driver"], remote["name"], remote["options"]]);
            (identity.to_string(), "a remote volume".to_owned())
        } else {
            let full_name = text("volume").filter(|name| name.contains('_'))?;
            (full_name.to_owned(), full_name.to_owned())
        };
        Some(Self { volume: stand_in(&source), description })
    }

    /// Mounts an empty volume in its place, and says so.
    pub fn replace(self, mount: &mut Map<String, Value>, can_share: bool) -> String {
        mount.remove("hostPath");
        mount.remove("remote");
        mount.insert("volume".to_owned(), self.volume.as_str().into());
        mount.insert("shared".to_owned(), can_share.into());
        format!("has its own volume {} in place of {}", self.volume, self.description)
    }
}

/// A volume's name that is the same for each mount of a source, in every release. The hash is FNV-1a.
pub fn stand_in(source: &str) -> String {
    let mut hash = 0x811c_9dc5_u32;
    for byte in source.bytes() {
        hash = (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    }
    format!("own-{hash:08x}")
}

/// Publishes each fixed port under a free number instead.
pub(super) fn free_fixed_ports(spec: &mut Value) {
    let task = &spec["task"];
    let has_own_ports = task["image"].is_string() && task["container"]["hostNetwork"] != true;

    let mut freed = Vec::new();
    for port in items(spec, "/ports") {
        let fixed = port.as_object_mut().and_then(|fields| fields.remove("port"));
        let Some(number) = fixed.filter(Value::is_number) else { continue };
        port["publish"] = true.into();
        if has_own_ports && port["containerPort"].is_null() && port["fromImage"] != true {
            port["containerPort"] = number.clone();
        }
        freed.push((number, port["name"].clone()));
    }

    // A probe of the old number would reach production.
    for pointer in ["/health/http/port", "/health/tcp/port"] {
        let Some(probed) = spec.pointer_mut(pointer) else { continue };
        if let Some((_, name)) = freed.iter().find(|(number, _)| *number == *probed) {
            *probed = name.clone();
        }
    }
}

/// A TCP port of the ingress has one owner. The preview publishes a free port instead, unless the route has `allow`.
pub(super) fn replace_tcp_routes(spec: &mut Value) {
    let Some(routes) = spec.get_mut("routes").and_then(Value::as_array_mut) else { return };
    let open = routes.iter().filter(|route| route["tcp"].is_number() && route["allow"].is_null());
    let port_names = Vec::from_iter(open.map(|route| route["port"].clone()));
    routes.retain(|route| route["tcp"].is_null());

    for port in items(spec, "/ports").filter(|port| port.is_object()) {
        // A route need not name the only port.
        if port_names.iter().any(|name| name.is_null() || *name == port["name"]) {
            port["publish"] = true.into();
            port["private"] = false.into();
        }
    }
}
