//! A replica's directory: what `palisade init` writes and `palisade serve` reads.
//!
//! ```text
//! identity.json   cluster, lineage, epoch, replica id
//! replica.toml    addresses, the initial members
//! pki/            ca.pem, ca.key, replica.pem, replica.key, backup.key, secrets-<id>.key (keys 0600)
//! bootstrap.json  id and SHA-256 of the first admin token, and whether the network starts on
//! joined          present if created by `palisade cluster join`: it never forms a cluster
//! started         made before the replica's first vote: from then on it must have a log
//! data/           the log and the snapshots
//! LOCK            held by the process that runs or repairs it
//! recovery.json   while a recovery is in progress
//! repair.json     while a repair is in progress
//! ```

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use palisade_api::pki::Authority;
use palisade_backup::{BackupConfig, Source};
use palisade_iam::Bootstrap;
use palisade_raft::{Identity, Member, history::Retention};
use palisade_state::ReplicaId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    replica::config::{
        api::ApiConfig, audit::AuditConfig, consensus::ConsensusConfig, limits::LimitsConfig,
        plugins::ResourcePluginsConfig, webhooks::WebhooksConfig,
    },
    replica::{recovery_journal::MARKER, repair_journal::RepairJournal},
};

/// The replica's identity file, which is written last.
pub(crate) const IDENTITY: &str = "identity.json";
/// The marker file of a replica that joined an existing cluster.
pub(crate) const JOINED: &str = "joined";
/// The marker file of a replica that has had a log.
pub(crate) const STARTED: &str = "started";

/// `replica.toml`: what an operator may edit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ReplicaConfig {
    /// Where to listen for peers.
    pub peer_listen: SocketAddr,
    /// Where to listen for operators and agents.
    pub api_listen: SocketAddr,
    /// A new address, `HOST:PEERPORT,APIPORT`, to record at the next start. If absent, the recorded address stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Milliseconds between an agent's heartbeats.
    #[serde(default = "heartbeat_default")]
    pub heartbeat_ms: u32,
    /// Milliseconds after which a node whose session is gone is lost.
    #[serde(default = "lost_default")]
    pub node_lost_ms: u64,
    /// The initial members, including this replica. Once the cluster is formed, these are only fallback addresses for
    /// members that are unreachable at their recorded ones.
    pub members: Vec<MemberConfig>,
    /// More names for the API port, and the operator's own certificate.
    #[serde(default, skip_serializing_if = "ApiConfig::is_default")]
    pub api: ApiConfig,
    /// Scheduled backups. Use the same settings on all replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupConfig>,
    /// Where audit records are sent.
    #[serde(default, skip_serializing_if = "AuditConfig::is_default")]
    pub audit: AuditConfig,
    /// How long this replica retains history on disk.
    #[serde(default, skip_serializing_if = "HistoryConfig::is_default")]
    pub history: HistoryConfig,
    /// Its rate limits.
    #[serde(default, skip_serializing_if = "LimitsConfig::is_default")]
    pub limits: LimitsConfig,
    /// Where it may send events.
    #[serde(default, skip_serializing_if = "WebhooksConfig::is_default")]
    pub webhooks: WebhooksConfig,
    /// Its heartbeat and election timings.
    #[serde(default, skip_serializing_if = "ConsensusConfig::is_default")]
    pub consensus: ConsensusConfig,
    /// Its resource plugins.
    #[serde(default, skip_serializing_if = "ResourcePluginsConfig::is_default")]
    pub resource_plugins: ResourcePluginsConfig,
}

/// It listens on loopback, on the usual ports, and has no members yet.
impl Default for ReplicaConfig {
    fn default() -> Self {
        let listen = |port| SocketAddr::from(([127, 0, 0, 1], port));
        super::join::plain_config(listen(7411), listen(7401))
    }
}

/// `[history]` in `replica.toml`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct HistoryConfig {
    /// Days for which audit records are kept, 1 to 36,500.
    pub audit_days: u32,
    /// Days for which events are kept, 1 to 36,500.
    pub events_days: u32,
    /// Days for which a record's replaced versions are kept, 0 to 36,500. With 0, none are kept.
    pub versions_days: u32,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self { audit_days: 400, events_days: 30, versions_days: 7 }
    }
}

