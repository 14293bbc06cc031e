//! History's directory on disk: which cluster it belongs to, and how it is moved aside.
//!
//! ```text
//! data/history/about.json   format, cluster and lineage
//! data/history/reached      the watermark of the last write; a store that reopens with less is damaged
//! data/history/store/       sled's files
//! data/history.aside-1/     an unusable history; the newest two are kept
//! ```

use std::{fs, io, os::unix::fs::FileExt, path::PathBuf, sync::Arc};

use palisade_files::sync_dir;

use crate::Identity;

use super::{
    archive::Book,
    kv::{ShelfError, Shelved},
    rows::{Progress, Reached, open as open_row, seal},
    sled_kv::SledShelf,
};

/// The format of a new history, in which each row has its own key.
const FIRST_FORMAT: u32 = 1;
/// The newest format, which also has blocks.
const FORMAT: u32 = 2;
const ASIDE: &str = "history.aside-";
/// How many set-aside histories are kept for inspection.
const ASIDE_MAX: usize = 2;

#[derive(Debug, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct About {
    format: u32,
    #[serde(default)]
    cluster: String,
    #[serde(default)]
    lineage: String,
}

/// A replica's history on the disk.
pub(super) struct Place {
    data: PathBuf,
    identity: Arc<Identity>,
}

/// The result of opening the directory.
pub(super) enum Opened {
    Book(Book),
    /// A newer release wrote it, so it is left unchanged.
    Newer(String),
}

fn number(name: &str) -> Option<u64> {
    name.strip_prefix(ASIDE)?.parse().ok()
}

impl Place {
    pub(super) fn new(data: PathBuf, identity: Arc<Identity>) -> Self {
        Self { data, identity }
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.data.join("history")
    }

    fn about(&self) -> PathBuf {
        self.dir().join("about.json")
    }

    fn error(&self, what: &str, error: &io::Error) -> ShelfError {
        if crate::disk::is_full(error) {
            return ShelfError::Full;
        }
        ShelfError::Broken(format!("cannot {what} {}: {error}", self.dir().display()))
    }

    /// Opens the existing history, or creates one.
    pub(super) fn open(&self) -> Shelved<Opened> {
        let format = match fs::read(self.about()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.describe(FIRST_FORMAT).map_err(|error| self.error("create", &error))?;
                FIRST_FORMAT
            }
            Err(error) => return Err(self.error("read", &error)),
            Ok(text) => {
                let about: About = serde_json::from_slice(&text).map_err(|error| {
                    let file = self.about();
                    ShelfError::Broken(format!("{} is corrupt: {error}", file.display()))
                })?;
                if about.format > FORMAT {
                    return Ok(Opened::Newer(format!(
                        "{} has format {}, but this release ({}) supports formats up to {FORMAT}: it is left \
                         unchanged, and history is not recorded until the newer release runs again",
                        self.dir().display(),
                        about.format,
                        env!("CARGO_PKG_VERSION"),
                    )));
                }
                if about.lineage != self.identity.lineage {
                    let what = format!("it belongs to another lineage, {}", about.lineage);
                    return Err(ShelfError::Broken(what));
                }
                about.format
            }
        };
        let shelf = SledShelf::open(&self.dir().join("store"))?;
        let book = Book::open(Arc::new(shelf))?;
        self.check_reached(&book.progress)?;
        Ok(Opened::Book(Book { has_blocks: format == FORMAT, ..book }))
    }

    /// Raises the format before the first block is written, so that an older release does not take one for corruption.
    pub(super) fn allow_blocks(&self) -> Shelved<()> {
        self.describe(FORMAT).map_err(|error| self.error("raise the format of", &error))
    }

    /// Detects lost data: a damaged store can open cleanly with old contents, or empty.
    fn check_reached(&self, progress: &Progress) -> Shelved<()> {
        let file = self.dir().join("reached");
        let sealed = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read.map_err(|error| self.error("read", &error))?,
        };
        // The watermark is not synced, so a power cut may leave a partial one. Ignore it then.
        let Ok(reached) = open_row::<Reached>(&sealed, "the watermark") else { return Ok(()) };
        if reached.is_within(progress) {
            return Ok(());
        }
        Err(ShelfError::Broken(format!(
            "it has lost data: it has audit records up to {}, events up to {} and log entries up to {}, but {}, \
             {} and {} were durable",
            progress.audit_last,
            progress.event_last,
            progress.through,
            reached.audit,
            reached.event,
            reached.through
        )))
    }

    /// Writes the watermark after the store was synced. The watermark needs no sync: an older one only detects less
    /// loss.
    pub(super) fn note(&self, progress: &Progress) -> Shelved<()> {
        let sealed = seal(&Reached::from(progress));
        let file = self.dir().join("reached");
        let written = fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(file)
            .and_then(|file| file.write_all_at(&sealed, 0));
        written.map_err(|error| self.error("write the watermark in", &error))
    }

    fn describe(&self, format: u32) -> io::Result<()> {
        let dir = self.dir();
        fs::create_dir_all(&dir)?;
        let Identity { cluster, lineage, .. } = self.identity.as_ref().clone();
        let text = serde_json::to_vec_pretty(&About { format, cluster, lineage })?;
        palisade_files::replace(&self.about(), &text, 0o644)?;
        sync_dir(&self.data)
    }

    /// The set-aside directories, oldest first.
    pub(super) fn aside(&self) -> Vec<PathBuf> {
        let Ok(entries) = fs::read_dir(&self.data) else { return vec![] };
        let mut found: Vec<(u64, PathBuf)> = entries
            .flatten()
            .filter_map(|entry| Some((number(entry.file_name().to_str()?)?, entry.path())))
            .collect();
        found.sort();
        found.into_iter().map(|(_, path)| path).collect()
    }

    /// Renames the directory so that a new history can start.
    pub(super) fn set_aside(&self) -> Shelved<PathBuf> {
        let mut aside = self.aside();
        while aside.len() >= ASIDE_MAX {
            let oldest = aside.remove(0);
            fs::remove_dir_all(&oldest)
                .map_err(|error| self.error("free space next to", &error))?;
        }
        let last = aside.last().and_then(|path| number(path.file_name()?.to_str()?));
        let to = self.data.join(format!("{ASIDE}{}", last.unwrap_or(0) + 1));
        let moved = fs::rename(self.dir(), &to).and_then(|()| sync_dir(&self.data));
        moved.map_err(|error| self.error("move aside", &error))?;
        Ok(to)
    }
}
