//! Uploads in a spec: an image that starts with `palisade.local/`, and a mount's `seed`.

use palisade_contract::Problems;
use palisade_node_config::uploads::{IMAGE_PREFIX, hex_of};

use super::TaskSpec;

impl TaskSpec {
    /// Whether it names an upload.
    pub(super) fn has_uploads(&self) -> bool {
        self.image.as_ref().is_some_and(|image| image.starts_with(IMAGE_PREFIX))
            || self.mounts.iter().any(|mount| mount.seed.is_some())
    }

    /// `at` is the pointer of the spec.
    pub(super) fn check_uploads(&self, at: &str, problems: &mut Problems) {
        let uploaded = self.image.as_ref().and_then(|image| image.strip_prefix(IMAGE_PREFIX));
        if uploaded.is_some_and(|rest| !rest.contains('@')) {
            let message =
                "an uploaded image needs its digest; use what `palisade upload image` prints";
            problems.add(format!("{at}/task/image"), message);
        }
        for (position, mount) in self.mounts.iter().enumerate() {
            let message = match &mount.seed {
                Some(digest) if hex_of(digest).is_none() => {
                    "must be sha256: and 64 hexadecimal digits, as `palisade upload files` and `upload ls -o wide` print it"
                }
                Some(_) if self.image.is_none() => "is only for containers (task.image)",
                Some(_) if mount.host_path.is_some() => "cannot be used with hostPath",
                Some(_) if mount.volume.is_none() && !mount.read_only => {
                    "needs volume, or readOnly: true"
                }
                _ => continue,
            };
            problems.add(format!("{at}/task/mounts/{position}/seed"), message);
        }
    }
}
