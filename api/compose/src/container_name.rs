//! `container_name`, as the name that the node's engine shows. It is a label, so that a change restarts nothing.

use palisade_node_config::instance::{CONTAINER_NAME_LABEL, is_container_name};
use serde_json::{Map, json};

use crate::{
    service::{Context, Kind, LABELS_MAX, Service},
    sidecar,
};

const NOT_GIVEN: &str = "is not the container's name on its node";

/// Sidecars must not be attached yet.
pub(crate) fn add_labels<'a>(context: &Context<'a>, services: &mut [Service<'a>]) {
    if !context.target.is_app() {
        return;
    }
    for position in 0..services.len() {
        let service = &services[position];
        let node = service.node.child("container_name");
        let Some(name) = node.text().filter(|name| !name.is_empty()) else { continue };
        let (owner, label) = match sidecar::main_of(context, &service.node) {
            Some(main) => (main, format!("{CONTAINER_NAME_LABEL}.{}", service.name)),
            None => (service.key, CONTAINER_NAME_LABEL.to_owned()),
        };
        let Some(owner) = services.iter_mut().find(|other| other.key == owner) else { continue };

        if owner.kind != Kind::Workload || owner.has_replicas() {
            node.warn(format!("{NOT_GIVEN}: that needs a single instance that keeps running"));
        } else if !is_container_name(name) {
            node.warn(format!(
                "{NOT_GIVEN}: that must be 2 to 128 letters, digits, dots, hyphens and underscores, and neither \
                 look like an id nor start with palisade-"
            ));
        } else if owner.spec["labels"].as_object().map_or(0, Map::len) > LABELS_MAX {
            node.warn(format!("{NOT_GIVEN}: that takes a label, and the service has too many"));
        } else {
            owner.spec["labels"][label] = json!(name);
        }
    }
}