impl HistoryConfig {
    const DAYS_MAX: u32 = 36_500;

    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    fn is_usable(self) -> bool {
        let days = |days: u32| (1..=Self::DAYS_MAX).contains(&days);
        days(self.audit_days) && days(self.events_days) && self.versions_days <= Self::DAYS_MAX
    }
}

impl From<HistoryConfig> for Retention {
    fn from(config: HistoryConfig) -> Self {
        let days = |days: u32| Duration::from_secs(u64::from(days) * 24 * 60 * 60);
        Self {
            audit: days(config.audit_days),
            events: days(config.events_days),
            versions: days(config.versions_days),
        }
    }
}

fn heartbeat_default() -> u32 {
    5_000
}

fn lost_default() -> u64 {
    30_000
}

/// A member at formation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MemberConfig {
    /// Its id.
    pub id: u64,
    /// Where peers reach it, `host:port`.
    pub peer_addr: String,
    /// Where operators and agents reach it, `host:port`.
    pub api_addr: String,
}

impl From<&MemberConfig> for Member {
    fn from(member: &MemberConfig) -> Self {
        let MemberConfig { id, peer_addr, api_addr } = member.clone();
        Self { id: ReplicaId(id), peer_addr, api_addr }
    }
}

/// `bootstrap.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BootstrapFile {
    /// The first admin token's id.
    pub token_id: String,
    /// SHA-256 of its secret, hex.
    pub secret_sha256: String,
    /// The cluster starts with its network on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub network: bool,
}

impl From<BootstrapFile> for Bootstrap {
    fn from(file: BootstrapFile) -> Self {
        Self { token_id: file.token_id, secret_sha256: file.secret_sha256 }
    }
}

/// Why a replica's directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    /// A file cannot be read.
    #[error("cannot read {}: is this a replica's directory, created by `palisade init`?", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The replica had a log and has none any more.
    #[error(
        "{} contains no log, but this replica had one: it may have cast votes and acknowledged writes that it \
         has now lost, so it must not restart with the same id, and an older copy of its data is also rejected. \
         Rejoin it with `palisade cluster repair {}`, or replace it with `palisade cluster join --replace \
         {replica}`",
        log.display(), dir.display()
    )]
    LogGone {
        /// The path of the missing log.
        log: PathBuf,
        /// The replica's directory.
        dir: PathBuf,
        /// The replica's id.
        replica: ReplicaId,
    },
    /// A recovery was begun and did not end.
    #[error(
        "a recovery in {} did not finish: finish it with `palisade cluster recover {} --yes`, or, if the other \
         replicas are back, cancel it with `palisade cluster recover {} --abandon`",
        dir.display(), dir.display(), dir.display()
    )]
    Recovering {
        /// The replica's directory.
        dir: PathBuf,
    },
    /// A repair was begun and did not end.
    #[error(
        "a repair in {} did not finish: finish it with `palisade cluster repair {} --yes`",
        dir.display(), dir.display()
    )]
    Repairing {
        /// The replica's directory.
        dir: PathBuf,
    },
    /// A file does not hold what it should.
    #[error("{} is invalid: {why}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
}

/// A replica's directory, read.
#[derive(Clone, Debug)]
pub struct ReplicaDir {
    /// Where it is.
    pub path: PathBuf,
    /// Who the replica is.
    pub identity: Identity,
    /// What an operator may edit.
    pub config: ReplicaConfig,
    /// The first admin token; absent once the file was removed.
    pub bootstrap: Option<BootstrapFile>,
}

impl ReplicaDir {
    /// The keys and settings with which this replica creates backups.
    pub(crate) fn backup_source(&self, authority: &Authority) -> Source {
        let config = &self.config;
        Source::new(
            &self.path,
            authority,
            config.backup.clone(),
            config.api.require_encrypted_backups,
        )
    }

