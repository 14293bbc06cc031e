//! Keeps the files of instances and bundles as the plan says, and reloads their readers.
//!
//! Each instance or bundle has a task of its own, so a reload that hangs delays no other. It also has a directory below
//! `plan/` in the data directory, with its record and, for a container, the directory that the container mounts.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use palisade_backoff::doubled;
use palisade_node_config::{File, Files};
use rustix::process::{Pid, Signal, getegid, geteuid, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::{
    process::Command,
    sync::Notify,
    time::{Instant, timeout},
};

use super::{
    CHECK_EVERY, Inner,
    files::{Owner, Place, Wanted},
    hash, lock,
    originals::Originals,
    view::{Member, View},
};
use crate::{
    config::Layout,
    driver::{InstanceDir, Problem, Process, SharedDriver, SignalName, lookup_user, read_json},
    system::{blocking, durable, if_found},
};

/// The least time from a start or a reload to the next signal. A program needs it to install its handler, and some, such
/// as HAProxy, ignore a signal while they reload.
const SIGNAL_AFTER: Duration = Duration::from_secs(1);
const RECORD: &str = "record.json";

/// What files belong to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Target {
    Instance(String),
    Bundle(String),
}

#[derive(Default)]
pub(super) struct Worker {
    pub(super) wake: Notify,
    /// Held while files are written, and for the whole of an instance's start.
    pub(super) writing: tokio::sync::Mutex<()>,
}

/// What the agent has done for a target. It is stored before the files change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    target: Target,
    paths: BTreeSet<String>,
    /// `PLAN-4`
    owes_reload: bool,
    /// For a bundle's last reload, when the plan no longer has it.
    reload_command: Vec<String>,
}

/// A target's files as they are to be.
#[derive(Clone)]
pub(super) struct Job {
    pub(super) target: Target,
    pub(super) files: Files,
    pub(super) member: Option<Arc<Member>>,
}

/// The name of a container's file in the directory that it mounts.
pub(super) fn mounted_name(path: &str) -> String {
    format!("{:016x}", hash(&[path]))
}

pub(super) fn mode_of(file: &File) -> u32 {
    if file.mode == 0 { 0o644 } else { file.mode & 0o777 }
}

impl Target {
    fn files<'a>(&self, view: &'a View) -> Option<&'a Files> {
        match self {
            Self::Instance(id) => view.members.get(id).map(|member| &member.consumer.files),
            Self::Bundle(name) => view.bundles.get(name),
        }
    }

    fn exists(&self, view: &View) -> bool {
        match self {
            Self::Instance(id) => view.present.contains(id),
            Self::Bundle(name) => view.bundles.contains_key(name),
        }
    }
}

impl Job {
    fn problem(&self, code: &str, what: &str) -> Problem {
        let who = match (&self.target, &self.member) {
            (_, Some(member)) => format!("instance {}", member.name),
            (Target::Bundle(name) | Target::Instance(name), None) => format!("bundle {name}"),
        };
        Problem::new(code, format!("{who}: {what}"))
    }

    fn file_problem(&self, path: &str, error: &io::Error) -> Problem {
        let is_refused = error.kind() == io::ErrorKind::InvalidInput;
        let code = if is_refused { "PLAN_PATH_REFUSED" } else { "PLAN_FILE_FAILED" };
        self.problem(code, &format!("cannot change {path}: {error}"))
    }
}

impl Inner {
    /// Wakes the targets whose files differ from those of the `old` plan.
    pub(super) fn sync_changes(self: &Arc<Self>, old: &View) {
        let mut targets: BTreeSet<Target> = lock(&self.workers).keys().cloned().collect();
        if !old.is_known {
            let dirs = fs::read_dir(self.data_dir.join("plan")).into_iter().flatten().flatten();
            let records =
                dirs.filter_map(|dir| read_json::<Record>(&dir.path().join(RECORD)).ok()?);
            targets.extend(records.map(|record| record.target));
        }
        {
            let view = lock(&self.view);
            let members =
                view.members.iter().filter(|(_, one)| !one.consumer.files.files.is_empty());
            targets.extend(members.map(|(id, _)| Target::Instance(id.clone())));
            targets.extend(view.bundles.keys().cloned().map(Target::Bundle));
            targets
                .retain(|target| !target.exists(&view) || target.files(&view) != target.files(old));
        }
        for target in targets {
            self.worker(&target).wake.notify_one();
        }
    }

