//! The event sink `file@builtin`: a rotated file of JSON lines in the replica's directory.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future::BoxFuture;
use palisade_client::edge;
use palisade_contract::{
    Code, Context, Error, Extension, Module, Result,
    events::{CloudEvent, EventSink},
};
use tokio::sync::Mutex;

use super::audit_sinks::file::append;

const FILE_BYTES_MAX: u64 = 32 << 20;
/// How many full files are kept.
const ROTATED_MAX: u32 = 4;

/// The sink, and the module that registers it.
#[derive(Clone)]
pub(super) struct EventFile {
    /// Locked by the writing thread, which can outlive a delivery that timed out.
    path: Arc<Mutex<PathBuf>>,
}

impl EventFile {
    pub(super) fn new(replica: &Path) -> Self {
        Self { path: Arc::new(Mutex::new(replica.join("events/events.jsonl"))) }
    }
}

impl Module for EventFile {
    fn name(&self) -> &'static str {
        "event-file"
    }

    fn extensions(&self) -> Vec<Extension> {
        vec![Extension::event_sink("file", "builtin", Arc::new(self.clone()))]
    }
}

impl EventSink for EventFile {
    fn deliver<'a>(&'a self, _: &'a Context, event: &'a CloudEvent) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let line = format!("{}\n", event.to_json());
            let path = self.path.clone().lock_owned().await;
            let written = edge::blocking(move || {
                write(&path, line, FILE_BYTES_MAX)
                    .map_err(|error| format!("cannot write {}: {error}", path.display()))
            });
            let written = written.await.unwrap_or(Err("the writer thread panicked".to_owned()));
            written.map_err(|why| Error::new(Code::Unavailable, why))
        })
    }

    /// A tenant's events could push the cluster's out of the files.
    fn serves_tenants(&self) -> bool {
        false
    }
}

fn write(path: &Path, line: String, bytes_max: u64) -> io::Result<()> {
    let numbered = |number| match number {
        0 => path.to_owned(),
        _ => path.with_added_extension(number.to_string()),
    };
    if fs::metadata(path).is_ok_and(|file| file.len() + line.len() as u64 > bytes_max) {
        // The first free name ends the shift, so a rotation that was interrupted deletes no further file.
        let last = (1..ROTATED_MAX).find(|at| !numbered(*at).exists()).unwrap_or(ROTATED_MAX);
        (0..last).rev().try_for_each(|at| fs::rename(numbered(at), numbered(at + 1)))?;
    }
    append(path, line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_files_are_rotated_and_the_oldest_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        (0..13).for_each(|number| write(&path, format!("{number:02}\n"), 6).unwrap());
        let read = |end| fs::read_to_string(dir.path().join(format!("events.jsonl{end}"))).unwrap();
        assert_eq!([read(""), read(".1"), read(".4")], ["12\n", "10\n11\n", "04\n05\n"]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 5);
    }
}
