//! Calls of the Engine API.
//!
//! Changes and streams go through bollard. Reads decode only the fields that are needed, because bollard's types refuse
//! values that Podman returns, such as the state `stopped`.

use std::{collections::BTreeMap, fmt::Display, path::PathBuf, time::Duration};

use bollard::{
    errors::Error,
    query_parameters::{KillContainerOptions, RemoveContainerOptions},
};
use bytes::Bytes;
use futures::future::{Either, select};
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request, StatusCode, header::HOST};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{net::UnixStream, time::timeout};

use super::{ENGINE_UNAVAILABLE, connection::Connection, record::Entry};
use crate::driver::{EngineVolume, ImageCheck, Problem, SignalName, Size, Usage};

pub(super) const READ_LIMIT: Duration = Duration::from_secs(60);

pub(super) type Labels = Option<BTreeMap<String, String>>;

/// A container, as the engine inspects it.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Inspected {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) state: State,
    pub(super) config: Config,
    pub(super) network_settings: Value,
    pub(super) host_config: Value,
    /// The id of its image.
    pub(super) image: String,
    pub(super) log_path: String,
    resolv_conf_path: PathBuf,
    mounts: Option<Vec<Mounted>>,
}

/// A mount of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Mounted {
    #[serde(rename = "Type")]
    kind: String,
    /// The name of an engine volume.
    pub(super) name: String,
    source: PathBuf,
    pub(super) destination: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

impl From<&Mounted> for EngineVolume {
    fn from(mount: &Mounted) -> Self {
        Self {
            name: mount.name.clone(),
            path: mount.destination.clone(),
            source: mount.source.clone(),
        }
    }
}

impl Inspected {
    pub(super) fn mounts(&self) -> impl Iterator<Item = &Mounted> {
        self.mounts.iter().flatten()
    }

    /// The engine volumes for its image's `VOLUME` paths. All that a spec mounts is a bind mount or a remote volume.
    pub(super) fn volumes(&self) -> impl Iterator<Item = &Mounted> {
        let label =
            self.config.labels.as_ref().and_then(|all| all.get(super::remote::LABEL_REMOTE));
        let remote: Vec<&str> = label.map(|names| names.split(',').collect()).unwrap_or_default();
        self.mounts()
            .filter(move |mount| mount.kind == "volume" && !remote.contains(&mount.name.as_str()))
    }

    /// Where its `/etc/resolv.conf` is on the node.
    pub(super) fn resolv_conf(&self) -> &PathBuf {
        let mounted = self.mounts().find(|mount| mount.destination == "/etc/resolv.conf");
        mounted.map_or(&self.resolv_conf_path, |mount| &mount.source)
    }

    pub(super) fn writable_host_paths(&self) -> Vec<PathBuf> {
        let writable = self.mounts().filter(|mount| mount.kind == "bind" && mount.is_writable);
        writable.map(|mount| mount.source.clone()).collect()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct State {
    status: String,
    running: bool,
    pub(super) pid: u32,
    pub(super) exit_code: i32,
    #[serde(rename = "OOMKilled")]
    pub(super) oom_killed: bool,
    pub(super) started_at: String,
    pub(super) finished_at: String,
}

/// The configuration of a container or an image.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Config {
    pub(super) labels: Labels,
    pub(super) entrypoint: Option<Vec<String>>,
    pub(super) cmd: Option<Vec<String>>,
    pub(super) working_dir: String,
    pub(super) stop_signal: String,
    pub(super) user: String,
    /// The keys are the paths of `VOLUME` instructions.
    pub(super) volumes: Option<BTreeMap<String, Value>>,
    /// The keys are those of `EXPOSE` instructions, such as `80/tcp`.
    pub(super) exposed_ports: Option<BTreeMap<String, Value>>,
    pub(super) healthcheck: Value,
    /// Without their values, which in a container can be secrets.
    #[serde(rename = "Env", deserialize_with = "variable_names")]
    pub(super) variable_names: Vec<String>,
}

fn variable_names<'de, D: serde::Deserializer<'de>>(
    input: D,
) -> std::result::Result<Vec<String>, D::Error> {
    let entries = Option::<Vec<String>>::deserialize(input)?.unwrap_or_default();
    Ok(entries.iter().filter_map(|entry| Some(entry.split_once('=')?.0.to_owned())).collect())
}

impl Config {
    /// Its `HEALTHCHECK`, unless that is `NONE`. Its times are in nanoseconds, and 0 means the default.
    pub(super) fn health_check(&self) -> Option<ImageCheck> {
        let test: Vec<String> = Vec::deserialize(&self.healthcheck["Test"]).ok()?;
        let command = match test.split_first()? {
            (_, []) => return None,
            (form, words) if form == "CMD" => words.to_vec(),
            (form, words) if form == "CMD-SHELL" => {
                vec!["/bin/sh".to_owned(), "-c".to_owned(), words.join(" ")]
            }
            _ => return None,
        };
        let number = |field: &str| self.healthcheck[field].as_u64().filter(|number| *number > 0);
        let ms =
            |field: &str, default: u64| number(field).map_or(default, |ns| ns.div_ceil(1_000_000));
        Some(ImageCheck {
            command,
            interval_ms: ms("Interval", 30_000).max(100),
            timeout_ms: ms("Timeout", 30_000),
            start_period_ms: ms("StartPeriod", 0),
            retries: number("Retries").and_then(|count| count.try_into().ok()).unwrap_or(3),
        })
    }
}

/// A container in a list.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Listed {
    pub(super) id: String,
    pub(super) names: Vec<String>,
    #[serde(rename = "ImageID")]
    pub(super) image_id: String,
    pub(super) state: String,
    pub(super) labels: Labels,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Image {
    pub(super) id: String,
    pub(super) created: Option<String>,
    pub(super) os: Option<String>,
    pub(super) repo_tags: Option<Vec<String>>,
    pub(super) repo_digests: Option<Vec<String>>,
    pub(super) config: Option<Config>,
}

impl Listed {
    pub(super) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused" | "stopping")
    }
}