    pub(super) fn worker(self: &Arc<Self>, target: &Target) -> Arc<Worker> {
        let mut workers = lock(&self.workers);
        let worker = workers.entry(target.clone()).or_insert_with(|| {
            let worker = Arc::new(Worker::default());
            self.spawn(self.clone().work(target.clone(), worker.clone()));
            worker
        });
        worker.clone()
    }

    async fn work(self: Arc<Self>, target: Target, worker: Arc<Worker>) {
        let (mut pause, mut backoff, mut reloaded) = (Duration::ZERO, Duration::ZERO, None);
        loop {
            if pause.is_zero() {
                worker.wake.notified().await;
            } else {
                let _ = timeout(pause, worker.wake.notified()).await;
            }
            let existed = target.exists(&lock(&self.view));
            let outcome = self.sync(&target, &worker, &mut reloaded).await;
            if let Ok(Some(wait)) = outcome {
                pause = wait;
                continue;
            }
            backoff = match outcome {
                Err(_) => doubled(backoff, CHECK_EVERY).max(Duration::from_secs(1)),
                Ok(_) => Duration::ZERO,
            };
            pause = backoff;
            self.report(&format!("{target:?}"), outcome.err());
            let mut workers = lock(&self.workers);
            if pause.is_zero() && !existed && !target.exists(&lock(&self.view)) {
                workers.remove(&target);
                return;
            }
        }
    }

    /// Writes the files and reloads their reader. If it is too early for a signal, returns how long to wait.
    async fn sync(
        self: &Arc<Self>,
        target: &Target,
        worker: &Worker,
        reloaded: &mut Option<Instant>,
    ) -> Result<Option<Duration>, Problem> {
        let writing = worker.writing.lock().await;
        let (job, exists) = {
            let view = lock(&self.view);
            let member = match target {
                Target::Instance(id) => view.members.get(id).cloned(),
                Target::Bundle(_) => None,
            };
            let files = target.files(&view).cloned().unwrap_or_default();
            (Job { target: target.clone(), files, member }, target.exists(&view))
        };
        let driver = job.member.as_ref().and_then(|member| self.drivers.get(&member.driver));
        let instance = match (target, driver) {
            (Target::Bundle(_), _) => None,
            (Target::Instance(_), _) if !exists => return self.discard(&job).map(|()| None),
            (Target::Instance(id), Some(driver)) if let Some(age) = age(driver, id).await? => {
                Some((driver, id, age))
            }
            // Its next start writes the files.
            (Target::Instance(_), _) => return Ok(None),
        };
        let mut record = self.write(&job).await?;
        drop(writing);
        if record.owes_reload {
            if let Some((_, _, age)) = instance.filter(|_| !job.files.reload_signal.is_empty()) {
                let quiet = reloaded.map_or(age, |at| at.elapsed().min(age));
                if quiet < SIGNAL_AFTER {
                    return Ok(Some(SIGNAL_AFTER.saturating_sub(quiet)));
                }
            }
            let reload = async {
                match instance {
                    Some((driver, id, _)) => reload_instance(driver, id, &job.files).await,
                    None => run_on_host(&record.reload_command).await,
                }
            };
            let limit = self.config.reload_timeout_seconds;
            let done = timeout(Duration::from_secs(limit), reload).await;
            match done.unwrap_or_else(|_| Err(format!("it was killed after {limit} s"))) {
                Ok(()) => *reloaded = Some(Instant::now()),
                // Its program may have left with it, and nobody could end the condition.
                Err(why) if !exists => tracing::warn!(?target, why, "the last reload failed"),
                Err(why) => {
                    let what = format!("the reload failed, and is retried: {why}");
                    return Err(job.problem("PLAN_RELOAD_FAILED", &what));
                }
            }
            record.owes_reload = false;
            let (this, job, _writing) = (self.clone(), job.clone(), worker.writing.lock().await);
            off_thread(move || this.store(&job, &record)).await?;
        }
        if exists { Ok(None) } else { self.discard(&job).map(|()| None) }
    }

    /// The directory that a container mounts.
    pub(super) fn mounted_dir(&self, target: &Target) -> PathBuf {
        self.dir(target).join("files")
    }

