//! The manual is true: its links resolve, its commands parse and its generated pages are current.
//! `tests/e2e/manual.rs` runs its examples.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a failure here is the test's failure"
)]

mod checks_reference;
mod cli_reference;
mod commands;
mod invariants;
mod links;
mod markdown;
mod spec_reference;

use std::fs;

use palisade_test_support::root;

/// Compares a generated file with `text`. With `UPDATE_GOLDEN` set, rewrites the file first.
#[track_caller]
fn golden(path: &str, text: &str) {
    let file = root().join(path);
    let is_current = || fs::read_to_string(&file).is_ok_and(|committed| committed == text);
    if std::env::var_os("UPDATE_GOLDEN").is_some() && !is_current() {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        // Other tests read the manual at the same time, so they must not see half a file.
        let partial = file.with_extension("partial");
        fs::write(&partial, text).unwrap();
        fs::rename(&partial, &file).unwrap();
    }
    assert!(is_current(), "{path} is stale: run this test with UPDATE_GOLDEN=1");
}

/// Help text as one line of Markdown that fits in a table cell.
fn cell(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let parts = line.split('`').enumerate().map(|(position, part)| {
        let is_code = position % 2 == 1;
        if is_code { part.to_owned() } else { part.replace('<', "\\<").replace('*', "\\*") }
    });
    parts.collect::<Vec<_>>().join("`")
}
