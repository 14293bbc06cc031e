//! Named volumes on a node.
//!
//! ```text
//! volumes/<id>/data        what the instance sees
//! volumes/<id>/volume.json its description
//! volumes/<id>/user.json   the volume's name, and the instances that may still run with it
//! volumes/<id>/owner.json  the user and group that it was last given to
//! ```
//!
//! Where `data` and the notes about it really are depends on the volume's [kind of storage](crate::storage::kinds).
//!
//! # Invariants
//! - `VOL-2` A volume is not deleted while an instance runs with it. Unless it is shared, no other instance gets it then.
//! - `VOL-3` A volume that has been used is never created again.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use palisade_history_wire::{APP_LABEL, TENANT_LABEL};
use palisade_node_config::{
    disks::{AWAITED, Label, Removal},
    instance::instance_of,
    volumes::Pool,
};
use palisade_proto::agent::{InstanceSpec, Mount};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::{
    driver::{
        Drivers, EngineVolume, InstanceDir, Problem, Process, SharedDriver, Target, id_is_sound,
        passable, prepare::io_problem, read_json, settings, write_json,
    },
    storage::{
        Disks,
        disks::PREFIX,
        kinds::link,
        pause::{Writer, Writers},
        snapshots::{Part, Pin},
    },
    system::{TokioRuntime, blocking, lock, pid::ProcessId},
};

/// The file beside a volume's `data` with the user and group that it was last given to.
pub(crate) const OWNER: &str = "owner.json";
/// How long a driver's record may lag behind a container that starts or ends.
const SETTLE_WAIT: Duration = Duration::from_secs(10);
const SETTLE_POLL: Duration = Duration::from_millis(20);

/// `user.json`.
#[derive(PartialEq, serde::Serialize, serde::Deserialize)]
struct LastUser {
    volume: String,
    instance: String,
    driver: String,
    /// The drivers of the other instances that ran with a shared volume when this one started, by instance.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    others: BTreeMap<String, String>,
}

/// Whether several instances may run with a mount's volume. The name says so: `shop_uploads`, and not `db-1.data`.
pub(crate) fn is_shared(mount: &Mount) -> bool {
    mount.volume_name.contains('_') && !mount.volume_name.contains('.')
}

/// Records the tasks that run with a volume which is about to be created in `dir`, each with its driver.
pub(super) fn record_users(
    dir: &std::path::Path,
    volume: &str,
    mut others: BTreeMap<String, String>,
) -> io::Result<()> {
    let (instance, driver) = others.pop_first().unwrap_or_default();
    let user = LastUser { volume: volume.to_owned(), instance, driver, others };
    write_json(&dir.join("user.json"), &user)
}

fn random() -> u64 {
    TokioRuntime::shared().random()
}

#[derive(Clone)]
pub(crate) struct Volumes {
    pub(crate) disks: Arc<Disks>,
    pub(crate) root: PathBuf,
    drivers: Drivers,
    /// The volumes for which a start or a deletion is under way.
    locked: Arc<Locked>,
    /// The drivers whose processes stayed hidden for [`SETTLE_WAIT`], as those of an engine in a virtual machine do.
    hiding_drivers: Arc<Mutex<BTreeSet<String>>>,
}

#[derive(Default)]
struct Locked {
    ids: Mutex<BTreeSet<String>>,
    released: Notify,
    /// How many starts each volume has had.
    starts: Mutex<BTreeMap<String, u64>>,
}

/// A moment at which nothing ran with a volume.
pub(crate) struct Still {
    volumes: Volumes,
    id: String,
    starts: u64,
}

impl Still {
    /// Checks that nothing has run with it since.
    pub(crate) fn confirm(&self) -> Result<(), &'static str> {
        let is_still = self.volumes.starts(&self.id) == self.starts;
        is_still.then_some(()).ok_or("an instance has started with the volume meanwhile")
    }
}

