//! Removes the cgroups of a run's containers. Unlike mounts and networks, they outlive the rig's namespaces.

use std::{fs, path::Path};

use super::PREFIX;

const ROOT: &str = "/sys/fs/cgroup";

/// Removes a top-level group of the rig from every hierarchy, if it exists. Its processes must have ended.
pub(super) fn remove(name: &str) {
    if !name.starts_with(PREFIX) {
        return;
    }
    // Version 1 has a hierarchy for each controller.
    let hierarchies = fs::read_dir(ROOT).into_iter().flatten().flatten().map(|entry| entry.path());
    for group in hierarchies.chain([ROOT.into()]).map(|root| root.join(name)) {
        remove_tree(&group);
    }
}

fn remove_tree(group: &Path) {
    let Ok(entries) = fs::read_dir(group) else { return };
    entries.flatten().for_each(|entry| remove_tree(&entry.path()));
    if let Err(error) = fs::remove_dir(group) {
        tracing::warn!(group = %group.display(), %error, "cannot remove a cgroup");
    }
}
