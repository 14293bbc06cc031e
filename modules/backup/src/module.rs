//! The module `backup`: a backup of the whole cluster as one stream.

use std::{sync::Arc, thread};

use futures::future::BoxFuture;
use palisade_client::chain;
use palisade_contract::{
    Catalog, Check, Code, Context, Error, Finding, Method, MethodContext, Module, Nothing,
    Problems, Reconciler, Resource, Result, Severity, Verb, api, method::ByteStream,
};
use palisade_raft::backup::{BackupError, BackupKey, Encoder, FORMAT};
use palisade_state::{Declared, View};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::mpsc;

use super::{
    Source, risks,
    schedule::{self, Schedule},
    setting::StateBackups,
    source::Draft,
    stored,
};

const BACKUP: &str = "compute:cluster:backup";
const READ: &str = "compute:backups:read";
const RISKS_READ: &str = "compute:risks:read";
/// Maximum number of chunks buffered for a slow reader.
const WAITING_MAX: usize = 4;

/// The module `backup`.
pub struct Backups {
    source: Option<Source>,
}

impl Backups {
    /// The module; without a source it makes no backup.
    #[must_use]
    pub fn new(source: Option<Source>) -> Self {
        Self { source }
    }
}

/// Input of `cluster.backup`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct BackupRequest {
    /// The file format. Format 2 is encrypted and authenticated. Format 1 encrypts only the keys and secrets.
    /// Default: 2. A replica with `api.requireEncryptedBackups` refuses 1.
    #[serde(default)]
    #[schemars(range(min = 1, max = 2))]
    format: Option<u32>,
}

impl Check for BackupRequest {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.format.is_some_and(|format| !(1..=FORMAT).contains(&format)) {
            problems.add(format!("{at}/format"), format!("must be from 1 to {FORMAT}"));
        }
    }
}

/// Why encoding ended early.
enum Ended {
    Gone,
    Failed(BackupError),
}

impl From<BackupError> for Ended {
    fn from(error: BackupError) -> Self {
        Self::Failed(error)
    }
}

impl From<serde_json::Error> for Ended {
    fn from(error: serde_json::Error) -> Self {
        Self::Failed(error.into())
    }
}

fn unusable(error: &BackupError) -> Error {
    if let BackupError::Unfit(_) = error {
        return Error::new(Code::Unavailable, chain(error));
    }
    Error::new(Code::InvalidConfig, format!("this replica cannot create a backup: {}", chain(error)))
        .hint(
            "every replica needs the same 32 random bytes in pki/backup.key (mode 0600): copy the file from \
             another replica, or generate one and copy it to all replicas",
        )
}

fn unencrypted_refused() -> Error {
    let detail =
        "this replica refuses unencrypted backups, because api.requireEncryptedBackups is set";
    Error::new(Code::AccessDenied, detail).hint("omit `format`, or ask for ?format=2")
}

/// Encodes on a thread of its own, as fast as the reader takes it.
fn encoded(
    thread: thread::Builder,
    Draft { head, view, encryption }: Draft,
    is_encrypted: bool,
) -> Result<ByteStream> {
    let (pieces, taken) = mpsc::channel::<Result<Vec<u8>>>(WAITING_MAX);
    let started = thread.spawn(move || {
        let sink = |bytes| pieces.blocking_send(Ok(bytes)).map_err(|_| Ended::Gone);
        let encoded = if is_encrypted {
            Encoder::encode_encrypted::<Ended>(head, &view, encryption, sink)
        } else {
            Encoder::encode::<Ended>(head, &view, sink)
        };
        match encoded {
            Ok(()) => {}
            Err(Ended::Gone) => tracing::info!("a backup was cancelled by the client"),
            Err(Ended::Failed(error)) => {
                tracing::error!(error = chain(&error), "a backup failed");
                let _ = pieces.blocking_send(Err(Error::internal(error)));
            }
        }
    });
    started.map_err(|error| {
        Error::new(Code::Unavailable, format!("cannot start a thread for the backup: {error}"))
            .hint(
                "try again or use another replica, and check this one's limits on tasks and memory",
            )
    })?;
    Ok(Box::pin(futures::stream::unfold(taken, |mut taken| async move {
        let piece = taken.recv().await?;
        Some((piece, taken))
    })))
}

