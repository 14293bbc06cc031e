//! Finds the engine, follows its events, and finds it again after an outage.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bollard::{API_DEFAULT_VERSION, Docker, query_parameters::EventsOptions};
use futures::{
    FutureExt, StreamExt,
    future::{select, try_join},
};
use hyper::Method;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{
    ENGINE_UNAVAILABLE, Inner,
    access::process_of,
    activation::{self, Listener, Service},
    api::{self, unavailable},
    create::{LABEL_INSTANCE, LABEL_NODE},
    lock,
    record::Record,
};
use crate::driver::Problem;

/// How long the engine may take to answer a ping.
pub(super) const CONNECT_LIMIT: Duration = Duration::from_secs(5);
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
const SWEEP_EVERY: Duration = Duration::from_secs(30);
const PING_EVERY: Duration = Duration::from_secs(5);
/// How long the engine may take to begin a response. No request waits for a container to stop.
const REQUEST_LIMIT_S: u64 = 120;

/// An engine that has responded.
pub(super) struct Connection {
    pub(super) socket: String,
    pub(super) docker: Docker,
    /// Its containers outlive it.
    pub(super) keeps_containers: bool,
    pub(super) is_podman: bool,
    /// 0 if the engine reports none.
    pub(super) major_version: u32,
    /// The addresses of its containers cannot be reached from the node.
    pub(super) is_rootless: bool,
    /// Its containers can use only files that have an SELinux label for containers.
    pub(super) has_selinux: bool,
    /// It accepts a limit on a container's size, and does not apply it.
    pub(super) ignores_size: bool,
    /// Where it stores containers' logs and volumes.
    pub(super) data_dir: PathBuf,
    pub(super) image_dir: PathBuf,
    /// Where Podman has a directory with the manifests of each image.
    pub(super) manifests_dir: PathBuf,
    /// Held while a network is created.
    pub(super) networks: tokio::sync::Mutex<()>,
    listener: Listener,
}

/// Podman 4.3 has a field of its own for this, and no security option.
fn is_rootless(info: &Value) -> bool {
    info["SecurityOptions"].to_string().contains("rootless")
        || info["Rootless"] == true
        || info["OperatingSystem"] == "Docker Desktop"
}

fn major_version(version: &Value) -> Option<u32> {
    version["Version"].as_str()?.split('.').next()?.parse().ok()
}

fn is_alive(record: &Record) -> bool {
    let process = record.running_container().and_then(|container| process_of(record, container));
    process.is_some_and(|process| process.alive())
}

impl Connection {
    /// `DOCKER-2` Refuses an engine that lacks the container of this record.
    async fn open_with(socket: &str, record: Option<&Record>) -> Result<Self, Problem> {
        let engine = Self::open(socket).await?;
        if let Some(Record { container: Some(container), socket: former, .. }) = record
            && engine.inspect(container).await?.is_none()
        {
            return Err(unavailable(format!(
                "container {container:.12} still runs in the engine at {former}; start that engine, or stop \
                 its containers to change to {socket}"
            )));
        }
        Ok(engine)
    }

    pub(super) async fn open(socket: &str) -> Result<Self, Problem> {
        if Service::behind(socket).await.is_some_and(|service| service.is_stopped) {
            return Err(activation::stopped());
        }

        // Only a ping shows a hang. Podman searches the package database for the other two, which can take many seconds.
        let ping = timeout(CONNECT_LIMIT, api::fetch(socket, Method::GET, "/_ping")).await;
        ping.map_err(|_| unavailable(format!("{socket} does not respond")))?
            .map_err(|error| unavailable(format!("{socket}: {error}")))?;
        let listener = Listener::of(socket).await;
        let read = async |path| {
            let value = api::get::<Value>(socket, path).await?;
            value.ok_or_else(|| unavailable(format!("{socket} is not an Engine API socket")))
        };
        let (version, info) = try_join(read("/version"), read("/info")).await?;
        let docker = Docker::connect_with_unix(socket, REQUEST_LIMIT_S, API_DEFAULT_VERSION);
        let is_podman = version["Components"].to_string().contains("Podman");
        Ok(Self {
            socket: socket.to_owned(),
            docker: docker.map_err(unavailable)?,
            networks: tokio::sync::Mutex::default(),
            keeps_containers: is_podman || info["LiveRestoreEnabled"] == true,
            is_podman,
            major_version: major_version(&version).unwrap_or(0),
            listener,
            is_rootless: is_rootless(&info),
            has_selinux: info["SecurityOptions"].to_string().contains("name=selinux"),
            ignores_size: super::storage::is_containerd_store(&info),
            image_dir: super::storage::image_dir(&info),
            manifests_dir: super::storage::manifests_dir(&info),
            data_dir: info["DockerRootDir"].as_str().unwrap_or_default().into(),
        })
    }
}

