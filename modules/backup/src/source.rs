//! The inputs of a backup other than the state: the CA, and the backup key that seals the CA's key.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock},
};

use palisade_certs::{Authority, ca_of, certificates_of};
use palisade_client::edge;
use palisade_raft::backup::{
    BackupError, BackupHead, BackupKey, BackupMember, Encryption, Info, write_encrypted_backup,
};
use palisade_secrets::keyring;
use palisade_state::{View, command::FORMAT, port::ClusterStatus};

use crate::{ca_files, config::BackupConfig};

/// A replica's keys and settings for creating backups. Cheap to clone.
#[derive(Clone)]
pub struct Source {
    /// The CA's certificate and key. A CA rotation replaces them.
    ca: Arc<RwLock<(String, String)>>,
    /// Read each time: it may be put there while the replica runs.
    key_file: PathBuf,
    /// The key to use in place of that file's.
    key: Option<BackupKey>,
    /// The directory of the secret encryption keys.
    pki: PathBuf,
    schedule: Option<BackupConfig>,
    /// Where a backup is written before it is sent.
    scratch: PathBuf,
    pub(super) requires_encryption: bool,
}

/// A backup that is ready to be written.
pub(super) struct Draft {
    pub head: BackupHead,
    pub view: View,
    pub encryption: Encryption,
}

impl Draft {
    /// What the names of this cluster's scheduled backups begin with (`REBUILD-3`).
    pub fn series(&self) -> Result<String, BackupError> {
        let rebuild = palisade_contract::rebuild::Rebuild::read(&self.view);
        let rebuild = rebuild.map_err(|error| BackupError::Unfit(error.to_string()))?;
        let rebuild = rebuild.filter(|_| !palisade_state::planted::named("rebuild-keeps-series"));
        let suffix = rebuild.map(|rebuild| rebuild.backup_suffix()).unwrap_or_default();
        Ok(format!("{}{suffix}", self.head.lineage))
    }

    /// Writes it to a file. It blocks.
    pub fn write(self, path: &Path) -> Result<Info, BackupError> {
        write_encrypted_backup(path, self.head, &self.view, self.encryption)
    }
}

/// Reads a backup key from its hexadecimal digits.
#[must_use]
pub fn key_from_hex(digits: &str) -> Option<BackupKey> {
    Some(BackupKey::new(hex::decode(digits).ok()?.try_into().ok()?))
}

/// A CA as PEM. Secret.
struct Ca {
    cert: String,
    key: String,
}

impl Ca {
    /// The digest of its public key, which identifies it. Empty if its certificate cannot be read.
    fn key(&self) -> String {
        let all = certificates_of(&self.cert).unwrap_or_default();
        all.first().and_then(|ca| ca_of(ca).ok()).map(|ca| ca.key).unwrap_or_default()
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").field("key_file", &self.key_file).finish_non_exhaustive()
    }
}

impl Source {
    /// The backup source of the replica in `dir`. With `requires_encryption`, it refuses an unencrypted backup.
    #[must_use]
    pub fn new(
        dir: &Path,
        authority: &Authority,
        schedule: Option<BackupConfig>,
        requires_encryption: bool,
    ) -> Self {
        Self {
            ca: Arc::new(RwLock::new((authority.cert_pem().to_owned(), authority.key_pem()))),
            key_file: dir.join("pki/backup.key"),
            key: None,
            pki: dir.join("pki"),
            schedule,
            scratch: dir.join("scheduled.backup"),
            requires_encryption,
        }
    }

    /// A source whose backups are encrypted with another key than the replica's.
    pub(super) fn with_key(&self, key: BackupKey) -> Self {
        Self { key: Some(key), ..self.clone() }
    }

    fn key(&self) -> Result<BackupKey, BackupError> {
        self.key.clone().map_or_else(|| BackupKey::load(&self.key_file), Ok)
    }

    /// Sets the CA for future backups, in all clones of this source.
    pub fn replace(&self, authority: &Authority) {
        let new = (authority.cert_pem().to_owned(), authority.key_pem());
        *self.ca.write().unwrap_or_else(PoisonError::into_inner) = new;
    }

    /// The backup schedule, if one is configured.
    #[must_use]
    pub fn schedule(&self) -> Option<&BackupConfig> {
        self.schedule.as_ref()
    }

    /// Where a backup is written before it is sent.
    #[must_use]
    pub(super) fn scratch(&self) -> PathBuf {
        self.scratch.clone()
    }

    /// The path of the backup key.
    #[must_use]
    pub(crate) fn key_file(&self) -> &PathBuf {
        &self.key_file
    }

    /// What the next backup is encrypted with.
    ///
    /// # Errors
    /// The backup key cannot be read.
    pub fn encryption(&self) -> Result<Encryption, BackupError> {
        Ok(Encryption::new(self.key()?, edge::random_bytes()))
    }

