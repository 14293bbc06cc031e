//! The user's shell, with the product in its `PATH` and nothing else of this process's environment.

use std::{
    ffi::OsString,
    fs::{self, OpenOptions},
    io::Write as _,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::clock;
use serde::de::DeserializeOwned;
use tokio::process::Command;

use super::Binary;

#[derive(Clone)]
pub(crate) struct Shell {
    dir: PathBuf,
    /// How long a line may take.
    pub(crate) limit: Duration,
    pub(crate) env: Vec<(OsString, OsString)>,
}

impl Shell {
    /// Creates `bin` and `logs` in `dir`, which is the shell's home and working directory.
    pub(crate) fn create(binary: &Binary, dir: &Path, limit: Duration) -> Result<Self> {
        fs::create_dir_all(dir.join("logs"))?;
        fs::create_dir_all(dir.join("bin"))?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o711))?;
        std::os::unix::fs::symlink(binary.path(), dir.join("bin/palisade"))?;

        let path = format!("{}/bin:{}", dir.display(), std::env::var("PATH").unwrap_or_default());
        let mut env: Vec<(OsString, OsString)> = vec![
            ("PATH".into(), path.into()),
            ("HOME".into(), dir.into()),
            ("PALISADE_CONTEXT_FILE".into(), dir.join("contexts.toml").into()),
            ("PALISADE_DOCKER_SOCKET".into(), "off".into()),
        ];
        env.extend(std::env::vars_os().filter(|(name, _)| name == "PALISADE_PLANT"));
        Ok(Self { dir: dir.to_owned(), limit, env })
    }

    /// Runs a line without logging it.
    pub(crate) async fn output(&self, line: &str) -> Result<Output> {
        let mut command = Command::new("sh");
        command.args(["-c", line]).current_dir(&self.dir);
        command.env_clear().envs(self.env.iter().cloned());
        command.stdin(Stdio::null()).kill_on_drop(true);
        let ended = Box::pin(clock::within(self.limit, command.output())).await;
        Ok(ended.with_context(|| format!("`{line}` did not end"))??)
    }

    async fn logged(&self, line: &str) -> Result<Output> {
        let output = self.output(line).await?;
        let mut log =
            OpenOptions::new().create(true).append(true).open(self.dir.join("logs/laptop.log"))?;
        writeln!(log, "$ {line}\n{}({})", printed(&output), output.status)?;
        Ok(output)
    }

    /// Runs a line. Returns whether it succeeded, and all that it printed.
    pub(crate) async fn attempt(&self, line: &str) -> Result<(bool, String)> {
        let output = self.logged(line).await?;
        Ok((output.status.success(), printed(&output)))
    }

    /// Runs a line that must succeed, and returns its standard output.
    pub(crate) async fn run(&self, line: &str) -> Result<String> {
        let output = self.logged(line).await?;
        ensure!(output.status.success(), "`{line}` failed:\n{}", printed(&output));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// What a command of the CLI prints as JSON, whatever its exit code.
    pub(crate) async fn json<T: DeserializeOwned>(&self, args: &str) -> Result<T> {
        let output = self.output(&format!("palisade --timeout 10s -o json {args}")).await?;
        serde_json::from_slice(&output.stdout).with_context(|| {
            format!("palisade {args}: {}", String::from_utf8_lossy(&output.stderr))
        })
    }
}

fn printed(output: &Output) -> String {
    let stdout = String::from_utf8_lossy(&output.stdout);
    format!("{stdout}{}", String::from_utf8_lossy(&output.stderr))
}
