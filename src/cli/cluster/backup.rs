//! `palisade cluster backup`.

use std::{
    fs,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use futures::StreamExt;
use palisade_cli::output::{self, Exit, Failure, Format, Outcome, failure::chain, human};
use palisade_client::{BASE, Call, Client};
use palisade_contract::time::rfc3339;
use palisade_raft::backup::{BackupError, BackupReader, Checker, FORMAT, Info};
use serde_json::{Value, json};

use super::Session;

/// How much is written between two syncs.
const SYNC_EVERY: u64 = 16 << 20;

/// Flags of `backup`.
#[derive(Debug, clap::Args)]
pub struct Backup {
    /// File to write
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long, conflicts_with = "inspect")]
    force: bool,
    /// Verify an existing backup and show its contents, without contacting a cluster
    #[arg(long)]
    inspect: bool,
    /// Also decrypt the backup with this backup.key or recovery file, to verify that it is unaltered and that the key fits
    #[arg(long, value_name = "FILE", requires = "inspect")]
    key: Option<PathBuf>,
}

/// How a backup is protected, and how much of that was verified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protection {
    /// Format 1.
    None,
    /// Only the checksums were verified.
    Encrypted,
    Authenticated,
}

impl Protection {
    pub(super) fn of(reader: &BackupReader, is_decrypted: bool) -> Self {
        match (reader.is_encrypted(), is_decrypted) {
            (false, _) => Self::None,
            (true, false) => Self::Encrypted,
            (true, true) => Self::Authenticated,
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::None => "no",
            Self::Encrypted => "yes (to authenticate it, use --inspect --key FILE)",
            Self::Authenticated => "yes, authenticated",
        }
    }
}

fn inspect(file: &Path, key: Option<&Path>) -> Result<(Info, Protection), BackupError> {
    let mut reader = BackupReader::open(file)?;
    if let Some(key) = key {
        reader.unlock(&crate::recovery::load_key(key)?, key)?;
        reader.chunks()?.try_for_each(|chunk| chunk.map(drop))?;
    }
    Ok((reader.info().clone(), Protection::of(&reader, key.is_some())))
}

impl Backup {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        if self.inspect {
            let (info, protection) = inspect(&self.file, self.key.as_deref()).map_err(unusable)?;
            if self.key.is_some() && protection == Protection::None {
                let what = format!(
                    "cannot verify that {} is unaltered: the key fits, but the backup has the \
                     unencrypted format 1",
                    self.file.display()
                );
                return Err(Failure::new(Exit::Error, what)
                    .hint("restore it only if you trust where it was stored; take a new backup"));
            }
            return show(session.format(), &self.file, &info, protection);
        }
        if self.file.exists() && !self.force {
            let what = format!("{} already exists", self.file.display());
            return Err(
                Failure::new(Exit::Conflict, what).hint("choose another name, or pass --force")
            );
        }
        let (info, protection) = write(&session.client()?, &self.file).await?;
        output::say(
            "to restore, you need this file and the cluster's pki/backup.key; store them separately",
        );
        show(session.format(), &self.file, &info, protection)
    }
}

/// A backup that cannot be used.
pub(super) fn unusable(error: BackupError) -> Failure {
    let failure = Failure::new(Exit::of_cause(&error), chain(&error));
    if matches!(error, BackupError::WrongKey { .. }) {
        return failure.hint(
            "a backup from the store of `cluster backups` has another key; restore it with --recovery-file FILE",
        );
    }
    failure
}

/// A partial download, which is deleted on drop.
struct Part(PathBuf);

impl Drop for Part {
    fn drop(&mut self) {
        // After a successful download, this path no longer exists.
        let _ = fs::remove_file(&self.0);
    }
}

