//! The rewrites of the table that confine a clone (`CLONE-2`). Their specs have not been validated yet.

use serde_json::{Value, json};

use super::Rewriter;
use crate::{data::items, networks};

pub(crate) fn no_tcp_routes(_: &mut Rewriter<'_>, routes: &mut Value) {
    if let Value::Array(routes) = routes {
        routes.retain(|route| route["tcp"].is_null());
    }
}

pub(crate) fn password(copy: &mut Rewriter<'_>, spec: &mut Value) {
    for route in items(spec, "/routes").filter(|route| route["host"].is_string()) {
        route["basicAuth"] = json!({ "secret": copy.users_secret, "stripHeader": true });
    }
}

pub(crate) fn own_networks(_: &mut Rewriter<'_>, spec: &mut Value) {
    if spec["network"] == "cluster"
        && let Some(Value::Object(entries)) = spec.get_mut("networks")
    {
        entries.values_mut().for_each(networks::keep_apart);
    }
}

/// Only the cluster network can be closed. The checks refuse a spec that is not on it.
pub(crate) fn closed_networks(_: &mut Rewriter<'_>, spec: &mut Value) {
    if spec["network"] != "cluster" {
        return;
    }
    let networks = &mut spec["networks"];
    if networks.is_null() || *networks == json!({}) {
        *networks = json!({ "default": {} });
    }
    for (_, entry) in networks.as_object_mut().into_iter().flatten() {
        if entry.is_object() || entry.is_null() {
            entry["internal"] = true.into();
        }
    }
}

pub(crate) fn closed_ports(_: &mut Rewriter<'_>, spec: &mut Value) {
    if spec["network"] != "cluster" {
        return;
    }
    for fields in items(spec, "/ports").filter_map(Value::as_object_mut) {
        if fields.contains_key("containerPort") && !fields.contains_key("port") {
            fields.retain(|field, _| !["publish", "private", "address"].contains(&field.as_str()));
        } else {
            // The container or its health check may rely on the number on the node.
            fields.insert("private".to_owned(), true.into());
        }
    }
}
