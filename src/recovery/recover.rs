//! `palisade cluster recover`: turns the last surviving replica into a single-member cluster.
//!
//! # Invariants
//! - `REC-1` Nothing of the old epoch is deleted: its data, identity and configuration are renamed.
//! - `REC-2` The new cluster has a different id and a higher epoch, so a returning replica of the old one is refused,
//!   and its fences are outranked.
//! - `REC-3` A recovery can be interrupted at any point and resumed: each step runs at most once or is idempotent.
//! - `REC-4` Every resumed recovery probes the other members first. Until it finishes it can be abandoned, which
//!   deletes the copies and undoes the renames.
//!
//! The backup comes first. The journal is written once the backup is complete, and only then does `palisade serve`
//! refuse the directory. A recovery that fails earlier has changed nothing.

mod abandon;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use palisade_api::pki::{Authority, Identity as Certificate, PkiError};
use palisade_client::edge;
use palisade_raft::{
    Identity, Member,
    backup::{BackupError, BackupMember, write_encrypted_backup},
    disk::{DirLock, LockError},
    offline::{OfflineError, Reborn, Survivor, SurvivorMember, seed},
};
use palisade_state::{Formation, ReplicaId, Tx, command::AuditDraft};
use serde_json::json;

use super::{EPOCH_MAX, Reach, Source, reach, renew};
use crate::replica::{
    dir::{DirError, MemberConfig, ReplicaDir},
    files,
    init::new_id,
    recovery_journal::{Journal, JournalError, JournalMember, MARKER, Stage},
};

pub use abandon::abandon;

/// What `recover` needs.
#[derive(Clone, Debug)]
pub struct RecoverOptions {
    /// The survivor's directory.
    pub dir: PathBuf,
    /// The new epoch. Default: the old one plus one.
    pub epoch: Option<u64>,
    /// Skip the backup. The survivor's data is still kept under another name.
    pub without_backup: bool,
}