/// Downloads and verifies a backup.
pub(super) async fn write(client: &Client, path: &Path) -> Outcome<(Info, Protection)> {
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    let part = Part(PathBuf::from(name));
    let failed = |what: &str, error: &std::io::Error| {
        Failure::caused(format!("cannot {what} {}", part.0.display()), error)
    };
    let call = Call::get(format!("{BASE}/cluster/backup")).query("format", FORMAT);
    let body = client.stream(call).await?;
    let mut options = fs::OpenOptions::new();
    let opened = options.write(true).create(true).truncate(true).mode(0o600).open(&part.0);
    let mut file = opened.map_err(|error| failed("create", &error))?;
    let mut checker = Checker::new(&part.0);
    let mut unsynced = 0;
    let mut body = client.chunks(body);
    while let Some(bytes) = body.next().await {
        let bytes = bytes.map_err(|error| {
            Failure::new(
                Exit::Unavailable,
                format!("the backup was interrupted: {}", chain(&error)),
            )
            .hint("no partial file was left; run the command again")
        })?;
        checker.push(&bytes).map_err(unusable)?;
        file.write_all(&bytes).map_err(|error| failed("write", &error))?;
        unsynced += bytes.len() as u64;
        if unsynced >= SYNC_EVERY {
            unsynced = 0;
            file.sync_data().map_err(|error| failed("sync", &error))?;
        }
    }
    checker.finish().map_err(unusable)?;
    file.sync_all().map_err(|error| failed("sync", &error))?;
    // Verify the file as it was written to disk.
    let written = inspect(&part.0, None).map_err(unusable)?;
    fs::rename(&part.0, path).map_err(|error| failed("rename", &error))?;
    palisade_files::sync_parent(path).map_err(|error| failed("sync", &error))?;
    Ok(written)
}

/// A backup's summary, for JSON or YAML output.
pub(super) fn document(file: &Path, info: &Info, protection: Protection) -> Value {
    let head = &info.head;
    json!({
        "file": file.display().to_string(), "bytes": info.file_bytes, "sha256": hex::encode(info.sha256),
        "cluster": head.cluster, "lineage": head.lineage, "epoch": head.epoch,
        "term": head.term, "index": head.index, "revision": head.revision,
        "createdAt": rfc3339(head.created_ms), "palisade": head.palisade, "backupKey": head.ca_key.key_id,
        "tables": head.tables, "members": head.members,
        "encrypted": protection != Protection::None, "authenticated": protection == Protection::Authenticated,
    })
}

fn show(format: Format, file: &Path, info: &Info, protection: Protection) -> Outcome {
    match format {
        Format::Json | Format::Yaml => output::data(
            output::render_value(format, &document(file, info, protection))?.as_bytes(),
        ),
        Format::Name => output::data(format!("backup/{}\n", file.display()).as_bytes()),
        Format::Table | Format::Wide => output::data(page(file, info, protection).as_bytes()),
    }
}

/// A backup's summary, as text.
pub(super) fn page(file: &Path, info: &Info, protection: Protection) -> String {
    let head = &info.head;
    let rows: u64 = head.tables.values().sum();
    let members: Vec<String> = head.members.iter().map(|member| member.id.to_string()).collect();
    let mut page = String::new();
    for (label, value) in [
        ("Backup", file.display().to_string()),
        ("Created", format!("{} by palisade {}", rfc3339(head.created_ms), head.palisade)),
        ("Cluster", head.cluster.clone()),
        ("Lineage", head.lineage.clone()),
        ("Epoch", head.epoch.to_string()),
        ("Replicas", members.join(", ")),
        ("Revision", head.revision.to_string()),
        ("Records", format!("{rows} in {} tables", head.tables.len())),
        ("Size", human::bytes(info.file_bytes)),
        ("SHA-256", hex::encode(info.sha256)),
        ("Encrypted", protection.text().to_owned()),
        ("Backup key id", head.ca_key.key_id.clone()),
    ] {
        page.push_str(&format!("{label:<13} {value}\n"));
    }
    page
}
