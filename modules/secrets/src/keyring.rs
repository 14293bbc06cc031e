//! The cipher and a replica's key files, one `secrets-<id>.key` per key.
//!
//! # Invariants
//! - `SEC-2` A key never appears in a log entry, snapshot, response or log line. Each replica
//!   stores it in a file with mode 0600. It travels only over connections between replicas, and
//!   backups contain it only in encrypted form.
//! - `SEC-3` A key's ID is a digest of the key. A file whose content does not match its name is not
//!   accepted as a key.

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Error, Result, SecretBytes,
    secrets::{Sealed, SecretKeys},
};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey},
    hmac,
    rand::{SecureRandom as _, SystemRandom},
};
use sha2::{Digest as _, Sha256};

const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 8;
const PREFIX: &str = "secrets-";
const SUFFIX: &str = ".key";

/// File names and contents, as another replica returns them.
pub type Files = Vec<(String, Vec<u8>)>;
/// Requests the key files of the other replicas.
pub type Ask = Arc<dyn Fn() -> BoxFuture<'static, Vec<Files>> + Send + Sync>;

type Key = [u8; KEY_BYTES];

/// Derives a key's ID, which reveals nothing about the key.
fn id_of(key: &Key) -> String {
    let digest = Sha256::new().chain_update(b"palisade secrets key\n").chain_update(key).finalize();
    hex::encode(digest.get(..ID_BYTES).unwrap_or_default())
}

/// The name of a key's file.
#[must_use]
pub fn file_name(id: &str) -> String {
    format!("{PREFIX}{id}{SUFFIX}")
}

/// Extracts the key ID from a file name. Returns `None` if it is not the name of a key file.
#[must_use]
pub fn id_in(name: &str) -> Option<&str> {
    let id = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
    let is_hex = id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    (id.len() == 2 * ID_BYTES && is_hex).then_some(id)
}

/// Reads the key files in a directory, sorted by name. A missing directory has none.
///
/// # Errors
/// Fails if the directory or a key file cannot be read.
pub fn files_in(dir: &Path) -> io::Result<Files> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(vec![]),
        other => other?,
    };
    let mut files = vec![];
    for entry in entries {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_str().filter(|name| id_in(name).is_some()) {
            files.push((name.to_owned(), fs::read(entry.path())?));
        }
    }
    files.sort();
    Ok(files)
}

/// Writes a key file atomically and durably. Returns `false` if the content is not a key or does
/// not match the name (`SEC-3`).
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write(dir: &Path, name: &str, content: &[u8]) -> io::Result<bool> {
    let Ok(key) = Key::try_from(content) else { return Ok(false) };
    if id_in(name) != Some(id_of(&key).as_str()) {
        return Ok(false);
    }
    palisade_files::replace(&dir.join(name), content, 0o600)?;
    Ok(true)
}

/// The keys of a replica.
pub struct KeyRing {
    dir: PathBuf,
    ask: Ask,
    known: Arc<Mutex<BTreeMap<String, Key>>>,
}

/// Omits the key material (`SEC-2`).
impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyRing").field("dir", &self.dir).finish_non_exhaustive()
    }
}

fn lock(known: &Mutex<BTreeMap<String, Key>>) -> MutexGuard<'_, BTreeMap<String, Key>> {
    known.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Loads the keys in a directory. Invalid key files are logged and left in place.
fn read(dir: &Path) -> io::Result<BTreeMap<String, Key>> {
    let mut known = BTreeMap::new();
    for (name, content) in files_in(dir)? {
        let key = Key::try_from(content.as_slice()).ok();
        match key.filter(|key| id_in(&name) == Some(id_of(key).as_str())) {
            Some(key) => drop(known.insert(id_of(&key), key)),
            None => tracing::error!(
                file = %dir.join(&name).display(),
                "ignoring a key file whose content does not match its name; the correct key will \
                 be fetched from another replica"
            ),
        }
        let path = dir.join(&name);
        if fs::metadata(&path)?.permissions().mode() & 0o077 != 0 {
            tracing::warn!(file = %path.display(), "a key file was readable by other users; setting its mode to 0600");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        }
    }
    Ok(known)
}

impl KeyRing {
    /// Loads the keys in a directory.
    ///
    /// # Errors
    /// Fails if the files cannot be read or their permissions cannot be corrected.
    pub fn open(dir: PathBuf, ask: Ask) -> io::Result<Self> {
        let known = Arc::new(Mutex::new(read(&dir)?));
        Ok(Self { dir, ask, known })
    }

