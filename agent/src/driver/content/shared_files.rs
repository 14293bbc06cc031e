//! The files that containers may write to. Each is kept as a mounted directory with one file, and follows the same merge.
//!
//! Until a file is written, the cluster has no volume for it. The tasks of a node then share a *draft* for each version of
//! the file. A draft that is written becomes a volume through a hard link, so its containers notice nothing.
//!
//! ```text
//! volumes/file-<hash>/data/file   what the containers see
//! volumes/file-<hash>/sent.json   what it was sent
//! volumes/file-<hash>/draft.json  whose it is, who uses it, and the volume that it has become
//! ```
//!
//! # Invariants
//! - `FILE-2` A draft is deleted only if it is as it was sent, or has become a volume.
//! - `FILE-3` No task gets the volume of a file as a directory, so none can put a link in place of the file.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, symlink},
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use palisade_history_wire::APP_LABEL;
use palisade_mirror::{
    exchange::hash_of_file,
    listing::Listing,
    merge::{Merge, Sent},
};
use palisade_node_config::{
    disks::{Disk, FIRST_USERS_MAX},
    instance::SharedFile,
    volume_names::{FILE_NAME, FILES_PATH, is_of_file},
};
use palisade_proto::agent::{InstanceSpec, Mount};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    Content, Inner,
    copies::{Copies, MountedCopy},
    directory::SENT,
    text,
    volumes::record_users,
};
use crate::{
    driver::{Problem, passable, prepare::io_problem, read_json, settings, write_json},
    port::Rt,
    storage::disks,
    system::{blocking, if_found, lock},
};

const DRAFT_PREFIX: &str = "file-";
const DRAFT: &str = "draft.json";
/// In a draft: its volume, until that is complete.
const STAGED: &str = "staged";
/// A step's write must be on record before the service that waits for the step starts on another node.
const POLL: Duration = Duration::from_millis(250);
/// The other polls cost one system call for each unchanged draft.
const POLLS_PER_COUNT: u64 = 20;
const RETRY: Duration = Duration::from_secs(5);
/// A write can leave a file's change time as it was, if the last one was less than this ago.
const TICK_SECONDS: u64 = 2;

/// Held while the agent changes or judges a file, so that its own writes never count as a container's.
static CHANGING: Mutex<()> = Mutex::new(());

/// `draft.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Draft {
    file: SharedFile,
    app: String,
    /// The driver of each task that has started with it, by the task's id.
    users: BTreeMap<String, String>,
    /// The id of its volume.
    volume: Option<String>,
}

/// By the directory of each draft, the change time at which its file was last found unwritten.
type Checked = BTreeMap<PathBuf, (i64, i64)>;

fn file_in(dir: &Path) -> PathBuf {
    dir.join("data").join(FILE_NAME)
}

fn change_time(found: &fs::Metadata) -> (i64, i64) {
    (found.ctime(), found.ctime_nsec())
}

fn hash(path: &Path) -> io::Result<String> {
    hash_of_file(path)?.ok_or_else(|| io::Error::other("its source is not a file"))
}

/// Gives the file of a draft or a volume a new version. Returns false if a container has changed it too, in which case
/// it stays. `keeps_written` accepts that, so that the same version is no conflict again.
fn merge(dir: &Path, new: &Path, keeps_written: bool) -> io::Result<bool> {
    let file = file_in(dir);
    let found = if_found(fs::symlink_metadata(&file))?;
    if found.as_ref().is_some_and(|found| !found.is_file()) {
        return Err(io::Error::other(format!("`{FILE_NAME}` in its volume is not a regular file")));
    }
    let sent: Sent = read_json(&dir.join(SENT))?.unwrap_or_default();
    let wanted = Listing::from([(FILE_NAME.to_owned(), hash(new)?)]);
    if found.is_some() && sent.files == wanted {
        return Ok(true);
    }

    let merge = Merge::plan(&dir.join("data"), &sent, &wanted)?;
    if !merge.conflicts.is_empty() && !keeps_written {
        return Ok(false);
    }
    if found.is_none() {
        let incoming = dir.join("incoming-file");
        if_found(fs::remove_file(&incoming))?;
        fs::copy(new, &incoming)?;
        File::open(&incoming)?.sync_all()?;
        fs::rename(incoming, &file)?;
    } else if merge.puts.contains_key(FILE_NAME) {
        super::copies::overwrite(&file, File::open(new)?)?;
    }
    write_json(&dir.join(SENT), &merge.outcome(&sent, wanted))?;
    Ok(merge.conflicts.is_empty())
}

/// For `palisade compose`, which sends an edit to running containers.
pub(super) fn send_edit(dir: &Path, new: &Path) -> io::Result<()> {
    let _changing = lock(&CHANGING);
    if merge(dir, new, false)? {
        return Ok(());
    }
    Err(io::Error::other(
        "both you and the service have changed it; `palisade up` says how to settle that",
    ))
}

