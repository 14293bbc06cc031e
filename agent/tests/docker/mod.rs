//! The `docker` driver against real engines. Each test is a node of its own on a shared engine.

mod access;
mod companions;
mod containers;
mod hooks;
mod images;
mod index;
mod mounts;
mod names;
mod outage;
mod podman;
mod restarts;
mod settings;
mod stand_in;
mod status;
mod uploads;
mod volumes;

use palisade_agent::driver::{
    Driver, DriverContext, End, Problem, Process, Start, docker::DockerDriver, log,
};
use palisade_proto::agent::{Container, InstanceSpec};
use palisade_test_engine::Engine;
use serde_json::Value;

use crate::support::{script, until};

/// A directory and an identity for a driver.
pub struct Node<'a> {
    pub engine: &'a Engine,
    pub context: DriverContext,
    _dir: tempfile::TempDir,
}

impl<'a> Node<'a> {
    pub fn new(engine: &'a Engine, id: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut context = DriverContext::default();
        context.dir = dir.path().join("docker");
        context.node_id = id.to_owned();
        Self { engine, context, _dir: dir }.with("socket", engine.socket().to_str().unwrap())
    }

    pub fn with(mut self, setting: &str, value: impl Into<Value>) -> Self {
        self.context.settings.insert(setting.to_owned(), value.into());
        self
    }

    /// Waits for the engine. On a busy machine, it can miss the driver's first attempt to connect.
    pub async fn open(&self) -> DockerDriver {
        let driver = self.open_without_waiting().await;
        until("the engine", async || driver.is_available().then_some(())).await;
        driver
    }

    pub async fn open_without_waiting(&self) -> DockerDriver {
        DockerDriver::open(self.context.clone()).await.unwrap()
    }

    /// How many containers have this node's label.
    pub fn containers(&self) -> usize {
        let filter = format!("label=palisade.node={}", self.context.node_id);
        self.engine.run(&["ps", "-aq", "--filter", &filter]).lines().count()
    }

    /// Sweeps until so many containers are left, and once more for what the others used. A driver does not wait long for a
    /// busy engine to remove a container: it leaves that to a later sweep.
    pub async fn sweep_down_to(&self, driver: &DockerDriver, containers: usize) {
        until("the removal of the containers", async || {
            let left = self.containers();
            driver.sweep().await.unwrap();
            (left == containers).then_some(())
        })
        .await;
    }
}

/// Frees the names of its exited containers for other tests, if the engine is up.
impl Drop for Node<'_> {
    fn drop(&mut self) {
        let filter = format!("label=palisade.node={}", self.context.node_id);
        let list = ["ps", "-aq", "--filter", &filter];
        let Ok(found) = self.engine.command().args(list).output() else { return };
        let ids = String::from_utf8_lossy(&found.stdout);
        if !ids.is_empty() {
            let _ = self.engine.command().arg("rm").args(ids.lines()).output();
        }
    }
}

/// Makes a spec run its command in an image.
pub fn in_container(spec: &mut InstanceSpec, image: &str) {
    "docker".clone_into(&mut spec.driver);
    spec.container =
        Some(Container { image: image.into(), entrypoint_len: 1, ..Default::default() });
}

/// The first run of a shell script in an image.
pub fn run_of(id: &str, image: &str, text: &str) -> Start {
    let mut spec = script(id, text);
    in_container(&mut spec, image);
    Start { spec, run: 1, restarts: 0, node: "node-1".into(), secrets: [].into() }
}

pub fn container(start: &mut Start) -> &mut Container {
    start.spec.container.as_mut().unwrap()
}

/// Starts a run, and repeats that while it is pending.
pub async fn launch(driver: &DockerDriver, start: &Start) -> Result<(), Problem> {
    until("the end of the start", async || {
        Some(driver.start(start.clone()).await)
            .filter(|result| !result.as_ref().is_err_and(|problem| driver.is_pending(problem)))
    })
    .await
}

pub async fn end(driver: &DockerDriver, id: &str) -> End {
    until("the end of the run", async || match driver.inspect(id).await.unwrap()?.process {
        Process::Ended(end) => Some(end),
        _ => None,
    })
    .await
}

pub fn output(driver: &DockerDriver, id: &str) -> String {
    let mut reader = driver.logs(id, 0).unwrap();
    let mut text = String::new();
    while let log::Next::Chunk(chunk) = reader.next_chunk().unwrap() {
        text.push_str(&String::from_utf8_lossy(&chunk.data));
    }
    text
}

/// Runs to the end and returns the output.
pub async fn finish(driver: &DockerDriver, start: &Start) -> String {
    launch(driver, start).await.unwrap();
    let end = end(driver, &start.spec.id).await;
    let text = output(driver, &start.spec.id);
    assert!(end.success(), "{end:?}: {text}");
    text
}

pub async fn kill(driver: &DockerDriver, id: &str) {
    driver.kill(id).await.unwrap();
    end(driver, id).await;
}
