//! Each warning says whether it is harmless (`WARN-1`).

use std::fs;

use palisade_test_support::{root, sources};

/// The files below these directories whose code, without tests and white space, contains a text.
fn containing(directories: &[&str], text: &str) -> Vec<String> {
    let root = root();
    let mut found = Vec::new();
    for file in directories.iter().flat_map(|directory| sources(&root.join(directory))) {
        let source = fs::read_to_string(&file).unwrap();
        let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
        if String::from_iter(code.split_whitespace()).contains(text) {
            found.push(file.strip_prefix(root).unwrap().display().to_string());
        }
    }
    found.sort();
    found
}

#[test]
fn a_command_prints_a_warning_only_with_its_kind() {
    let printers = containing(&["cli/src", "src"], "say(format!(\"warning:");
    assert_eq!(printers, ["cli/src/output/warning.rs"], "use `output::warn`");
    assert_eq!(containing(&["cli/src", "src"], "say(\"warning:"), [""; 0], "use `output::warn`");
}

#[test]
fn a_step_sets_a_warning_only_with_its_kind() {
    let setters = containing(&["modules"], ".output(\"warning\"");
    assert_eq!(setters, ["modules/jobs/src/step.rs"], "use `Step::warn`");
}