/// Whether a draft has become a volume.
fn is_offered(dir: &Path, draft: &Draft) -> io::Result<bool> {
    Ok(draft.volume.is_some() && !dir.join(STAGED).try_exists()?)
}

impl Inner {
    /// Puts the shared files in place of a task's own copies of them. Its volumes are open and locked.
    pub(super) fn share_files(
        &self,
        spec: &mut InstanceSpec,
        copies: &mut Copies,
    ) -> Result<(), Problem> {
        // `FILE-3`
        let held = Vec::from_iter(spec.mounts.extract_if(.., |one| is_of_file(&one.volume_name)));
        if let Some(other) = held.iter().find(|one| !Path::new(&one.path).starts_with(FILES_PATH)) {
            let why = format!("volume {} is a file; use task.fileVolumes", other.volume_name);
            return Err(Problem::new("INVALID_SPEC", why));
        }

        for (path, file) in settings::of(spec).shared_files {
            // A task that only pulls an image has no files.
            let position = spec.mounts.iter().position(|one| one.path == path);
            let Some((position, copy)) = position.zip(copies.get_mut(&path)) else { continue };
            let own = copy.path.clone();
            let volume = held.iter().find(|one| one.volume_name == file.volume);

            let _changing = lock(&CHANGING);
            let draft = self.draft_of(&spec.id, &file, copy);
            let opened = draft.and_then(|draft| match volume {
                Some(volume) => open_volume(Path::new(&volume.host_path), &draft, &own),
                None => self.open_draft(&draft, spec, &file, &own).map(|()| [draft.clone(), draft]),
            });
            let [dir, mounted] =
                opened.map_err(|error| io_problem(&format!("cannot prepare {path}"), &error))?;

            // Both marks make the driver treat it as a file that several containers use.
            spec.mounts[position] = Mount {
                host_path: text(file_in(&mounted))?,
                path,
                read_only: file.read_only,
                volume: file.volume,
                generated: true,
                ..Mount::default()
            };
            copy.shared = Some(dir);
        }
        Ok(())
    }

    /// Each version has its own draft, so that an update does not change the file of the instances that it replaces.
    /// A task that is updated in place stays with a draft that it has written.
    fn draft_of(&self, task: &str, file: &SharedFile, copy: &MountedCopy) -> io::Result<PathBuf> {
        if let Some(last) = if_found(fs::read_link(self.link_of(task, file)))?
            && is_written(&last, &mut Checked::new())?
        {
            return Ok(last);
        }
        let mode = fs::metadata(&copy.path)?.mode() & 0o777;
        let key = format!("{}\0{}\0{}\0{mode}", file.tenant, file.volume, copy.version);
        Ok(self.volumes.root.join(format!("{DRAFT_PREFIX}{}", hex::encode(Sha256::digest(key)))))
    }

    /// The link to the draft that a task uses. It is deleted with the task's other files, once that has ended for good.
    fn link_of(&self, task: &str, file: &SharedFile) -> PathBuf {
        self.generated.dir_on_disk(task).join(format!("draft-{}", file.volume))
    }

