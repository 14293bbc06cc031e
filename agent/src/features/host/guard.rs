//! `HOST-7`: a systemd timer that restores the files of the agent's unit, unless the restarted agent connects in time.
//!
//! The timer and its script are on disk, so they need no agent, and also work after a reboot. A file's name records the
//! state: the first process to rename or remove `armed` decides whether the change stays.

use std::{collections::BTreeMap, fs, io, path::Path};

use palisade_node_config::host::{AGENT_UNIT, unit_path};
use serde::{Deserialize, Serialize};

use super::{files::Content, machine::Machine};
use crate::system::{blocking, durable, if_found};

const DIRECTORY: &str = "guard";
const TIMER: &str = "palisade-restore-agent.timer";
const SERVICE: &str = "palisade-restore-agent.service";
/// A node counts as lost 30 s after its agent has left, and the restored agent needs some of that to connect.
pub(super) const SECONDS: u32 = 20;

/// Runs in the guard's directory. `paths` lists the files, and `earlier` has those that existed.
const SCRIPT: &str = r#"set -e
[ ! -e armed ] || mv armed restoring
[ -e restoring ] || exit 0
while IFS= read -r path; do
    rm -f "$ROOT$path"
    [ ! -e "earlier$path" ] && [ ! -L "earlier$path" ] || cp -a "earlier$path" "$ROOT$path"
done <paths
sync
mv restoring restored
systemctl daemon-reload
systemctl reset-failed palisade-agent.service || true
systemctl restart --no-block palisade-agent.service
"#;

/// The change that a guard is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Change {
    pub revision: u64,
    /// The agent could apply files before it. One that no longer can would remove the change again.
    pub allowed_files: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Armed,
    Restoring,
    Restored,
}

pub(super) struct Guard<'a> {
    pub machine: &'a Machine,
    /// The directory of the journal.
    pub dir: &'a Path,
}

impl Guard<'_> {
    /// Nothing if there is no guard.
    pub fn stage(&self) -> io::Result<Option<(Stage, Change)>> {
        let stages = [
            ("armed", Stage::Armed),
            ("restoring", Stage::Restoring),
            ("restored", Stage::Restored),
        ];
        for (name, stage) in stages {
            if let Some(bytes) = durable::read(&self.dir.join(DIRECTORY).join(name))? {
                return Ok(Some((stage, serde_json::from_slice(&bytes)?)));
            }
        }
        Ok(None)
    }

    /// Starts the timer that puts `earlier` back.
    pub async fn arm(&self, change: Change, earlier: &BTreeMap<String, Content>) -> io::Result<()> {
        self.remove().await?;
        let (dir, earlier) = (std::path::absolute(self.dir.join(DIRECTORY))?, earlier.clone());
        let service = format!(
            "[Unit]\nDescription=Restore the files of {AGENT_UNIT}\n\n[Service]\nType=oneshot\n\
             WorkingDirectory={}\nExecStart=/bin/sh restore\n",
            dir.display().to_string().replace('%', "%%")
        );
        let timer = format!(
            "[Timer]\nOnActiveSec={SECONDS}\nAccuracySec=1\n\n[Install]\nWantedBy=timers.target\n"
        );

        let write = move || {
            fs::create_dir_all(&dir)?;
            let mut paths = String::new();
            for (path, content) in &earlier {
                content.save_below(&dir.join("earlier"), path)?;
                paths.push_str(&format!("{path}\n"));
            }
            durable::write(&dir.join("paths"), paths.as_bytes(), 0o600)?;
            durable::write(&dir.join("restore"), SCRIPT.as_bytes(), 0o600)?;
            durable::write(&dir.join("armed"), &serde_json::to_vec(&change)?, 0o600)
        };
        blocking(write).await.flatten()?;

        for (name, text) in [(SERVICE, service), (TIMER, timer)] {
            self.machine.set_file(&unit_path(name), Content::of_text(&text, 0o644)).await?;
        }
        self.machine.systemctl("enable", TIMER).await?;
        self.machine.systemctl("restart", TIMER).await
    }

    /// Keeps the change. Returns false if the timer has fired first.
    pub async fn disarm(&self) -> io::Result<bool> {
        let armed = self.dir.join(DIRECTORY).join("armed");
        if if_found(fs::remove_file(armed))?.is_none() {
            return Ok(false);
        }
        self.remove().await.map(|()| true)
    }

    /// Removes the timer and all its files.
    pub async fn remove(&self) -> io::Result<()> {
        if self.machine.file(&unit_path(TIMER)).await? != Content::Absent {
            self.machine.systemctl("stop", TIMER).await?;
            self.machine.systemctl("disable", TIMER).await?;
            for name in [TIMER, SERVICE] {
                self.machine.set_file(&unit_path(name), Content::Absent).await?;
            }
        }
        let dir = self.dir.join(DIRECTORY);
        blocking(move || if_found(fs::remove_dir_all(dir)).map(drop)).await.flatten()
    }
}
