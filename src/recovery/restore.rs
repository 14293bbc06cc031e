//! `palisade cluster restore`: a new cluster from a backup.
//!
//! # Invariants
//! - `RES-1` Nothing is created until the whole backup is verified, its CA is decrypted, and the target directory is
//!   found empty. A later failure removes what was created.
//! - `RES-2` The new cluster has a different id and a higher epoch: it refuses replicas of the old one, and its fences
//!   outrank theirs.
//! - `RES-3` No session or expired token of the backup works in it, and no access that a given newer state has revoked.
//!   Unless that is the cluster's last state, the other credentials are suspended.

use std::path::{Path, PathBuf};

use palisade_api::pki::{Authority, PkiError};
use palisade_backup::{ca_files::NEXT, key_from_hex};
use palisade_cli::commands::backups::RecoveryFile;
use palisade_client::{
    context_file::{Context, Secret},
    edge,
    secret::{NewSecret, token_id},
};
use palisade_contract::{replica_settings, restored::Trust};
use palisade_iam::{Bootstrap, put_admin};
use palisade_raft::{
    Member,
    backup::{BackupError, BackupHead, BackupKey, BackupReader, Info},
    offline::{OfflineError, Reborn, Survivor, seed},
};
use palisade_secrets::keyring::{self, Files};
use palisade_state::{Formation, Machine, ReplicaId, Tx, View, command::AuditDraft};
use serde_json::json;

use super::{EPOCH_MAX, renew};
use crate::replica::{
    epoch::{Life, write_replicas},
    init::{InitError, NewReplica, check, claim, new_id},
    join::write_secret,
};

/// What `restore` needs.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The backup.
    pub file: PathBuf,
    /// The backup key, or a recovery file. Only a fork of a backup in format 1 needs none.
    pub key: Option<PathBuf>,
    /// Where the replicas' directories are made; empty, or not there yet.
    pub dir: PathBuf,
    /// The replicas of the new cluster.
    pub replicas: Vec<NewReplica>,
    /// Start a new lineage, which the old cluster's agents ignore.
    pub fork: bool,
    /// The epoch of the new cluster; by default the Unix time in seconds, and at least one more than the backup's.
    pub epoch: Option<u64>,
    /// The name of the context that leads to the new cluster.
    pub context: String,
    /// Milliseconds between an agent's heartbeats.
    pub heartbeat_ms: u32,
    /// Milliseconds after which a node whose session is gone is lost.
    pub node_lost_ms: u64,
}

/// What `restore` made.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The new cluster's id.
    pub cluster: String,
    /// Its lineage.
    pub lineage: String,
    /// Its epoch.
    pub epoch: u64,
    /// The pin of its CA.
    pub pin: String,
    /// The replicas' directories.
    pub replicas: Vec<PathBuf>,
    /// A context with admin credentials.
    pub context: Context,
    /// What the backup holds.
    pub info: Info,
}

