//! What the driver keeps of an instance, in `instances/ID/` of its directory.
//!
//! ```text
//! record.json   the current run; durable before its container is started, and before it is removed
//! log, log.1…   the output of all runs
//! log.cursor    how much of the engine's log has been copied
//! ```

use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use palisade_node_config::container::LifecycleHook;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::{lock, now_ms};
use crate::{
    driver::{
        Ended, Endpoint, ImageCheck, Instance, Problem, Process, SignalName, StopAsked, TaskConfig,
        prepare::io_problem, read_json, write_json,
    },
    fence::Fence,
    system::{blocking, if_found, pid::ProcessId},
};

pub(super) const RECORD: &str = "record.json";

/// One run of an instance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) id: String,
    pub(super) run: u32,
    pub(super) restarts: u32,
    pub(super) spec_version: u64,
    pub(super) fence: Fence,
    pub(super) stop_signal: SignalName,
    pub(super) stop_grace_ms: u64,
    pub(super) socket: String,
    pub(super) boot_id: String,
    pub(super) digest: String,
    /// The container's id, once it has been created. Watchdogs read it too.
    pub(super) container: Option<String>,
    /// The container that stays for the next run.
    pub(super) kept: Option<String>,
    /// Present if the container has run before.
    pub(super) earlier: Option<super::reuse::Earlier>,
    pub(super) pid: u32,
    /// The container's process 1, if the agent has seen it under `pid`.
    pub(super) process: Option<ProcessId>,
    /// Its engine leaves containers running when it stops.
    pub(super) outlives_engine: bool,
    pub(super) started_at_ms: u64,
    /// The container has written nothing in this run before this time. It may have before `started_at_ms`.
    pub(super) created_at_ms: u64,
    /// The container's own address, if the node can reach it.
    pub(super) address: Option<IpAddr>,
    /// Published ports: on the node, and in the container.
    pub(super) ports: Vec<(u16, u16)>,
    /// The ports in the container, by name.
    pub(super) named_ports: BTreeMap<String, u32>,
    pub(super) not_enforced: Vec<String>,
    /// The limits of this run, if the engine has changed them and still shows the old ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) hidden_limits: Option<serde_json::Value>,
    pub(super) oom_kills: u64,
    /// The grace period of a stop that was asked for.
    pub(super) stop_asked_ms: Option<u64>,
    /// The driver has sent `SIGKILL`.
    pub(super) killed: bool,
    /// The engine was away since the container was last seen running.
    #[serde(skip)]
    pub(super) saw_outage: bool,
    /// Why the engine has not confirmed lately that the container runs.
    #[serde(skip)]
    pub(super) unconfirmed: Option<Problem>,
    /// The paths of the node that the container can write to. Absent in the records of earlier agents.
    pub(super) writable_host_paths: Option<Vec<PathBuf>>,
    /// Where the container has volumes of its image.
    pub(super) image_volumes: Vec<String>,
    /// Those of them that are the engine's.
    #[serde(skip)]
    pub(super) engine_volumes: Option<Vec<crate::driver::EngineVolume>>,
    /// The paths at which its spec has a volume for a `VOLUME`.
    pub(super) held_image_paths: Vec<String>,
    pub(super) keeps_image_volumes: bool,
    /// The earlier task whose volumes those are.
    pub(super) volumes_of: Option<String>,
    pub(super) image_check: Option<ImageCheck>,
    /// It has joined the network of another container, whose address and ports it has.
    pub(super) has_joined: bool,
    /// The hooks that have yet to finish after this run's start.
    pub(super) post_start: Vec<LifecycleHook>,
    /// The hooks that have yet to finish before its stop signal.
    pub(super) pre_stop: Vec<LifecycleHook>,
    /// The failure of a hook for which the driver kills the container.
    pub(super) hook_failure: Option<Problem>,
    /// A name that it has asked for while another app's container had it.
    pub(super) lost_name: String,
    /// Why its container lacks the name that it asks for.
    #[serde(skip)]
    pub(super) name_problem: Option<Problem>,
    /// It is a task of a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) task: Option<TaskConfig>,
    pub(super) end: Option<Ended>,
    pub(super) previous: Option<Ended>,
}

impl Record {
    /// The id under which the volumes of its image are recorded.
    pub(super) fn volume_owner(&self) -> &str {
        self.volumes_of.as_ref().unwrap_or(&self.id)
    }

    pub(super) fn running_container(&self) -> Option<&str> {
        self.container.as_deref().filter(|_| self.end.is_none())
    }

    pub(super) fn is_running(&self) -> bool {
        self.running_container().is_some()
    }