fn backup(
    source: Option<Source>,
    cx: MethodContext,
    input: BackupRequest,
) -> BoxFuture<'static, Result<ByteStream>> {
    Box::pin(async move {
        let source = source.ok_or_else(|| {
            Error::new(
                Code::Unsupported,
                "this process does not create backups: send the request to a replica",
            )
        })?;
        if source.requires_encryption && input.format.is_some_and(|format| format != FORMAT) {
            return Err(unencrypted_refused());
        }
        // Always read linearizably, so that a backup contains every write acknowledged before it.
        let view = cx.context.store.linearizable().await?;
        let is_encrypted = input.format.is_none_or(|format| format == FORMAT);
        let status = cx.context.store.status();
        let revision = view.revision();
        let draft = source.draft(&status, view, cx.context.rt.wall_ms());
        let draft = draft.map_err(|error| unusable(&error))?;
        let stream = encoded(thread::Builder::new().name("backup".into()), draft, is_encrypted)?;
        tracing::info!(revision, is_encrypted, by = cx.principal.name, "a backup started");
        Ok(stream)
    })
}

impl Module for Backups {
    fn name(&self) -> &'static str {
        "backup"
    }

    fn tables(&self) -> Vec<Declared> {
        vec![schedule::SCHEDULED.declared(), stored::DOWNLOADS.declared()]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec![BACKUP, READ, RISKS_READ], resource_types: vec![] }
    }

    fn methods(&self) -> Vec<Method> {
        let source = self.source.clone();
        let schedule = source.as_ref().and_then(|source| source.schedule().cloned());
        let key_file = source.as_ref().map(|source| source.key_file().to_owned());
        let has_schedule = schedule.is_some();
        vec![
            api::GET_RISKS.query(RISKS_READ, move |cx: &MethodContext, view: &View, _: Nothing| {
                risks::report(&cx.context, view, has_schedule)
            })
            .summary("Get the data that has no backup, and what the loss of each machine would cost.")
            .on(|_| Resource::cluster("cluster", "")),
            api::GET_BACKUPS.query(READ, move |cx: &MethodContext, view: &View, _: Nothing| {
                let mut backed = schedule::backed(view, cx.context.rt.wall_ms(), schedule.as_ref())?;
                // The self-check reports why a key cannot be loaded.
                backed.key_id = key_file.as_ref().and_then(|file| Some(BackupKey::load(file).ok()?.id()));
                Ok(backed)
            })
            .summary("Get the time of the last scheduled backup, and any failure since.")
            .on(|_| Resource::cluster("cluster", "")),
            Method::stream("cluster", "backup", BACKUP, move |cx, _, input: BackupRequest| {
                backup(source.clone(), cx, input)
            })
            .summary("Download a full backup as one file. Verify it with `palisade cluster backup --inspect`.")
            .rest(Verb::Get, "/cluster/backup")
            .media("application/octet-stream")
            .audited()
            .on(|_| Resource::cluster("cluster", "")),
        ]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        let mut all: Vec<Arc<dyn Reconciler>> =
            vec![Arc::new(StateBackups { source: self.source.clone() })];
        if let Some(source) = &self.source
            && let Some(config) = source.schedule()
        {
            all.push(Arc::new(Schedule { source: source.clone(), config: config.clone() }));
        }
        all
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        super::metrics::register(cx, self.source.as_ref());
        let progress = Arc::new(super::setting::Progress);
        Box::pin(std::future::ready(
            cx.provide::<dyn palisade_volumes::snapshots::StateBackups>(progress),
        ))
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let mut found = Vec::from_iter(super::down::finding(cx, view)?);
        let Some(source) = &self.source else { return Ok(found) };
        found.extend(schedule::findings(cx, view, source.schedule())?);
        let Err(error) = BackupKey::load(source.key_file()) else { return Ok(found) };
        found.push(Finding {
            check: "backup.key".to_owned(),
            severity: Severity::Warning,
            message: format!(
                "replica {} cannot create backups: {}",
                cx.store.replica(),
                chain(&error)
            ),
            fix: "copy pki/backup.key (32 bytes, mode 0600) from another replica, or generate one and copy it to all replicas"
                .to_owned(),
            count: None,
        });
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::tests::{draft, large_view};

    #[test]
    fn a_backup_without_a_thread_is_an_error() {
        let impossible = thread::Builder::new().stack_size(1 << 60);
        let error = encoded(impossible, draft(1, large_view(0)), true).err().unwrap();
        assert_eq!(error.code, Code::Unavailable);
    }
}
