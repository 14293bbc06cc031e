//! Keeps a volume in step with the user's directory that it stands for.
//!
//! A seed fills a volume once. But after `palisade up` has compared the volume with a changed directory, an instance
//! that starts with another seed than before merges it into the volume. So the files follow updates and rollbacks. A task,
//! such as a migration, has its files only until it ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use palisade_mirror::{
    Link,
    listing::Listing,
    merge::{Merge, Sent},
};
use palisade_node_config::uploads::UploadId;
use palisade_proto::agent::{InstanceSpec, NodeSpec};
use serde::{Deserialize, Serialize};

use super::{
    Content, SEEDED, Volumes,
    incoming::{self, plan_merge},
    seeds::fetch,
};
use crate::{
    driver::{Problem, prepare::io_problem, read_json, write_json},
    port::Rt,
    system::{blocking, durable},
    uploads::{FETCHING, Listed, Uploads},
};

/// Beside a volume's `data`: a [`Following`].
pub(crate) const FOLLOWING: &str = "following.json";
/// Beside it too: a [`Sent`]. A moved or older volume has none, and gets it from its seed's upload.
pub(crate) const SENT: &str = "sent.json";
/// Beside the data that came from a Compose project's directory, until it is first compared with the user's.
pub(crate) const AWAITS_BASELINE: &str = "awaits-baseline";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Following {
    /// The digest of the last seed; empty if there was none, or while a merge is under way.
    seed: String,
    /// The one before it. A scheduled task can still name it, and must not undo the update.
    previous: String,
    /// The deployed seed, if the volume was restored with another. A comparison alone must not make a restart undo that.
    #[serde(skip_serializing_if = "String::is_empty")]
    overridden: String,
    /// No service has started with `seed` yet.
    is_of_task: bool,
    /// The id and the seed with which each instance last started, by name. After a deploy that failed for another service, a
    /// restart must not bring its files back.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    started: BTreeMap<String, (String, String)>,
}

impl Following {
    /// What a move takes along. The instances are new on the other node.
    pub(crate) fn for_move(self) -> Self {
        Self { started: BTreeMap::new(), ..self }
    }
}

/// Records the files that fill a new volume. If they cannot be listed here, `palisade up` cannot list them either.
pub(super) fn record(dir: &Path, files: io::Result<Listing>) -> io::Result<()> {
    match files {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!(dir = %dir.display(), %error, "cannot list the files of a seed");
            Ok(())
        }
        files => write_json(&dir.join(SENT), &Sent { files: files?, ..Sent::default() }),
    }
}

fn failed(error: &io::Error) -> Problem {
    io_problem("cannot update a volume from its directory", error)
}

/// As [`record`], for a volume that was filled from an upload which is on the node.
async fn record_upload(uploads: &Uploads, dir: PathBuf, upload: UploadId) -> Result<(), Problem> {
    let store = uploads.store().clone();
    let work = move || record(&dir, Listed::read(&store, &upload).map(|listed| listed.files));
    blocking(work).await.flatten().map_err(|error| failed(&error))
}

/// Whether the start of a new version with this seed would change the volume.
pub(super) fn would_merge(dir: &Path, upload: &UploadId) -> Result<bool, Problem> {
    let seed = upload.digest();
    Ok(following(dir)?.is_some_and(|now| now.seed != seed && now.overridden != seed))
}

/// Merges a start's seed into its volume, if that follows a directory. The caller has locked the volume.
pub(super) async fn follow(
    uploads: &Uploads,
    dir: PathBuf,
    upload: UploadId,
    spec: &InstanceSpec,
) -> Result<(), Problem> {
    let Some(before) = following(&dir)? else { return Ok(()) };
    let (seed, mut after) = (upload.digest(), before.clone());
    let start = (spec.id.clone(), seed.clone());
    let is_outdated = match is_service(spec) {
        true => after.started.insert(spec.name.clone(), start.clone()) == Some(start),
        false => before.previous == seed,
    };
    let fetched = fetch(uploads, &upload, "the changed files of a volume");
    if before.seed != seed {
        if is_outdated || before.overridden == seed {
            return Ok(());
        }
        fetched.await?;
        after.overridden.clear();
        let after =
            Following { seed, previous: before.seed, is_of_task: !is_service(spec), ..after };
        return merge(uploads, dir, upload.clone(), after).await;
    }
    if !dir.join(SENT).exists() {
        match fetched.await {
            Ok(()) => record_upload(uploads, dir.clone(), upload.clone()).await?,
            Err(problem) if problem.code == FETCHING => return Err(problem),
            // The volume has these files, so the service can start.
            Err(problem) => {
                tracing::warn!(%problem, "cannot list the files that a moved volume was sent")
            }
        }
    }
    if is_service(spec) {
        after.is_of_task = false;
        after.overridden.clear();
    }
    if after == before {
        return Ok(());
    }
    let written = blocking(move || write_json(&dir.join(FOLLOWING), &after)).await;
    written.flatten().map_err(|error| failed(&error))
}