/// Why a backup was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup or its key cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// No key was given.
    #[error(
        "a backup is encrypted: pass --key FILE with the pki/backup.key of the cluster that wrote it"
    )]
    NoKey,
    /// The epoch exceeds the maximum.
    #[error("epoch {given} is too high: the maximum is {EPOCH_MAX}")]
    EpochTooHigh {
        /// The requested epoch.
        given: u64,
    },
    /// The epoch is not above the backup's.
    #[error(
        "epoch {given} must be higher than the backup's epoch, {backup}: otherwise agents and replicas would \
         treat the new cluster as outdated"
    )]
    Epoch {
        /// The requested epoch.
        given: u64,
        /// The backup's epoch.
        backup: u64,
    },
    /// A replica id was already used in the backed-up cluster.
    #[error(
        "replica id {id} was used to join the backed-up cluster and is still in its records: choose an id that \
         no replica has joined with, such as {free}"
    )]
    UsedId {
        /// The id.
        id: u64,
        /// An unused id.
        free: u64,
    },
    /// The source of revocations cannot know of any.
    #[error("{} is older than the backup, or of another cluster", path.display())]
    NotNewer {
        /// The source.
        path: PathBuf,
    },
    /// The CA in it cannot be used.
    #[error("the CA in the backup cannot be used")]
    Ca(#[from] PkiError),
    /// The replicas' directories cannot be made.
    #[error(transparent)]
    Replicas(#[from] InitError),
    /// The new epoch's state cannot be written.
    #[error(transparent)]
    State(#[from] OfflineError),
    /// The first entries of the new epoch cannot be built.
    #[error("cannot build the first log entries of the new epoch")]
    First(#[source] palisade_contract::Error),
    /// The admin context cannot be saved. The directories were removed.
    #[error("cannot save the new cluster's context, so nothing was created")]
    Keep(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// The new cluster's CA, backup key, secret encryption keys and next CA, if any. A fork inherits none of them.
fn keys(
    options: &RestoreOptions,
    reader: &BackupReader,
    key: Option<(BackupKey, &Path)>,
    lineage: &str,
) -> Result<(Authority, BackupKey, Files), RestoreError> {
    if options.fork {
        let authority = Authority::create(lineage, edge::wall_ms())?;
        return Ok((authority, BackupKey::new(edge::random_bytes()), vec![]));
    }
    let (key, file) = key.ok_or(RestoreError::NoKey)?;
    let ca_key = reader.ca_key(&key, file)?;
    let mut files = reader.secret_keys(&key, file)?;
    files.extend(reader.next_ca(&key, file)?);
    Ok((Authority::from_pem(&reader.info().head.ca_pem, &ca_key)?, key, files))
}

/// Creates the replica directories of a new cluster from a backup. `keep` saves the admin context, which has the only
/// copy of the token. If that fails, the directories are removed. It blocks.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore<E: std::error::Error + Send + Sync + 'static>(
    options: &RestoreOptions,
    keep: impl FnOnce(&Context) -> Result<(), E>,
) -> Result<Restored, RestoreError> {
    Ok(restore_from(BackupReader::open(&options.file)?, options, Trust::Backup, None, keep)?.0)
}

/// Reads a later state of a backup's cluster, from a stopped replica's directory or from another backup.
pub(crate) fn newer_state(
    path: &Path,
    options: &RestoreOptions,
    head: &BackupHead,
) -> Result<View, RestoreError> {
    let view = if path.is_dir() {
        Survivor::read(&path.join("data"))?.view()
    } else {
        let mut reader = BackupReader::open(path)?;
        unlock(&mut reader, options)?;
        Machine::new(reader.load()?).published().view()
    };
    let is_newer = view.formation().is_some_and(|own| {
        own.lineage == head.lineage && (own.epoch, view.revision()) >= (head.epoch, head.revision)
    });
    if is_newer { Ok(view) } else { Err(RestoreError::NotNewer { path: path.to_owned() }) }
}

/// Reads the key in a `backup.key` or in a recovery file.
pub(crate) fn load_key(file: &Path) -> Result<BackupKey, BackupError> {
    BackupKey::load(file).or_else(|error| {
        let recovery = RecoveryFile::read(file).ok();
        recovery.and_then(|recovery| key_from_hex(&recovery.state_key)).ok_or(error)
    })
}

/// Opens the backup with the key that was given, if any.
fn unlock<'a>(
    reader: &mut BackupReader,
    options: &'a RestoreOptions,
) -> Result<Option<(BackupKey, &'a Path)>, RestoreError> {
    let Some(file) = options.key.as_deref() else {
        return if reader.is_encrypted() { Err(RestoreError::NoKey) } else { Ok(None) };
    };
    let key = load_key(file)?;
    reader.unlock(&key, file)?;
    Ok(Some((key, file)))
}

/// [`restore`], from a backup that is already open. It also returns what it has revoked, suspended or changed.
pub(crate) fn restore_from<E: std::error::Error + Send + Sync + 'static>(
    mut reader: BackupReader,
    options: &RestoreOptions,
    trust: Trust<'_>,
    machines: Option<&renew::NewMachines>,
    keep: impl FnOnce(&Context) -> Result<(), E>,
) -> Result<(Restored, Vec<String>), RestoreError> {
    check(&options.replicas)?;
    let key = unlock(&mut reader, options)?;
    let head = reader.info().head.clone();
    let epoch = options.epoch.unwrap_or_else(|| default_epoch(head.epoch, edge::wall_ms()));
    if epoch > EPOCH_MAX {
        return Err(RestoreError::EpochTooHigh { given: epoch });
    }
    if epoch <= head.epoch {
        return Err(RestoreError::Epoch { given: epoch, backup: head.epoch });
    }
    let lineage = if options.fork { new_id("ln") } else { head.lineage };
    let (authority, backup_key, files) = keys(options, &reader, key, &lineage)?;
    let cluster = new_id("cl");
    let formation = Formation { cluster: cluster.clone(), lineage: lineage.clone(), epoch };
    let mut reborn = Reborn::new(reader.load()?, formation);
    ids_are_new(&reborn, &options.replicas)?;
    let (token, secret) = (token_id(), NewSecret::generate());
    let admin = Bootstrap { token_id: token.clone(), secret_sha256: secret.sha256() };
    let backup = reborn.view();
    first_entry(&mut reborn, &admin, &head.cluster, options.fork)?;
    let mut notes = renew::revoke(&mut reborn, &backup, trust).map_err(RestoreError::First)?;
    if let Some(machines) = machines {
        notes.extend(renew::rebuild(&mut reborn, epoch, machines).map_err(RestoreError::First)?);
    }
    // A copy must not write to the backups and the audit log of the cluster that still runs.
    let is_copy =
        options.fork || machines.is_some_and(|machines| machines.rehearsal_users.is_some());
    let members = head.members.iter().filter(|_| !is_copy).map(|member| member.id).collect();
    let settings = replica_settings::inherited(&backup, &members).map_err(RestoreError::First)?;
    claim(&options.dir)?;
    let life = Life {
        cluster: cluster.clone(),
        lineage: lineage.clone(),
        epoch,
        authority: &authority,
        backup_key: &backup_key,
        replicas: &options.replicas,
        bootstrap: None,
        heartbeat_ms: options.heartbeat_ms,
        node_lost_ms: options.node_lost_ms,
        settings,
    };
    let replicas = write(&options.dir, &life, &reborn, (head.term, &files))?;
    let context = Context {
        name: options.context.clone(),
        addrs: options
            .replicas
            .iter()
            .map(|replica| format!("https://{}", replica.member().api_addr))
            .collect(),
        ca_pem: authority.cert_pem().to_owned(),
        token: Secret::new(format!("pal_{token}_{}", secret.reveal())),
        identity_pem: None,
    };
    if let Err(error) = keep(&context) {
        take_away(&options.dir, &options.replicas);
        return Err(RestoreError::Keep(Box::new(error)));
    }
    let info = reader.info().clone();
    let pin = authority.pin();
    Ok((Restored { cluster, lineage, epoch, pin, replicas, context, info }, notes))
}

/// An epoch above that of every earlier restore or recovery, which the backup cannot know of: the time in seconds.
/// Agents still refuse a lower fence, so a clock that is behind only keeps them from following this cluster.
pub(super) fn default_epoch(backup: u64, wall_ms: u64) -> u64 {
    let seconds = Some(wall_ms / 1000).filter(|seconds| *seconds < EPOCH_MAX);
    backup.saturating_add(1).max(seconds.unwrap_or(0))
}

fn ids_are_new(reborn: &Reborn, replicas: &[NewReplica]) -> Result<(), RestoreError> {
    let is_taken = |id: u64| {
        reborn.was_given(ReplicaId(id)) || replicas.iter().any(|replica| replica.id == id)
    };
    match replicas.iter().find(|replica| reborn.was_given(ReplicaId(replica.id))) {
        Some(replica) => {
            let free = (1..).find(|id| !is_taken(*id)).unwrap_or_default();
            Err(RestoreError::UsedId { id: replica.id, free })
        }
        None => Ok(()),
    }
}

/// Commits the new epoch's first entry, which adds an admin token and records the restore.
fn first_entry(
    reborn: &mut Reborn,
    admin: &Bootstrap,
    from: &str,
    is_fork: bool,
) -> Result<(), RestoreError> {
    let view = reborn.view();
    let mut tx = Tx::new(view.clone());
    put_admin(&mut tx, admin, "restore", "restore").map_err(RestoreError::First)?;
    palisade_pki::forget_replicas(&mut tx).map_err(RestoreError::First)?;
    palisade_secrets::forget_holders(&mut tx).map_err(RestoreError::First)?;
    if is_fork {
        palisade_secrets::lose_keys(&mut tx).map_err(RestoreError::First)?;
    }
    tx.audit(AuditDraft {
        actor: "restore".to_owned(),
        method: "cluster.restore".to_owned(),
        resource: "cluster/*".to_owned(),
        outcome: "ok".to_owned(),
        ..AuditDraft::default()
    });
    let data = json!({"fromCluster": from, "atRevision": view.revision()});
    tx.publish("cluster.restored", "", "cluster/*".to_owned(), &data);
    reborn.commit(edge::wall_ms(), tx)?;
    renew::prepare(reborn, !is_fork).map_err(RestoreError::First)
}

fn write(
    dir: &Path,
    life: &Life<'_>,
    reborn: &Reborn,
    (term, files): (u64, &Files),
) -> Result<Vec<PathBuf>, InitError> {
    let members: Vec<Member> =
        life.replicas.iter().map(|replica| (&replica.member()).into()).collect();
    let view = reborn.view();
    let written = write_replicas(dir, life, edge::wall_ms(), |path, identity| {
        let pki = path.join("pki");
        for (name, content) in files {
            let written = if NEXT.contains(&name.as_str()) {
                write_secret(&pki.join(name), content)
            } else {
                keyring::write(&pki, name, content).map(drop)
            };
            written.map_err(|source| OfflineError::Dir { dir: pki.clone(), source })?;
        }
        seed(&path.join("data"), identity, &view, term, &members)
    });
    if written.is_err() {
        take_away(dir, life.replicas);
    }
    written
}

/// Removes the new directories (`RES-1`). Best effort: the next attempt reports any leftovers.
fn take_away(dir: &Path, replicas: &[NewReplica]) {
    for replica in replicas {
        let _ = std::fs::remove_dir_all(dir.join(format!("replica-{}", replica.id)));
    }
}
