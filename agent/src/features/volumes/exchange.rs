//! The node's side of [`palisade_mirror::exchange`]: the files that `palisade compose` sends and fetches around a command.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use palisade_mirror::{
    Except, Link,
    exchange::{
        Columns, Links, Received, Record, Request, Survey, hash_of_file, receive_files, send_files,
    },
    merge::Sent,
    over,
};
use palisade_tunnel::{Failure, Tunnel};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use tokio::runtime::Handle;

use super::{VolumeWork, pools};
use crate::{
    driver::{
        Problem,
        content::{
            INTACT,
            copies::Copies,
            directory::{SENT, last_seed, supersede},
            incoming::{INDEX, with_index},
        },
        id_is_sound, read_json, write_json,
    },
    system::durable,
};

/// A volume that a replica has opened to a client.
pub(super) struct Granted {
    pub work: VolumeWork,
    pub id: String,
    pub tenant: String,
    /// The seed in its specs.
    pub seed: String,
    pub may_write: bool,
}

fn not_granted() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "this tunnel does not allow that request")
}

/// Waits on the thread of an exchange.
fn wait<T>(work: impl Future<Output = Result<T, Problem>>) -> io::Result<T> {
    Handle::current().block_on(work).map_err(|problem| io::Error::other(problem.message))
}

/// The files that are open for writing, except in hidden processes. It waits for no network file system.
fn open_files() -> BTreeSet<(u64, u64)> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut open = BTreeSet::new();
    for descriptor in entries("/proc".into()).flat_map(|process| entries(process.path().join("fd")))
    {
        // The link's own mode shows how the file was opened.
        let is_written = descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0);
        if is_written
            && let Ok(file) =
                statx(CWD, descriptor.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO)
        {
            open.insert((makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino));
        }
    }
    open
}

fn read_sent(dir: &Path) -> io::Result<Sent> {
    Ok(read_json(&dir.join(SENT))?.unwrap_or_default())
}

/// The caller has locked the volume.
fn remember(dir: &Path, record: Record) -> io::Result<()> {
    let mut sent = read_sent(dir)?;
    record.apply(&mut sent);
    write_json(&dir.join(SENT), &sent)
}

/// Corrects a record by what has really arrived.
fn as_received(mut record: Record, received: &Received) -> Record {
    for files in [&mut record.sent, &mut record.own.files] {
        files.retain(|path, _| !received.refused.contains_key(path));
        for (path, content) in files {
            if let Some(arrived) = received.done.get(path) {
                content.clone_from(arrived);
            }
        }
    }
    record
}

impl Granted {
    pub(super) async fn serve(self, tunnel: &mut Tunnel) -> Result<(), Failure> {
        // This mounts its pool.
        tunnel.sender.wait(self.work.volumes.readable_dir(&self.id)).await??;
        let dir = self.work.volumes.dir(&self.id)?;
        let work = move |mut link: Link| {
            let request = link.receive_message()?;
            self.respond(&mut link, &dir, request)
        };
        over(tunnel, work).await
    }

    fn respond(&self, link: &mut Link, dir: &Path, request: Request) -> io::Result<()> {
        let (volumes, data) = (&self.work.volumes, dir.join("data"));
        let lock = || wait(volumes.lock(&self.id, None, true));
        match request {
            Request::IsTouched => {
                let sent = read_sent(dir)?;
                link.send_message(&(sent.is_ahead || !sent.checkouts.is_empty()))
            }
            Request::Survey { paths, unless, .. } => {
                link.send_message(&self.survey_unless(dir, paths, unless.as_deref())?)
            }
            Request::SurveyChanges { unless, .. } => {
                let paths =
                    link.receive_changes(&Vec::from_iter(read_sent(dir)?.files.into_keys()))?;
                let survey = self.survey_unless(dir, paths, unless.as_deref())?;
                link.send_changes(&survey.map(Columns::from))
            }
            Request::Get(paths) => send_files(link, &data, &paths),
            Request::Record(record) => {
                let _lock = lock()?;
                remember(dir, record)?;
                link.send_message(&())
            }
            Request::Put { expected, bytes, record, .. } if self.may_write => {
                wait(pools::require_room(volumes, &self.id, "the changed files", bytes))?;
                let _lock = lock()?;
                // If this is interrupted, the volume may have either version of each file.
                let mut sent = read_sent(dir)?;
                sent.is_ahead |= record.is_ahead;
                for (path, content) in &record.sent {
                    sent.others.extend(content.clone().map(|content| (path.clone(), content)));
                }
                write_json(&dir.join(SENT), &sent)?;
                supersede(dir, &self.seed)?;

                let received = receive_files(link, &data, &expected, Links::All)?;
                rustix::fs::syncfs(fs::File::open(&data)?)?;
                remember(dir, as_received(record, &received))?;
                link.send_message(&received)
            }
            _ => Err(not_granted()),
        }
    }