/// Why a survivor was not recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// Its directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// Its data cannot be used.
    #[error(transparent)]
    Data(#[from] OfflineError),
    /// Its certificates cannot be used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The journal cannot be used.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The backup failed.
    #[error("cannot back up this replica's data")]
    Backup(#[from] BackupError),
    /// The CA's key cannot be sealed for the backup.
    #[error("cannot encrypt the CA key for the backup: the cluster's backup key is required")]
    BackupKey(#[source] BackupError),
    /// Another recovery runs.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The epoch exceeds the maximum.
    #[error("epoch {given} is too high: the maximum is {EPOCH_MAX}")]
    EpochTooHigh {
        /// The requested epoch.
        given: u64,
    },
    /// The epoch is not above the old one.
    #[error("epoch {given} must be higher than this replica's epoch, {own}")]
    Epoch {
        /// The requested epoch.
        given: u64,
        /// The survivor's epoch.
        own: u64,
    },
    /// A recovery with another epoch was begun.
    #[error("a recovery to epoch {begun} is already in progress, so epoch {given} cannot be used")]
    Begun {
        /// The epoch of the unfinished recovery.
        begun: u64,
        /// The requested epoch.
        given: u64,
    },
    /// The first entries of the new epoch cannot be built.
    #[error("cannot build the first log entries of the new epoch")]
    First(#[source] palisade_contract::Error),
    /// A file cannot be moved or written.
    #[error("cannot {op} {}", path.display())]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The path.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

/// The staging directory for the new epoch's data.
const NEXT: &str = "data.next";
/// The files that are rewritten for the new epoch.
const CONFIGURATION: [&str; 2] = ["identity.json", "replica.toml"];

fn io_error(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RecoverError {
    move |source| RecoverError::Io { op, path: path.to_owned(), source }
}

/// What a survivor knows, and what a recovery would do.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The journal to write.
    pub journal: Journal,
    /// Whether this resumes an interrupted recovery.
    pub is_resumed: bool,
    /// The members that the survivor knows, and whether the others can be reached.
    pub members: Vec<(SurvivorMember, Option<Reach>)>,
    /// The survivor's commit index; 0 once the new epoch's data exists.
    pub committed: u64,
    /// The survivor's last log index; 0 once the new epoch's data exists.
    pub last: u64,
    /// The revision at which the new epoch starts.
    pub revision: u64,
    /// A description of what its log has lost. If set, it must not serve in its old epoch again.
    pub lost: Option<String>,
}

impl Plan {
    /// Whether the survivor is its cluster's only voter: then there is nothing to recover.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        let others = |(member, _): &&(SurvivorMember, Option<Reach>)| {
            member.voter && member.id != self.journal.replica
        };
        !self.is_resumed && self.members.iter().find(others).is_none()
    }

    /// How many of the other voters can be reached.
    #[must_use]
    pub fn reachable(&self) -> usize {
        let answers = |reach: &Option<Reach>| *reach == Some(Reach::Answers);
        self.members.iter().filter(|(member, reach)| member.voter && answers(reach)).count()
    }

    /// Whether the survivor and those that it can reach are more than half of the voters.
    #[must_use]
    pub(crate) fn has_quorum(&self) -> bool {
        let voters = self.members.iter().filter(|(member, _)| member.voter).count();
        voters > 0 && (self.reachable() + 1) * 2 > voters
    }
}

/// A recovery that can be carried out.
pub struct Recovery {
    dir: ReplicaDir,
    plan: Plan,
    source: Source,
    survivor: Option<Survivor>,
    without_backup: bool,
    _only: DirLock,
}

/// Inspects a survivor, probes its peers and plans the recovery. Changes nothing except a torn log tail, as a start
/// would. It blocks.
///
/// # Errors
/// It is in use, damaged, or not a replica's directory.
pub fn survey(options: &RecoverOptions) -> Result<Recovery, RecoverError> {
    let dir = ReplicaDir::read(&options.dir)?;
    let only = DirLock::acquire(&options.dir)?;
    let authority = Authority::load(&dir.pki("ca.pem"), &dir.pki("ca.key"))?;
    let certificate = Certificate::load(&dir.pki("replica.pem"), &dir.pki("replica.key"))?;
    let source = dir.backup_source(&authority);
    let begun = Journal::read(&options.dir)?;
    let needs_survivor = begun.as_ref().is_none_or(|journal| journal.stage < Stage::Made);
    let survivor = if needs_survivor { Some(Survivor::read(&dir.data())?) } else { None };
    let mut plan = match (begun, &survivor) {
        (Some(journal), survivor) => resumed(journal, survivor.as_ref(), options.epoch)?,
        (None, Some(survivor)) => plan(&dir, survivor, options.epoch)?,
        // `needs_survivor` is true without a journal.
        (None, None) => return Err(OfflineError::Unused { dir: dir.data() }.into()),
    };
    // REC-4: the other members may have returned since the recovery started.
    let me = plan.journal.replica;
    for (member, found) in plan.members.iter_mut().filter(|(member, _)| member.id != me) {
        *found = Some(reach(member.id, &member.peer_addr, &authority, &certificate));
    }
    let without_backup = options.without_backup;
    Ok(Recovery { dir, plan, source, survivor, without_backup, _only: only })
}

/// The plan for resuming an interrupted recovery.
fn resumed(
    mut journal: Journal,
    survivor: Option<&Survivor>,
    epoch: Option<u64>,
) -> Result<Plan, RecoverError> {
    if let Some(given) = epoch.filter(|given| *given != journal.epoch) {
        return Err(RecoverError::Begun { begun: journal.epoch, given });
    }
    if let Some(survivor) = survivor.filter(|_| journal.members.is_empty()) {
        journal.members = survivor.members.iter().map(noted).collect();
    }
    let members = journal.members.iter().map(|member| (known(member), None)).collect();
    Ok(Plan {
        is_resumed: true,
        members,
        committed: survivor.and_then(|survivor| survivor.committed).unwrap_or(0),
        last: survivor.map_or(0, |survivor| survivor.last),
        revision: survivor.map_or(0, |survivor| survivor.view().revision()),
        lost: survivor.and_then(|survivor| survivor.lost.clone()),
        journal,
    })
}

fn noted(member: &SurvivorMember) -> JournalMember {
    let SurvivorMember { id, peer_addr, api_addr, voter } = member.clone();
    JournalMember { id, peer_addr, api_addr, voter }
}

fn known(member: &JournalMember) -> SurvivorMember {
    let JournalMember { id, peer_addr, api_addr, voter } = member.clone();
    SurvivorMember { id, peer_addr, api_addr, voter }
}

fn plan(dir: &ReplicaDir, survivor: &Survivor, epoch: Option<u64>) -> Result<Plan, RecoverError> {
    let Identity { cluster, lineage, epoch: own, replica } = survivor.identity.clone();
    let epoch = epoch.unwrap_or(own.saturating_add(1));
    if epoch > EPOCH_MAX {
        return Err(RecoverError::EpochTooHigh { given: epoch });
    }
    if epoch <= own {
        return Err(RecoverError::Epoch { given: epoch, own });
    }
    let mut journal = Journal::begin((cluster, own), new_id("cl"), lineage, epoch);
    journal.replica = replica.0;
    journal.members = survivor.members.iter().map(noted).collect();
    // The membership record has the current addresses; the file has only the initial ones.
    let recorded = survivor.members.iter().find(|member| member.id == replica.0);
    (journal.peer_addr, journal.api_addr) = match recorded {
        Some(member) => (member.peer_addr.clone(), member.api_addr.clone()),
        None => {
            let Member { peer_addr, api_addr, .. } = dir.member()?;
            (peer_addr, api_addr)
        }
    };
    Ok(Plan {
        journal,
        is_resumed: false,
        members: survivor.members.iter().map(|member| (member.clone(), None)).collect(),
        committed: survivor.committed.unwrap_or(0),
        last: survivor.last,
        revision: survivor.view().revision(),
        lost: survivor.lost.clone(),
    })
}

impl Recovery {
    /// What it would do.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The paths of the directory for the old files, and of the backup.
    #[must_use]
    pub fn places(&self) -> (PathBuf, PathBuf) {
        let journal = &self.plan.journal;
        (journal.aside(&self.dir.path), journal.backup(&self.dir.path))
    }

    /// Runs the recovery. It blocks.
    ///
    /// # Errors
    /// See [`RecoverError`]. The recovery can be resumed.
    pub fn carry_out(self) -> Result<(), RecoverError> {
        self.carry_out_until(None)
    }

    /// Runs the recovery until the journal records the stage `until`.
    fn carry_out_until(mut self, until: Option<Stage>) -> Result<(), RecoverError> {
        let dir = self.dir.path.clone();
        if !self.plan.is_resumed {
            self.back_up()?;
            self.plan.journal.enter(&dir, Stage::BackedUp)?;
        }
        while until != Some(self.plan.journal.stage) {
            let next = match self.plan.journal.stage {
                Stage::Planned => {
                    self.back_up()?;
                    Stage::BackedUp
                }
                Stage::BackedUp => {
                    self.make()?;
                    Stage::Made
                }
                Stage::Made => {
                    self.set_aside()?;
                    Stage::SetAside
                }
                Stage::SetAside => {
                    let (from, to) = (dir.join(NEXT), self.dir.data());
                    files::rename_once(&from, &to).map_err(io_error("rename", &from))?;
                    Stage::Placed
                }
                Stage::Placed => {
                    self.configure()?;
                    Stage::Configured
                }
                Stage::Configured => return self.end(),
            };
            self.plan.journal.enter(&dir, next)?;
        }
        Ok(())
    }

    fn survivor(&self) -> Result<&Survivor, RecoverError> {
        let unused = || OfflineError::Unused { dir: self.dir.data() };
        Ok(self.survivor.as_ref().ok_or_else(unused)?)
    }

    fn back_up(&self) -> Result<(), RecoverError> {
        if self.without_backup {
            return Ok(());
        }
        let survivor = self.survivor()?;
        let Identity { cluster, lineage, epoch, .. } = survivor.identity.clone();
        let member = |member: &SurvivorMember| BackupMember {
            id: member.id,
            peer_addr: member.peer_addr.clone(),
            api_addr: member.api_addr.clone(),
            voter: member.voter,
        };
        let members = survivor.members.iter().map(member).collect();
        let head = self.source.head_of((cluster, lineage, epoch), members, edge::wall_ms());
        let head = head.map_err(RecoverError::BackupKey)?;
        let encryption = self.source.encryption().map_err(RecoverError::BackupKey)?;
        let path = self.plan.journal.backup(&self.dir.path);
        write_encrypted_backup(&path, head, &survivor.view(), encryption)?;
        Ok(())
    }

    /// Builds the new epoch's data next to the old.
    fn make(&mut self) -> Result<(), RecoverError> {
        let journal = &self.plan.journal;
        let unused = || OfflineError::Unused { dir: self.dir.data() };
        let survivor = self.survivor.take().ok_or_else(unused)?;
        let unsure = survivor.last.saturating_sub(survivor.committed.unwrap_or(0));
        let term = survivor.term;
        let formation = Formation {
            cluster: journal.cluster.clone(),
            lineage: journal.lineage.clone(),
            epoch: journal.epoch,
        };
        let (state, _locked) = survivor.into_state();
        let mut reborn = Reborn::new(state, formation);
        let mut tx = Tx::new(reborn.view());
        tx.audit(AuditDraft {
            actor: format!("replica/{}", journal.replica),
            method: "cluster.recover".to_owned(),
            resource: "cluster/*".to_owned(),
            outcome: "ok".to_owned(),
            ..AuditDraft::default()
        });
        let data = json!({"fromCluster": journal.from_cluster, "replica": journal.replica,
            "entriesThatMayNotHaveBeenCommitted": unsure});
        tx.publish("cluster.recovered", "", "cluster/*".to_owned(), &data);
        reborn.commit(edge::wall_ms(), tx)?;
        renew::prepare(&mut reborn, false).map_err(RecoverError::First)?;
        let next = self.dir.path.join(NEXT);
        remove_begun(&next)?;
        seed(&next, &self.identity(), &reborn.view(), term, &[self.member()])?;
        Ok(())
    }

    fn identity(&self) -> Identity {
        let Journal { cluster, lineage, epoch, replica, .. } = self.plan.journal.clone();
        Identity { cluster, lineage, epoch, replica: ReplicaId(replica) }
    }

    fn member(&self) -> Member {
        (&self.member_config()).into()
    }

    fn member_config(&self) -> MemberConfig {
        let Journal { replica: id, peer_addr, api_addr, .. } = self.plan.journal.clone();
        MemberConfig { id, peer_addr, api_addr }
    }

    /// `REC-1`.
    fn set_aside(&self) -> Result<(), RecoverError> {
        let (dir, aside) = (&self.dir.path, self.plan.journal.aside(&self.dir.path));
        fs::create_dir_all(&aside).map_err(io_error("create", &aside))?;
        palisade_files::sync_dir(dir).map_err(io_error("create", &aside))?;
        for name in CONFIGURATION {
            // Durable before the originals are replaced.
            let copy = |bytes: Vec<u8>| palisade_files::replace(&aside.join(name), &bytes, 0o644);
            fs::read(dir.join(name)).and_then(copy).map_err(io_error("copy", &dir.join(name)))?;
        }
        let data = self.dir.data();
        files::rename_once(&data, &aside.join("data")).map_err(io_error("rename", &data))
    }

    fn configure(&self) -> Result<(), RecoverError> {
        let mut config = self.dir.config.clone();
        config.members = vec![self.member_config()];
        let config = toml::to_string(&config).map_err(io::Error::other);
        let identity = serde_json::to_string(&self.identity()).map_err(io::Error::other);
        for (name, text) in [("replica.toml", config), ("identity.json", identity)] {
            let path = self.dir.path.join(name);
            text.and_then(|text| palisade_files::replace(&path, text.as_bytes(), 0o644))
                .map_err(io_error("write", &path))?;
        }
        Ok(())
    }

    fn end(&self) -> Result<(), RecoverError> {
        let marker = self.dir.path.join(MARKER);
        let kept = self.plan.journal.aside(&self.dir.path).join(MARKER);
        files::rename_once(&marker, &kept).map_err(io_error("rename", &marker))
    }
}

fn remove_begun(next: &Path) -> Result<(), RecoverError> {
    match fs::remove_dir_all(next) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error("remove the incomplete data in", next)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