    fn key(&self, id: &str) -> Result<Key> {
        lock(&self.known).get(id).copied().ok_or_else(|| lacking(id))
    }

    fn cipher(&self, id: &str) -> Result<LessSafeKey> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.key(id)?);
        key.map(LessSafeKey::new).map_err(|_| Error::internal("the cipher rejected a key"))
    }
}

/// The error for a key that this replica lacks.
pub(crate) fn lacking(id: &str) -> Error {
    Error::new(Code::Unavailable, format!("this replica lacks the encryption key {id} for secrets"))
        .hint(format!(
            "the replica fetches the key from its peers automatically; if none has it, copy pki/{} \
         into this replica's data directory and restart it",
            file_name(id)
        ))
}

fn broken() -> Error {
    Error::internal("cannot decrypt a secret: it is corrupt, or was encrypted for another record")
}

fn store_error(error: &io::Error) -> Error {
    Error::new(Code::Unavailable, format!("this replica cannot store an encryption key: {error}"))
        .hint("free up disk space, and check the permissions of pki/ in the data directory")
}

impl SecretKeys for KeyRing {
    fn has(&self, id: &str) -> bool {
        lock(&self.known).contains_key(id)
    }

    fn make(&self) -> Result<String> {
        let mut key = [0; KEY_BYTES];
        SystemRandom::new()
            .fill(&mut key)
            .map_err(|_| Error::internal("the system's random number generator failed"))?;
        let id = id_of(&key);
        write(&self.dir, &file_name(&id), &key).map_err(|error| store_error(&error))?;
        lock(&self.known).insert(id.clone(), key);
        Ok(id)
    }

