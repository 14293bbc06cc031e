//! History: past versions of records, and the audit records and events that are no longer in memory.
//!
//! Each replica writes its own copy on a dedicated thread, from what it has applied. Serving does not depend on it.
//! Audit records and events are read from the window kept in the state, so a lagging writer only has more to read.
//! Versions arrive from the apply loop through a bounded queue.
//!
//! The store is sled, and it is untrusted: everything is numbered, chained or listed, so lost data is detected. A
//! damaged store is set aside, and a new one starts from the window. Ranges that this replica missed are recorded as
//! gaps. Missing audit records and events are fetched from peers.
//!
//! Invariants `HIST-1` and `HIST-2` are in `sled_kv.rs`, `HIST-3` to `HIST-5` in `archive.rs`, `HIST-6` in `feed.rs`,
//! and `HIST-9` in `run.rs`.

mod archive;
mod blocks;
mod directory;
mod feed;
mod gaps;
mod keys;
mod kv;
mod query;
mod reading;
mod refill;
mod rows;
mod run;
mod scrub;
mod sizes;
mod sled_kv;
mod writer;

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use palisade_state::{Published, Rt, View, audit::AuditRecord, outbox::Event};
use tokio::sync::{Notify, oneshot};

pub use self::{
    archive::{Moment, Retention},
    query::{Lives, Then, Wanted},
    reading::{OldRow, Page, Past, RangeOf, Versions},
    rows::{Gap, Part},
};
use self::{
    directory::Place,
    kv::{ShelfError, Shelved},
    reading::{Reader, Unknown},
    writer::{Keeper, Parts},
};
pub(crate) use self::{
    feed::{Feed, Feeder},
    refill::Refill,
};
use crate::{Disk, Identity};

/// How long a reader waits for history to catch up with the state.
const CATCH_UP: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(10);

/// Retention and batching settings for history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistorySizes {
    /// How long data is kept.
    pub retention: Retention,
    /// How long applied changes may wait to be written in a batch.
    pub linger: Duration,
    /// The capacity of the writer's queue. Versions that do not fit are dropped, which leaves a gap.
    pub queue_bytes: usize,
}

impl Default for HistorySizes {
    fn default() -> Self {
        Self {
            retention: Retention::default(),
            linger: Duration::from_millis(500),
            queue_bytes: 64 << 20,
        }
    }
}

/// Why a history query failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// This replica has no history, or it is temporarily unavailable.
    #[error("history is unavailable on this replica: {0}")]
    Unavailable(String),
    /// The data is corrupt. The store is set aside and a new one is started.
    #[error("this replica's history is corrupt: {0}; try another replica")]
    Damaged(String),
    /// This replica keeps no versions of records.
    #[error("this replica keeps no record versions: `versionsDays` in its replica.toml is 0")]
    NoVersions,
    /// The revision is older than the retained history.
    #[error("revision {revision} is too old: this replica's history starts at revision {from}")]
    TooOld {
        /// The requested revision.
        revision: u64,
        /// The first revision that can be read.
        from: u64,
    },
    /// History has a gap between the requested revision and now.
    #[error(
        "revision {revision} cannot be read here: this replica lacks the versions that log entries {from} to \
         {to} replaced; try another replica"
    )]
    Missing {
        /// The requested revision.
        revision: u64,
        /// The first log entry that is missing.
        from: u64,
        /// The last one.
        to: u64,
    },
    /// The time is earlier than the retained history.
    #[error("that time is earlier than the start of this replica's history")]
    TooEarly {
        /// The earliest known time, in Unix milliseconds.
        from_ms: Option<u64>,
    },
    /// The time has not passed yet, so more changes may still happen at it.
    #[error("that time is in the future by the cluster's clock")]
    NotYet {
        /// The cluster's clock, Unix milliseconds.
        now_ms: u64,
    },
    /// The revision does not exist yet.
    #[error("revision {revision} does not exist yet; this replica is at {current}")]
    NotReached {
        /// The requested revision.
        revision: u64,
        /// This replica's current revision.
        current: u64,
    },
}

/// The range that a replica's history covers, for display.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryStatus {
    /// The first audit record that is kept and the last one, `None` while history is not open.
    pub audit: Option<(u64, u64)>,
    /// The first event that is kept and the last one.
    pub events: Option<(u64, u64)>,
    /// The first revision that can be read and the last log entry whose replaced versions are kept.
    pub versions: Option<(u64, u64)>,
    /// What is known to be missing.
    pub gaps: Vec<Gap>,
    /// Warnings for the operator.
    pub findings: Vec<String>,
}

/// The last durable sequence numbers in history. 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durable {
    /// The last audit record.
    pub audit: u64,
    /// The last event.
    pub events: u64,
}

