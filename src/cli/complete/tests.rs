//! What a Tab offers.

use clap::ValueEnum;

use super::*;
use crate::builder::Builder;

/// The cursor is at the end of `line`.
fn offered(root: &Command, line: &str) -> Vec<String> {
    let words = Vec::from_iter(line.split(' ').map(str::to_owned));
    let (word, before) = words.split_last().unwrap();
    candidates(root, before, word).into_iter().map(|candidate| candidate.word).collect()
}

#[test]
fn a_tab_offers_commands_flags_and_values() {
    let root = Builder::new().command();
    for (line, expected) in [
        ("workl", "workload"),
        ("wl", "wl"),
        ("wl sca", "scale"),
        ("tena", "tenant"),
        ("--context top nod", "node"),
        ("-o json top ", "nodes instances routes"),
        ("-ojson top r", "routes"),
        ("top --so", "--sort"),
        ("top --sort ", "name cpu memory"),
        ("top --sort cpu n", "nodes"),
        ("top --sort=m", "--sort=memory"),
        ("top --sort = m", "memory"),
        ("node ls --outp", "--output"),
        ("node ls -o j", "json"),
        ("node ls --he", "--help"),
        ("compose -f x.yaml kil", "kill"),
        ("--context prod compose up --force-r", "--force-recreate"),
    ] {
        assert_eq!(offered(&root, line).join(" "), expected, "{line}");
    }
}

#[test]
fn file_names_and_hidden_commands_are_left_to_the_shell() {
    let root = Builder::new().command();
    for line in
        ["workload apply -f ", "top nodes ", "exec web -- ls --", "shi", "top --none=", "é -é é"]
    {
        assert_eq!(offered(&root, line), [""; 0], "{line}");
    }
}

#[test]
fn a_new_shell_has_little_to_parse() {
    for shell in Shell::value_variants() {
        assert!(shell.script().len() < 1024, "{shell:?}");
    }
}
