//! A snapshot that is written on its own thread, which the simulator does not have.

use std::{
    io,
    path::Path,
    pin::pin,
    sync::{Arc, OnceLock},
};

use futures::FutureExt;
use palisade_raft::{
    Disk,
    disk::{File, Files, StdFiles},
};
use palisade_state::Store;

use crate::support::{Cluster, eventually, steady, write};

/// The real disk, on which creating a snapshot's file blocks until the test releases it.
#[derive(Default)]
struct GatedFiles {
    reached: OnceLock<()>,
    released: OnceLock<()>,
}

impl Files for GatedFiles {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        if path.parent().is_some_and(|dir| dir.ends_with("snapshots")) {
            let _ = self.reached.set(());
            self.released.wait();
        }
        StdFiles.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        StdFiles.open(path)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        StdFiles.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        StdFiles.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        StdFiles.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        StdFiles.sync_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        StdFiles.list(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        StdFiles.free_bytes(dir)
    }
}

#[tokio::test]
async fn a_snapshot_that_is_requested_during_another_is_taken_after_it() {
    let gate = Arc::new(GatedFiles::default());
    let cluster = Cluster::formed_on(steady(), [(1, Disk::over(gate.clone()))].into()).await;
    let replica = cluster.replica(1);
    let first = tokio::spawn({
        let replica = replica.clone();
        async move { replica.take_snapshot().await }
    });
    eventually("the first has begun", || gate.reached.get()).await;

    let revision = write(replica.as_ref(), "after the first", b"v").await.unwrap().revision;
    replica.at_revision(revision).await.unwrap();
    let mut second = pin!(replica.take_snapshot());
    let early = second.as_mut().now_or_never();
    assert!(early.is_none(), "no snapshot exists yet, but it returned {early:?}");
    // Consensus handles requests in order, so it has ignored the second one when this returns.
    write(replica.as_ref(), "after the second", b"v").await.unwrap();

    gate.released.set(()).unwrap();
    first.await.unwrap().unwrap();
    second.await.unwrap();
    assert!(replica.status().snapshot_index >= Some(revision));
}
