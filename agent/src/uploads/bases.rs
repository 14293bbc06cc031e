//! Earlier versions of archives. A node that has one asks only for the differences.

use std::{fs::File, io, os::unix::fs::FileExt};

use palisade_node_config::uploads::UploadId;
use palisade_proto::agent::NodeSpec;
use palisade_tunnel::delta::{Base, Format, Part, Signature};

use super::{Store, Uploads, lock};

/// How much is passed on at a time.
const BUFFER_BYTES: usize = 256 * 1024;

/// A seed that a task of this node mounts.
pub(super) struct Mounted {
    pub upload: UploadId,
    /// What it has in common with its other versions: its volume, or else its workload and path.
    place: String,
}

/// An archive from which a new version is put together. It stays readable even if its blob is deleted meanwhile.
pub(super) struct Earlier {
    file: File,
    pieces: Base,
}

impl Earlier {
    /// `None` if the node has no intact copy. This blocks.
    pub(super) fn open(store: &Store, upload: &UploadId) -> Option<(Self, Signature)> {
        let read = || {
            let mut blob = store.open(upload, upload.hex())?;
            let (pieces, signature) = Base::read(Format::Tar, &mut blob)?;
            io::Result::Ok((Self { file: blob.file, pieces }, signature))
        };
        match read() {
            Ok((_, Signature(hashes))) if hashes.is_empty() => None,
            Ok(found) => Some(found),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%upload, %error, "cannot read the earlier version of an upload");
                None
            }
        }
    }

    /// Passes on the bytes that a sender's instructions stand for. This blocks.
    pub(super) fn expand(
        &self,
        instructions: &[u8],
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut buffer = Vec::new();
        self.pieces.decode(instructions, |part| {
            let range = match part {
                Part::Old(range) => range,
                Part::New(bytes) => {
                    buffer.extend_from_slice(bytes);
                    return Ok(());
                }
            };
            for start in range.clone().step_by(BUFFER_BYTES) {
                let left = usize::try_from(range.end - start).unwrap_or(usize::MAX);
                let filled = buffer.len();
                buffer.extend_from_slice(&vec![0; left.min(BUFFER_BYTES)]);
                self.file.read_exact_at(&mut buffer[filled..], start)?;
                if buffer.len() >= BUFFER_BYTES {
                    write(&buffer)?;
                    buffer.clear();
                }
            }
            Ok(())
        })?;
        write(&buffer)
    }
}

impl Uploads {
    /// Notes the seeds in the node's spec. They are kept while there is space, as the bases of their next versions.
    pub(crate) fn note_mounted(&self, node: &NodeSpec) {
        let mut all = Vec::new();
        for spec in &node.instances {
            for mount in &spec.mounts {
                let Some(upload) = UploadId::of_wire_seed(&mount.host_path) else { continue };
                let place = match (mount.volume.as_str(), mount.volume_name.as_str()) {
                    ("", "") => format!("{} {}", spec.workload, mount.path),
                    // A pull has a volume's id in place of its name.
                    ("", id) | (id, _) => id.to_owned(),
                };
                all.push(Mounted { upload, place });
            }
        }
        *lock(&self.0.mounted) = all;
    }

    /// Another version of a seed that the node has.
    pub(super) fn mounted_base(&self, upload: &UploadId) -> Option<UploadId> {
        let all = lock(&self.0.mounted);
        let own = Vec::from_iter(all.iter().filter(|one| one.upload == *upload));
        let is_version = |other: &&Mounted| {
            other.upload != *upload
                && other.upload.tenant() == upload.tenant()
                && own.iter().any(|one| one.place == other.place)
        };
        let mut versions = all.iter().filter(is_version).map(|other| &other.upload);
        versions.find(|other| self.store().dir(other).join(other.hex()).exists()).cloned()
    }
}