    /// Prepares a backup of this view. It fails as [`Source::head`] does.
    pub(super) fn draft(
        &self,
        status: &ClusterStatus,
        view: View,
        created_ms: u64,
    ) -> Result<Draft, BackupError> {
        let head = self.head(status, &view, created_ms)?;
        Ok(Draft { head, view, encryption: self.encryption()? })
    }

    /// The header of a backup of this view that is made now.
    ///
    /// # Errors
    /// The backup key cannot be read, the CA's key cannot be sealed, or this replica lacks the issuing CA's key or a
    /// secret encryption key that the state needs.
    pub fn head(
        &self,
        status: &ClusterStatus,
        view: &View,
        created_ms: u64,
    ) -> Result<BackupHead, BackupError> {
        let members = status.members.iter().map(|member| BackupMember {
            id: member.id.0,
            peer_addr: member.peer_addr.clone(),
            api_addr: member.api_addr.clone(),
            voter: member.voter,
        });
        let life = (status.cluster.clone(), status.lineage.clone(), status.epoch);
        let (present, next) = self.authorities()?;
        let issuing = palisade_pki::issuing(view)
            .map_err(|error| BackupError::Unfit(format!("the cluster's CA: {error}")))?;
        let (ca, next) = match (issuing, next) {
            (Some(key), Some(next)) if next.key() == key => (next, None),
            (Some(key), _) if present.key() != key => {
                return Err(BackupError::Unfit(
                    "the current CA, because this replica does not have its key yet: it fetches the key \
                     automatically; try again later, or use another replica"
                        .to_owned(),
                ));
            }
            (_, next) => (present, next),
        };
        let head = self.sealed(life, members.collect(), created_ms, (ca, next))?;
        let head = BackupHead { entry_format: view.format(), ..head };
        let has = |id: &str| head.secret_keys.iter().any(|f| keyring::id_in(&f.name) == Some(id));
        let needed = palisade_secrets::needed_keys(view)
            .map_err(|error| BackupError::Unfit(format!("the secret encryption keys: {error}")))?;
        match needed.iter().find(|id| !has(id)) {
            None => Ok(head),
            Some(id) => Err(BackupError::Unfit(format!(
                "secrets without their key, and this replica does not have pki/{} yet: it fetches the key \
                 automatically; try again later, or use another replica",
                keyring::file_name(id)
            ))),
        }
    }

    /// The header of a backup of this (cluster, lineage, epoch) with these members.
    ///
    /// # Errors
    /// As [`Source::head`].
    pub fn head_of(
        &self,
        (cluster, lineage, epoch): (String, String, u64),
        members: Vec<BackupMember>,
        created_ms: u64,
    ) -> Result<BackupHead, BackupError> {
        let cas = self.authorities()?;
        self.sealed((cluster, lineage, epoch), members, created_ms, cas)
    }

    fn unread(&self) -> impl FnOnce(io::Error) -> BackupError {
        let file = self.pki.clone();
        move |source| BackupError::Io { op: "read", file, source }
    }

    /// The CA of this replica, and the one that is to replace it.
    fn authorities(&self) -> Result<(Ca, Option<Ca>), BackupError> {
        let (cert, key) = self.ca.read().unwrap_or_else(PoisonError::into_inner).clone();
        let next = ca_files::next_in(&self.pki).map_err(self.unread())?;
        Ok((Ca { cert, key }, next.map(|[cert, key]| Ca { cert, key })))
    }

    fn sealed(
        &self,
        (cluster, lineage, epoch): (String, String, u64),
        members: Vec<BackupMember>,
        created_ms: u64,
        (ca, next): (Ca, Option<Ca>),
    ) -> Result<BackupHead, BackupError> {
        let key = self.key()?;
        let ca_key = key.seal(&lineage, &ca.key, edge::random_bytes())?;
        let files = keyring::files_in(&self.pki).map_err(self.unread())?;
        let seal = |(name, content): &(String, Vec<u8>)| {
            key.seal_file(&lineage, name, content, edge::random_bytes())
        };
        let secret_keys = files.iter().map(seal).collect::<Result<Vec<_>, _>>()?;
        let next = next.into_iter().flat_map(|next| [next.cert, next.key]);
        let next = ca_files::NEXT.into_iter().zip(next);
        let next: Vec<_> = next.map(|(name, text)| (name.to_owned(), text.into_bytes())).collect();
        let next_ca = next.iter().map(seal).collect::<Result<Vec<_>, _>>()?;
        Ok(BackupHead {
            cluster,
            lineage,
            epoch,
            term: 0,
            index: 0,
            revision: 0,
            created_ms,
            palisade: env!("CARGO_PKG_VERSION").to_owned(),
            entry_format: FORMAT,
            tables: Default::default(),
            members,
            ca_pem: ca_files::plain(&ca.cert).to_owned(),
            ca_key,
            secret_keys,
            next_ca,
        })
    }
}
