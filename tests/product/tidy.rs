//! What every file of the repository must be like.

use std::{fs, path::Path, process::Command};

use palisade_test_support::{has_programs, root};

use crate::workspace::contains;

const LINES_MAX: usize = 800;

/// The text files that Git tracks, with their content. A copy without `.git` counts those that it would not ignore.
fn tracked() -> Vec<(String, String)> {
    let root = root();
    let mut out = Command::new("git").args(["ls-files", "-z"]).current_dir(root).output().unwrap();
    if !out.status.success() {
        let empty = tempfile::tempdir().unwrap();
        let script = "git init -q && git ls-files -z --others --exclude-standard";
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(root);
        out = shell.env("GIT_DIR", empty.path()).env("GIT_WORK_TREE", root).output().unwrap();
    }
    assert!(out.status.success(), "{out:?}");
    let names = String::from_utf8(out.stdout).unwrap();
    let read = |name: &str| {
        // A file may be removed and not yet committed; one that is no text is no matter here, and neither are bytes
        // that were written to be read as they are.
        if name.contains("/golden/") || name.contains("/vendor/") {
            return None;
        }
        let text = fs::read_to_string(root.join(name)).ok()?;
        Some((name.to_owned(), text))
    };
    names.split('\0').filter(|name| !name.is_empty()).filter_map(read).collect()
}

/// Asserts that no file is found wanting.
#[track_caller]
fn every(look: impl Fn(&str, &str) -> Vec<String>) {
    if !has_programs(&["git"]) {
        return;
    }
    let wrong: Vec<String> = tracked()
        .iter()
        .flat_map(|(name, text)| {
            look(name, text).into_iter().map(move |why| format!("{name}: {why}"))
        })
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// The lines in which one of these stands. The words are put together by the caller, so that this
/// file does not find itself.
fn lines_with(text: &str, words: &[String]) -> Vec<String> {
    if !words.iter().any(|word| contains(text, word)) {
        return Vec::new();
    }

    let numbered = text.lines().enumerate();
    let found = numbered.filter(|(_, line)| words.iter().any(|word| line.contains(word)));
    found.map(|(at, line)| format!("line {}: {}", at + 1, line.trim())).collect()
}

#[test]
fn no_file_is_longer_than_a_person_reads() {
    every(|name, text| {
        let lines = text.lines().count();
        let is_made = name.ends_with(".lock")
            || name.ends_with(".rs.inc")
            || name.ends_with(".schema.json")
            || name.contains("openapi")
            || name.contains("/snapshots/");
        if lines > LINES_MAX && !is_made { vec![format!("{lines} lines")] } else { vec![] }
    });
}

#[test]
fn every_planted_defect_has_a_nightly_run_that_must_catch_it() {
    let simulator = include_str!("../../chaos/sim/src/planted.rs");
    let rig = include_str!("../../.ci/nightly");
    let is_run = |defect: &str| {
        simulator.contains(&format!("\"{defect}\"")) || rig.contains(&format!("catches {defect} "))
    };
    every(|name, text| {
        if Path::new(name).extension().is_none_or(|extension| extension != "rs") {
            return vec![];
        }
        let defects =
            text.split("planted::named(\"").skip(1).filter_map(|rest| rest.split('"').next());
        defects
            .filter(|defect| !is_run(defect))
            .map(|defect| format!("nothing plants {defect}"))
            .collect()
    });
}

#[test]
fn nothing_is_left_to_do() {
    let words = [["TO", "DO"], ["FIX", "ME"], ["todo", "!("], ["unimplemented", "!("]];
    let words = words.map(|parts| parts.concat());
    every(|_, text| lines_with(text, &words));
}

#[test]
fn no_file_names_a_place_on_one_machine() {
    let words = [["../", "shared"], ["/work", "/main"], ["/ro", "ot/"], ["/home", "/"]];
    let words = words.map(|parts| parts.concat());
    // Paths of Hetzner's rescue system.
    let is_rescue = |name: &str| name.starts_with("providers/") && name.contains("/rescue");
    every(|name, text| if is_rescue(name) { vec![] } else { lines_with(text, &words) });
}

#[test]
fn no_file_holds_characters_that_cannot_be_seen() {
    let is_hidden = |c: char| {
        (c.is_control() && !matches!(c, '\n' | '\t'))
            || matches!(c, '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
    };
    every(|_, text| {
        let numbered = text.lines().enumerate();
        let found = numbered.filter(|(_, line)| line.chars().any(is_hidden));
        found.map(|(at, line)| format!("line {}: {line:?}", at + 1)).collect()
    });
}

#[test]
fn every_module_says_what_it_is() {
    every(|name, text| {
        // What tests a module beside it is described by that module.
        let is_test = name.ends_with("tests.rs") || name.contains("tests/");
        if name.ends_with(".rs") && !is_test && !text.starts_with("//!") {
            vec!["does not begin with `//!`".to_owned()]
        } else {
            vec![]
        }
    });
}

#[test]
fn tests_report_a_skip_only_through_the_helper() {
    let words = [["var_os(\"C", "I\")"], ["var(\"C", "I\")"], ["\"skip", "ped: "]];
    let words = words.map(|parts| parts.concat());
    // The CLI reads the variable to tell a job's checkout from a person's.
    let may_spell_it = [
        "agent/test-engine/src/skip.rs",
        "cli/src/commands/app/checkout.rs",
        "tests/product/tooling.rs",
    ];
    every(|name, text| {
        let is_checked = is_rust(name) && !may_spell_it.contains(&name);
        if is_checked { lines_with(text, &words) } else { vec![] }
    });
}

/// The kernel may give a port that was released to another test. `palisade_test_support::port` has ports that are safe.
#[test]
fn no_test_binds_a_port_only_to_learn_its_number() {
    let binds = [":0\")", ", 0))"];
    let releases = [".unwrap().local_addr()", ".await.unwrap().local_addr()", "?.local_addr()"];
    let words = binds.iter().flat_map(|bind| releases.map(|release| [bind, release].concat()));
    let words = Vec::from_iter(words);
    every(|name, text| if is_rust(name) { lines_with(text, &words) } else { vec![] });
}

fn is_rust(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == "rs")
}
