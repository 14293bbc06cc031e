//! The Git commit that a deploy comes from.

use std::{path::Path, process::Command};

use serde::{Deserialize, Serialize};

const SHOWN_DIGITS: usize = 7;
const SUBJECT_CHARS_MAX: usize = 200;

/// The `commit` of a deploy.
#[derive(Serialize, Deserialize)]
pub(super) struct Commit {
    id: String,
    pub subject: String,
    dirty: bool,
}

impl Commit {
    /// The one that is checked out. `None` without Git, and outside a repository.
    pub fn of(directory: &Path) -> Option<Self> {
        let git = |args: &[&str]| {
            let output = Command::new("git").args(args).current_dir(directory).output().ok()?;
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        };
        let head = git(&["log", "-1", "--no-show-signature", "--format=%H %s"])?;
        let changes =
            git(&["--no-optional-locks", "status", "--porcelain", "--untracked-files=no"])?;

        let (id, subject) = head.split_once(' ')?;
        let subject = subject.chars().filter(|letter| !letter.is_control());
        Some(Self {
            id: id.to_owned(),
            subject: subject.take(SUBJECT_CHARS_MAX).collect(),
            dirty: !changes.is_empty(),
        })
    }

    /// Its short hash, with `-dirty` if files had changed since.
    pub fn label(&self) -> String {
        let short = self.id.get(..SHOWN_DIGITS).unwrap_or(&self.id);
        if self.dirty { format!("{short}-dirty") } else { short.to_owned() }
    }
}