/// Keeps other starts and deletions away from a volume.
pub(crate) struct Lock {
    id: String,
    locked: Arc<Locked>,
    /// The drivers of the other instances that run with it, by instance.
    others: BTreeMap<String, String>,
}

impl Drop for Lock {
    fn drop(&mut self) {
        lock(&self.locked.ids).remove(&self.id);
        self.locked.released.notify_waiters();
    }
}

/// What the agent sees of an instance's processes.
enum Sighting {
    Ended,
    /// The engine has not named its process yet.
    Starting,
    /// They are hidden from the agent, or have ended a moment ago.
    Unseen,
    Visible(Writer),
}

async fn sight(driver: &SharedDriver, instance: &str) -> Result<Sighting, Problem> {
    let found = driver.inspect(instance).await?.map(|run| run.process);
    let Some(Process::Running { pid, .. }) = found else { return Ok(Sighting::Ended) };

    let spec = InstanceSpec { id: instance.to_owned(), ..InstanceSpec::default() };
    let mut writer = Writer { instance: instance.to_owned(), ..Writer::default() };
    if let Some(Target::Process(dir)) = driver.kill_target(&spec) {
        let state = blocking(move || InstanceDir::new(dir).read_state()).await.flatten();
        let state = state.map_err(|error| io_problem("cannot inspect an instance", &error))?;
        let Some(state) = state else { return Ok(Sighting::Ended) };
        writer.main = Some(state.process);
        writer.shim = Some(state.shim);
        writer.cgroups = state.cgroups;
        return Ok(Sighting::Visible(writer));
    }
    if pid == 0 {
        return Ok(Sighting::Starting);
    }

    // `AGENT-2`: a container has a meter only if the agent sees it under the engine's process id. That proves the
    // identity which was read before.
    let Ok(main) = ProcessId::of(pid) else { return Ok(Sighting::Unseen) };
    let Some(meter) = driver.meter(instance).await else { return Ok(Sighting::Unseen) };
    writer.main = Some(main);
    writer.cgroups.extend(meter.cgroup().map(PathBuf::from));
    Ok(Sighting::Visible(writer))
}

impl Volumes {
    pub(crate) fn new(root: PathBuf, drivers: Drivers) -> Self {
        let disks = Arc::new(Disks::new(root.clone()));
        Self { disks, root, drivers, locked: Arc::default(), hiding_drivers: Arc::default() }
    }

    /// Locks the volumes of an instance that starts. The order is fixed, because starts wait for each other.
    pub(super) async fn lock_all(&self, spec: &InstanceSpec) -> Result<Vec<Lock>, Problem> {
        let volumes = spec.mounts.iter().filter(|mount| !mount.volume.is_empty());
        let volumes: BTreeMap<_, _> = volumes.map(|one| (&one.volume, is_shared(one))).collect();
        let mut locks = Vec::new();
        for (id, is_shared) in volumes {
            locks.push(self.lock(id, Some(&spec.id), is_shared).await?);
            let mut starts = lock(&self.locked.starts);
            *starts.entry(id.clone()).or_default() += 1;
        }
        Ok(locks)
    }

    /// The directory that holds a volume's `data`.
    pub(crate) fn dir(&self, id: &str) -> Result<PathBuf, Problem> {
        self.home(id)?;
        Ok(self.disks.storage(id).files_dir())
    }

    /// The directory with the `data` and the notes that a download, a copy or a move reads. It mounts the volume.
    pub(crate) async fn readable_dir(&self, id: &str) -> Result<PathBuf, Problem> {
        self.home(id)?;
        let disks = self.disks.clone();
        let id = id.to_owned();
        let found = blocking(move || disks.storage(&id).readable_dir(&disks.pools)).await;
        found.flatten().map_err(|error| io_problem("cannot read the volume", &error))
    }

