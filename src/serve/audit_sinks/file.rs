//! Appends audit records to a file. The file is opened for each batch, so log rotation needs no signal.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future::BoxFuture;
use palisade_client::edge;
use palisade_contract::{
    Context, Result,
    audit::{AuditBatch, AuditSink},
};
use tokio::sync::Mutex;

use super::{failed, messages};

pub(super) struct FileSink {
    /// Locked by the writing thread, which can outlive a delivery that timed out.
    path: Arc<Mutex<PathBuf>>,
}

impl FileSink {
    pub fn new(path: PathBuf) -> Self {
        Self { path: Arc::new(Mutex::new(path)) }
    }

    pub async fn write(&self, batch: &AuditBatch) -> Result<()> {
        let text: String = messages(batch)?.into_iter().map(|one| one.json + "\n").collect();
        let path = self.path.clone().lock_owned().await;
        let written = edge::blocking(move || {
            append(&path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
        });
        written
            .await
            .unwrap_or_else(|| Err("the writer thread panicked".to_owned()))
            .map_err(failed)
    }
}

impl AuditSink for FileSink {
    fn deliver<'a>(&'a self, _: &'a Context, batch: &'a AuditBatch) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.write(batch))
    }
}

pub(in crate::serve) fn append(path: &Path, mut text: String) -> io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(dir)?;
    let mut file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let length = metadata.len();
    let mut last = [b'\n'];
    file.read_at(&mut last, length.saturating_sub(1))?;
    if last != [b'\n'] {
        // A crash cut the last line short.
        text.insert(0, '\n');
    }
    if let Err(error) = file.write_all(text.as_bytes()) {
        // The whole batch is sent again. If this fails too, the next one starts on a new line.
        if file.metadata().is_ok_and(|now| now.len() > length) {
            let _ = file.set_len(length);
        }
        return Err(error);
    }
    file.sync_data()?;
    if length == 0 {
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}
