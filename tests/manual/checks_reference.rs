//! `docs/reference/checks.md` is generated from the registry of checks, and that has every check in the source.

use std::{collections::BTreeSet, fs};

use palisade_contract::doctor::{CHECKS, Check, Source};
use palisade_test_support::{root, sources};

const HEAD: &str = "\
<!-- Generated from api/contract/src/doctor/checks.rs. Do not edit. -->
# Checks of doctor

Each finding of [`palisade doctor`](../guides/troubleshooting.md#check-the-cluster) has the name of one of these checks, a
severity, a message and a fix. `-o json` prints all findings as a flat list. Plugins can add checks.

| note | meaning |
|---|---|
| strict | Its warnings are errors with `--production`. |
| production | Only `--production` runs it. |
| CLI | The CLI runs it, so `GET /self-check` and notifications lack it. |
| consequence | While a server is down, `doctor` prints it below `servers.down`, whose steps replace its fix. |

| check | a finding means | notes |
|---|---|---|
";

/// Literals near findings that look like the name of a check: those of reconcilers, events, methods and steps.
const OTHER_NAMES: &[&str] = &[
    "app.prepare",
    "app.withdraw",
    "audit.sinks",
    "state.backup",
    "volume.evacuate",
    "workloads.outage",
];

fn notes(check: &Check) -> String {
    let notes = [
        (check.is_strict, "strict"),
        (check.source == Source::Risks, "production"),
        (check.source == Source::Client, "CLI"),
        (check.is_consequence, "consequence"),
    ];
    Vec::from_iter(notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)))
        .join(", ")
}

#[test]
fn the_reference_of_checks_is_current() {
    let row =
        |check: &Check| format!("| `{}` | {} | {} |\n", check.name, check.meaning, notes(check));
    super::golden(
        "docs/reference/checks.md",
        &(HEAD.to_owned() + &String::from_iter(CHECKS.iter().map(row))),
    );
}

/// The literals of the form `area.name` in the files that create findings.
fn names_in_source() -> BTreeSet<String> {
    let is_word = |word: &str| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
    };
    let mut names = BTreeSet::new();
    for dir in ["api/contract/src", "api/server/src", "cli/src/commands", "modules"] {
        for file in sources(&root().join(dir)) {
            let (path, code) = (file.to_string_lossy(), fs::read_to_string(&file).unwrap());
            let code = code.split("mod tests {").next().unwrap();
            let creates_findings = code.contains("Finding {") || code.contains("finding(");
            if !creates_findings || path.contains("tests") || path.contains("/repair/") {
                continue;
            }
            let is_name = |text: &&str| {
                text.split_once('.').is_some_and(|(area, name)| is_word(area) && is_word(name))
            };
            names.extend(code.split('"').filter(is_name).map(str::to_owned));
        }
    }
    names
}

#[test]
fn the_registry_has_exactly_the_checks_of_the_source() {
    let found = names_in_source();
    let is_unknown =
        |name: &&String| Check::named(name).is_none() && !OTHER_NAMES.contains(&name.as_str());
    let unknown = Vec::from_iter(found.iter().filter(is_unknown));
    assert!(unknown.is_empty(), "add these to api/contract/src/doctor/checks.rs: {unknown:?}");

    let is_literal = |name: &&str| name.contains('.') && !name.contains(char::is_uppercase);
    let names = CHECKS.iter().map(|check| check.name).filter(is_literal);
    let unused = Vec::from_iter(names.filter(|name| !found.contains(*name)));
    assert!(unused.is_empty(), "no code reports these: {unused:?}");
    assert!(CHECKS.is_sorted_by(|a, b| a.name < b.name), "keep the checks sorted, each once");
}
