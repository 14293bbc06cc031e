//! `palisade cluster restore`.

use std::path::{Path, PathBuf};

use palisade_backup::Location;
use palisade_cli::{
    commands::backups::RecoveryFile,
    context_setting::forget_route,
    output::{self, Exit, Failure, Format, Outcome, failure::chain},
};
use palisade_client::context_file::Contexts;
use palisade_contract::restored::Trust;
use palisade_raft::backup::BackupReader;
use serde_json::json;

use super::{
    Session,
    backup::{self, Protection},
};
use crate::{
    recovery::{RestoreError, RestoreOptions, Restored, newer_state, restore_from},
    replica::init::{HEARTBEAT_MS, NODE_LOST_MS, NewReplica},
};

const NODES_ARE_GONE: &str = "if the nodes are gone too, do not start these replicas: `palisade cluster install \
    --recovery-file FILE root@HOST` also brings back the nodes and the apps";
const NO_SOURCE: &str =
    "give --revocations-from a stopped replica's directory or a newer backup, or leave it out";

/// Flags of `restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// Backup file [default: the newest in the recovery file's store]
    #[arg(value_name = "FILE", required_unless_present = "recovery_file")]
    file: Option<PathBuf>,
    /// The file from `palisade cluster backups set`, which has the store and the key
    #[arg(long, value_name = "FILE", conflicts_with = "key")]
    recovery_file: Option<PathBuf>,
    /// Directory in which to create the replicas' directories; must be empty
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Replica address; specify one, three or five
    #[arg(long = "replica", required = true, value_name = "ID=HOST:PEERPORT,APIPORT", value_parser = NewReplica::parse)]
    replicas: Vec<NewReplica>,
    /// The backup.key of the cluster that wrote the backup
    #[arg(long, value_name = "FILE", required_unless_present_any = ["fork", "recovery_file"])]
    key: Option<PathBuf>,
    /// Apply the revocations in a stopped replica's directory, and suspend nothing else; or those in a newer backup
    #[arg(long, value_name = "PATH")]
    revocations_from: Option<PathBuf>,
    /// Revoke all tokens, disable all principals and remove all sign-in rules; only the new context has access
    #[arg(long, conflicts_with = "revocations_from")]
    revoke_access: bool,
    /// Start a new lineage, to test a backup alongside a running cluster; the old cluster's agents ignore it
    #[arg(long)]
    fork: bool,
    /// Epoch of the new cluster [default: the Unix time in seconds, which is higher than that of any earlier restore]
    #[arg(long, value_name = "N")]
    epoch: Option<u64>,
    /// Name of the context to create
    #[arg(long = "as", value_name = "NAME", default_value = "restored")]
    name: String,
    /// Overwrite the context if it exists
    #[arg(long)]
    replace_context: bool,
}

impl From<RestoreError> for Failure {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Replicas(error) => error.into(),
            error @ (RestoreError::NoKey
            | RestoreError::Epoch { .. }
            | RestoreError::NotNewer { .. }
            | RestoreError::EpochTooHigh { .. }
            | RestoreError::UsedId { .. }) => Self::usage(error.to_string()),
            RestoreError::Backup(error) => super::backup::unusable(error),
            error => Self::new(Exit::of_cause(&error), chain(&error)),
        }
    }
}

impl Restore {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let recovery = match &self.recovery_file {
            Some(path) => Some(read_recovery_file(path).await?),
            None => None,
        };
        let file = match (&self.file, &recovery) {
            (Some(file), _) => file.clone(),
            (None, Some(recovery)) => newest_backup(recovery, Path::new(".")).await?,
            (None, None) => return Err(Failure::usage("name a backup, or pass --recovery-file")),
        };

        let newest = match (&self.file, &recovery, &self.revocations_from) {
            (Some(_), Some(recovery), None) if !self.revoke_access => {
                unless_unknown(newest_backup(recovery, Path::new(".")).await)
            }
            _ => None,
        };

