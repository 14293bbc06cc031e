//! `REBUILD-2`: gives everything in a node's spec the limits of a clone, whichever module has put it there.
//!
//! The network module closes the cluster network, and the ingress asks for the password.

use palisade_contract::{
    InstanceId, NodeId, Result,
    instance_options::Task,
    node_spec::{self, NodeSpecPart},
    rebuild::{NOT_STARTED, Rebuild},
};
use palisade_node_config::{disks::WAIT_LABEL, reach, wire::PULL_ONLY};
use palisade_state::View;

/// Makes all ports private, and keeps the instances from starting that the cluster network cannot confine.
pub(crate) fn confine(spec: &mut NodeSpecPart) {
    // Logs and metrics would arrive under the names of the real cluster's nodes.
    spec.telemetry.clear();

    for (id, instance) in &mut spec.instances {
        if instance.driver == PULL_ONLY {
            continue;
        }

        let mut plain = Task::default();
        let task = spec.instance_options.get_mut(id).unwrap_or(&mut plain);
        match escape(&instance.driver, &instance.user, task) {
            Some(reason) => {
                let message = format!("{NOT_STARTED}, because it {reason}");
                instance.labels.insert(WAIT_LABEL.to_owned(), message);
            }
            None => task.settings.private_ports.extend(instance.ports.keys().cloned()),
        }
    }
}

/// Whether the cluster is a rehearsal that keeps this instance from starting.
///
/// # Errors
/// A record cannot be read.
pub fn refuses(view: &View, node: &NodeId, instance: &InstanceId) -> Result<bool> {
    if !Rebuild::is_rehearsal(view)? {
        return Ok(false);
    }
    let spec = node_spec::read(view, node.as_str())?.unwrap_or_default().spec;
    let plain = Task::default();
    let task = spec.instance_options.get(instance).unwrap_or(&plain);
    let found = spec.instances.get(instance);
    Ok(found.is_some_and(|instance| escape(&instance.driver, &instance.user, task).is_some()))
}

/// How an instance could reach something outside the cluster.
fn escape(driver: &str, user: &str, task: &Task) -> Option<&'static str> {
    let tasks = || task.companions.iter().map(|companion| &companion.options).chain([task]);
    let mut mounts = tasks().flat_map(|task| task.settings.mounts.values());
    let reached = reach::of(driver, user, task);

    if !task.settings.cluster_network && !task.settings.host.no_network {
        Some("is not a container on the cluster network")
    } else if reached.iter().any(|reach| reach.kind.controls_node()) {
        Some("has privileges, a socket, a device or a namespace of its node")
    } else if mounts.any(|mount| mount.remote.is_some() && !mount.read_only) {
        Some("writes to a remote volume")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_plain_container_on_the_cluster_network_starts() {
        let network = json!({"clusterNetwork": true});
        let socket = json!({"mounts": [{"hostPath": "/var/run/docker.sock", "path": "/engine"}]});
        let cases = [
            (json!({"settings": network, "mounts": [{"volume": "vol_a", "path": "/data"}]}), true),
            (json!({}), false),
            (json!({"settings": network, "container": {"image": "a", "privileged": true}}), false),
            (json!({"settings": network, "companions": [{"options": socket}]}), false),
        ];
        for (task, starts) in cases {
            let parsed = palisade_state::json::from_value(&task).unwrap();
            assert_eq!(escape("docker", "", &parsed).is_none(), starts, "REBUILD-2: {task}");
        }
    }
}