fn following(dir: &Path) -> Result<Option<Following>, Problem> {
    read_json(&dir.join(FOLLOWING)).map_err(|error| failed(&error))
}

/// The seed that a volume was last given, if it follows a directory.
pub(crate) fn last_seed(dir: &Path) -> io::Result<Option<String>> {
    Ok(read_json::<Following>(&dir.join(FOLLOWING))?.map(|following| following.seed))
}

/// Keeps a start with the `deployed` seed from undoing newer files. The caller has locked the volume.
pub(crate) fn supersede(dir: &Path, deployed: &str) -> io::Result<()> {
    let mut following: Following = read_json(&dir.join(FOLLOWING))?.unwrap_or_default();
    if following.seed == deployed {
        return Ok(());
    }
    deployed.clone_into(&mut following.overridden);
    following.is_of_task = false;
    write_json(&dir.join(FOLLOWING), &following)
}

/// Whether a mount's seed updates its volume. The instance of a writable subpath is not replaced for a new seed, so its
/// own can be outdated.
pub(super) fn is_followed(spec: &InstanceSpec, mount: &palisade_proto::agent::Mount) -> bool {
    let settings = crate::driver::settings::of(spec);
    mount.read_only || settings.mounts.get(&mount.path).is_none_or(|own| own.subpath.is_none())
}

/// Only the instances of an app's workloads have this label.
pub(super) fn is_service(spec: &InstanceSpec) -> bool {
    spec.labels.contains_key(palisade_history_wire::APP_LABEL)
}

impl Content {
    /// Gives services their files back once the task that changed them has ended.
    pub(crate) fn undo_tasks(&self, rt: &Rt, node: &NodeSpec) {
        let Some(uploads) = self.0.uploads.get() else { return };
        let mut seeds = BTreeMap::<&String, BTreeSet<UploadId>>::new();
        for spec in &node.instances {
            for mount in spec.mounts.iter().filter(|mount| !mount.volume.is_empty()) {
                let seed = UploadId::of_wire_seed(&mount.host_path);
                seeds
                    .entry(&mount.volume)
                    .or_default()
                    .extend(seed.filter(|_| is_followed(spec, mount)));
            }
        }
        for (id, mut all) in seeds {
            let Some(upload) = all.pop_first().filter(|_| all.is_empty()) else { continue };
            let (volumes, uploads, id) = (self.volumes(), uploads.clone(), id.clone());
            let starts = volumes.starts(&id);
            let work = async move {
                if let Err(problem) = volumes.undo_task(&uploads, (&id, starts), upload).await {
                    tracing::error!(volume = id, %problem, "cannot take back the files of a task");
                }
            };
            rt.spawn("take back a task's files", Box::pin(work));
        }
    }
}

/// Merges an upload that is on the node. An update has prepared that while the service still ran.
async fn merge(
    uploads: &Uploads,
    dir: PathBuf,
    upload: UploadId,
    after: Following,
) -> Result<(), Problem> {
    let store = uploads.store().clone();
    let work = move || {
        let plan = incoming::prepare(&store, &upload, &dir)?;
        write_json(&dir.join(FOLLOWING), &Following::default())?;
        incoming::apply(&dir, &plan)?;
        // A backup has this and `SENT`, but not `FOLLOWING`: a restored volume stays as it is until the next comparison.
        if dir.join(SEEDED).try_exists()? {
            durable::write(&dir.join(SEEDED), after.seed.as_bytes(), 0o600)?;
        }
        write_json(&dir.join(FOLLOWING), &after)
    };
    blocking(work).await.flatten().map_err(|error| failed(&error))
}