        let is_rebuild = recovery.is_some() && !self.fork;
        self.restore(session, file, newest.as_deref())?;
        if is_rebuild {
            output::say(NODES_ARE_GONE);
        }
        Ok(())
    }

    /// `newest` is the newest backup in the store, if the user has chosen another one.
    fn restore(self, session: &Session, file: PathBuf, newest: Option<&Path>) -> Outcome {
        let path = session.context_path()?;
        // Open the context file first: it is the only place where the new admin token is stored.
        let (mut contexts, _lock) = Contexts::hold(&path)?;
        if contexts.get(&self.name).is_some() && !self.replace_context {
            let what = format!("context {:?} already exists in {}", self.name, path.display());
            return Err(Failure::new(Exit::Conflict, what)
                .hint("choose another name with --as NAME, or pass --replace-context"));
        }
        let options = RestoreOptions {
            file: file.clone(),
            key: self.key.or(self.recovery_file),
            dir: self.dir,
            replicas: self.replicas,
            fork: self.fork,
            epoch: self.epoch,
            context: self.name.clone(),
            heartbeat_ms: HEARTBEAT_MS,
            node_lost_ms: NODE_LOST_MS,
        };
        let mut other = None;
        let reader = BackupReader::open(&file).map_err(backup::unusable)?;
        let protection = Protection::of(&reader, true);
        let read =
            |path: &Path| newer_state(path, &options, &reader.info().head).map_err(Failure::from);
        let newer = match (&self.revocations_from, newest) {
            (Some(path), _) => Some(read(path).map_err(|failure| failure.hint(NO_SOURCE))?),
            (None, Some(path)) => unless_unknown(read(path)),
            (None, None) => None,
        };
        let trust = match &newer {
            Some(view) if self.revocations_from.as_deref().is_some_and(Path::is_dir) => {
                Trust::LastState(view)
            }
            Some(view) => Trust::NewerBackup(view),
            None if self.revoke_access => Trust::Nothing,
            None => Trust::Backup,
        };
        let (made, revoked) = restore_from(reader, &options, trust, None, |context| {
            other = contexts.put_new(context.clone());
            contexts.save(&path)
        })?;
        output::say(format!(
            "cluster {} of lineage {}, epoch {}, with pin {}",
            made.cluster, made.lineage, made.epoch, made.pin
        ));
        output::say(format!(
            "the admin credentials are in context {:?} in {}",
            self.name,
            path.display()
        ));
        other.into_iter().for_each(output::say);
        revoked.into_iter().for_each(output::say);
        if protection == Protection::None {
            output::warn(
                output::Harmless,
                "this backup has the unencrypted format 1, so changes to it cannot be \
                 detected; start the cluster only if you trust where the file was stored",
            );
        }
        print(session.format(), &file, &made, protection, self.fork)?;
        forget_route(&path, &self.name)
    }
}

/// A restore must work without the store. What it cannot find out there stays suspended.
fn unless_unknown<T>(found: Outcome<T>) -> Option<T> {
    found
        .inspect_err(|failure| {
            output::say(format!("no later revocations were found: {}", failure.detail))
        })
        .ok()
}

/// Finds the newest backup in the store. It saves one from a bucket in `downloads`.
pub(super) async fn newest_backup(recovery: &RecoveryFile, downloads: &Path) -> Outcome<PathBuf> {
    let location = location(recovery);
    let failure = match location.newest(&recovery.lineage, downloads).await {
        Ok(Some(file)) => return Ok(file),
        Ok(None) => Failure::new(
            Exit::NotFound,
            format!("{} has no backup of {}", recovery.url, recovery.lineage),
        ),
        Err(error) => match error.hint {
            Some(hint) => return Err(Failure::new(Exit::Conflict, error.detail).hint(hint)),
            None => Failure::new(Exit::Error, error.detail),
        },
    };
    Err(failure.hint(
        "if the store's access key has changed, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; edit a new URL in the \
         recovery file",
    ))
}

fn location(recovery: &RecoveryFile) -> Location<'_> {
    Location {
        url: &recovery.url,
        region: recovery.region.as_deref().unwrap_or_default(),
        access_key_id: recovery.access_key_id.as_deref().unwrap_or_default(),
        secret_access_key: recovery.secret_access_key.as_deref().unwrap_or_default(),
    }
}

/// Reads a recovery file. The access key in the environment replaces its own, if only that one opens the store.
pub(super) async fn read_recovery_file(path: &Path) -> Outcome<RecoveryFile> {
    let saved = RecoveryFile::read(path)?;
    let Some(other) = saved.with_key_from_environment() else { return Ok(saved) };
    // If neither works, the first use of the file says why.
    if location(&saved).names().await.is_ok() || location(&other).names().await.is_err() {
        return Ok(saved);
    }
    output::say(
        "the store refuses the recovery file's access key, so the one in AWS_ACCESS_KEY_ID is used",
    );
    Ok(other)
}

fn print(
    format: Format,
    file: &Path,
    made: &Restored,
    protection: Protection,
    fork: bool,
) -> Outcome {
    let dirs: Vec<String> = made.replicas.iter().map(|dir| dir.display().to_string()).collect();
    if matches!(format, Format::Json | Format::Yaml) {
        let value = json!({
            "cluster": made.cluster, "lineage": made.lineage, "epoch": made.epoch, "pin": made.pin,
            "context": made.context.name, "replicas": dirs, "backup": backup::document(file, &made.info, protection),
        });
        return output::data(output::render_value(format, &value)?.as_bytes());
    }
    output::say(backup::page(file, &made.info, protection).trim_end());
    if fork {
        output::say("this fork has its own CA and backup key; your existing agents ignore it");
    } else {
        output::say(
            "permanently stop the remaining replicas of the old cluster: agents connect to any replica that \
             responds at the addresses they know",
        );
        output::say(format!(
            "agents have {} min to connect before their nodes are marked lost; if the replicas have new \
             addresses, restart each agent with `palisade agent run --server HOST:PORT`",
            palisade_inventory::RESTORE_GRACE.as_secs() / 60
        ));
        output::say(
            "a backup does not contain replica.toml: add your settings, such as [backup], [audit] and [api], again",
        );
        output::say(
            "unfinished pipelines are cancelled, and scheduled runs since the backup are skipped, because they \
             may have run already; see `palisade job ls` and `palisade schedule ls`",
        );
    }
    output::say(
        "copy each directory to its machine, preserving file modes; there, start the palisade service or run:",
    );
    let lines: String = dirs.iter().map(|dir| format!("palisade serve --dir {dir}\n")).collect();
    output::data(lines.as_bytes())?;
    output::say(format!("then check the cluster: palisade --context {} doctor", made.context.name));
    Ok(())
}
