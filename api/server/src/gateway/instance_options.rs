//! Adds an instance's [`InstanceOptions`] to its spec on the wire.

use palisade_contract::instance_options::InstanceOptions;
use palisade_proto::agent as wire;

pub(super) fn apply(options: &InstanceOptions, spec: &mut wire::InstanceSpec) {
    if let Some(container) = &options.container {
        spec.container = Some(wire::Container { image: container.image.clone() });
    }

    let mounts = options.mounts.iter().map(|mount| wire::Mount {
        volume: mount.volume.clone(),
        host_path: mount.host_path.clone(),
        path: mount.path.clone(),
        read_only: mount.read_only,
    });
    spec.mounts = mounts.collect();
}