impl Volumes {
    /// `starts` is the volume's count of starts when `upload` was the only seed that it had in the node's spec.
    async fn undo_task(
        &self,
        uploads: &Uploads,
        (id, starts): (&str, u64),
        upload: UploadId,
    ) -> Result<(), Problem> {
        let (dir, seed) = (self.dir(id)?, upload.digest());
        let is_due =
            |one: &Following| one.is_of_task && one.seed != seed && self.starts(id) == starts;
        if !following(&dir)?.as_ref().is_some_and(is_due) {
            return Ok(());
        }
        let _lock = self.lock(id, None, true).await?;
        let Some(before) = following(&dir)?.filter(is_due) else { return Ok(()) };
        uploads.fetch(&upload).await?;
        let after = Following { seed, started: before.started, ..Following::default() };
        merge(uploads, dir, upload, after).await
    }

    /// Makes a volume follow its directory. `deployed` is the seed in its specs, for a volume that has no note of its own.
    pub(crate) async fn begin_following(
        &self,
        uploads: &Uploads,
        id: &str,
        (tenant, deployed): (&str, &str),
    ) -> Result<PathBuf, Problem> {
        let (dir, _lock) = (self.dir(id)?, self.lock(id, None, true).await?);
        let begin = || {
            let first = durable::read(&dir.join(SEEDED))?.filter(|digest| !digest.is_empty());
            let first = first.map(|digest| String::from_utf8_lossy(&digest).into_owned());
            let seed = first.unwrap_or_else(|| deployed.to_owned());
            let last = read_json(&dir.join(FOLLOWING))?;
            let overridden = if seed == deployed { String::new() } else { deployed.to_owned() };
            let mut now = last.unwrap_or(Following { seed, overridden, ..Following::default() });
            now.previous.clear();
            write_json(&dir.join(FOLLOWING), &now).map(|()| now.seed)
        };
        let seed = begin().map_err(|error| failed(&error))?;
        let upload = UploadId::of_wire_seed(&UploadId::wire_seed(&seed, tenant));
        if let Some(upload) = upload.filter(|_| !dir.join(SENT).exists()) {
            match uploads.fetch(&upload).await {
                Ok(_) => record_upload(uploads, dir.clone(), upload).await?,
                Err(problem) => {
                    tracing::warn!(volume = id, %problem, "its seed is gone, so all its files count as written");
                }
            }
        }
        Ok(dir)
    }
}

/// Counts a directory as sent, so that only its later changes reach the volume.
fn set_baseline(dir: &Path, files: &Listing) -> io::Result<Merge> {
    let (mut sent, mut merge) = (Sent::default(), Merge::default());
    let differences = Merge::plan(&dir.join("data"), &sent, files)?;
    merge.unsent = differences.conflicts.into_iter().chain(differences.puts.into_keys()).collect();
    merge.is_baseline = true;
    sent.files.clone_from(files);
    write_json(&dir.join(SENT), &sent)?;
    durable::remove(&dir.join(AWAITS_BASELINE))?;
    Ok(merge)
}

/// Responds to `apps.compare`. A client sends its listing, or null and then the changes of it. This blocks.
pub(crate) fn serve_comparison(dir: &Path, mut link: Link) -> io::Result<()> {
    let whole: Option<Listing> = link.receive_json()?;
    let sent: Sent = read_json(&dir.join(SENT))?.unwrap_or_default();
    let new = match whole {
        Some(listing) => listing,
        None => link.receive_changes(&sent.files)?,
    };
    link.send_json(&compare(dir, &sent, &new)?)
}

/// What a merge of a directory would do, and the volume's seed if that has exactly these files.
fn compare(dir: &Path, sent: &Sent, new: &Listing) -> io::Result<(Option<String>, Merge)> {
    let Following { seed, .. } = read_json(&dir.join(FOLLOWING))?.unwrap_or_default();
    if sent.files == *new && !seed.is_empty() && !sent.is_ahead {
        return Ok((Some(seed), Merge::default()));
    }
    if dir.join(AWAITS_BASELINE).try_exists()? {
        return set_baseline(dir, new).map(|merge| (None, merge));
    }
    let mut merge = plan_merge(dir, sent, new)?;
    merge.is_baseline = sent.files == *new && sent.others.is_empty() && !sent.is_ahead;
    // The user has been told of the others.
    merge.kept.retain(|path| sent.files.contains_key(path));
    Ok((None, merge))
}
