//! The node's private key, which never leaves it. The file has the format of `wg genkey`.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use gotatun::x25519::{PublicKey, StaticSecret};

use crate::context;

const FILE: &str = "private.key";

pub(crate) type Key = [u8; 32];

pub(crate) fn decode(text: &str) -> Option<Key> {
    STANDARD.decode(text.trim()).ok()?.try_into().ok()
}

pub(crate) fn public_of(private: Key) -> Key {
    PublicKey::from(&StaticSecret::from(private)).to_bytes()
}

/// The file of the private key in this directory.
#[must_use]
pub fn key_file(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

pub(crate) fn read(dir: &Path) -> io::Result<Key> {
    let path = key_file(dir);
    let bytes = fs::read(&path).map_err(context(format_args!("cannot read {}", path.display())))?;
    decode(&String::from_utf8_lossy(&bytes)).ok_or_else(|| {
        let path = path.display();
        io::Error::other(format!("{path} is not a WireGuard key; delete it and restart the agent"))
    })
}

/// The public key, in base64, of the private key in this directory. Creates the private key if there is none.
///
/// # Errors
/// If the key cannot be read or written.
pub fn public_key(dir: &Path) -> io::Result<String> {
    let private = match read(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let key: Key = rand::random();
            replace(dir, FILE, format!("{}\n", STANDARD.encode(key)).as_bytes())?;
            key
        }
        read => read?,
    };
    Ok(STANDARD.encode(public_of(private)))
}

/// Writes a file that only its owner can read, atomically and durably.
pub(crate) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created
        .and_then(|()| palisade_files::replace(&path, bytes, 0o600))
        .map_err(context(format!("cannot write {}", path.display())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_key_is_created_once_and_a_damaged_one_is_not_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("wireguard");
        assert_eq!(public_key(&dir).unwrap(), public_key(&dir).unwrap());
        assert_eq!(fs::metadata(dir.join(FILE)).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(dir.join(FILE), "short").unwrap();
        assert!(public_key(&dir).unwrap_err().to_string().contains("is not a WireGuard key"));
    }
}