    fn dir(&self, target: &Target) -> PathBuf {
        self.data_dir.join("plan").join(match target {
            Target::Instance(id) => id.clone(),
            Target::Bundle(name) => format!("bundle+{}", mounted_name(name)),
        })
    }

    fn discard(&self, job: &Job) -> Result<(), Problem> {
        let dir = self.dir(&job.target);
        if_found(fs::remove_dir_all(&dir))
            .map(drop)
            .map_err(|error| job.file_problem(&dir.to_string_lossy(), &error))
    }

    fn store(&self, job: &Job, record: &Record) -> Result<(), Problem> {
        let dir = self.dir(&job.target);
        let store = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            // A power cut ends instances, but not what a bundle has configured.
            let write = if job.member.is_some() { durable::replace } else { durable::write };
            write(&dir.join(RECORD), &serde_json::to_vec(record)?, 0o600)
        };
        store().map_err(|error| job.file_problem(&dir.to_string_lossy(), &error))
    }

    /// Records the files that a new run starts with, and writes those of a container. The process driver writes its own.
    pub(super) async fn write_for_start(self: &Arc<Self>, job: Job) -> Result<(), Problem> {
        let this = self.clone();
        off_thread(move || {
            if job.member.as_ref().is_some_and(|member| member.is_container) {
                this.write_now(&job)?;
            }
            let (target, paths) = (job.target.clone(), job.files.files.keys().cloned().collect());
            this.store(&job, &Record { target, paths, owes_reload: false, reload_command: vec![] })
        })
        .await
    }

    async fn write(self: &Arc<Self>, job: &Job) -> Result<Record, Problem> {
        let (this, job) = (self.clone(), job.clone());
        off_thread(move || this.write_now(&job)).await
    }

    /// Changes nothing if any path is refused.
    fn write_now(&self, job: &Job) -> Result<Record, Problem> {
        let file = self.dir(&job.target).join(RECORD);
        let old = read_json::<Record>(&file)
            .map_err(|error| job.file_problem(&file.to_string_lossy(), &error))?;
        let mut record = old.clone().unwrap_or_else(|| Record {
            target: job.target.clone(),
            paths: BTreeSet::new(),
            owes_reload: false,
            reload_command: Vec::new(),
        });
        if old.is_none() && job.files.files.is_empty() {
            return Ok(record);
        }
        let mut changes = Vec::new();
        for (path, file) in &job.files.files {
            let fail = |error| job.file_problem(path, &error);
            let place = self.place(job, path).map_err(fail)?;
            let wanted = self.wanted(job, file).map_err(fail)?;
            if !place.holds(&wanted).map_err(fail)? {
                changes.push((path.clone(), place, Some(wanted)));
            }
        }
        for path in record.paths.iter().filter(|path| !job.files.files.contains_key(*path)) {
            let has_moved = job.member.is_none()
                && lock(&self.view).bundles.values().any(|other| other.files.contains_key(path));
            match self.place(job, path) {
                Ok(_) if has_moved => {}
                Ok(place) => changes.push((path.clone(), place, None)),
                Err(error) => {
                    tracing::warn!(path, %error, "a file that is no longer declared stays")
                }
            }
        }
        if job.member.is_none() && job.target.exists(&lock(&self.view)) {
            record.reload_command.clone_from(&job.files.reload_command);
        }
        record.owes_reload |= !changes.is_empty();
        record.paths.extend(job.files.files.keys().cloned());
        if old.as_ref() != Some(&record) {
            self.store(job, &record)?;
        }
        let originals = job.member.is_none().then(|| Originals::of(&self.data_dir));
        if let Some(originals) = &originals {
            for path in job.files.files.keys() {
                let taken =
                    self.place(job, path).and_then(|place| originals.take_over(path, &place));
                taken.map_err(|error| job.file_problem(path, &error))?;
            }
        }
        for (path, place, wanted) in changes {
            let changed = match (wanted, &originals) {
                (Some(wanted), _) => place.replace(&wanted, originals.is_some()),
                (None, Some(originals)) => originals.release(&path, &place),
                (None, None) => place.remove(),
            };
            changed.map_err(|error| job.file_problem(&path, &error))?;
        }
        if record.paths.len() > job.files.files.len() {
            record.paths.retain(|path| job.files.files.contains_key(path));
            self.store(job, &record)?;
        }
        Ok(record)
    }

    pub(super) fn instance_dir(&self, id: &str) -> InstanceDir {
        InstanceDir::new(Layout::new(&self.data_dir).instances().join(id))
    }

    fn place(&self, job: &Job, path: &str) -> io::Result<Place> {
        match (&job.target, &job.member) {
            (Target::Instance(_), Some(member)) if member.is_container => {
                Place::new(&self.mounted_dir(&job.target), mounted_name(path).as_ref())
            }
            (Target::Instance(id), _) => Place::new(&self.instance_dir(id).work(), Path::new(path)),
            (Target::Bundle(_), _) => Place::on_host(path, &self.config.file_roots, &self.data_dir),
        }
    }

    fn wanted<'a>(&self, job: &Job, file: &'a File) -> io::Result<Wanted<'a>> {
        let own: Owner = (geteuid().as_raw(), getegid().as_raw());
        let (mode, owner) = match (&job.target, &job.member) {
            // The container's user is not known here. No user of the node can enter the directory above.
            (Target::Instance(_), Some(member)) if member.is_container => {
                (mode_of(file) | 0o444, own)
            }
            (Target::Instance(id), _) => {
                let work = fs::metadata(self.instance_dir(id).work())?;
                (mode_of(file), (work.uid(), work.gid()))
            }
            (Target::Bundle(_), _) if file.owner.is_empty() => (mode_of(file), own),
            (Target::Bundle(_), _) => {
                let user = lookup_user(&file.owner).map_err(io::Error::other)?;
                let unknown =
                    || io::Error::other(format!("this node has no user `{}`", file.owner));
                (mode_of(file), user.map(|user| (user.uid, user.gid)).ok_or_else(unknown)?)
            }
        };
        Ok(Wanted { content: file.content.as_bytes(), mode, owner })
    }
}