    /// Reads a directory.
    ///
    /// # Errors
    /// A file is missing or malformed, and the message names it; or a repair of it did not end.
    pub fn read(path: &Path) -> Result<Self, DirError> {
        if RepairJournal::blocks(path) {
            return Err(DirError::Repairing { dir: path.to_owned() });
        }
        let identity = json(&path.join("identity.json"))?;
        let config = read_config(&path.join("replica.toml"))?;
        let bootstrap_path = path.join("bootstrap.json");
        let bootstrap = if bootstrap_path.exists() { Some(json(&bootstrap_path)?) } else { None };
        Ok(Self { path: path.to_owned(), identity, config, bootstrap })
    }

    /// Records durably that the replica has had a log. Call it before the replica's first vote.
    ///
    /// # Errors
    /// The mark cannot be written.
    pub(crate) fn mark_started(&self) -> io::Result<()> {
        let mark = self.path.join(STARTED);
        if mark.exists() {
            return Ok(());
        }
        fs::File::create(&mark)?.sync_all()?;
        fs::File::open(&self.path)?.sync_all()
    }

    /// Whether it has had a log.
    #[must_use]
    pub(crate) fn has_started(&self) -> bool {
        self.path.join(STARTED).exists()
    }

    /// Refuses a replica that had a log and has none any more. It may have voted and acknowledged
    /// what it no longer knows; if it came back under its id, a write could be lost in silence.
    ///
    /// # Errors
    /// The log is gone, or a recovery of this replica did not end.
    pub(crate) fn check_log(&self) -> Result<(), DirError> {
        if self.path.join(MARKER).exists() {
            return Err(DirError::Recovering { dir: self.path.clone() });
        }
        let log = self.data().join("log");
        let is_segment = |entry: &fs::DirEntry| {
            Path::new(&entry.file_name()).extension().is_some_and(|ext| ext == "seg")
        };
        let has_segment = fs::read_dir(&log)
            .is_ok_and(|entries| entries.flatten().any(|entry| is_segment(&entry)));
        if has_segment || !self.has_started() {
            return Ok(());
        }
        Err(DirError::LogGone { log, dir: self.path.clone(), replica: self.identity.replica })
    }

    /// Whether it joined an existing cluster.
    #[must_use]
    pub(crate) fn is_joined(&self) -> bool {
        self.path.join(JOINED).exists()
    }

    /// Where the log and the snapshots are.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.path.join("data")
    }

    /// A file of the PKI, such as `ca.pem`.
    #[must_use]
    pub fn pki(&self, file: &str) -> PathBuf {
        self.path.join("pki").join(file)
    }

    /// This replica as a member.
    ///
    /// # Errors
    /// It is not in the member list.
    pub fn member(&self) -> Result<Member, DirError> {
        let me = self.identity.replica;
        self.config.members.iter().find(|member| member.id == me.0).map(Into::into).ok_or_else(
            || {
                let why = format!("replica {me} is not listed in its members");
                DirError::Malformed { path: self.path.join("replica.toml"), why }
            },
        )
    }
}

fn read(path: &Path) -> Result<String, DirError> {
    fs::read_to_string(path).map_err(|source| DirError::Read { path: path.to_owned(), source })
}

fn json<T: DeserializeOwned>(path: &Path) -> Result<T, DirError> {
    serde_json::from_str(&read(path)?)
        .map_err(|error| DirError::Malformed { path: path.to_owned(), why: error.to_string() })
}

