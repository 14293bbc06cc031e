//! What all tests use: a home of their own, the binary, and patience with an end.

pub mod agents;
pub mod clock;
pub mod dev;
pub mod http;
pub mod machines;
pub mod probe;
pub mod procs;
pub mod replicas;

use std::{
    io::{Read, Seek},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use palisade_test_engine::{Engine, Kind, Need, skip};
use palisade_test_support::{Claim, Weight, admit};
use rustix::thread::UnshareFlags;
use serde_json::Value;

pub use dev::Dev;
pub use http::Api;
pub use palisade_test_support::{DEADLINE, until};
pub use replicas::Replicas;

/// The binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_palisade");
/// Only for a command that hangs. Beside the other tests, the restore of an app can take over two minutes.
const COMMAND_DEADLINE: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(20);

/// A file of the examples.
pub fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples").join(name)
}

/// An engine that sees the mounts of the agents that this thread starts, as it must for subpaths. The machine does not.
pub fn docker_that_sees_mounts() -> Option<Engine> {
    #[expect(deprecated, reason = "only `FILES` makes it unsafe")]
    if rustix::thread::unshare(UnshareFlags::NEWNS | UnshareFlags::FS).is_err() {
        skip(Need::Root);
        return None;
    }
    finish(Command::new("sh").args(["-ec", "mount --make-rslave /; mount --make-rshared /"])).ok();
    Engine::try_new(Kind::Docker).map_err(skip).ok()
}

const SLOTS: u16 = 8;

/// The right to run a cluster.
pub struct Slot(Claim);

impl Slot {
    /// For a cluster with one replica.
    pub fn take() -> Self {
        Self::for_replicas(1)
    }

    pub fn for_replicas(count: usize) -> Self {
        admit(if count == 1 { Weight::Machine } else { Weight::Cluster });
        // Each holder's own waits are bounded, so this one ends too.
        loop {
            if let Some(claim) = Claim::first_free("dev-slots", 0..SLOTS) {
                return Self(claim);
            }
            std::thread::sleep(POLL);
        }
    }

    /// Each slot has its own ports for `palisade dev`, so that no other test takes those of a stopped cluster. Lower ports
    /// are left to scripts that run it with its default.
    pub fn first_dev_port(&self) -> u16 {
        7480 + 20 * self.0.number()
    }
}

/// A directory of its own, with a context file of its own.
pub struct Home {
    dir: tempfile::TempDir,
    /// The socket of the container engine that its agents use, or `off`.
    pub engine: PathBuf,
    /// More variables for every command.
    pub environment: Vec<(&'static str, String)>,
}

/// Lets the processes that name no user create files in a directory, through which they tell a test what they do.
pub fn share_with_processes(dir: &Path) {
    use std::os::unix::fs::{PermissionsExt, chown};

    // Under any other user, they run as the test does.
    if rustix::process::geteuid().is_root() {
        chown(dir, None, Some(palisade_node_config::user::DEFAULT_UID)).unwrap();
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o775)).unwrap();
    }
}

impl Home {
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("palisade-e2e-").tempdir().unwrap();
        share_with_processes(dir.path());
        Self { dir, engine: "off".into(), environment: Vec::new() }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    pub fn context_file(&self) -> PathBuf {
        self.path().join("contexts.toml")
    }

