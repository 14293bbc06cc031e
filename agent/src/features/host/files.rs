//! Reads and replaces one file of the host. Everything here blocks.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use palisade_files::Writer;
use serde::{Deserialize, Serialize};

use crate::system::if_found;

/// The largest file that is replaced. Its content is kept in the journal.
const BYTES_MAX: u64 = 1 << 20;

/// What is at a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Content {
    Absent,
    Link(PathBuf),
    File { hex: String, mode: u32, owner: (u32, u32) },
}

impl Content {
    /// A file of the agent's user.
    pub(crate) fn of_text(text: &str, mode: u32) -> Self {
        let owner = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        Self::File { hex: hex::encode(text), mode, owner }
    }

    pub fn read(path: &Path) -> io::Result<Self> {
        Ok(match if_found(fs::symlink_metadata(path))? {
            None => Self::Absent,
            Some(found) if found.is_symlink() => Self::Link(fs::read_link(path)?),
            Some(found) if found.is_file() && found.len() <= BYTES_MAX => Self::File {
                hex: hex::encode(fs::read(path)?),
                mode: found.mode() & 0o7777,
                owner: (found.uid(), found.gid()),
            },
            Some(found) if found.is_dir() => return Err(io::Error::other("it is a directory")),
            Some(_) => {
                return Err(io::Error::other(
                    "it is not a file of at most 1 MiB, so it is not replaced",
                ));
            }
        })
    }

    /// Writes it at the same path below `dir`, which only the agent can read.
    pub(crate) fn save_below(&self, dir: &Path, path: &str) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        self.write(&dir.join(path.trim_start_matches('/')))
    }

    /// Replaces what is at the path in one step. A link there is replaced, and not followed.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        match self {
            Self::Absent => Writer::new(0).hidden().remove(path),
            Self::Link(target) => {
                create_directories(dir)?;
                Writer::new(0).hidden().link(path, target)
            }
            Self::File { hex, mode, owner } => {
                create_directories(dir)?;
                let content = hex::decode(hex).map_err(io::Error::other)?;
                Writer::new(*mode).owner(*owner).hidden().write(path, &content)
            }
        }
    }
}

/// Their mode does not depend on the agent's umask.
fn create_directories(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    dir.parent().map(create_directories).transpose()?;
    fs::DirBuilder::new().mode(0o755).create(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))
}
