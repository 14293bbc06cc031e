//! Sends and receives a volume's files: for a move, and for `palisade volume cp`.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use palisade_mirror::{Meter, Source, Summary, Target, over, receive, send};
use palisade_node_config::volumes::{Order, Pool, Report, Transfer};
use palisade_tunnel::{Control, Failure, Tunnel};
use serde::{Deserialize, Serialize};

use super::{VolumeWork, exchange::Granted};
use crate::driver::{
    Problem,
    content::{
        IMPORTED, OWNER, SEEDED,
        directory::{FOLLOWING, Following, serve_comparison},
    },
    prepare::io_problem,
    read_json, write_json,
};

/// The code with which a source says that it has never been used.
const UNUSED: &str = "VOLUME_UNUSED";
const CLOSE_LIMIT: Duration = Duration::from_secs(2);

/// What the agent knows about a volume. It travels with the files.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Note {
    owner: Option<(u32, u32)>,
    is_seeded: bool,
    is_imported: bool,
    generations: Vec<String>,
    following: Option<Following>,
}

impl Note {
    /// A container finds the owners as they were. A process is given the files of the directory's owner.
    pub(super) fn of_import(dir: &Path) -> io::Result<Self> {
        let top = require_directory(&dir.join("data"))?;
        let owner = Some((top.uid(), top.gid()));
        Ok(Self { owner, is_seeded: true, is_imported: true, ..Self::default() })
    }

    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            owner: read_json(&dir.join(OWNER))?,
            is_seeded: dir.join(SEEDED).try_exists()?,
            is_imported: dir.join(IMPORTED).try_exists()?,
            generations: Vec::new(),
            following: read_json(&dir.join(FOLLOWING))?.map(Following::for_move),
        })
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        if self.is_seeded {
            fs::write(dir.join(SEEDED), "")?;
        }
        if self.is_imported {
            fs::write(dir.join(IMPORTED), "")?;
        }
        self.following.iter().try_for_each(|one| write_json(&dir.join(FOLLOWING), one))?;
        self.owner.map_or(Ok(()), |owner| write_json(&dir.join(OWNER), &owner))
    }
}

pub(super) fn problem(failure: Failure) -> Problem {
    let message = failure.hint.iter().fold(failure.detail, |text, hint| format!("{text}; {hint}"));
    Problem::new(&failure.code, message)
}

fn target(dir: &Path, inventory: Option<PathBuf>, keeps_privileges: bool) -> Target {
    let mut target = Target::default();
    (target.path, target.inventory) = (dir.join("data"), inventory);
    target.keeps_privileges = keeps_privileges;
    target
}

/// The agent later follows this path as root, so it must not be a link.
pub(super) fn require_directory(data: &Path) -> io::Result<fs::Metadata> {
    Some(fs::symlink_metadata(data)?)
        .filter(fs::Metadata::is_dir)
        .ok_or_else(|| io::Error::other("a volume can only be filled from a directory"))
}

fn report(summary: &Summary) -> Report {
    Report { bytes: summary.bytes, ..Default::default() }
}

impl VolumeWork {
    /// Receives one pass of a move.
    pub(super) async fn copy(
        &self,
        order: &Order,
        volume: &str,
        (is_last, is_trusted): (bool, bool),
        meter: Arc<Meter>,
    ) -> Result<Report, Problem> {
        let (lock, dir) = self.volumes.lock_new(volume, false, order.pool).await?;
        let (disks, id) = (self.volumes.disks.clone(), volume.to_owned());
        let mut tunnel = self.connect(&order.key).await?;
        let work = move |link| {
            let (_lock, inventory) = (lock, dir.join("inventory"));
            let summary =
                receive(link, &target(&dir, Some(inventory.clone()), is_trusted), &meter)?;
            require_directory(&dir.join("data"))?;
            if is_last {
                fs::remove_file(inventory)?;
                let note: Note = serde_json::from_slice(&summary.note)?;
                note.write(&dir)?;
                disks.filled(&id, note.generations)?;
            }
            Ok(summary)
        };
        let received = over(&mut tunnel, work).await;
        let last = received.as_ref().err().cloned().map(Control::Error);
        // The result does not depend on whether the source learns of it.
        tokio::spawn(tokio::time::timeout(CLOSE_LIMIT, tunnel.close(last)));
        match received {
            Ok(summary) => Ok(report(&summary)),
            Err(failure) if failure.code == UNUSED => {
                let report = Report { is_unused: true, ..Default::default() };
                Ok(report)
            }
            Err(failure) => Err(problem(failure)),
        }
    }