impl State {
    pub(super) fn is_being_removed(&self) -> bool {
        matches!(self.status.as_str(), "removing" | "dead")
    }

    pub(super) fn is_running(&self) -> bool {
        self.running || matches!(self.status.as_str(), "paused" | "stopping")
    }

    pub(super) fn is_paused(&self) -> bool {
        self.status == "paused"
    }

    pub(super) fn was_never_started(&self) -> bool {
        matches!(self.status.as_str(), "created" | "configured" | "initialized")
    }
}

pub(super) fn unavailable(why: impl Display) -> Problem {
    Problem::new(ENGINE_UNAVAILABLE, format!("the container engine cannot be reached: {why}"))
}

/// The HTTP status with which the engine refused a request.
pub(super) fn status(error: &Error) -> Option<u16> {
    match error {
        Error::DockerResponseServerError { status_code, .. } => Some(*status_code),
        _ => None,
    }
}

pub(super) fn problem(what: &str, error: &Error) -> Problem {
    match error {
        Error::DockerResponseServerError { message, .. }
            if message.contains("iptables") && message.contains("No chain/target/match") =>
        {
            let why = "the engine's own firewall rules were removed from this node; restart the engine there";
            Problem::new("ENGINE_ERROR", format!("{what}: {why}: {}", shortened(message)))
        }
        Error::DockerResponseServerError { message, .. } => {
            Problem::new("ENGINE_ERROR", format!("{what}: {}", shortened(message)))
        }
        other => unavailable(other),
    }
}

