//! The child: a replica alone in its cluster, and four writers that report each acknowledgement.

use std::{
    collections::BTreeSet,
    io::Read,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use palisade_raft::{
    FormError, Identity, LogSizes, Member, Replica, ReplicaOptions, StartError, TokioRuntime,
    Tuning,
};
use palisade_state::{ReplicaId, Store};

use super::{
    ACKED, DIR,
    kept::{self, Kept},
    model::{self, Counts, WRITERS},
};
use crate::support::{CLUSTER, Ca, LINEAGE};

/// Small segments and many snapshots: a second of work rotates, purges and snapshots.
pub fn tuning() -> Tuning {
    let ms = Duration::from_millis;
    Tuning {
        heartbeat: ms(10),
        election_min: ms(20),
        election_max: ms(40),
        silence: None,
        tick: ms(50),
        snapshot_log_bytes: 96 << 10,
        snapshot_check: ms(10),
        keep_entries: 5,
        log: LogSizes { segment_bytes: 64 << 10, first_segment_bytes: 16 << 10, reserve_bytes: 0 },
        ..Tuning::default()
    }
}

/// Starts a replica that is alone, on the real disk.
pub async fn start(dir: &Path, tuning: Tuning) -> Result<Arc<Replica>, StartError> {
    let identity = Identity {
        cluster: CLUSTER.into(),
        lineage: LINEAGE.into(),
        epoch: 0,
        replica: ReplicaId(1),
    };
    let listen = ([127, 0, 0, 1], 0).into();
    let rt = Arc::new(TokioRuntime::current().unwrap());
    let options = ReplicaOptions::new(dir.to_owned(), identity, listen, Ca::new().issue(1), rt);
    Replica::start(ReplicaOptions { tuning, ..options }).await
}

pub async fn form(replica: &Replica) -> Result<(), FormError> {
    let member = Member { id: ReplicaId(1), peer_addr: "1".into(), api_addr: "1".into() };
    replica.form(&[member]).await
}

/// One writer. It adds its revisions to `written`, and stops at the first write that is not acknowledged.
async fn write_on(replica: &Replica, writer: usize, from: u64, written: &Mutex<BTreeSet<u64>>) {
    for number in from + 1.. {
        let Ok(outcome) = replica.propose(model::transaction(writer, number)).await else { return };
        written.lock().unwrap().insert(outcome.revision);
        println!("acked {writer} {number}");
    }
}

async fn run(dir: &Path, acked: Counts) {
    let (wanted, mut tuning) = (Kept::wanted(), tuning());
    if wanted.is_some() {
        tuning.history.linger = Duration::from_millis(2);
    }
    let replica = match start(dir, tuning).await {
        Ok(replica) => replica,
        // The power was cut during the start. The next round checks that it recovers.
        Err(error) if format!("{error:?}").contains("Input/output error") => {
            return eprintln!("its disk failed during the start: {error}");
        }
        Err(error) => {
            eprintln!("lost: it does not start: {error}: {:?}", std::error::Error::source(&error));
            return;
        }
    };
    // The disk has already failed, so tell the parent that is waiting for recovery.
    if let Err(error) = form(&replica).await {
        return eprintln!("it ends before it has formed a cluster: {error}");
    }
    let view = match replica.linearizable().await {
        Ok(view) => view,
        Err(error) => return eprintln!("it ends before it has recovered: {error}"),
    };
    let found = match model::read(&view) {
        Ok(found) => found,
        Err(what) => return eprintln!("lost: {what}"),
    };
    if let Some(what) = model::missing(&found, &acked) {
        return eprintln!("lost: {what}");
    }
    if let Some(wanted) = wanted
        && let Err(what) = wanted.find(&replica).await
    {
        return eprintln!("lost: {what}");
    }
    println!("\nrecovered {} {}", model::text(&found), replica.status().term);
    let written = Mutex::default();
    let writing = (0..WRITERS).map(|writer| write_on(&replica, writer, found[writer], &written));
    let telling = async {
        if wanted.is_some() {
            kept::tell(&replica, &written).await;
        }
    };
    futures::future::join(futures::future::join_all(writing), telling).await;
    // The disk has failed. Wait silently to be killed.
    std::future::pending::<()>().await;
}

/// Not a standalone test: the child process that the campaigns start.
#[test]
fn child() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let acked = std::env::var(ACKED).ok().and_then(|text| model::counts(&text)).unwrap();
    // It must not outlive the campaign, which holds the other end.
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut vec![]);
        std::process::exit(1);
    });
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(run(Path::new(&dir), acked));
}