    /// Serves a tunnel that a replica has asked for. Returns its last message.
    pub(crate) async fn serve(
        &self,
        transfer: Transfer,
        tunnel: &mut Tunnel,
    ) -> Result<Option<Control>, Failure> {
        let mut source = Source::default();
        let pool = match &transfer {
            Transfer::ReceiveIntoPool { pool, .. } => Some(*pool),
            _ => None,
        };
        match transfer {
            Transfer::Pass { volume, is_used, is_last } => {
                (source.is_still, source.is_repeated) = (is_last, !is_last);
                self.send(&volume, is_used, source, tunnel).await?;
            }
            Transfer::Export { volume, path, is_of_one_moment } => {
                source.below = path.into();
                if is_of_one_moment {
                    source.base = self.readable_dir(&volume, true).await?.join("data");
                    self.captures.download(volume, source, tunnel).await?;
                } else {
                    self.send(&volume, true, source, tunnel).await?;
                }
            }
            Transfer::ExportSnapshot { volume, snapshot, path } => {
                let (part, _pin) = self.volumes.snapshot(&volume, &snapshot).await?;
                source.base = part.dir.join("data");
                source.below = path.into();
                // Its volume may have been purged meanwhile.
                let confirm = move || require_directory(&part.dir).map(drop);
                over(tunnel, move |link| send(link, &source, &Meter::default(), confirm)).await?;
            }
            Transfer::Receive { volume, work, is_trusted }
            | Transfer::ReceiveIntoPool { volume, work, is_trusted, .. } => {
                let taken =
                    || Failure::new("CONFLICT", "the volume has been sent its files already");
                let (meter, done) = self.begin(&work).ok_or_else(taken)?;
                let received = self.import(&volume, pool, is_trusted, meter, tunnel).await;
                // Its job may have ended.
                let _ =
                    done.send(received.clone().map_err(|failure| {
                        Problem::new("IMPORT_FAILED", problem(failure).message)
                    }));
                received?;
            }
            Transfer::Compare { volume, tenant, seed } => {
                let begin = self.volumes.begin_following(&self.uploads, &volume, (&tenant, &seed));
                let dir = tunnel.sender.wait(begin).await??;
                over(tunnel, move |link| serve_comparison(&dir, link)).await?;
            }
            Transfer::Exchange { volume: id, tenant, seed, may_write } => {
                Granted { work: self.clone(), id, tenant, seed, may_write }.serve(tunnel).await?;
            }
            Transfer::ExchangeCopies { task, may_write } => {
                self.exchange_copies(&task, may_write, tunnel).await?;
            }
        }
        Ok(None)
    }

    /// The directory with a volume's `data`. It fails if that is missing.
    async fn readable_dir(&self, volume: &str, is_used: bool) -> Result<PathBuf, Failure> {
        let dir = self.volumes.readable_dir(volume).await?;
        let data = dir.join("data");
        if !data.try_exists().map_err(|error| io_problem("cannot read the volume", &error))? {
            let code = if is_used { "VOLUME_MISSING" } else { UNUSED };
            return Err(Failure::new(code, format!("{} is missing from its node", data.display())));
        }
        Ok(dir)
    }

    async fn send(
        &self,
        volume: &str,
        is_used: bool,
        mut source: Source,
        tunnel: &mut Tunnel,
    ) -> Result<(), Failure> {
        let still = match source.is_still {
            true => Some(tunnel.sender.wait(self.volumes.still(volume)).await??),
            false => None,
        };
        let dir = self.readable_dir(volume, is_used).await?;
        source.base = dir.join("data");
        let (disks, id) = (self.volumes.disks.clone(), volume.to_owned());
        let work = move |link| {
            let mut note = Note::read(&dir)?;
            if source.is_still {
                match disks.change(&id, |disk| note.generations = disk.hand_over()) {
                    // A volume must be able to leave a disk that is full or has become read-only.
                    Err(error) if !note.generations.is_empty() => {
                        tracing::warn!(volume = id, %error, "cannot record that a volume moves");
                    }
                    recorded => recorded?,
                }
            }
            source.note = serde_json::to_vec(&note)?;
            let confirm =
                || still.map_or(Ok(()), |still| still.confirm().map_err(io::Error::other));
            send(link, &source, &Meter::default(), confirm)
        };
        over(tunnel, work).await.map(drop)
    }

    async fn import(
        &self,
        volume: &str,
        pool: Option<Pool>,
        is_trusted: bool,
        meter: Arc<Meter>,
        tunnel: &mut Tunnel,
    ) -> Result<Report, Failure> {
        let (lock, dir) = self.volumes.lock_new(volume, false, pool).await?;
        let (disks, id) = (self.volumes.disks.clone(), volume.to_owned());
        let work = move |link| {
            let _lock = lock;
            let summary = receive(link, &target(&dir, None, is_trusted), &meter)?;
            Note::of_import(&dir)?.write(&dir)?;
            disks.filled(&id, Vec::new())?;
            Ok(report(&summary))
        };
        over(tunnel, work).await
    }
}
