//! Mounts on an engine that uses SELinux, where a container can use only files that are labelled for containers.

use bollard::models::{HostConfig, MountType};
use palisade_proto::agent::InstanceSpec;

use super::subpaths::Subpaths;
use crate::driver::Problem;

/// Has the engine label the agent's own files and volumes. Only the older `Binds` syntax can ask for that.
///
/// Files get the private label of their container (`Z`). A volume gets the shared one (`z`), which stays right for the
/// next container. A host path is left alone: a new label could lock the node's own services out of it.
pub(super) fn label_mounts(
    host: &mut HostConfig,
    spec: &InstanceSpec,
    subpaths: &Subpaths,
) -> Result<(), Problem> {
    let (mut binds, mut others) = (Vec::new(), Vec::new());
    for mount in host.mounts.take().unwrap_or_default() {
        let source = mount.source.as_deref().unwrap_or_default();
        let label =
            match spec.mounts.iter().find(|own| subpaths.source_of(own).as_os_str() == source) {
                _ if mount.typ != Some(MountType::BIND) => None,
                Some(own) if !own.volume.is_empty() => Some('z'),
                Some(own) if !own.generated => None,
                _ => Some('Z'),
            };
        let Some(label) = label else {
            others.push(mount);
            continue;
        };
        let target = mount.target.as_deref().unwrap_or_default();
        if let Some(path) = [source, target].into_iter().find(|path| path.contains(':')) {
            let why = format!("cannot mount {path}: with SELinux, a path cannot contain a colon");
            return Err(Problem::new("INVALID_SPEC", why));
        }
        let mode = if mount.read_only == Some(true) { "ro" } else { "rw" };
        binds.push(format!("{source}:{target}:{mode},{label}"));
    }
    (host.binds, host.mounts) = (Some(binds), Some(others));
    Ok(())
}
