//! The host's kernel, files and systemd.

use std::{fs, io, path::PathBuf};

use super::{files::Content, journal::UnitState};
use crate::system::{blocking, program};

pub(super) struct Machine {
    /// `/`, except in tests.
    pub root: PathBuf,
    /// What precedes the name of a program.
    pub programs: PathBuf,
}

impl Machine {
    pub fn real() -> Self {
        Self { root: "/".into(), programs: PathBuf::new() }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    pub async fn run(&self, name: &str, args: &[&str]) -> io::Result<String> {
        program::run(&self.programs.join(name).to_string_lossy(), args, "").await
    }

    /// A module that is built into the kernel may have no entry here. Loading it then does nothing.
    pub fn has_module(&self, name: &str) -> bool {
        self.path(&format!("sys/module/{}", name.replace('-', "_"))).exists()
    }

    pub fn sysctl(&self, path: &str) -> io::Result<String> {
        let text = fs::read_to_string(self.path(&format!("proc/sys/{path}")));
        let text = text.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::other("this kernel has no such parameter"),
            _ => error,
        })?;
        Ok(words(&text))
    }

    pub async fn set_sysctl(&self, path: &str, value: &str) -> io::Result<()> {
        let (path, line) = (self.path(&format!("proc/sys/{path}")), format!("{value}\n"));
        let written = blocking(move || fs::write(path, line)).await.flatten();
        written.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput => {
                io::Error::other(format!("the kernel refuses {value:?}"))
            }
            _ => error,
        })
    }

    pub async fn file(&self, path: &str) -> io::Result<Content> {
        let path = self.path(path);
        blocking(move || Content::read(&path)).await.flatten()
    }

    pub async fn set_file(&self, path: &str, content: Content) -> io::Result<()> {
        let path = self.path(path);
        blocking(move || content.write(&path)).await.flatten()
    }

    /// A unit's state, and whether that is how an enabled and started unit looks.
    pub async fn unit(&self, name: &str) -> io::Result<(UnitState, bool)> {
        let fields = "--property=ActiveState,UnitFileState,Type,Result";
        let shown = self.run("systemctl", &["show", fields, "--", name]).await?;
        let is = |field: &str, values: &[&str]| {
            let value = shown.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix('='));
            values.contains(&value.unwrap_or_default())
        };
        let state = UnitState {
            // The others cannot be enabled, or are by other means.
            is_enabled: !is("UnitFileState", &["disabled", "masked", "masked-runtime", "bad", ""]),
            is_active: is("ActiveState", &["active", "reloading"]),
        };
        let has_run = is("Type", &["oneshot"])
            && is("Result", &["success"])
            && !is("ActiveState", &["failed"]);
        Ok((state, state.is_enabled && (state.is_active || has_run)))
    }

    pub async fn systemctl(&self, verb: &str, name: &str) -> io::Result<()> {
        self.run("systemctl", &[verb, "--", name]).await.map(drop)
    }
}

/// The kernel separates the numbers of a value with tabs.
pub(super) fn words(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}