    /// `volumes/<id>`. For a plain volume, that is also [`Volumes::dir`].
    pub(crate) fn home(&self, id: &str) -> Result<PathBuf, Problem> {
        let unsound = || Problem::new("INVALID_SPEC", format!("{id:?} cannot be a volume id"));
        id_is_sound(id).then(|| self.root.join(id)).ok_or_else(unsound)
    }

    /// How many instances have started with a volume since the agent did.
    pub(crate) fn starts(&self, id: &str) -> u64 {
        let starts = lock(&self.locked.starts);
        starts.get(id).copied().unwrap_or(0)
    }

    /// Fails if anything runs with a volume. It does not keep instances from starting, so slow work cannot hold them up.
    pub(crate) async fn still(&self, id: &str) -> Result<Still, Problem> {
        let _lock = self.lock(id, None, false).await?;
        Ok(Still { volumes: self.clone(), id: id.to_owned(), starts: self.starts(id) })
    }

    /// Locks a volume that is to be filled, and returns its directory. It refuses one that an instance has had.
    /// `afresh` discards the files of an earlier attempt.
    pub(crate) async fn lock_new(
        &self,
        id: &str,
        afresh: bool,
        pool: Option<Pool>,
    ) -> Result<(Lock, PathBuf), Problem> {
        let lock = self.lock(id, None, false).await?;
        let home = self.home(id)?;
        let cannot = |error| io_problem("cannot create a volume", &error);
        if home.join("user.json").try_exists().map_err(cannot)? {
            return Err(Problem::new("INVALID_STATE", format!("volume {id} has been used")));
        }
        passable(&self.root).map_err(cannot)?;

        let disks = self.disks.clone();
        let id = id.to_owned();
        // The work has the lock, because it continues even if this future is dropped.
        let begun = blocking(move || -> io::Result<(Lock, PathBuf)> {
            disks.begin_filling(&id, afresh)?;
            disks.provision(&id, pool)?;
            Ok((lock, disks.storage(&id).files_dir()))
        });
        begun.await.flatten().map_err(cannot)
    }

    /// Mounts the locked volumes of an instance that starts. A new one first gets the storage that the spec asks for.
    pub(super) async fn prepare_storage(&self, spec: &InstanceSpec) -> Result<(), Problem> {
        let by_path = settings::of(spec).mounts;
        for mount in spec.mounts.iter().filter(|mount| !mount.volume.is_empty()) {
            let asked = by_path.get(&mount.path);
            let wanted = asked.and_then(|settings| settings.pool);
            let size_bytes_min = asked.and_then(|settings| settings.size_bytes_min);
            let this = self.clone();
            let own = mount.clone();
            let prepared = blocking(move || -> io::Result<()> {
                if this.is_new(&own)? {
                    this.disks.provision(&own.volume, wanted)?;
                }
                this.disks.storage(&own.volume).prepare_start(&this.disks.pools, size_bytes_min)
            });
            let what = format!("cannot prepare volume {}", mount.volume_name);
            prepared.await.flatten().map_err(|error| io_problem(&what, &error))?;
        }
        Ok(())
    }

    /// `VOL-3`: whether nothing shows that a mount's volume has ever existed.
    fn is_new(&self, mount: &Mount) -> io::Result<bool> {
        let home = self.root.join(&mount.volume);
        Ok(!mount.must_exist
            && !home.join("user.json").try_exists()?
            && !home.join("data").try_exists()?
            && !self.disks.is_in_trash(&mount.volume)?)
    }

    /// Keeps instances from starting with these volumes. It locks them in the order in which starts do.
    pub(crate) async fn hold_back_starts(&self, ids: &[String]) -> Result<Vec<Lock>, Problem> {
        let mut locks = Vec::new();
        for id in BTreeSet::from_iter(ids) {
            locks.push(self.lock(id, None, true).await?);
        }
        Ok(locks)
    }

