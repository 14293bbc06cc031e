//! A private Docker or Podman engine with a registry, for tests and benchmarks.
//!
//! The engine runs in a network namespace that has no route out. A test that gets the engine is moved into that namespace,
//! with the threads and processes that it starts afterwards, so it reaches published ports at `127.0.0.1`. Use a
//! single-threaded runtime, or create the runtime later. Everything is removed when the test process ends, however it ends.
//!
//! With `PALISADE_TEST_CONTAINERD_STORE=1`, Docker (24 or later) uses the containerd image store.
//!
//! ```text
//! let Some(engine) = palisade_test_engine::docker() else { return };
//! command.env("PALISADE_DOCKER_SOCKET", engine.socket());
//! let image = palisade_test_engine::BUSYBOX;
//! ```
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::missing_panics_doc,
    reason = "a fixture over real processes, which fails by panicking"
)]

mod cpu;
mod image;
mod skip;

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    ops::Deref,
    os::fd::AsFd,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Mutex, OnceLock, PoisonError, RwLock},
    time::{Duration, Instant},
};

pub use cpu::{Weight, admit};
pub use image::Image;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
pub use skip::{Need, has, has_programs, has_root, skip};

/// A registry that needs no credentials.
pub const REGISTRY: &str = "127.0.0.1:5000";
/// A registry with the same images that needs [`CREDENTIALS`].
pub const PRIVATE_REGISTRY: &str = "127.0.0.1:5001";
/// An address that engines accept as a registry, and on which a test can listen.
pub const SPARE_REGISTRY: &str = "127.0.0.1:5002";
/// User and password of [`PRIVATE_REGISTRY`]. Its last characters differ between base64 and base64url.
pub const CREDENTIALS: &str = "tester:open-sesame~~~???";
/// An image with busybox in `/bin`, which is in the registry from the start.
pub const BUSYBOX: &str = "127.0.0.1:5000/busybox:1";

const NAMESPACES: [&str; 4] = ["--net", "--mount", "--propagation", "slave"];
const START_LIMIT: Duration = Duration::from_secs(90);

/// Which engine to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `dockerd`, with live restore.
    Docker,
    /// `podman system service`.
    Podman,
}

/// A running engine. Dropping it removes it.
#[derive(Debug)]
pub struct Engine {
    dir: PathBuf,
    script: Mutex<Child>,
    network: File,
}

/// A test's use of a shared engine.
pub type Lease = Box<dyn Deref<Target = Engine>>;

type Shared = OnceLock<Result<RwLock<Engine>, Need<'static>>>;
static DOCKER: Shared = OnceLock::new();
static PODMAN: Shared = OnceLock::new();

/// The Docker engine of this test binary. `None`, with a message, if the machine cannot run one; that is a failure in CI.
pub fn docker() -> Option<Lease> {
    Some(Box::new(shared(&DOCKER, Kind::Docker)?.read().unwrap_or_else(PoisonError::into_inner)))
}

/// As [`docker`], while no other test uses the engine, so that this one can stop it.
pub fn docker_alone() -> Option<Lease> {
    Some(Box::new(shared(&DOCKER, Kind::Docker)?.write().unwrap_or_else(PoisonError::into_inner)))
}

/// As [`docker`], for Podman.
pub fn podman() -> Option<Lease> {
    Some(Box::new(shared(&PODMAN, Kind::Podman)?.read().unwrap_or_else(PoisonError::into_inner)))
}

/// As [`docker_alone`], for Podman.
pub fn podman_alone() -> Option<Lease> {
    Some(Box::new(shared(&PODMAN, Kind::Podman)?.write().unwrap_or_else(PoisonError::into_inner)))
}

fn shared(cell: &'static Shared, kind: Kind) -> Option<&'static RwLock<Engine>> {
    admit(Weight::Machine);
    match cell.get_or_init(|| Engine::try_new(kind).map(RwLock::new)) {
        Ok(engine) => {
            engine.read().unwrap_or_else(PoisonError::into_inner).enter();
            Some(engine)
        }
        Err(need) => {
            skip(*need);
            None
        }
    }
}

/// The current Docker Compose, where `.ci/conda` installs it. `None`, with a message, if it is missing; that is a failure in CI.
pub fn compose() -> Option<PathBuf> {
    let target = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target");
    let cache = PathBuf::from(std::env::var_os("PALISADE_CI_CACHE").unwrap_or(target.into()));
    let program = cache.join("conda/docker-compose/bin/docker-compose");
    has(Need::Program("the current Docker Compose"), program.is_file()).then_some(program)
}

fn path() -> String {
    format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default())
}

/// Where a program is installed.
pub fn which(program: &str) -> Option<PathBuf> {
    std::env::split_paths(&path()).map(|dir| dir.join(program)).find(|path| path.is_file())
}

impl Engine {
    /// Starts an engine that is not shared.
    ///
    /// # Errors
    /// What the machine lacks.
    pub fn new(kind: Kind) -> Result<Self, String> {
        Self::try_new(kind).map_err(|need| match need {
            Need::Program(name) => format!("the program {name}"),
            _ => "root, to create network and mount namespaces".to_owned(),
        })
    }