pub(crate) fn read_config(path: &Path) -> Result<ReplicaConfig, DirError> {
    let malformed = |why: String| DirError::Malformed { path: path.to_owned(), why };
    let config: ReplicaConfig =
        toml::from_str(&read(path)?).map_err(|error| malformed(error.to_string()))?;
    let is_usable = |backup: &BackupConfig| {
        let is_placed = match (&backup.directory, &backup.s3) {
            (Some(directory), None) => directory.is_absolute(),
            (None, Some(s3)) => !s3.endpoint.is_empty() && !s3.bucket.is_empty(),
            _ => false,
        };
        backup.every_hours > 0 && backup.keep > 0 && is_placed
    };
    if config.backup.as_ref().is_some_and(|backup| !is_usable(backup)) {
        return Err(malformed(
            "[backup] needs either an absolute directory or [backup.s3] with endpoint and bucket; everyHours and \
             keep must be at least 1"
                .to_owned(),
        ));
    }
    config.audit.check().map_err(|why| malformed(format!("[audit] {why}")))?;
    if !config.history.is_usable() {
        return Err(malformed(format!(
            "[history] needs auditDays and eventsDays of 1 to {max}, and versionsDays of 0 to {max} (0: no versions)",
            max = HistoryConfig::DAYS_MAX
        )));
    }
    if !config.limits.is_usable() {
        return Err(malformed(format!(
            "[limits] values must be 1 to {} (which means no limit)",
            LimitsConfig::MAX
        )));
    }
    config.api.check().map_err(|why| malformed(format!("[api] {why}")))?;
    config.consensus.check().map_err(|why| malformed(format!("[consensus] {why}")))?;
    config.webhooks.options().map_err(|why| malformed(format!("[webhooks] allow: {why}")))?;
    let mut ids: Vec<u64> = config.members.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    ids.dedup();
    if ids.len() != config.members.len() || ids.is_empty() {
        return Err(malformed(
            "there must be at least one member, and member ids must be unique".to_owned(),
        ));
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(path: &Path) -> ReplicaDir {
        let identity =
            Identity { cluster: "c".into(), lineage: "l".into(), epoch: 0, replica: ReplicaId(1) };
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = ReplicaConfig {
            peer_listen: listen,
            api_listen: listen,
            advertise: None,
            heartbeat_ms: 1,
            node_lost_ms: 1,
            members: vec![],
            api: ApiConfig::default(),
            backup: None,
            audit: AuditConfig::default(),
            history: HistoryConfig::default(),
            limits: LimitsConfig::default(),
            webhooks: WebhooksConfig::default(),
            resource_plugins: ResourcePluginsConfig::default(),
            consensus: ConsensusConfig::default(),
        };
        ReplicaDir { path: path.to_owned(), identity, config, bootstrap: None }
    }

    #[test]
    fn a_replica_whose_log_was_wiped_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let replica = replica(dir.path());
        replica.check_log().expect("a new replica has no log yet");
        fs::create_dir_all(replica.data().join("log")).unwrap();
        let segment = replica.data().join("log/00000001.seg");
        fs::write(&segment, b"x").unwrap();
        replica.mark_started().unwrap();
        replica.mark_started().unwrap();
        replica.check_log().expect("its log is there");
        fs::remove_file(&segment).unwrap();
        assert!(matches!(replica.check_log(), Err(DirError::LogGone { .. })));
        fs::remove_dir_all(replica.data()).unwrap();
        let error = replica.check_log().unwrap_err().to_string();
        assert!(error.contains("must not restart"), "{error}");
        let verbs = format!("cluster repair {}`", dir.path().display());
        assert!(error.contains(&verbs) && error.contains("join --replace 1`"), "{error}");
    }

    #[test]
    fn history_retention_is_parsed_and_invalid_values_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("replica.toml");
        let read = |history: &str| {
            let text = format!(
                "peerListen = \"127.0.0.1:1\"\napiListen = \"127.0.0.1:2\"\n[[members]]\nid = 1\n\
                 peerAddr = \"a:1\"\napiAddr = \"a:2\"\n{history}"
            );
            fs::write(&path, text).unwrap();
            read_config(&path).map(|config| config.history).map_err(|error| error.to_string())
        };
        assert_eq!(read("").unwrap(), HistoryConfig::default());
        let some = HistoryConfig { versions_days: 0, ..HistoryConfig::default() };
        assert_eq!(read("[history]\nversionsDays = 0\n").unwrap(), some);
        assert_eq!(Retention::from(HistoryConfig::default()), Retention::default());
        for wrong in ["auditDays = 0", "eventsDays = 0", "versionsDays = 36501", "days = 1"] {
            let error = read(&format!("[history]\n{wrong}\n")).unwrap_err();
            assert!(error.contains("replica.toml") && error.contains("ays"), "{error}");
        }
    }
}
