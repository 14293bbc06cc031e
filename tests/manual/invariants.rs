//! `docs/internals/invariants.md` is generated from the headers of the source files.

use std::{fmt::Write, fs};

use palisade_test_support::{root, sources};

use super::{cell, golden};

const HEAD: &str = "\
<!-- Generated from the headers of the source files by tests/manual/invariants.rs. -->
# Invariants

Each invariant is stated in full at the top of the file that maintains it, and this index has its first sentence. Find the
tests that cite it with `git grep -w ID`. Many are also asserted in debug builds, or checked by the
[simulator and the fault rig](chaos.md).
";

const DIRECTORIES: [&str; 12] = [
    "state",
    "raft",
    "scheduler",
    "api",
    "libraries",
    "modules",
    "providers",
    "agent",
    "cli",
    "src",
    "chaos",
    "tests",
];

/// The items of a file's header that begin with an id, as the id and the first sentence.
fn invariants(code: &str) -> Vec<(String, String)> {
    let header = Vec::from_iter(code.lines().map_while(|line| line.strip_prefix("//!"))).join("\n");
    let is_id = |id: &str| {
        id.starts_with(|letter: char| letter.is_ascii_uppercase())
            && id.chars().all(|letter| {
                letter.is_ascii_uppercase() || letter.is_ascii_digit() || letter == '-'
            })
    };

    let mut found = Vec::new();
    for item in header.split("\n - `").skip(1) {
        let Some((id, text)) = item.split_once("` ").filter(|(id, _)| is_id(id)) else { continue };
        let paragraph = cell(text.split("\n\n").next().unwrap());
        let sentence = paragraph.split_inclusive(". ").next().unwrap().trim_end();
        found.push((id.to_owned(), without_links(sentence)));
    }
    found
}

/// Rustdoc's links lead nowhere in the manual.
fn without_links(text: &str) -> String {
    let mut text = text.to_owned();
    while let Some((before, after)) = text.split_once("](") {
        let (start, label) = before.rsplit_once('[').unwrap();
        text = format!("{start}{label}{}", after.split_once(')').unwrap().1);
    }
    text.replace("[`", "`").replace("`]", "`")
}

#[test]
fn the_index_of_invariants_is_current() {
    let mut page = HEAD.to_owned();
    for directory in DIRECTORIES {
        let mut files = sources(&root().join(directory));
        files.sort();
        let mut rows = String::new();
        for file in files {
            let path = file.strip_prefix(root()).unwrap().display();
            for (id, sentence) in invariants(&fs::read_to_string(&file).unwrap()) {
                writeln!(rows, "| [{id}](../../{path}) | {sentence} |").unwrap();
            }
        }
        if !rows.is_empty() {
            write!(page, "\n## `{directory}`\n\n| id | invariant |\n|---|---|\n{rows}").unwrap();
        }
    }
    golden("docs/internals/invariants.md", &page);
}