/// What the writer and readers share.
#[derive(Default)]
struct Shared {
    reader: Mutex<Option<Reader>>,
    durable: Mutex<Option<Durable>>,
    findings: Mutex<BTreeMap<&'static str, String>>,
    damage: Mutex<Option<String>>,
    /// Held from the removal of expired rows until readers can see the new bounds.
    trimming: Mutex<()>,
    offer: Mutex<Option<refill::Offer>>,
    /// The gaps that peers could not fill at the last attempt.
    given_up: Mutex<Vec<Gap>>,
    changed: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    fn publish(&self, reader: Reader) {
        let Reader { progress, .. } = &reader;
        let durable = Durable { audit: progress.audit_last, events: progress.event_last };
        *lock(&self.durable) = Some(durable);
        *lock(&self.reader) = Some(reader);
        self.changed.notify_waiters();
    }

    /// Stops reads by dropping the reader, and with it the store.
    fn withdraw(&self) {
        let reader = lock(&self.reader).take();
        drop(reader);
    }

    /// Resets the durable positions after data was lost.
    fn lose(&self) {
        *lock(&self.durable) = Some(Durable::default());
    }

    fn find(&self, key: &'static str, what: String) {
        lock(&self.findings).insert(key, what);
    }

    fn lost(&self, key: &'static str) {
        lock(&self.findings).remove(key);
    }

    fn take_damage(&self) -> Option<String> {
        lock(&self.damage).take()
    }
}

/// A read handle to a replica's history.
#[derive(Clone)]
pub struct History {
    shared: Arc<Shared>,
    feed: Arc<Feed>,
    published: Arc<Published>,
    rt: Rt,
    disk: Disk,
    /// Whether versions are kept at all.
    keeps_versions: bool,
}

/// A handle to the writer's thread, if it has one.
pub(crate) struct Running {
    ended: oneshot::Receiver<()>,
}

impl Running {
    /// Waits until everything is written and the store is closed.
    pub(crate) async fn ended(self) {
        // A dropped sender means that the thread panicked, so it has ended too.
        let _ = self.ended.await;
    }
}

/// Options for starting history.
pub(crate) struct StartHistory {
    pub(crate) rt: Rt,
    pub(crate) disk: Disk,
    pub(crate) data: PathBuf,
    pub(crate) identity: Arc<Identity>,
    pub(crate) published: Arc<Published>,
    pub(crate) feed: Arc<Feed>,
    pub(crate) sizes: HistorySizes,
    pub(crate) reserve_bytes: u64,
}

/// Lowers this thread's priority below that of serving threads. sled's threads inherit it.
fn give_way() {
    const NICE: i32 = 5;
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::debug!(error = %error, "cannot lower the priority of the history thread");
    }
}

/// Starts the writer, which opens the store in the background.
pub(crate) fn start(options: StartHistory) -> (History, Option<Running>) {
    let StartHistory { rt, disk, data, identity, published, feed, sizes, reserve_bytes } = options;
    let shared = Arc::new(Shared::default());
    let keeper = Keeper::new(Parts {
        feed: feed.clone(),
        shared: shared.clone(),
        published: published.clone(),
        rt: rt.clone(),
        disk: disk.clone(),
        place: disk.real.then(|| Place::new(data, identity)),
        sizes,
        reserve_bytes,
    });
    let running = if disk.real {
        let (end, ended) = oneshot::channel();
        let thread = std::thread::Builder::new().name("history".to_owned()).spawn(move || {
            give_way();
            keeper.run();
            let _ = end.send(());
        });
        if let Err(error) = thread {
            shared.find(
                "off",
                format!("history is not being recorded: cannot start its thread: {error}"),
            );
        }
        Some(Running { ended })
    } else {
        rt.spawn("history", Box::pin(keeper.run_in_place()));
        None
    };
    let keeps_versions = !sizes.retention.versions.is_zero();
    (History { shared, feed, published, rt, disk, keeps_versions }, running)
}

impl History {
    /// The durable positions. `None` until the store has been opened.
    #[must_use]
    pub fn durable(&self) -> Option<Durable> {
        *lock(&self.shared.durable)
    }

    /// The range that history covers.
    #[must_use]
    pub fn status(&self) -> HistoryStatus {
        let findings: Vec<String> = lock(&self.shared.findings).values().cloned().collect();
        let Some(reader) = lock(&self.shared.reader).clone() else {
            return HistoryStatus { findings, ..HistoryStatus::default() };
        };
        let progress = reader.progress;
        HistoryStatus {
            audit: Some((progress.audit_first, progress.audit_last)),
            events: Some((progress.event_first, progress.event_last)),
            versions: Some((progress.versions_from, progress.through)),
            gaps: progress.gaps,
            findings,
        }
    }

