//! The router's plan and the ingress's table on disk. They are written in the background, so traffic never waits.
//!
//! The table is a journal with one list of updates on each line, so a change costs what its size does. A line that a
//! crash has cut off is ignored. The journal is rewritten when it has doubled, and when a certificate is removed.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, BufWriter, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use palisade_files::Writer;
use palisade_node_config::ingress::{Route, Update};
use serde::Serialize;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use super::blocking;
use crate::{control::Plan, lock};

const PLAN: &str = "plan.json";
const TABLE: &str = "ingress.jsonl";
const GROWTH_BYTES_MIN: u64 = 1 << 20;
const WRITE_EVERY: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// What is not on disk yet.
#[derive(Default)]
struct Pending {
    plan: Option<Plan>,
    table: Option<Update>,
}

struct Files {
    dir: PathBuf,
    /// The end of the journal's last whole line.
    length: u64,
    /// Its length when it was last rewritten.
    base: u64,
    /// What a failed write has left.
    unwritten: Pending,
}

pub(super) struct Store {
    pending: Mutex<Pending>,
    changed: Notify,
    /// `None` once they belong to the next router.
    files: Arc<Mutex<Option<Files>>>,
    /// Why the last write failed.
    pub(super) problem: watch::Sender<Option<String>>,
}

/// Makes `into` one update with the effect of both.
fn merge(into: &mut Update, update: Update) {
    if update.reset {
        *into = Update::default();
        into.reset = true;
    }
    into.backends.extend(update.backends);
    into.certificates.extend(update.certificates);
}

impl Pending {
    fn add(&mut self, later: Self) {
        if let Some(plan) = later.plan {
            if plan.ingress.is_none() {
                self.table = None;
            }
            self.plan = Some(plan);
        }
        if let Some(update) = later.table {
            merge(self.table.get_or_insert_default(), update);
        }
    }
}

impl Store {
    /// Returns the stored plan and table too. What cannot be read is empty until the agent sends it again.
    pub(super) fn open(dir: &Path) -> (Arc<Self>, Plan, Update) {
        let plan = fs::read(dir.join(PLAN)).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let (plan, (table, length)) = (or_empty(PLAN, plan), or_empty(TABLE, read_table(dir)));
        let files =
            Files { dir: dir.to_owned(), length, base: length, unwritten: Pending::default() };
        let store = Arc::new(Self {
            pending: Mutex::default(),
            changed: Notify::new(),
            files: Arc::new(Mutex::new(Some(files))),
            problem: watch::Sender::default(),
        });
        let writer = store.clone();
        tokio::spawn(async move {
            loop {
                writer.changed.notified().await;
                sleep(WRITE_EVERY).await;
                while !writer.flush().await {
                    sleep(RETRY_AFTER).await;
                }
            }
        });
        (store, plan, table)
    }

    /// A plan without an ingress deletes the table, and one that needs no router deletes itself too.
    pub(super) fn set_plan(&self, plan: Plan) {
        lock(&self.pending).add(Pending { plan: Some(plan), table: None });
        self.changed.notify_one();
    }

    pub(super) fn change_table(&self, updates: Vec<Update>) {
        for update in updates {
            lock(&self.pending).add(Pending { plan: None, table: Some(update) });
        }
        self.changed.notify_one();
    }

    /// Returns whether everything is on disk.
    pub(super) async fn flush(self: &Arc<Self>) -> bool {
        let (this, files) = (self.clone(), self.files.clone());
        let written = blocking(move || {
            let Some(files) = &mut *lock(&files) else { return Ok(()) };
            files.unwritten.add(std::mem::take(&mut *lock(&this.pending)));
            files.write().map_err(|error| {
                io::Error::other(format!("cannot write to {}: {error}", files.dir.display()))
            })
        });
        let problem = written.await.err().map(|error| {
            format!("the router {error}; it would restart with older routes, so free some space or repair the disk")
        });
        let is_whole = problem.is_none();
        if *self.problem.borrow() != problem {
            problem.iter().for_each(|problem| tracing::error!("{problem}"));
            self.problem.send_replace(problem);
        }
        is_whole
    }

    /// Writes nothing more.
    pub(super) fn close(&self) {
        *lock(&self.files) = None;
    }
}

impl Files {
    fn write(&mut self) -> io::Result<()> {
        if let Some(plan) = &self.unwritten.plan {
            if plan.ingress.is_none() {
                remove(&self.dir, TABLE)?;
                (self.length, self.base) = (0, 0);
            }
            match plan.is_needed() {
                true => _ = replace(&self.dir, PLAN, plan)?,
                false => remove(&self.dir, PLAN)?,
            }
            self.unwritten.plan = None;
        }
        let Some(update) = self.unwritten.table.take() else { return Ok(()) };
        self.write_table(&update).inspect_err(|_| self.unwritten.table = Some(update))
    }