    /// The instances to pause for btrfs snapshots of these volumes. That of a single volume needs no pause.
    pub(crate) async fn writers_of_pools(&self, ids: &[String]) -> Result<Writers, Problem> {
        if ids.len() < 2 { Ok(Writers::default()) } else { self.writers(ids).await }
    }

    /// The instances that run with these volumes.
    pub(crate) async fn writers(&self, ids: &[String]) -> Result<Writers, Problem> {
        let mut users: BTreeMap<String, String> = BTreeMap::new();
        for id in ids {
            let Some(last) = self.last_user(id).await? else { continue };
            users.extend(last.others);
            users.insert(last.instance, last.driver);
        }

        let mut all = Vec::new();
        for (instance, driver) in users {
            all.extend(self.settled_writer(&instance, &driver).await?);
        }
        Ok(Writers { pauses: self.disks.pauses.clone(), all })
    }

    /// An instance, if it runs. A driver counts a container as running before the engine has started it, and until the
    /// engine reports its end. Meanwhile it looks like one whose processes are hidden, so this waits to tell them apart.
    #[expect(
        clippy::disallowed_methods,
        reason = "only real drivers use this, and none is simulated"
    )]
    async fn settled_writer(&self, instance: &str, name: &str) -> Result<Option<Writer>, Problem> {
        let Some(driver) = self.drivers.get(name) else { return Ok(None) };
        let until = Instant::now() + SETTLE_WAIT;
        loop {
            let sighting = sight(driver, instance).await?;
            let is_late = Instant::now() >= until;
            let is_hiding = lock(&self.hiding_drivers).contains(name);
            match sighting {
                Sighting::Ended => return Ok(None),
                Sighting::Visible(writer) => {
                    lock(&self.hiding_drivers).remove(name);
                    return Ok(Some(writer));
                }
                Sighting::Starting if is_late => {
                    let why = format!("instance {instance} is still starting");
                    return Err(Problem::new("VOLUME_IN_USE", why));
                }
                Sighting::Unseen if is_late || is_hiding => {
                    lock(&self.hiding_drivers).insert(name.to_owned());
                    return Ok(Some(Writer { instance: instance.to_owned(), ..Writer::default() }));
                }
                Sighting::Starting | Sighting::Unseen => sleep(SETTLE_POLL).await,
            }
        }
    }

    /// Opens a snapshot of a volume, which stays for as long as the pin does.
    pub(crate) async fn snapshot(&self, id: &str, snapshot: &str) -> Result<(Part, Pin), Problem> {
        self.home(id)?;
        let what = format!("snapshot {snapshot} of volume {id}");
        let disks = self.disks.clone();
        let id = id.to_owned();
        let snapshot = snapshot.to_owned();
        let found = blocking(move || disks.open_snapshot(&id, &snapshot)).await.flatten();
        let found = found.map_err(|error| io_problem(&format!("cannot read {what}"), &error))?;
        found.ok_or_else(|| Problem::new("NOT_FOUND", format!("{what} is no longer on its node")))
    }

    /// The instances that may still run with a volume.
    pub(crate) async fn users(&self, id: &str) -> Result<Vec<String>, Problem> {
        let last = self.last_user(id).await?.into_iter();
        Ok(last.flat_map(|last| last.others.into_keys().chain([last.instance])).collect())
    }

    async fn last_user(&self, id: &str) -> Result<Option<LastUser>, Problem> {
        let path = self.home(id)?.join("user.json");
        let last = blocking(move || read_json::<LastUser>(&path)).await.flatten();
        last.map_err(|error| io_problem(&format!("cannot read volume {id}"), &error))
    }

    /// `VOL-2`: locks a volume that is shared, or that no instance but `instance` runs with.
    pub(crate) async fn lock(
        &self,
        id: &str,
        instance: Option<&str>,
        is_shared: bool,
    ) -> Result<Lock, Problem> {
        let in_use = |why: String| Problem::new("VOLUME_IN_USE", why);
        loop {
            let released = self.locked.released.notified();
            if lock(&self.locked.ids).insert(id.to_owned()) {
                break;
            } else if !is_shared && instance.is_none() {
                return Err(in_use(format!("volume {id} is being prepared or deleted")));
            }
            released.await;
        }
        let mut lock =
            Lock { id: id.to_owned(), locked: self.locked.clone(), others: BTreeMap::new() };
        let last = self.last_user(id).await?;
        let Some(LastUser { volume, instance: last, driver, mut others }) = last else {
            return Ok(lock);
        };
        others.insert(last, driver);
        for (other, name) in others {
            let Some(driver) = self.drivers.get(&name) else { continue };
            let found = driver.inspect(&other).await?;
            if found.is_none()
                && let Some(advice) = driver.find_unrecorded(&other).await?
            {
                return Err(in_use(format!(
                    "volume {volume} is in use by {other}, of which this agent has no record; {advice}"
                )));
            }
            if instance == Some(&other)
                || found.is_none_or(|found| matches!(found.process, Process::Ended(_)))
            {
                continue;
            } else if !is_shared && instance.map(instance_of) != Some(instance_of(&other)) {
                return Err(in_use(format!("volume {volume} is in use until {other} has stopped")));
            }
            lock.others.insert(other, name);
        }
        Ok(lock)
    }

    /// Returns the directory of a locked volume, which it creates on first use, and records who uses it.
    pub(super) fn open(
        &self,
        mount: &Mount,
        (instance, driver): (&str, &str),
        is_container: bool,
        locks: &[Lock],
    ) -> Result<PathBuf, Problem> {
        let name = &mount.volume_name;
        let fail = |error: io::Error| io_problem(&format!("cannot prepare volume {name}"), &error);
        let storage = self.disks.storage(&mount.volume);
        let data = storage.files_dir().join("data");
        let record = storage.home().join("user.json");
        let last = read_json::<LastUser>(&record).map_err(fail)?;
        if !data.try_exists().map_err(fail)? {
            // `VOL-3`
            if self.disks.is_in_trash(&mount.volume).map_err(fail)? {
                let message = format!(
                    "volume {name} is in this node's trash: run `palisade volume undelete {}`, or `palisade volume rm \
                     {name} --force` to start with an empty one",
                    mount.volume
                );
                return Err(Problem::new("VOLUME_MISSING", message));
            }
            if mount.must_exist || last.is_some() {
                let message = format!(
                    "volume {name} is missing from this node: restore {}, or get its backup with `palisade volume restore \
                     {name} --switch`, or run `palisade volume rm {name} --force` to start with an empty one",
                    data.display()
                );
                return Err(Problem::new("VOLUME_MISSING", message));
            }
            passable(&self.root).map_err(fail)?;
            // Images often start as root and serve as another user.
            let is_open_to_all = is_container;
            storage.create(&self.disks.pools, is_open_to_all).map_err(fail)?;
            for made in self.root.ancestors().take(2) {
                fs::File::open(made).and_then(|made| made.sync_all()).map_err(fail)?;
            }
        }
        if self.disks.awaits_check(&mount.volume, TokioRuntime::shared().wall_ms()).map_err(fail)? {
            let message =
                format!("the directory of volume {name} was exchanged, and is being checked");
            return Err(Problem::new(AWAITED, message));
        }
        let user = LastUser {
            volume: name.clone(),
            instance: instance.to_owned(),
            driver: driver.to_owned(),
            others: (locks.iter().filter(|lock| lock.id == mount.volume))
                .flat_map(|lock| lock.others.clone())
                .collect(),
        };
        if last.as_ref() != Some(&user) {
            write_json(&record, &user).map_err(fail)?;
        }
        Ok(data)
    }

    /// Makes a [link] to an engine's volume that a task runs with, unless the agent cannot see its files.
    pub(crate) async fn link(
        &self,
        task: &InstanceSpec,
        volume: EngineVolume,
        label: Label,
    ) -> Result<(), Problem> {
        let id = link::id_for(&volume.name);
        let _lock = self.lock(&id, Some(&task.id), false).await?;
        let user = LastUser {
            volume: label.name.clone(),
            instance: task.id.clone(),
            driver: settings::driver_name(task),
            others: BTreeMap::new(),
        };

        let disks = self.disks.clone();
        let work = move || {
            if !volume.source.try_exists()? || disks.is_in_trash(&id)? {
                return Ok(());
            }
            let home = disks.root.join(&id);
            passable(&disks.root)?;
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&home)?;
            // A capture must know whom to pause as soon as the volume is reported.
            write_json(&home.join("user.json"), &user)?;
            disks.link(&volume.name, &volume.source, label)
        };
        blocking(work).await.flatten().map_err(|error| io_problem("cannot link a volume", &error))
    }

    /// Gives the open volumes of an instance that starts their names, and a new generation if it can write to them.
    pub(super) fn record_start(&self, spec: &InstanceSpec) -> Result<(), Problem> {
        let label = |key| spec.labels.get(key).cloned().unwrap_or_default();
        for mount in spec.mounts.iter().filter(|mount| !mount.volume.is_empty()) {
            let recorded = self.disks.change(&mount.volume, |disk| {
                (disk.label.name, disk.app) = (mount.volume_name.clone(), label(APP_LABEL));
                disk.label.tenant.get_or_insert_with(|| label(TENANT_LABEL));
                if !mount.read_only {
                    disk.add_generation(random());
                }
            });
            let what = || format!("cannot prepare volume {}", mount.volume_name);
            recorded.map_err(|error| io_problem(&what(), &error))?;
        }
        Ok(())
    }

    /// Adds a generation, by which the control plane can tell an earlier image of the volume from its present data
    /// (`VOL-15`). A failure is only logged, because a disk that takes no writes must still be backed up.
    pub(crate) async fn checkpoint(&self, id: &str) {
        let disks = self.disks.clone();
        let volume = id.to_owned();
        let written = blocking(move || {
            disks.change(&volume, |disk| {
                // The source of a move must stay comparable with its copy.
                if disk.is_current() {
                    disk.add_generation(random());
                }
            })
        });
        if let Err(error) = written.await.flatten() {
            tracing::warn!(volume = id, %error, "cannot write the description of a volume");
        }
    }

    /// Takes a checkpoint of each volume that an instance runs with.
    pub(crate) async fn checkpoint_used(&self) -> io::Result<()> {
        let disks = self.disks.clone();
        let mut ids = blocking(move || disks.names()).await??;
        ids.retain(|name| name.starts_with(PREFIX));
        for id in ids {
            match self.is_in_use(&id).await {
                Ok(true) => self.checkpoint(&id).await,
                Ok(false) => {}
                Err(problem) => {
                    tracing::warn!(volume = id, %problem, "cannot inspect the users of a volume")
                }
            }
        }
        Ok(())
    }

    pub(crate) async fn is_in_use(&self, id: &str) -> Result<bool, Problem> {
        let Some(last) = self.last_user(id).await? else { return Ok(false) };
        let mut users = last.others;
        users.insert(last.instance, last.driver);
        for (instance, name) in users {
            let Some(driver) = self.drivers.get(&name) else { continue };
            let found = driver.inspect(&instance).await?;
            if found.is_some_and(|run| matches!(run.process, Process::Running { .. })) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Moves a volume to the trash, or purges it.
    pub(crate) async fn remove(self, request: Removal) -> Result<(), Problem> {
        let lock = self.lock(&request.volume, None, false).await?;
        let remove = move || {
            let _lock = lock;
            self.disks.remove(&request, TokioRuntime::shared().wall_ms())
        };
        blocking(remove).await.map_err(|error| io_problem("cannot delete a volume", &error))?
    }
}