    /// Writes a file and answers where it is.
    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }

    /// The binary with these arguments, cut off from the environment of whoever runs the tests.
    pub fn command<S: AsRef<std::ffi::OsStr>>(&self, args: &[S]) -> Command {
        let mut command = Command::new(BINARY);
        for name in ["PALISADE_TOKEN", "PALISADE_ADDR", "PALISADE_CACERT", "PALISADE_CONTEXT"] {
            command.env_remove(name);
        }
        for name in ["HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy", "PALISADE_PROXY"] {
            command.env_remove(name);
        }
        command
            .env_remove("CI")
            .args(args)
            .current_dir(self.path())
            .env("HOME", self.path())
            .env("PALISADE_TEST_BUSY_MACHINE", "1")
            .env("PALISADE_DOCKER_SOCKET", &self.engine)
            .env("PALISADE_CONTEXT_FILE", self.context_file())
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null());
        command
    }

    /// Runs the binary to its end.
    #[track_caller]
    pub fn palisade<S: AsRef<std::ffi::OsStr>>(&self, args: &[S]) -> Out {
        finish(&mut self.command(args))
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        // A router outlives the agent that a test has started here. Those of `palisade dev` are deeper, and its own to stop.
        for entry in std::fs::read_dir(self.path()).into_iter().flatten().flatten() {
            let dir = entry.path().join("router");
            if dir.join("start.lock").exists() && entry.path().join("identity.json").exists() {
                let mut stop = self.command(&["shim", "--stage", "stop-router", "--dir"]);
                let _ = stop.arg(dir).status();
            }
        }
        // A process that was asked to exit, such as a shim or a tmux server, may still be exiting.
        let begin = Instant::now();
        let mut left = procs::naming(self.path());
        while !left.is_empty() && !std::thread::panicking() && begin.elapsed() < DEADLINE {
            std::thread::sleep(POLL);
            left = procs::naming(self.path());
        }
        for pid in &left {
            procs::kill(*pid);
        }
        until("an end of what was left behind", || {
            procs::naming(self.path()).is_empty().then_some(())
        });
        if !std::thread::panicking() {
            assert!(left.is_empty(), "processes were left behind: {left:?}");
        }
    }
}

/// What a command came to.
#[derive(Debug)]
pub struct Out {
    #[expect(dead_code, reason = "a failed assertion shows it")]
    pub command: String,
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a command to its end, and makes it end when it does not.
#[track_caller]
pub fn finish(command: &mut Command) -> Out {
    let (mut stdout, mut stderr) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
    command.stdout(stdout.try_clone().unwrap()).stderr(stderr.try_clone().unwrap());
    let shown = format!("{command:?}");
    let mut child = command.spawn().unwrap();
    let begin = Instant::now();
    let mut late = false;
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        if !late && begin.elapsed() > COMMAND_DEADLINE {
            late = true;
            child.kill().unwrap();
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let read = |file: &mut std::fs::File| {
        let mut bytes = Vec::new();
        file.rewind().unwrap();
        file.read_to_end(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let (stdout, stderr) = (read(&mut stdout), read(&mut stderr));
    let out = Out { command: shown, code: status.code().unwrap_or(-1), stdout, stderr };
    assert!(!late, "it did not end: {out:#?}");
    out
}

impl Out {
    #[track_caller]
    pub fn ok(self) -> Self {
        self.ends(0)
    }

    /// Asserts the exit code.
    #[track_caller]
    pub fn ends(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{self:#?}");
        self
    }

    /// Asserts that stderr holds all of these.
    #[track_caller]
    pub fn says(self, words: &[&str]) -> Self {
        for word in words {
            assert!(self.stderr.contains(word), "no {word:?} in {self:#?}");
        }
        self
    }

    /// Its data.
    #[track_caller]
    pub fn json(self) -> Value {
        let out = self.ok();
        serde_json::from_str(&out.stdout).unwrap_or_else(|error| panic!("{error}: {out:#?}"))
    }
}

/// A text of a record.
pub fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or("")
}

/// A number of a record.
#[track_caller]
pub fn number(value: &Value, pointer: &str) -> u64 {
    let found = value.pointer(pointer).and_then(Value::as_u64);
    found.unwrap_or_else(|| panic!("no number at {pointer} of {value}"))
}

/// A list in a record.
#[track_caller]
pub fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    let found = value.pointer(pointer).and_then(Value::as_array);
    found.unwrap_or_else(|| panic!("no list at {pointer:?} of {value}"))
}
