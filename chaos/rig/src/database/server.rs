//! One PostgreSQL workload: its spec, its instances, and the record of its starts.

use std::{
    fs, io,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    NODES, SPARE_NODE,
    engine::{HOST_PATH, host_directory},
    image::{IMAGE, Postgres},
};
use crate::{
    http::BASE,
    net::Host,
    rig::{Rig, node_name, spaces},
};

/// Every process of a server inherits the lock, so the kernel frees it only when the last one has ended. PostgreSQL's own
/// lock file does not work across containers. A server that finds the lock taken starts anyway, as a real one would.
const ENTRYPOINT: &str = r#"set -e
exec 9>>/data/lock
if flock --nonblock 9; then lock=free; else lock=taken; fi
echo "$RELEASE $lock" >>"/data/starts-$SERVER"
if [ ! -d "$PGDATA" ]; then
    initdb --auth=trust --no-sync --no-locale
    echo 'host all all all trust' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses=0.0.0.0 -c unix_socket_directories= -c shared_buffers=16MB"#;

/// After SIGTERM, PostgreSQL serves its open sessions to their end. So some stops are clean, and some are kills.
pub(super) const STOP_GRACE: &str = "2s";

/// Where a server keeps its data.
#[derive(Clone, Copy)]
pub(super) enum Storage {
    Volume,
    HostPath,
    Shared,
}

/// One start of a server, as its entrypoint recorded it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Start {
    pub(super) server: &'static str,
    pub(super) directory: PathBuf,
    pub(super) release: u64,
    /// Another server was running on the directory.
    pub(super) overlapped: bool,
}

/// An instance as the API lists it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Instance {
    pub(super) id: String,
    pub(super) is_healthy: bool,
    pub(super) is_lost: bool,
    pub(super) address: Option<SocketAddr>,
    status: Value,
}

pub(super) struct Server {
    rig: Arc<Rig>,
    storage: Storage,
    pub(super) psql: PathBuf,
    /// The node on which it first starts.
    pub(super) node: usize,
    /// The value of the variable that an update changes.
    pub(super) release: AtomicU64,
    /// How often its memory limit was lowered.
    pub(super) reductions: AtomicU64,
    /// How many inserts it has acknowledged.
    pub(super) acknowledged: AtomicU64,
}

impl Server {
    pub(super) fn new(rig: Arc<Rig>, postgres: &Postgres, node: usize, storage: Storage) -> Self {
        let [release, reductions, acknowledged] = [1, 0, 0].map(AtomicU64::new);
        Self { rig, storage, psql: postgres.psql(), node, release, reductions, acknowledged }
    }

    /// The name of its workload.
    pub(super) fn name(&self) -> &'static str {
        match self.storage {
            Storage::Volume => "volume",
            Storage::HostPath => "host-path",
            Storage::Shared => "shared",
        }
    }

    /// Writes the current spec to a file. Nothing in it asks for a safe update: that must be the default.
    pub(super) fn write_spec(&self, stop_grace: &str) -> Result<PathBuf> {
        let mount = match self.storage {
            Storage::Volume => json!({"volume": "data", "path": "/data"}),
            Storage::HostPath => json!({"hostPath": HOST_PATH, "path": "/data"}),
            Storage::Shared => json!({"volume": "data", "path": "/data", "shared": true}),
        };
        let release = self.release.load(Ordering::Relaxed).to_string();
        let limit_kib = (1 << 20) - 4 * self.reductions.load(Ordering::Relaxed);
        let spec = json!({
            "name": self.name(),
            "task": {
                "image": IMAGE,
                "container": {"pull": "never"},
                "command": ["/bin/sh", "-c", ENTRYPOINT],
                "env": {"PGDATA": "/data/postgres", "RELEASE": release, "SERVER": self.name()},
                "mounts": [mount],
            },
            "ports": [{"name": "sql", "containerPort": 5432}],
            "resources": {"cpumem": {"memory-request": "64MiB", "memory-limit": format!("{limit_kib}KiB")}},
            "placement": {"includes": [node_name(self.node), node_name(SPARE_NODE)]},
            "health": {"tcp": {"port": "sql"}, "interval": "250ms", "startPeriod": "1m"},
            "update": {"minHealthy": "1s"},
            "stopGrace": stop_grace,
        });
        let file = self.rig.dir.join(format!("{}.json", self.name()));
        fs::write(&file, spec.to_string())
            .with_context(|| format!("cannot write {}", file.display()))?;
        Ok(file)
    }

    pub(super) async fn instances(&self) -> Result<Vec<Instance>> {
        let path = format!("{BASE}/instances?workload={}", self.name());
        let records = self.rig.http.list(&path, Duration::from_secs(20)).await?;
        let instance = |record: &Value| {
            let node = (0..NODES).find(|node| record["nodeName"] == node_name(*node));
            let port = record["ports"]["sql"].as_u64().and_then(|port| u16::try_from(port).ok());
            Instance {
                id: record["id"].as_str().unwrap_or_default().to_owned(),
                is_healthy: record["status"]["phase"] == "healthy",
                is_lost: record["status"]["phase"] == "lost",
                address: node
                    .map(|node| spaces::address(Host::Agent(node)))
                    .zip(port)
                    .map(Into::into),
                status: record["status"].clone(),
            }
        };
        Ok(records.iter().map(instance).collect())
    }

    /// The address of a healthy instance.
    pub(super) async fn address(&self) -> Result<SocketAddr> {
        let instances = self.instances().await?;
        let healthy = instances.iter().find(|instance| instance.is_healthy);
        healthy.and_then(|instance| instance.address).with_context(|| self.describe(&instances))
    }

    pub(super) fn describe(&self, instances: &[Instance]) -> String {
        let statuses: Value = instances.iter().map(|instance| instance.status.clone()).collect();
        format!("the instances of {} are {statuses}", self.name())
    }

    /// Its starts on all nodes, in order for each directory.
    pub(super) fn starts(&self) -> Result<Vec<Start>> {
        let mut starts = Vec::new();
        for directory in (0..NODES).flat_map(|node| self.directories(node)) {
            let file = directory.join(format!("starts-{}", self.name()));
            let text = match fs::read_to_string(&file) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.with_context(|| format!("cannot read {}", file.display()))?,
            };
            for line in text.lines() {
                let parsed = line
                    .split_once(' ')
                    .and_then(|(release, lock)| Some((release.parse().ok()?, lock)));
                let (release, lock) = parsed
                    .with_context(|| format!("{} has the invalid line {line:?}", file.display()))?;
                let directory = directory.clone();
                starts.push(Start {
                    server: self.name(),
                    directory,
                    release,
                    overlapped: lock != "free",
                });
            }
        }
        Ok(starts)
    }

    /// The directories of a node on which it could have run.
    fn directories(&self, node: usize) -> Vec<PathBuf> {
        match self.storage {
            Storage::HostPath => vec![host_directory(&self.rig.dir, node)],
            Storage::Volume | Storage::Shared => {
                // An agent that never had a volume does not have this directory.
                let volumes =
                    fs::read_dir(self.rig.dir.join(format!("agent-{}/volumes", node + 1)));
                let volumes = volumes.into_iter().flatten().flatten().map(|entry| entry.path());
                volumes.filter(|path| path.is_dir()).map(|path| path.join("data")).collect()
            }
        }
    }
}