    fn write_table(&mut self, update: &Update) -> io::Result<()> {
        let removes_key = update.certificates.values().any(Option::is_none);
        let has_doubled = self.length > self.base * 2 + GROWTH_BYTES_MIN;
        if update.reset {
            self.length = replace(&self.dir, TABLE, &[update])?;
        } else if self.length == 0 || removes_key || has_doubled {
            let (mut table, _) = or_empty(TABLE, read_table(&self.dir));
            merge(&mut table, update.clone());
            table.backends.retain(|_, backend| backend.is_some());
            table.certificates.retain(|_, certificate| certificate.is_some());
            self.length = replace(&self.dir, TABLE, &[table])?;
        } else {
            let line = crate::control::line(&[update])?;
            let file = File::options().write(true).open(self.dir.join(TABLE))?;
            file.set_len(self.length)?;
            file.write_all_at(&line, self.length)?;
            file.sync_data()?;
            self.length += line.len() as u64;
            return Ok(());
        }
        self.base = self.length;
        Ok(())
    }
}

fn or_empty<T: Default>(name: &str, read: io::Result<T>) -> T {
    read.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::error!(file = name, %error, "ignoring a stored file that cannot be read");
        }
        T::default()
    })
}

/// The protected routes in the table that a router has stored in `dir`, each with its backend. It blocks.
#[must_use]
pub fn protected_routes(dir: &Path) -> Vec<(String, Route)> {
    let mut all = Vec::new();
    for (key, backend) in or_empty(TABLE, read_table(dir)).0.backends {
        let routes = backend.iter().flat_map(|backend| &backend.routes);
        let guarded = routes.filter(|route| route.rules.is_guarded());
        all.extend(guarded.map(|route| (key.clone(), route.protection())));
    }
    all
}

/// The table as one update, and the length of the journal's whole lines.
fn read_table(dir: &Path) -> io::Result<(Update, u64)> {
    let mut file = BufReader::new(File::open(dir.join(TABLE))?);
    let (mut table, mut length) = (Update::default(), 0);
    loop {
        let mut line = Vec::new();
        if file.read_until(b'\n', &mut line)? == 0 {
            return Ok((table, length));
        }
        let updates = serde_json::from_slice::<Vec<Update>>(&line).ok();
        let Some(updates) = updates.filter(|_| line.ends_with(b"\n")) else {
            tracing::warn!(file = TABLE, offset = length, "ignoring the damaged end of a file");
            return Ok((table, length));
        };
        updates.into_iter().for_each(|update| merge(&mut table, update));
        length += line.len() as u64;
    }
}

const WRITER: Writer<'static> = Writer::new(0o600);

/// Replaces a file with one line, atomically and durably. Returns its length.
fn replace(dir: &Path, name: &str, value: &impl Serialize) -> io::Result<u64> {
    let mut length = 0;
    WRITER.write_with(&dir.join(name), |file| {
        let mut writer = BufWriter::new(&*file);
        serde_json::to_writer(&mut writer, value)?;
        writer.write_all(b"\n")?;
        writer.flush()?;
        length = file.metadata()?.len();
        Ok(())
    })?;
    Ok(length)
}

fn remove(dir: &Path, name: &str) -> io::Result<()> {
    WRITER.remove(&dir.join(name))
}

/// Deletes what routers have stored. None may be running.
pub(super) fn clear(dir: &Path) -> io::Result<()> {
    remove(dir, TABLE).and_then(|()| remove(dir, PLAN))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use serde_json::{Value, json};

    use super::*;

    async fn change(store: &Arc<Store>, update: Value) {
        store.change_table(vec![serde_json::from_value(update).unwrap()]);
        assert!(store.flush().await);
    }

    #[tokio::test]
    async fn a_small_change_is_appended_and_a_torn_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let (path, (store, ..)) = (dir.path().join(TABLE), Store::open(dir.path()));
        let text = || fs::read_to_string(&path).unwrap();
        let certificates = json!({"a": {"key": "key-a"}, "b": {"key": "key-b"}});
        change(&store, json!({"reset": true, "certificates": certificates})).await;
        let first = text();
        change(&store, json!({"backends": {"/web": {}}})).await;
        assert!(!text().strip_prefix(&first).unwrap().contains("key-a"));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        fs::write(&path, text() + r#"[{"backends": {"/web": nu"#).unwrap();
        let (store, _, table) = Store::open(dir.path());
        assert_eq!((table.backends.len(), table.certificates.len()), (1, 2));
        change(&store, json!({"backends": {"/api": {}}})).await;
        assert_eq!(Store::open(dir.path()).2.backends.len(), 2);

        change(&store, json!({"certificates": {"a": null}})).await;
        assert!(!text().contains("key-a") && text().contains("key-b") && text().contains("/api"));
        store.set_plan(Plan::default());
        assert!(store.flush().await);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_failed_write_is_a_problem_and_is_made_up_for() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("router");
        let (store, ..) = Store::open(&missing);
        store.change_table(vec![serde_json::from_value(json!({"backends": {"/a": {}}})).unwrap()]);
        assert!(!store.flush().await && store.problem.borrow().is_some());
        fs::create_dir(&missing).unwrap();
        change(&store, json!({"backends": {"/b": {}}})).await;
        assert!(store.problem.borrow().is_none());
        assert_eq!(Store::open(&missing).2.backends.len(), 2);
    }
}