    pub(super) fn instance(&self) -> Instance {
        let (process, ran_ms) = match (&self.end, &self.container) {
            (Some(end), _) => (Process::Ended(end.clone().end()), 0),
            (None, None) => (Process::Prepared, 0),
            (None, Some(_)) => (
                Process::Running { pid: self.pid, started_at_ms: self.started_at_ms },
                now_ms().saturating_sub(self.started_at_ms),
            ),
        };
        Instance {
            id: self.id.clone(),
            run: self.run,
            spec_version: self.spec_version,
            fence: self.fence,
            stop_signal: self.stop_signal,
            stop_grace: Duration::from_millis(self.stop_grace_ms),
            process,
            ran_for: Duration::from_millis(ran_ms),
            restarts: self.restarts,
            stop_asked: self.stop_asked_ms.map(|ms| StopAsked { grace: Duration::from_millis(ms) }),
        }
    }

    pub(super) fn endpoint(&self, port: u16) -> Option<Endpoint> {
        let published = self.ports.iter().find(|(on_node, _)| *on_node == port);
        let published = published.or_else(|| self.ports.iter().find(|(_, inner)| *inner == port));
        match (self.address, published) {
            (Some(address), Some((_, inner))) => Some(Endpoint::Direct((address, *inner).into())),
            (Some(address), None) => Some(Endpoint::Direct((address, port).into())),
            (None, Some((port, _))) => Some(Endpoint::Proxy((Ipv4Addr::LOCALHOST, *port).into())),
            (None, None) => None,
        }
    }
}

/// An instance in memory.
pub(super) struct Entry {
    pub(super) dir: PathBuf,
    record: Mutex<Record>,
    changed: Notify,
    /// Prompts the task that supervises the container to inspect it.
    pub(super) check: Notify,
    /// Held for the whole of a start.
    pub(super) starting: tokio::sync::Mutex<()>,
    writing: tokio::sync::Mutex<()>,
}

impl Entry {
    pub(super) fn new(dir: PathBuf, record: Record) -> Arc<Self> {
        Arc::new(Self {
            dir,
            record: Mutex::new(record),
            changed: Notify::new(),
            check: Notify::new(),
            starting: tokio::sync::Mutex::new(()),
            writing: tokio::sync::Mutex::new(()),
        })
    }

    pub(super) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    pub(super) fn is_task(&self) -> bool {
        self.read(|record| record.task.is_some())
    }

    pub(super) fn get(&self) -> Record {
        self.read(Record::clone)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Record) -> T) -> T {
        read(&lock(&self.record))
    }

    /// Changes the record in memory only.
    pub(super) fn update(&self, change: impl FnOnce(&mut Record)) {
        change(&mut lock(&self.record));
        self.changed.notify_waiters();
    }

    /// Changes the record on disk only.
    pub(super) async fn write(&self, change: impl FnOnce(&mut Record)) -> Result<(), Problem> {
        let (path, mut record) = (self.dir.join(RECORD), self.get());
        change(&mut record);
        let written = blocking(move || write_json(&path, &record)).await.flatten();
        written.map_err(|error| io_problem("cannot record the container", &error))
    }

    /// Keeps other changes from being stored.
    pub(super) async fn exclusively(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.writing.lock().await
    }

    /// Changes the record on disk, and then in memory.
    pub(super) async fn store(&self, change: impl Fn(&mut Record)) -> Result<(), Problem> {
        let _writing = self.exclusively().await;
        self.write(&change).await?;
        self.update(change);
        Ok(())
    }

    pub(super) async fn until(&self, condition: impl FnMut() -> bool) {
        super::until(&self.changed, condition).await;
    }
}

pub(super) fn instances_dir(root: &Path) -> PathBuf {
    root.join("instances")
}

/// The records of a driver, by instance id.
#[derive(Default)]
pub(super) struct Loaded {
    pub(super) entries: BTreeMap<String, Arc<Entry>>,
    /// The instances whose record cannot be read, and why.
    pub(super) damaged: BTreeMap<String, Problem>,
}

/// Reads all records.
pub(super) fn load(root: &Path) -> Result<Loaded, Problem> {
    let fail = |error: io::Error| io_problem("cannot list the containers", &error);
    let mut loaded = Loaded::default();
    let Some(dirs) = if_found(fs::read_dir(instances_dir(root))).map_err(fail)? else {
        return Ok(loaded);
    };
    for dir in dirs {
        let dir = dir.map_err(fail)?.path();
        match read_json::<Record>(&dir.join(RECORD)) {
            Ok(Some(record)) => {
                _ = loaded.entries.insert(record.id.clone(), Entry::new(dir, record))
            }
            Ok(None) => {}
            Err(error) => {
                tracing::error!(%error, "cannot read the record of a container");
                let id = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
                loaded.damaged.insert(id, io_problem("cannot read its container's record", &error));
            }
        }
    }
    Ok(loaded)
}

/// The instances as they were last recorded, without asking the engine.
pub(crate) fn recorded(root: &Path) -> Result<Vec<Instance>, Problem> {
    Ok(load(root)?.entries.values().map(|entry| entry.get().instance()).collect())
}