async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    blocking(work).await.map_err(|error| Problem::new("PLAN_FILE_FAILED", error.to_string()))?
}

/// For how long the instance has run; `None` if it is not running or is stopping.
async fn age(driver: &SharedDriver, id: &str) -> Result<Option<Duration>, Problem> {
    let found = driver.inspect(id).await;
    let found = found
        .map_err(|problem| Problem::new("PLAN_FILE_FAILED", format!("instance {id}: {problem}")))?;
    let running = found.filter(|one| matches!(one.process, Process::Running { .. }));
    Ok(running.filter(|one| one.stop_asked.is_none()).map(|one| one.ran_for))
}

async fn reload_instance(driver: &SharedDriver, id: &str, files: &Files) -> Result<(), String> {
    if let Some(program) = files.reload_command.first() {
        let exit = driver.exec(id, files.reload_command.clone()).await;
        // If the run has ended meanwhile, the next one reads the new files.
        if exit != Ok(0) && age(driver, id).await.map_err(|problem| problem.message)?.is_some() {
            let code = exit.map_err(|problem| problem.message)?;
            return Err(format!("`{program}` exited with code {code}"));
        }
    }
    if files.reload_signal.is_empty() {
        return Ok(());
    }
    let signal = SignalName::parse(&files.reload_signal);
    let signal = signal.ok_or_else(|| format!("unknown signal `{}`", files.reload_signal))?;
    // A run that has started since the files were written has read them.
    if age(driver, id)
        .await
        .map_err(|problem| problem.message)?
        .is_none_or(|age| age < SIGNAL_AFTER)
    {
        return Ok(());
    }
    driver.signal(id, signal).await.map(drop).map_err(|problem| problem.message)
}

/// Kills a process group when it is dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.0.map(|group| kill_process_group(group, Signal::KILL)) {
            tracing::warn!(%error, "cannot kill a reload command");
        }
    }
}

/// Runs a command as the agent's user, with its output in the agent's log. Dropping the future kills it.
async fn run_on_host(command: &[String]) -> Result<(), String> {
    let Some((program, args)) = command.split_first() else { return Ok(()) };
    let failed = |error| format!("cannot run `{program}`: {error}");
    let mut child = Command::new(program)
        .args(args)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(io::stderr())
        .process_group(0)
        .spawn()
        .map_err(failed)?;
    let mut group = Group(child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)));
    let status = child.wait().await.map_err(failed)?;
    group.0 = None;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(format!("`{program}` exited with code {code}")),
        None => Err(format!("`{program}` was killed ({status})")),
    }
}
