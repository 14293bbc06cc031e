//! Gives KVM to the containers that ask for it, on a node that offers it.
//!
//! The device opens none of the node's files or processes. So unlike `devices`, it is also for isolated tenants.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use bollard::models::{ContainerCreateBody, DeviceMapping};
use palisade_node_config::instance::ContainerSettings;

use super::settings::Settings;

/// Its path, on the node and in a container.
pub(super) const DEVICE: &str = "/dev/kvm";
const ROOT_GROUP: u32 = 0;

/// `DOCKER-3` Adds the node's `device` to a container, if both sides want that. Otherwise it runs without KVM.
pub(super) fn add(
    node: &Settings,
    container: &ContainerSettings,
    device: &Path,
    body: &mut ContainerCreateBody,
) {
    if !container.kvm || !node.allow_kvm {
        return;
    }
    let group = match fs::metadata(device) {
        Ok(metadata) => metadata.gid(),
        Err(error) => {
            tracing::warn!(%error, "docker.allowKvm is set, but this node has no /dev/kvm");
            return;
        }
    };

    let host = body.host_config.get_or_insert_default();
    let devices = host.devices.get_or_insert_default();
    if devices.iter().all(|mapping| mapping.path_in_container.as_deref() != Some(DEVICE)) {
        devices.push(DeviceMapping {
            path_on_host: Some(device.display().to_string()),
            path_in_container: Some(DEVICE.to_owned()),
            cgroup_permissions: Some("rw".to_owned()),
        });
    }

    // The device keeps its owner and mode, usually root:kvm and 0660, so other users need its group. Root's group
    // would open more than the device.
    if group != ROOT_GROUP {
        host.group_add.get_or_insert_default().push(group.to_string());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The engine's `HostConfig` of a container that had `before`.
    fn host_config(node: Value, asks: bool, device: &Path, before: &Value) -> Value {
        let container = ContainerSettings { kvm: asks, ..Default::default() };
        let mut body = serde_json::from_value(json!({"HostConfig": before})).unwrap();
        add(&serde_json::from_value(node).unwrap(), &container, device, &mut body);
        json!(body.host_config)
    }

    #[test]
    fn a_container_gets_kvm_only_if_it_asks_and_the_node_offers_it() {
        // It belongs to root's group.
        let device = Path::new("/dev/null");
        let (offer, nothing) = (|| json!({"allowKvm": true}), json!({}));
        let mapping = json!({
            "PathOnHost": device, "PathInContainer": DEVICE, "CgroupPermissions": "rw",
        });
        let with_kvm = json!({"Devices": [mapping]});

        assert_eq!(host_config(offer(), true, device, &nothing), with_kvm);
        assert_eq!(host_config(offer(), true, device, &with_kvm), with_kvm);
        assert_eq!(host_config(offer(), false, device, &nothing), nothing);
        assert_eq!(host_config(offer(), true, Path::new("/dev/no-such-device"), &nothing), nothing);
        for node in [json!({}), json!({"allowDevices": [DEVICE]})] {
            assert_eq!(host_config(node, true, device, &nothing), nothing, "DOCKER-3");
        }
    }

    #[test]
    fn a_container_joins_the_group_of_the_device() {
        let device = tempfile::NamedTempFile::new().unwrap();
        if fs::metadata(&device).unwrap().gid() == ROOT_GROUP {
            std::os::unix::fs::chown(&device, None, Some(993)).unwrap();
        }
        let group = fs::metadata(&device).unwrap().gid().to_string();

        let before = json!({"GroupAdd": ["audio"]});
        let after = host_config(json!({"allowKvm": true}), true, device.path(), &before);
        assert_eq!(after["GroupAdd"], json!(["audio", group]));
    }

    #[test]
    fn the_offer_does_not_allow_the_device_by_its_path() {
        let container = palisade_proto::agent::Container {
            devices: vec![DEVICE.to_owned()],
            ..Default::default()
        };
        let spec = palisade_proto::agent::InstanceSpec {
            container: Some(container),
            ..Default::default()
        };
        let node: Settings = serde_json::from_value(json!({"allowKvm": true})).unwrap();
        assert!(node.admit(&spec).unwrap_err().message.ends_with("allowDevices"), "DOCKER-3");
    }
}