impl Inner {
    pub(super) fn engine(&self) -> Result<Arc<Connection>, Problem> {
        let engine = lock(&self.connection).clone()?;
        engine.listener.check()?;
        Ok(engine)
    }

    /// Why the engine cannot be used now.
    pub(super) fn outage(&self) -> Option<Problem> {
        self.engine().err().or_else(|| lock(&self.hang).clone())
    }

    /// Waits until there is an engine.
    pub(super) async fn connected(&self) {
        super::until(&self.connection_changed, || self.engine().is_ok()).await;
    }

    /// Tries each socket once. While containers run, only their engine is tried: another one would report them gone.
    pub(super) async fn connect(&self) {
        let mut running: Vec<Record> = self.all().iter().map(|entry| entry.get()).collect();
        running.retain(Record::is_running);
        let used: BTreeSet<&String> = running.iter().map(|record| &record.socket).collect();
        let sockets = &self.settings.sockets;
        let is_bound = sockets.iter().any(|socket| used.contains(socket));
        // The settings have changed under this container. Only its process shows that it runs if its socket is gone.
        let earlier = running.iter().find(|one| !sockets.contains(&one.socket) && is_alive(one));
        let mut candidates = sockets.clone();
        candidates.retain(|socket| !is_bound || used.contains(socket));
        candidates.extend(earlier.map(|record| record.socket.clone()));
        let mut first_problem = None;
        for socket in &candidates {
            match Connection::open_with(socket, earlier).await {
                Ok(engine) => {
                    tracing::info!(socket, "container engine found");
                    return self.set_connection(Ok(Arc::new(engine)));
                }
                Err(problem) => _ = first_problem.get_or_insert(problem),
            }
        }
        if let Some(problem) = first_problem {
            self.set_connection(Err(problem));
        }
    }

    /// Reports that the engine in use is not the one in the settings.
    pub(super) fn pending_change(&self) -> Option<Problem> {
        let engine =
            self.engine().ok().filter(|one| !self.settings.sockets.contains(&one.socket))?;
        let why = format!(
            "the agent still uses the engine at {}, because containers ran there when its settings changed",
            engine.socket
        );
        Some(Problem::new("ENGINE_CHANGE_PENDING", why))
    }

    fn set_connection(&self, new: Result<Arc<Connection>, Problem>) {
        let old = std::mem::replace(&mut *lock(&self.connection), new.clone());
        *lock(&self.hang) = None;
        self.note_engine(new.is_ok());
        self.expects_engine.fetch_or(new.is_ok(), Ordering::Relaxed);
        match (&old, &new) {
            (Err(old), Err(new)) if old == new => return,
            (Ok(_), Err(problem)) => tracing::warn!(%problem, "container engine lost"),
            (_, Err(problem)) => tracing::info!(%problem, "no container engine"),
            _ => {}
        }
        for entry in self.all() {
            entry.update(|record| {
                record.saw_outage |= new.is_err();
                record.unconfirmed = new.clone().err().or(record.unconfirmed.take());
            });
            entry.check.notify_one();
        }
        self.connection_changed.notify_waiters();
    }