    /// Batches of changes whose versions were left out because the writer was too slow.
    #[must_use]
    pub fn left_out(&self) -> u64 {
        self.feed.left_out()
    }

    /// Stops the writer once it has drained its queue.
    pub(crate) fn close(&self) {
        self.feed.close();
    }

    fn reader(&self) -> Result<Reader, HistoryError> {
        lock(&self.shared.reader).clone().ok_or_else(|| {
            let findings = lock(&self.shared.findings);
            let why = findings.get("off").or_else(|| findings.get("full"));
            HistoryError::Unavailable(why.cloned().unwrap_or_else(|| "it is not open".to_owned()))
        })
    }

    /// Runs a read off the async runtime. Retries if it fails because rows expired during the read.
    async fn read<T: Send + 'static>(
        &self,
        work: impl Fn(&Reader) -> Shelved<T> + Send + 'static,
    ) -> Result<T, HistoryError> {
        let this = self.clone();
        let ran = self.disk.run("history-read", move || {
            loop {
                let reader = this.reader()?;
                let broken = match work(&reader) {
                    Ok(found) => return Ok(found),
                    Err(ShelfError::Broken(what)) => what,
                    Err(passing) => return Err(HistoryError::Unavailable(passing.to_string())),
                };
                drop(lock(&this.shared.trimming));
                if this.reader()?.progress == reader.progress {
                    this.damaged(&broken);
                    return Err(HistoryError::Damaged(broken));
                }
            }
        });
        ran.await.unwrap_or_else(|error| Err(HistoryError::Unavailable(error.to_string())))
    }

    fn damaged(&self, what: &str) {
        *lock(&self.shared.damage) = Some(what.to_owned());
        self.feed.wake();
    }

    /// Audit records from a number on, oldest first, checked against their chain.
    ///
    /// # Errors
    /// See [`HistoryError`].
    pub async fn audit(&self, from: u64, limit: usize) -> Result<Page<AuditRecord>, HistoryError> {
        self.read(move |reader| reader.audit(from, limit)).await
    }

    /// Events from a number on, oldest first.
    ///
    /// # Errors
    /// See [`HistoryError`].
    pub async fn events(
        &self,
        from: u64,
        limit: usize,
    ) -> Result<Page<(u64, Event)>, HistoryError> {
        self.read(move |reader| reader.events(from, limit)).await
    }

    /// The versions that a record had, oldest first.
    ///
    /// # Errors
    /// See [`HistoryError`].
    pub async fn versions(&self, table: &str, key: &[u8]) -> Result<Versions, HistoryError> {
        let (table, key) = (table.to_owned(), key.to_vec());
        self.read(move |reader| reader.versions(&table, &key)).await
    }

    /// The rows of a table as they were at a revision.
    ///
    /// # Errors
    /// See [`HistoryError`]. Results are never partial.
    pub async fn at(&self, revision: u64, range: RangeOf<'_>) -> Result<Vec<OldRow>, HistoryError> {
        let view = self.known_at(revision).await?;
        let (table, start) = (range.table.to_owned(), range.start.to_vec());
        let (end, limit) = (range.end.map(<[u8]>::to_vec), range.limit);
        let read = self.read(move |reader| {
            let (table, start, end) = (table.as_str(), start.as_slice(), end.as_deref());
            reader.at(&RangeOf { table, start, end, limit }, revision, &view)
        });
        let rows = read.await?;
        // Versions may have expired during the read.
        self.known_at(revision).await?;
        Ok(rows)
    }

    /// Waits for history to catch up with the state, and checks that `revision` can be read.
    async fn known_at(&self, revision: u64) -> Result<View, HistoryError> {
        let view = self.published.view();
        let current = view.revision();
        if revision > current {
            return Err(HistoryError::NotReached { revision, current });
        }
        if !self.keeps_versions {
            return Err(HistoryError::NoVersions);
        }
        let until = self.rt.now() + CATCH_UP;
        loop {
            match self.reader()?.unknown_at(revision, &view) {
                None => return Ok(view),
                Some(Unknown::TooOld { from }) => {
                    return Err(HistoryError::TooOld { revision, from });
                }
                Some(Unknown::Gap(Gap { from, to, .. })) => {
                    return Err(HistoryError::Missing { revision, from, to });
                }
                Some(Unknown::Behind) if self.rt.now() >= until => {
                    let what = "it lags behind what this replica has applied".to_owned();
                    return Err(HistoryError::Unavailable(what));
                }
                Some(Unknown::Behind) => self.rt.sleep(PAUSE).await,
            }
        }
    }

    /// Waits until more is durable.
    pub async fn changed(&self) {
        self.shared.changed.notified().await;
    }
}
