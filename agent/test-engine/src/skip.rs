//! The one way for a test to report that this machine cannot run it.
//!
//! `tests/run` counts these reports by their reason. Where `CI` is set, a skip is a failure, because nobody reads the
//! output of a run that passes.

use std::{fmt, io::Write};

use crate::which;

/// What a test needs, and does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// The rights of root, including those to create namespaces and to mount.
    Root,
    /// A program or library that `.ci/install` installs.
    Program(&'a str),
    /// Something that no package provides, such as a feature of the kernel.
    Machine(&'a str),
}

impl fmt::Display for Need<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => write!(f, "the tests lack the rights of root"),
            Self::Program(name) => write!(f, "{name} is not installed"),
            Self::Machine(what) => write!(f, "this machine lacks {what}"),
        }
    }
}

/// Reports that the calling test, or a part of it, does not run. The test must then return.
#[track_caller]
pub fn skip(need: Need<'_>) {
    assert!(std::env::var_os("CI").is_none(), "no test may be skipped in CI, but {need}");

    // The harness names each test's thread after the test. It captures `eprintln!`, but not a direct write, and a single
    // write keeps the line whole while other tests print.
    let thread = std::thread::current();
    let line = format!("skipped: {}: {need}\n", thread.name().unwrap_or("unnamed"));
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Returns `is_met`, and reports a skip if it is false.
#[must_use]
#[track_caller]
pub fn has(need: Need<'_>, is_met: bool) -> bool {
    if !is_met {
        skip(need);
    }
    is_met
}

/// Whether all these programs are installed. Reports a skip for the first that is not.
#[must_use]
#[track_caller]
pub fn has_programs(names: &[&str]) -> bool {
    names.iter().all(|name| has(Need::Program(name), which(name).is_some()))
}

/// Whether the tests run as root. Reports a skip if not.
#[must_use]
#[track_caller]
pub fn has_root() -> bool {
    has(Need::Root, rustix::process::geteuid().is_root())
}