/// A message of an engine or a registry on one line of limited length, since it ends up in the cluster's state.
pub(super) fn shortened(message: &str) -> String {
    message.trim().chars().take(600).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Reads a resource; `None` if it does not exist.
pub(super) async fn get<T: DeserializeOwned>(
    socket: &str,
    path: &str,
) -> Result<Option<T>, Problem> {
    let response = timeout(READ_LIMIT, fetch(socket, Method::GET, path)).await;
    let (status, body) = response
        .map_err(|_| unavailable(format!("no response within {} s", READ_LIMIT.as_secs())))?
        .map_err(|error| unavailable(format!("{socket}: {error}")))?;
    let failed =
        |why: &str| Problem::new("ENGINE_ERROR", format!("GET {path}: {}", shortened(why)));
    match status {
        StatusCode::NOT_FOUND => Ok(None),
        StatusCode::OK => serde_json::from_slice(&body).map_err(|error| failed(&error.to_string())),
        _ => Err(failed(&String::from_utf8_lossy(&body))),
    }
}

/// Sends a request without a body.
pub(super) async fn fetch(
    socket: &str,
    method: Method,
    path: &str,
) -> Result<(StatusCode, Bytes), Box<dyn std::error::Error + Send + Sync>> {
    send(socket, method, path, Bytes::new()).await
}

/// Sends a request with a body of JSON, or none.
pub(super) async fn send(
    socket: &str,
    method: Method,
    path: &str,
    json: Bytes,
) -> Result<(StatusCode, Bytes), Box<dyn std::error::Error + Send + Sync>> {
    let stream = TokioIo::new(UnixStream::connect(socket).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, "engine")
        .header(hyper::header::CONTENT_TYPE, "application/json")
        .body(Full::new(json))?;
    let response = Box::pin(async move {
        let response = sender.send_request(request).await?;
        Ok((response.status(), response.into_body().collect().await?.to_bytes()))
    });
    match select(response, connection).await {
        Either::Left((response, _)) => response,
        Either::Right((_, response)) => response.await,
    }
}

impl Connection {
    pub(super) async fn inspect(&self, container: &str) -> Result<Option<Inspected>, Problem> {
        get(&self.socket, &format!("/containers/{container}/json")).await
    }

    /// All containers of the engine, including those of others.
    pub(super) async fn containers(&self) -> Result<Vec<Listed>, Problem> {
        let all = get(&self.socket, "/containers/json?all=true").await?;
        all.ok_or_else(|| unavailable("it has no list of containers"))
    }

    pub(super) async fn image(&self, name: &str) -> Result<Option<Image>, Problem> {
        get(&self.socket, &format!("/images/{name}/json")).await
    }

    pub(super) async fn usage(&self, container: &str) -> Result<Option<Usage>, Problem> {
        let path = format!("/containers/{container}/stats?stream=false&one-shot=true");
        let stats: Option<Value> = get(&self.socket, &path).await?;
        let number = |pointer| stats.as_ref()?.pointer(pointer)?.as_u64();
        let both = number("/cpu_stats/cpu_usage/total_usage").zip(number("/memory_stats/usage"));
        Ok(both.map(|(cpu, memory_bytes)| Usage { cpu: Duration::from_nanos(cpu), memory_bytes }))
    }

    /// `false` if the container is not running.
    pub(super) async fn signal(
        &self,
        container: &str,
        signal: SignalName,
    ) -> Result<bool, Problem> {
        let options = KillContainerOptions { signal: signal.signal().as_raw().to_string() };
        let Err(error) = self.docker.kill_container(container, Some(options)).await else {
            return Ok(true);
        };
        // Engines differ in the status that they give for a container which has just ended.
        match self.inspect(container).await? {
            Some(found) if found.state.is_running() => {
                Err(problem("cannot signal the container", &error))
            }
            _ => Ok(false),
        }
    }

    /// Changes the limits of a container, if they differ. `running` is its instance, unless it is stopped.
    pub(super) async fn resize(
        &self,
        container: &str,
        size: &Size,
        running: Option<&Entry>,
    ) -> Result<(), Problem> {
        let found = get::<Value>(&self.socket, &format!("/containers/{container}/json")).await?;
        let Some(shown) = found.as_ref().and_then(|found| found.get("HostConfig")) else {
            return Ok(());
        };
        let hidden = running.and_then(|entry| entry.get().hidden_limits);
        let has = hidden.as_ref().unwrap_or(shown);
        let mut wanted = super::create::limits(size);
        // An update cannot remove a list, only widen it.
        for (list, field, kind) in [
            (&mut wanted.cpuset_cpus, "CpusetCpus", "cpu"),
            (&mut wanted.cpuset_mems, "CpusetMems", "node"),
        ] {
            if list.is_none() && has[field].as_str().is_some_and(|text| !text.is_empty()) {
                let all = std::fs::read_to_string(format!("/sys/devices/system/{kind}/online"));
                *list = all.ok().map(|text| text.trim().to_owned());
            }
        }
        let limits = serde_json::to_value(&wanted).unwrap_or_default();
        // An engine that cannot limit swap reports another value than it was given.
        let mut fields =
            limits.as_object().into_iter().flatten().filter(|(key, _)| *key != "MemorySwap");
        if fields.all(|(key, value)| has[key] == *value) {
            return Ok(());
        }
        match (self.docker.update_container(container, wanted.clone()).await, running) {
            (Err(error), Some(entry)) if self.is_podman && status(&error) == Some(404) => {
                // It has discarded the swap limit if the kernel has none.
                if shown["Memory"].as_i64() > Some(0) && shown["MemorySwap"].as_i64() <= Some(0) {
                    wanted.memory_swap = None;
                }
                self.resize_run(container, &wanted).await?;
                entry.store(|record| record.hidden_limits = Some(limits.clone())).await
            }
            (updated, _) => updated.map_err(|error| problem("cannot update the container", &error)),
        }
    }

    /// Kills a container if it runs, and removes it. Its volumes stay.
    pub(super) async fn remove(&self, container: &str) -> Result<(), Problem> {
        let options = RemoveContainerOptions { v: false, force: true, link: false };
        match self.docker.remove_container(container, Some(options)).await {
            Err(error) if status(&error) != Some(404) => {
                Err(problem("cannot remove the container", &error))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_that_only_podman_has_is_an_exit() {
        let text = r#"{"State": {"Status": "stopped", "Running": false, "ExitCode": 3}}"#;
        let state = serde_json::from_str::<Inspected>(text).unwrap().state;
        assert!(!state.is_running() && !state.was_never_started());
        assert_eq!(state.exit_code, 3);
    }
}