    fn open_draft(
        &self,
        dir: &Path,
        spec: &InstanceSpec,
        file: &SharedFile,
        own: &Path,
    ) -> io::Result<()> {
        let mut draft: Draft = read_json(&dir.join(DRAFT))?.unwrap_or_default();
        // Its volume was deleted, so the file starts again.
        if is_offered(dir, &draft)?
            && let Some(id) = &draft.volume
            && !self.volumes.root.join(id).try_exists()?
        {
            fs::remove_dir_all(dir)?;
            draft = Draft::default();
        }

        passable(&self.volumes.root)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir.join("data"))?;
        draft.file = file.clone();
        if let Some(app) = spec.labels.get(APP_LABEL) {
            draft.app.clone_from(app);
        }
        draft.users.insert(spec.id.clone(), settings::driver_name(spec));
        write_json(&dir.join(DRAFT), &draft)?;
        let link = self.link_of(&spec.id, file);
        if_found(fs::remove_file(&link))?;
        symlink(dir, link)?;
        self.has_drafts.notify_one();
        merge(dir, own, true).map(drop)
    }

    /// Makes volumes of the drafts that are written, and deletes those that no task needs. Returns whether any are left.
    fn tend_drafts(&self, checked: &mut Checked, counts_users: bool) -> io::Result<bool> {
        let mut names = self.volumes.disks.names()?;
        names.retain(|name| name.starts_with(DRAFT_PREFIX));

        // One that fails must not keep the others from being noticed.
        let mut outcome = Ok(!names.is_empty());
        for name in names {
            let dir = self.volumes.root.join(&name);
            let time = fs::metadata(file_in(&dir)).ok().map(|found| change_time(&found));
            if !counts_users && time.is_some() && checked.get(&dir) == time.as_ref() {
                continue;
            }
            if let Err(error) = self.tend_draft(&dir, checked) {
                outcome = Err(io::Error::new(error.kind(), format!("{name}: {error}")));
            }
        }
        outcome
    }

    fn tend_draft(&self, dir: &Path, checked: &mut Checked) -> io::Result<()> {
        let _changing = lock(&CHANGING);
        let mut draft: Draft = read_json(&dir.join(DRAFT))?.unwrap_or_default();
        let mut users = BTreeMap::new();
        for (task, driver) in std::mem::take(&mut draft.users) {
            if if_found(fs::read_link(self.link_of(&task, &draft.file)))?.as_deref() == Some(dir) {
                users.insert(task, driver);
            }
        }
        draft.users = users;

        let is_unused = draft.users.is_empty();
        // `FILE-2`: a write through a memory mapping may not have changed the time.
        if is_unused {
            checked.remove(dir);
        }
        if !is_offered(dir, &draft)? && is_written(dir, checked)? {
            self.offer(dir, draft)?;
        }
        if is_unused {
            checked.remove(dir);
            // What a crash leaves of the directory must not count as written.
            if_found(fs::remove_file(dir.join(SENT)))?;
            fs::remove_dir_all(dir)?;
        }
        Ok(())
    }

    /// Makes a volume of a draft, which the node then reports.
    fn offer(&self, dir: &Path, mut draft: Draft) -> io::Result<()> {
        let staged = dir.join(STAGED);
        if draft.volume.take().is_some() {
            write_json(&dir.join(DRAFT), &draft)?;
        }
        if_found(fs::remove_dir_all(&staged))?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(staged.join("data"))?;
        fs::hard_link(file_in(dir), file_in(&staged))?;
        fs::copy(dir.join(SENT), staged.join(SENT))?;
        record_users(&staged, &draft.file.volume, draft.users.clone())?;

        let mut disk = Disk { app: draft.app.clone(), ..Disk::default() };
        disk.label.name.clone_from(&draft.file.volume);
        disk.label.tenant = Some(draft.file.tenant.clone());
        disk.first_users = draft.users.keys().take(FIRST_USERS_MAX).cloned().collect();
        disk.add_generation(rand::random());

        let id = format!("{}{}", disks::PREFIX, hex::encode(rand::random::<[u8; 13]>()));
        draft.volume = Some(id.clone());
        write_json(&dir.join(DRAFT), &draft)?;
        self.volumes.disks.adopt(&staged, &id, &disk)
    }
}

/// Returns the directory with a volume's `data`, and the one whose file to mount. A container that has run with the draft
/// keeps that path, because another would make it a new container.
fn open_volume(data: &Path, draft: &Path, own: &Path) -> io::Result<[PathBuf; 2]> {
    let dir = data.parent().unwrap_or(data).to_owned();
    if !merge(&dir, own, true)? {
        tracing::warn!(dir = %dir.display(), "keeping a file that a service has changed");
    }
    let file = fs::metadata(file_in(&dir))?;
    let is_same = if_found(fs::metadata(file_in(draft)))?
        .is_some_and(|other| (other.dev(), other.ino()) == (file.dev(), file.ino()));
    let mounted = if is_same { draft.to_owned() } else { dir.clone() };
    Ok([dir, mounted])
}

/// Whether a draft's file differs from what it was sent. A new mode or owner is no difference.
fn is_written(dir: &Path, checked: &mut Checked) -> io::Result<bool> {
    let Some(found) = if_found(fs::metadata(file_in(dir)))? else { return Ok(false) };
    let changed = change_time(&found);
    if checked.get(dir) == Some(&changed) {
        return Ok(false);
    }
    // No container has had a draft that lacks this.
    let Some(sent) = read_json::<Sent>(&dir.join(SENT))? else { return Ok(false) };

    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime).tv_sec;
    let is_written = sent.files.get(FILE_NAME) != Some(&hash(&file_in(dir))?);
    if !is_written && now.abs_diff(changed.0) > TICK_SECONDS {
        checked.insert(dir.to_owned(), changed);
    }
    Ok(is_written)
}

impl Content {
    /// Watches the drafts for as long as the agent runs.
    pub(crate) async fn watch_drafts(self, rt: Rt) {
        let mut checked = Checked::new();
        for round in 0_u64.. {
            let counts_users = round.is_multiple_of(POLLS_PER_COUNT);
            let inner = self.0.clone();
            let mut known = std::mem::take(&mut checked);
            let tended =
                blocking(move || Ok((inner.tend_drafts(&mut known, counts_users)?, known))).await;
            match tended.flatten() {
                Ok((true, known)) => {
                    checked = known;
                    rt.sleep(POLL).await;
                }
                Ok((false, _)) => self.0.has_drafts.notified().await,
                Err(error) => {
                    tracing::error!(%error, "cannot check whether mounted files were written");
                    rt.sleep(RETRY).await;
                }
            }
        }
    }
}