    /// As [`Engine::new`], for a test, which reports the error with [`skip`].
    ///
    /// # Errors
    /// What the machine lacks.
    pub fn try_new(kind: Kind) -> Result<Self, Need<'static>> {
        let (name, server) =
            if kind == Kind::Docker { ("docker", "dockerd") } else { ("podman", "podman") };
        let tools = [server, "docker", "docker-registry", "busybox", "runc", "ip", "iptables"];
        if let Some(tool) = tools.into_iter().find(|tool| which(tool).is_none()) {
            return Err(Need::Program(tool));
        }
        let tried = Command::new("unshare").args(NAMESPACES).arg("true").output();
        if !tried.is_ok_and(|out| out.status.success()) {
            return Err(Need::Root);
        }
        // Short, because the engines create sockets below it.
        let dir = tempfile::Builder::new().prefix("palisade-engine-").tempdir_in("/tmp").unwrap();
        let dir = dir.keep();
        // Linux divides CPU time between sessions first, and each shim has its own. In the test's session, the engine
        // would share one part with every other test.
        let mut script = Command::new("setsid")
            .arg("unshare")
            .args(NAMESPACES)
            .args(["bash", "-c", include_str!("engine.sh"), "engine", name])
            .env("PATH", path())
            .env("DOCKER_CONFIG", dir.join("client"))
            .current_dir(&dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(dir.join("script.log")).unwrap())
            .spawn()
            .unwrap();
        tell(&mut script, "hello");
        let network = File::open(format!("/proc/{}/ns/net", script.id())).unwrap();
        let engine = Self { dir, script: Mutex::new(script), network };
        engine.start(true);
        engine.push(BUSYBOX, &Image::busybox());
        Ok(engine)
    }

    /// Moves this thread into the engine's network namespace.
    pub fn enter(&self) {
        move_into_link_name_space(self.network.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    }

    /// The Engine API socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("socket")
    }

    /// Stops the engine. Its containers keep running if it was started with live restore.
    pub fn stop(&self) {
        tell(&mut self.script.lock().unwrap(), "stop");
    }

    /// Makes the engine hang until the result is dropped.
    #[must_use]
    pub fn pause(&self) -> impl Drop + '_ {
        struct Paused<'a>(&'a Engine);
        impl Drop for Paused<'_> {
            fn drop(&mut self) {
                tell(&mut self.0.script.lock().unwrap(), "resume");
            }
        }
        tell(&mut self.script.lock().unwrap(), "pause");
        Paused(self)
    }

    /// Starts the engine after [`Engine::stop`], and waits until it responds.
    pub fn start(&self, live_restore: bool) {
        let verb = if live_restore { "start --live-restore" } else { "start" };
        tell(&mut self.script.lock().unwrap(), verb);
        let begin = Instant::now();
        while !self.command().arg("ps").output().unwrap().status.success() {
            assert!(
                begin.elapsed() < START_LIMIT,
                "the engine did not start: {}",
                self.log("engine")
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// The log of `engine`, `registry-5000` or `registry-5001`.
    pub fn log(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(format!("{name}.log"))).unwrap_or_default()
    }

    /// The `docker` client, connected to this engine.
    pub fn command(&self) -> Command {
        let mut command = Command::new("docker");
        command.arg("-H").arg(format!("unix://{}", self.socket().display()));
        command.env("DOCKER_CONFIG", self.dir.join("client")).env_remove("DOCKER_CONTEXT");
        command.stdin(Stdio::null());
        command
    }

    /// Runs the `docker` client, which must succeed, and returns its trimmed output.
    #[track_caller]
    pub fn run(&self, args: &[&str]) -> String {
        let out = self.command().args(args).output().unwrap();
        assert!(out.status.success(), "docker {args:?}: {}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8_lossy(&out.stdout).trim().to_owned()
    }

    /// Creates an image in the engine.
    #[track_caller]
    pub fn import(&self, name: &str, image: &Image) {
        let (archive, changes) = image.archive();
        let changes = changes.iter().flat_map(|change| ["--change", change]);
        let args = ["import"].into_iter().chain(changes);
        self.run(&args.chain([archive.path().to_str().unwrap(), name]).collect::<Vec<_>>());
    }

    /// Puts an image into the registry and not into the engine. `name` starts with [`REGISTRY`].
    #[track_caller]
    pub fn push(&self, name: &str, image: &Image) {
        self.import(name, image);
        self.run(&["push", name]);
        self.run(&["rmi", name]);
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Waiting closes the script's input.
        let _ = self.script.get_mut().unwrap_or_else(PoisonError::into_inner).wait();
    }
}

/// Sends a line to the script and waits until it has been carried out.
fn tell(script: &mut Child, line: &str) {
    writeln!(script.stdin.as_mut().unwrap(), "{line}").unwrap();
    let mut reply = String::new();
    BufReader::new(script.stdout.as_mut().unwrap()).read_line(&mut reply).unwrap();
    assert_eq!(reply, "done\n", "the engine's script ended");
}
