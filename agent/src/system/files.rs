//! Small files of JSON, directories, and their errors.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::Path,
};

use serde::{Serialize, de::DeserializeOwned};

use super::{Problem, durable};

const PASSABLE: u32 = 0o711;

pub(crate) fn parse<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> io::Result<T> {
    serde_json::from_slice(bytes).map_err(|error| {
        let message = format!("{} is corrupt: {error}", path.display());
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

/// A file's content, or `None` when it is not there.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    durable::read(path)?.map(|bytes| parse(path, &bytes)).transpose()
}

/// Writes a file durably.
pub(crate) fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    durable::write(path, &serde_json::to_vec_pretty(value)?, 0o600)
}

/// Makes a directory that all may pass through and only its owner may list, whatever the umask:
/// instances run as other users than the agent, and their directories are below it.
pub(crate) fn passable(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(PASSABLE).create(path)?;
    if fs::metadata(path)?.permissions().mode() & 0o7777 == PASSABLE {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(PASSABLE))
}

pub(crate) fn io_problem(what: &str, error: &io::Error) -> Problem {
    let code = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "DISK_FULL",
        io::ErrorKind::PermissionDenied => "PERMISSION_DENIED",
        io::ErrorKind::InvalidData => "STATE_DAMAGED",
        _ => "IO_ERROR",
    };
    Problem::new(code, format!("{what}: {error}"))
}

/// Whether an id can be the name of a directory and of a control group.
pub(crate) fn id_is_sound(id: &str) -> bool {
    !id.is_empty()
        && id.len() <= 128
        && !id.starts_with(['.', '-'])
        && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