    pub(super) async fn stay_connected(self: Arc<Self>) {
        loop {
            if let Ok(engine) = self.engine() {
                let events = pin!(self.follow_events(&engine));
                let sweeps = pin!(self.sweep_regularly(&engine));
                let pings = pin!(self.ping_regularly(&engine));
                let checks = select(sweeps, pings).map(|first| first.factor_first().0);
                let problem = select(events, checks).await.factor_first().0;
                self.set_connection(Err(problem));
            }
            sleep(RECONNECT_PAUSE).await;
            self.connect().await;
        }
    }

    /// Returns when the engine is gone. An event only prompts an inspection, so one that is missed costs time and no more.
    async fn follow_events(&self, engine: &Connection) -> Problem {
        let filters = [
            ("type".to_owned(), vec!["container".to_owned()]),
            // With any value: a container keeps its label when its machine joins again as a new node.
            ("label".to_owned(), vec![LABEL_NODE.to_owned()]),
        ];
        let options = EventsOptions { filters: Some(filters.into()), ..EventsOptions::default() };
        let mut events = pin!(engine.docker.events(Some(options)));
        loop {
            let event = match events.next().await {
                Some(Ok(event)) => event,
                Some(Err(error)) => return unavailable(error),
                None => return unavailable("it closed the connection"),
            };
            let actor = event.actor.unwrap_or_default();
            let id = actor.attributes.as_ref().and_then(|labels| labels.get(LABEL_INSTANCE));
            let Some(entry) = id.and_then(|id| self.entry(id)) else { continue };
            match event.action.as_deref() {
                Some("oom") => entry.update(|record| {
                    record.oom_kills += u64::from(record.container == actor.id);
                }),
                Some("die" | "died" | "destroy" | "remove" | "pause" | "unpause") => {
                    entry.check.notify_one()
                }
                _ => {}
            }
        }
    }

    /// Notices an engine that hangs, and returns when it is gone. A hang keeps the connection: the engine has stopped no
    /// container, so an exit during it is the program's own.
    async fn ping_regularly(&self, engine: &Connection) -> Problem {
        let socket = &engine.socket;
        loop {
            sleep(PING_EVERY).await;
            if let Err(problem) = engine.listener.check() {
                return problem;
            }
            let mut ping = pin!(api::fetch(socket, Method::GET, "/_ping"));
            let response = match timeout(CONNECT_LIMIT, &mut ping).await {
                Ok(response) => response,
                Err(_) => {
                    tracing::warn!(socket, "the container engine does not respond");
                    self.set_hang(Some(unavailable(format!("{socket} does not respond"))));
                    ping.await
                }
            };
            match response {
                Ok(_) => self.set_hang(None),
                Err(error) => return unavailable(format!("{socket}: {error}")),
            }
        }
    }

    fn set_hang(&self, new: Option<Problem>) {
        self.note_engine(new.is_none());
        if std::mem::replace(&mut *lock(&self.hang), new.clone()) != new {
            // The details of every instance have changed.
            self.all().iter().for_each(|entry| entry.update(|_| {}));
        }
    }

    /// Returns when the engine does not respond.
    async fn sweep_regularly(&self, engine: &Connection) -> Problem {
        loop {
            match self.sweep(engine).await {
                Err(problem) if problem.code == ENGINE_UNAVAILABLE => return problem,
                Err(problem) => tracing::warn!(%problem, "cannot clean up containers and images"),
                Ok(()) => {}
            }
            sleep(SWEEP_EVERY).await;
            if let Err(problem) = engine.listener.check() {
                return problem;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::is_rootless;

    #[test]
    fn each_engine_says_in_its_own_way_that_it_is_rootless() {
        let seccomp = ["name=seccomp,profile=default"];
        assert!(is_rootless(&json!({"SecurityOptions": ["name=rootless"]})));
        assert!(is_rootless(&json!({"SecurityOptions": seccomp, "Rootless": true})));
        assert!(!is_rootless(&json!({"SecurityOptions": seccomp, "Rootless": false})));
    }
}