    /// `None` if the volume has no data, or still has this version.
    fn survey_unless(
        &self,
        dir: &Path,
        paths: Vec<String>,
        version: Option<&str>,
    ) -> io::Result<Option<Survey>> {
        let survey = dir.join("data").try_exists()?.then(|| self.survey(dir, paths)).transpose()?;
        Ok(survey.filter(|survey| version.is_none_or(|version| version != survey.version())))
    }

    fn survey(&self, dir: &Path, paths: Vec<String>) -> io::Result<Survey> {
        let VolumeWork { volumes, uploads, .. } = &self.work;
        if last_seed(dir)?.is_none() || !dir.join(SENT).try_exists()? {
            wait(volumes.begin_following(uploads, &self.id, (&self.tenant, &self.seed)))?;
        }
        let mut survey = Survey {
            sent: read_sent(dir)?,
            seed: last_seed(dir)?.unwrap_or_default(),
            is_in_use: wait(volumes.is_in_use(&self.id))?,
            ..Default::default()
        };

        let (paths, sent) = (BTreeSet::from_iter(paths), &survey.sent);
        let is_wanted = |path: &str| {
            paths.contains(path)
                || sent.files.contains_key(path)
                || sent.others.contains_key(path)
                || sent.is_exchanged(path)
        };
        let open = if survey.is_in_use { open_files() } else { BTreeSet::new() };
        survey.entries = with_index(&dir.join(INDEX), |index| {
            index.scan(&dir.join("data"), is_wanted, Except::NOTHING, &open)
        })?;
        Ok(survey)
    }
}

impl VolumeWork {
    pub(super) async fn exchange_copies(
        &self,
        task: &str,
        may_write: bool,
        tunnel: &mut Tunnel,
    ) -> Result<(), Failure> {
        if !id_is_sound(task) {
            return Err(Failure::new("INVALID_INPUT", format!("{task:?} cannot be a task's id")));
        }
        let dir = self.generated.dir_on_disk(task);
        let work = move |mut link: Link| {
            let request = link.receive_message()?;
            respond_for_copies(&mut link, &Copies::read(&dir)?, request, may_write)
        };
        over(tunnel, work).await
    }
}

fn respond_for_copies(
    link: &mut Link,
    copies: &Copies,
    request: Request,
    may_write: bool,
) -> io::Result<()> {
    let directory = |mount: &str| copies.get(mount).filter(|copy| copy.path.is_dir());
    let file = |mount: &str| copies.get(mount).filter(|copy| copy.path.is_file());
    let survey = |mount: &str| -> io::Result<Option<Survey>> {
        let Some(copy) = directory(mount) else { return Ok(None) };
        let entries = with_index(&copy.path.with_extension("index"), |index| {
            index.scan(&copy.path, |_| true, Except::NOTHING, &BTreeSet::new())
        })?;
        Ok(Some(Survey { entries, ..Survey::default() }))
    };
    match request {
        Request::IsIntact { mount } => {
            let marker = directory(&mount).map(|copy| copy.path.with_extension(INTACT));
            link.send_message(&marker.is_some_and(|marker| marker.exists()))
        }
        Request::Survey { mount, .. } => link.send_message(&survey(&mount)?),
        Request::SurveyChanges { mount, .. } => {
            // All files of a copy are hashed.
            let _paths: Vec<String> = link.receive_changes(&())?;
            link.send_changes(&survey(&mount)?.map(Columns::from))
        }
        Request::Hash { mount } => {
            let hash = file(&mount).map(|copy| hash_of_file(&copy.path)).transpose()?;
            link.send_message(&hash.flatten())
        }
        Request::Put { mount, expected, .. } if may_write => {
            let copy = directory(&mount).ok_or_else(not_granted)?;
            durable::remove(&copy.path.with_extension(INTACT))?;
            let received = receive_files(link, &copy.path, &expected, Links::All)?;
            rustix::fs::syncfs(fs::File::open(&copy.path)?)?;
            link.send_message(&received)
        }
        Request::Replace { mount, bytes } if may_write => {
            file(&mount).ok_or_else(not_granted)?.replace(|to| link.receive_bytes(to, bytes))?;
            link.send_message(&())
        }
        _ => Err(not_granted()),
    }
}
