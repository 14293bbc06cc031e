//! The host's kernel, files and systemd.

use std::{collections::BTreeSet, fs, io, path::PathBuf, time::Duration};

use futures::future::{BoxFuture, select_ok};
use palisade_node_config::host::AGENT_UNIT;

use super::{files::Content, journal::UnitState};
use crate::{
    features::Agent,
    identity::Identity,
    port::{Rt, timeout},
    system::{blocking, program},
    tls,
};

const CONNECT_LIMIT: Duration = Duration::from_secs(5);

pub(super) struct Machine {
    /// `/`, except in tests.
    pub root: PathBuf,
    /// What precedes the name of a program.
    pub programs: PathBuf,
    /// The agent's process.
    pub pid: u32,
    /// Whether a container engine runs.
    pub has_engine: Box<dyn Fn() -> bool + Send + Sync>,
    /// Whether a new connection to a replica succeeds. A stateful firewall lets the session's old one pass.
    pub can_connect: Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>,
}

async fn can_connect(rt: Rt, data_dir: PathBuf, at_start: Identity) -> bool {
    // The session stores the current replicas and CAs.
    let stored = blocking(move || Identity::load(&data_dir).ok().flatten()).await.ok().flatten();
    let identity = stored.as_ref().unwrap_or(&at_start);
    let Ok(config) = tls::session_config(identity) else { return false };
    let mut attempts = Vec::new();
    for server in BTreeSet::from_iter(identity.servers.iter().chain(&at_start.servers)) {
        let (rt, config) = (rt.as_ref(), config.clone());
        attempts.push(Box::pin(async move {
            // A remembered address would hide broken DNS until the agent restarts.
            let lookup = Box::pin(tokio::net::lookup_host(server.clone()));
            if !matches!(timeout(rt, CONNECT_LIMIT, lookup).await, Some(Ok(_))) {
                return Err(());
            }
            tls::connect(rt, server, config, CONNECT_LIMIT).await.map_err(drop)
        }));
    }
    !attempts.is_empty() && select_ok(attempts).await.is_ok()
}

impl Machine {
    pub fn real(agent: &Agent) -> Self {
        let engine = agent.drivers.get(crate::driver::docker::NAME).cloned();
        let (rt, dir, identity) =
            (agent.rt.clone(), agent.config.data_dir.clone(), agent.identity.clone());
        Self {
            root: "/".into(),
            programs: PathBuf::new(),
            pid: std::process::id(),
            has_engine: Box::new(move || engine.as_ref().is_some_and(|one| one.is_available())),
            can_connect: Box::new(move || {
                Box::pin(can_connect(rt.clone(), dir.clone(), identity.clone()))
            }),
        }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    pub async fn run(&self, name: &str, args: &[&str]) -> io::Result<String> {
        program::run(&self.programs.join(name).to_string_lossy(), args, "").await
    }

    /// The agent's own unit lacks `CAP_SYS_MODULE`, which instances would inherit. systemd then runs it.
    pub(crate) async fn modprobe(&self, args: &[&str]) -> io::Result<()> {
        match self.run("modprobe", args).await {
            Err(direct) if self.path("run/systemd/system").exists() => {
                let unit = ["--quiet", "--collect", "--service-type=oneshot", "--", "modprobe"];
                let result = self.run("systemd-run", &[&unit[..], args].concat()).await;
                result
                    .map(drop)
                    .map_err(|error| io::Error::other(format!("{direct}; then {error}")))
            }
            result => result.map(drop),
        }
    }

    /// A module that is built into the kernel may have no entry here. Loading it then does nothing.
    pub(crate) fn has_module(&self, name: &str) -> bool {
        self.path(&format!("sys/module/{}", name.replace('-', "_"))).exists()
    }

    pub fn sysctl(&self, path: &str) -> io::Result<String> {
        let text = fs::read_to_string(self.path(&format!("proc/sys/{path}")));
        let text = text.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::other("this kernel has no such parameter"),
            _ => error,
        })?;
        Ok(words(&text))
    }

    pub(crate) async fn set_sysctl(&self, path: &str, value: &str) -> io::Result<()> {
        let (path, line) = (self.path(&format!("proc/sys/{path}")), format!("{value}\n"));
        let written = blocking(move || fs::write(path, line)).await.flatten();
        written.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput => {
                io::Error::other(format!("the kernel refuses {value:?}"))
            }
            _ => error,
        })
    }

    pub async fn file(&self, path: &str) -> io::Result<Content> {
        let path = self.path(path);
        blocking(move || Content::read(&path)).await.flatten()
    }

    pub(crate) async fn set_file(&self, path: &str, content: Content) -> io::Result<()> {
        let path = self.path(path);
        blocking(move || content.write(&path)).await.flatten()
    }

    /// A unit's state, and whether that is how an enabled and started unit looks.
    pub async fn unit(&self, name: &str) -> io::Result<(UnitState, bool)> {
        let fields = "--property=ActiveState,UnitFileState,Type,Result";
        let shown = self.run("systemctl", &["show", fields, "--", name]).await?;
        let is = |field: &str, values: &[&str]| {
            let value = shown.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix('='));
            values.contains(&value.unwrap_or_default())
        };
        let state = UnitState {
            // The others cannot be enabled, or are by other means.
            is_enabled: !is("UnitFileState", &["disabled", "masked", "masked-runtime", "bad", ""]),
            is_active: is("ActiveState", &["active", "reloading"]),
        };
        let has_run = is("Type", &["oneshot"])
            && is("Result", &["success"])
            && !is("ActiveState", &["failed"]);
        Ok((state, state.is_enabled && (state.is_active || has_run)))
    }

    /// How often systemd has restarted a service by itself.
    pub async fn restarts(&self, name: &str) -> Option<u64> {
        self.property(name, "NRestarts").await.ok()?.parse().ok()
    }

    /// A property of a unit. It is empty if the unit has no such property.
    pub(crate) async fn property(&self, unit: &str, name: &str) -> io::Result<String> {
        let shown =
            self.run("systemctl", &["show", &format!("--property={name}"), "--", unit]).await?;
        let value = shown.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        Ok(value.unwrap_or_default().to_owned())
    }

    /// Whether this agent is the one that its unit runs.
    pub(crate) async fn runs_in_unit(&self) -> io::Result<bool> {
        Ok(self.path("run/systemd/system").exists()
            && self.property(AGENT_UNIT, "MainPID").await? == self.pid.to_string())
    }

    pub async fn systemctl(&self, verb: &str, name: &str) -> io::Result<()> {
        self.run("systemctl", &[verb, "--", name]).await.map(drop)
    }
}

/// The kernel separates the numbers of a value with tabs.
pub(super) fn words(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}
