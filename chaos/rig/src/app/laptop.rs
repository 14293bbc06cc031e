//! The user's machine: a copy of the example, a Docker engine and the CLI.

use std::{
    ffi::OsString,
    fs::{self, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::clock;
use serde_json::Value;
use tokio::process::{Child, Command};

use super::{APP, LAPTOP};
use crate::{
    database::engine::Engine,
    net::Host,
    rig::{Rig, spaces, tool},
};

const COMMAND_LIMIT: Duration = Duration::from_secs(300);

pub(super) struct Laptop {
    project: PathBuf,
    binary: PathBuf,
    env: Vec<(&'static str, OsString)>,
    /// Every command and its output.
    log: PathBuf,
}

/// A command that runs. Dropping it sends SIGKILL.
pub(super) struct Running {
    child: Child,
    line: String,
    log: PathBuf,
}

/// A command that has ended.
pub(super) struct Ended {
    pub code: Option<i32>,
    pub stdout: String,
    /// The command line, standard error and standard output.
    pub transcript: String,
}

impl Laptop {
    pub async fn create(rig: &Rig, engine: &Engine, example: &Path) -> Result<Self> {
        let project = rig.dir.join(APP);
        fs::create_dir(&project).with_context(|| format!("cannot create {}", project.display()))?;
        tool::run("cp", &[&"-r", &example.join("app"), &project]).await?;
        fs::copy(example.join("compose.yaml"), project.join("compose.yaml"))?;
        let env = vec![
            ("PATH", std::env::var_os("PATH").unwrap_or_default()),
            ("HOME", rig.dir.join("laptop").into()),
            ("PALISADE_CONTEXT_FILE", rig.context_file().into()),
            ("DOCKER_HOST", engine.host().into()),
        ];
        let (binary, log) = (rig.binary.path().to_owned(), rig.dir.join("logs/laptop.log"));
        Ok(Self { project, binary, env, log })
    }

    /// A path in the project's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.project.join(name)
    }

    pub fn read(&self, name: &str) -> Result<String> {
        fs::read_to_string(self.path(name)).with_context(|| format!("cannot read {name}"))
    }

    pub fn write(&self, name: &str, text: &str) -> Result<()> {
        fs::write(self.path(name), text).with_context(|| format!("cannot write {name}"))
    }

    pub fn remove(&self, name: &str) -> Result<()> {
        fs::remove_file(self.path(name)).with_context(|| format!("cannot remove {name}"))
    }

    /// Starts the CLI in the project's directory and the laptop's network.
    pub fn start(&self, args: &[&str]) -> Result<Running> {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", spaces::file(Host::Agent(LAPTOP)))).arg("--");
        command.arg(&self.binary).args(args).current_dir(&self.project);
        command.env_clear().envs(self.env.iter().cloned()).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let line = format!("palisade {}", args.join(" "));
        let child = command.spawn().with_context(|| format!("cannot run {line}"))?;
        Ok(Running { child, line, log: self.log.clone() })
    }

    pub async fn run(&self, args: &[&str]) -> Result<Ended> {
        self.start(args)?.end().await
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub async fn ok(&self, args: &[&str]) -> Result<String> {
        Ok(self.run(args).await?.expect(0, &[])?.stdout)
    }

    pub async fn json(&self, args: &[&str]) -> Result<Value> {
        Ok(serde_json::from_str(&self.ok(&[args, &["-o", "json"]].concat()).await?)?)
    }

    /// The bytes that the laptop has sent, as its network device counts them.
    pub(crate) async fn bytes_sent(&self) -> Result<u64> {
        let net = format!("--net={}", spaces::file(Host::Agent(LAPTOP)));
        let link =
            tool::run("nsenter", &[&net, &"ip", &"-s", &"-j", &"link", &"show", &"eth0"]).await?;
        let link: Value = serde_json::from_str(&link)?;
        link.pointer("/0/stats64/tx/bytes").and_then(Value::as_u64).context("ip shows no counter")
    }
}

impl Running {
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Sends SIGKILL, and fails if the command had ended.
    pub async fn kill(mut self) -> Result<()> {
        self.child.start_kill()?;
        let ended = self.end().await?;
        ensure!(ended.code.is_none(), "it ended before the kill: {}", ended.transcript);
        Ok(())
    }

    pub async fn end(self) -> Result<Ended> {
        let output = clock::within(COMMAND_LIMIT, self.child.wait_with_output()).await;
        let output = output.with_context(|| format!("{} did not end", self.line))??;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        let transcript = format!("$ {}\n{stderr}{stdout}({})\n", self.line, output.status);
        let mut log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        log.write_all(transcript.as_bytes())?;
        Ok(Ended { code: output.status.code(), stdout: stdout.into_owned(), transcript })
    }
}

impl Ended {
    /// Fails unless the command has this exit code, and printed each of these texts.
    pub fn expect(self, code: i32, texts: &[&str]) -> Result<Self> {
        ensure!(self.code == Some(code), "the exit code should be {code}:\n{}", self.transcript);
        let printed = self.transcript.split_once('\n').unwrap_or_default().1;
        for text in texts {
            ensure!(printed.contains(text), "it should print {text:?}:\n{}", self.transcript);
        }
        Ok(self)
    }
}