    fn seal(&self, id: &str, bound_to: &[u8], plain: &SecretBytes) -> Result<Sealed> {
        let (cipher, mut nonce) = (self.cipher(id)?, [0; 12]);
        SystemRandom::new()
            .fill(&mut nonce)
            .map_err(|_| Error::internal("the system's random number generator failed"))?;
        let mut data = plain.reveal().to_vec();
        cipher
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(bound_to),
                &mut data,
            )
            .map_err(|_| Error::internal("cannot encrypt a secret"))?;
        Ok(Sealed { nonce, data })
    }

    fn open(&self, id: &str, bound_to: &[u8], sealed: &Sealed) -> Result<SecretBytes> {
        let cipher = self.cipher(id)?;
        let mut data = sealed.data.clone();
        let nonce = Nonce::assume_unique_for_key(sealed.nonce);
        let plain =
            cipher.open_in_place(nonce, Aad::from(bound_to), &mut data).map_err(|_| broken())?;
        Ok(SecretBytes::new(plain.to_vec()))
    }

    fn digest(&self, id: &str, text: &[u8]) -> Result<String> {
        // Use a derived key, so that digests and encryption do not share a key.
        let own = hmac::Key::new(hmac::HMAC_SHA256, &self.key(id)?);
        let own = hmac::sign(&own, b"palisade secrets: requests");
        let own = hmac::Key::new(hmac::HMAC_SHA256, own.as_ref());
        Ok(hex::encode(hmac::sign(&own, text).as_ref()))
    }

    fn forget(&self, id: &str) -> Result<()> {
        match fs::remove_file(self.dir.join(file_name(id))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(store_error(&error)),
            _ => {
                // Do this last: deletion is retried only for keys that are still in memory.
                lock(&self.known).remove(id);
                Ok(())
            }
        }
    }

    fn fetch(&self, wanted: Vec<String>) -> BoxFuture<'static, Result<usize>> {
        let (asked, dir, known) = ((self.ask)(), self.dir.clone(), self.known.clone());
        Box::pin(async move {
            let mut got = 0;
            for (name, content) in asked.await.into_iter().flatten() {
                let Some(id) = id_in(&name) else { continue };
                // Accept only requested keys, so that a peer cannot bring back a dropped key.
                if lock(&known).contains_key(id) || !wanted.iter().any(|wanted| wanted == id) {
                    continue;
                }
                let Ok(key) = Key::try_from(content.as_slice()) else { continue };
                if write(&dir, &name, &content).map_err(|error| store_error(&error))? {
                    lock(&known).insert(id.to_owned(), key);
                    got += 1;
                }
            }
            Ok(got)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alone() -> Ask {
        Arc::new(|| Box::pin(std::future::ready(vec![])))
    }

    fn ring(dir: &Path) -> KeyRing {
        KeyRing::open(dir.to_owned(), alone()).unwrap()
    }

    #[test]
    fn a_secret_opens_only_with_its_key_and_for_what_it_was_sealed_for() {
        let dir = tempfile::tempdir().unwrap();
        let keys = ring(dir.path());
        let (one, other) = (keys.make().unwrap(), keys.make().unwrap());
        let plain = SecretBytes::new(b"canary".to_vec());
        let sealed = keys.seal(&one, b"acme/db/1", &plain).unwrap();
        assert_eq!(keys.open(&one, b"acme/db/1", &sealed).unwrap(), plain);
        for wrong in [&b"acme/db/2"[..], b"evil/db/1", b"acme/web/1", b""] {
            assert_eq!(keys.open(&one, wrong, &sealed).unwrap_err().code, Code::Internal);
        }
        assert_eq!(keys.open(&other, b"acme/db/1", &sealed).unwrap_err().code, Code::Internal);
        let nobodys = keys.open("00", b"acme/db/1", &sealed).unwrap_err();
        assert!(nobodys.hint.unwrap().contains("pki/secrets-00.key"));
        let mut bent = sealed.clone();
        bent.data[0] ^= 1;
        assert!(keys.open(&one, b"acme/db/1", &bent).is_err());
        let again = keys.seal(&one, b"acme/db/1", &plain).unwrap();
        assert!(again.nonce != sealed.nonce && again.data != sealed.data);
    }

    #[test]
    fn keys_are_private_files_that_are_found_again_and_forgotten_for_good() {
        let dir = tempfile::tempdir().unwrap();
        let id = ring(dir.path()).make().unwrap();
        let path = dir.path().join(file_name(&id));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let keys = ring(dir.path());
        assert!(keys.has(&id));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!format!("{keys:?}").contains("known"), "SEC-2");
        keys.forget(&id).unwrap();
        keys.forget(&id).unwrap();
        assert!(!keys.has(&id) && !path.exists());
    }

    #[test]
    fn a_key_whose_file_cannot_be_removed_is_not_taken_for_gone() {
        let dir = tempfile::tempdir().unwrap();
        let keys = ring(dir.path());
        let id = keys.make().unwrap();
        let path = dir.path().join(file_name(&id));
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(keys.forget(&id).is_err() && keys.has(&id));
    }

    #[test]
    fn a_file_that_is_not_the_key_of_its_name_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let id = ring(dir.path()).make().unwrap();
        let name = file_name(&id);
        assert!(!write(dir.path(), &name, &[7; 32]).unwrap(), "SEC-3");
        assert!(!write(dir.path(), "../../etc/passwd", &[7; 32]).unwrap());
        fs::write(dir.path().join(&name), [7; 32]).unwrap();
        assert!(!ring(dir.path()).has(&id), "SEC-3");
        for bad in ["secrets-.key", "secrets-zz.key", "backup.key", "secrets-../../0000000000.key"]
        {
            assert_eq!(id_in(bad), None, "{bad}");
        }
    }

    #[test]
    fn keys_come_from_other_replicas() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (id, dropped) =
            (ring(there.path()).make().unwrap(), ring(there.path()).make().unwrap());
        let other = there.path().to_owned();
        let ask: Ask = Arc::new(move || {
            let mut files = files_in(&other).unwrap();
            files.push(("secrets-0000000000000000.key".to_owned(), vec![1; 32]));
            files.push(("ca.key".to_owned(), b"x".to_vec()));
            Box::pin(std::future::ready(vec![vec![], files]))
        });
        let keys = KeyRing::open(here.path().to_owned(), ask).unwrap();
        let fetch = || futures::executor::block_on(keys.fetch(vec![id.clone(), "00".repeat(8)]));
        assert_eq!(fetch().unwrap(), 1, "SEC-3");
        assert!(keys.has(&id) && ring(here.path()).has(&id));
        assert!(!keys.has(&dropped), "it was not asked for");
        assert_eq!(fetch().unwrap(), 0);
        assert_eq!(files_in(here.path()).unwrap().len(), 1);
    }

    #[test]
    fn a_keyed_digest_is_the_same_for_the_same_text_and_key_alone() {
        let dir = tempfile::tempdir().unwrap();
        let keys = ring(dir.path());
        let (one, other) = (keys.make().unwrap(), keys.make().unwrap());
        let digest = |id: &str, text: &[u8]| keys.digest(id, text).unwrap();
        assert_eq!(digest(&one, b"a"), digest(&one, b"a"));
        assert_ne!(digest(&one, b"a"), digest(&one, b"b"));
        assert_ne!(digest(&one, b"a"), digest(&other, b"a"));
        assert_ne!(digest(&one, b"a"), hex::encode(Sha256::digest(b"a")));
    }
}
