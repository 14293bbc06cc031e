//! Runs the commands that surround a backup, in the volume's instance.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::{io::AsyncWriteExt, sync::Mutex};

use crate::{
    driver::{
        Drivers, Problem,
        access::{Command, Execution, driver_of},
        id_is_sound,
        prepare::io_problem,
    },
    system::{blocking, durable, keep_tail, space::reserve},
};

const POLL: Duration = Duration::from_secs(2);
/// So often an instance is checked before it counts as gone, which makes an hour.
const POLLS_MAX: u32 = 1800;

#[derive(Serialize, Deserialize)]
struct After {
    instance: String,
    command: Vec<String>,
    limit: Duration,
}

/// The `after` commands that are still to run. Each has a file, because `before` may have locked a database.
pub(super) struct Owed {
    dir: PathBuf,
    drivers: Drivers,
    /// Those that an earlier run of the agent left.
    left: Mutex<Vec<(PathBuf, After)>>,
}

impl Owed {
    pub(super) fn open(dir: PathBuf, drivers: Drivers) -> Arc<Self> {
        let mut left = Vec::new();
        for path in fs::read_dir(&dir).into_iter().flatten().flatten().map(|file| file.path()) {
            match fs::read(&path).and_then(|json| Ok(serde_json::from_slice::<After>(&json)?)) {
                Ok(after) => left.push((path, after)),
                Err(error) => tracing::warn!(?path, %error, "cannot read a backup.after command"),
            }
        }
        Arc::new(Self { dir, drivers, left: Mutex::new(left) })
    }

    /// Runs the commands that were left, as soon as their instances run.
    pub(super) async fn catch_up(self: Arc<Self>) {
        for poll in 1..=POLLS_MAX {
            if self.settle(|_| poll == POLLS_MAX).await {
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns whether none is left. A command that `is_due` does not wait for its instance.
    async fn settle(&self, is_due: impl Fn(&After) -> bool) -> bool {
        let mut left = self.left.lock().await;
        for (path, after) in std::mem::take(&mut *left) {
            let After { instance, command, limit } = &after;
            let found = tokio::time::timeout(POLL, driver_of(&self.drivers, instance));
            if !is_due(&after) && !found.await.is_ok_and(|driver| driver.is_ok()) {
                left.push((path, after));
                continue;
            }
            if let Err(problem) = run(&self.drivers, instance, ("after", command), *limit).await {
                tracing::warn!(instance, %problem, "cannot finish an interrupted backup");
            }
            forget(&path);
        }
        left.is_empty()
    }

    /// Records a command, and returns its file for [`forget`].
    pub(super) async fn record(
        &self,
        instance: &str,
        command: &[String],
        limit: Duration,
    ) -> Result<PathBuf, Problem> {
        if !id_is_sound(instance) {
            return Err(Problem::new("UNSUPPORTED", "the instance's id is invalid"));
        }
        // An earlier one must not run in the middle of this backup.
        self.settle(|after| after.instance == instance).await;
        let after = After { instance: instance.to_owned(), command: command.to_vec(), limit };
        let dir = self.dir.clone();
        let write = move || {
            reserve::with(&dir, || fs::create_dir_all(&dir))?;
            let path = dir.join(format!("{}.json", after.instance));
            durable::write(&path, &serde_json::to_vec(&after)?, 0o600).map(|()| path)
        };
        blocking(write)
            .await
            .flatten()
            .map_err(|error| io_problem("cannot record backup.after", &error))
    }
}

/// Removes the file of a command that has run.
pub(super) fn forget(path: &Path) {
    if let Err(error) = durable::remove(path) {
        tracing::warn!(?path, %error, "cannot record that backup.after has run");
    }
}

/// Runs `backup.before` or `backup.after`, which `field` names.
pub(super) async fn run(
    drivers: &Drivers,
    instance: &str,
    (field, command): (&str, &[String]),
    limit: Duration,
) -> Result<(), Problem> {
    if command.is_empty() {
        return Ok(());
    }
    let mut tail = Vec::new();
    let work = async {
        let command = Command { command: command.to_vec(), ..Command::default() };
        let driver = driver_of(drivers, instance).await?;
        let Execution { mut input, mut output, exit, .. } = driver.spawn(instance, command).await?;
        // It fails if the command has ended already.
        let _ = input.shutdown().await;
        drop(input);
        while let Some(Ok(data)) = output.next().await {
            keep_tail(&mut tail, data.payload());
        }
        exit.await
    };
    let ended = tokio::time::timeout(limit, work).await;
    let why = match ended {
        Ok(Ok(0)) => return Ok(()),
        Ok(Ok(code)) => {
            format!("exited with code {code}: {}", String::from_utf8_lossy(&tail).trim())
        }
        Ok(Err(problem)) => format!("cannot run: {}", problem.message),
        Err(_) => format!("did not end within {} s (backup.timeout)", limit.as_secs()),
    };
    Err(Problem::new("COMMAND_FAILED", format!("backup.{field} {why}")))
}
