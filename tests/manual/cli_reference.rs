//! Generates `docs/reference/commands/` from the CLI's own help.

use std::{collections::BTreeMap, fmt::Write, fs};

use clap::{Arg, Command};
use palisade_test_support::root;

use super::{cell, golden, markdown};

const DIR: &str = "docs/reference/commands";
const NOTICE: &str = "<!-- Generated from the help text by tests/manual/cli_reference.rs. -->\n\n";

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
}

fn about(command: &Command) -> String {
    cell(&command.get_about().map(ToString::to_string).unwrap_or_default())
}

fn row(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut text =
        arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    text.truncate(text.trim_end_matches('.').len());
    if arg.get_action().takes_values() {
        let choices = arg.get_possible_values();
        let choices: Vec<_> = choices
            .iter()
            .filter(|one| !one.is_hide_set())
            .map(clap::builder::PossibleValue::get_name)
            .collect();
        if !choices.is_empty() {
            write!(text, ". One of `{}`", choices.join("`, `")).unwrap();
        }
        if let Some(default) = arg.get_default_values().first() {
            write!(text, ". Default: `{}`", default.to_string_lossy()).unwrap();
        }
    }
    if let Some(variable) = arg.get_env() {
        write!(text, ". Environment: `{}`", variable.to_string_lossy()).unwrap();
    }
    format!("| {} | {}. |\n", cell(&format!("`{short}{arg}`")), cell(&text))
}

fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = args.map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | description |\n|---|---|\n{rows}") }
}

/// A command and its subcommands.
fn section(command: &Command, path: &str, globals: &[&Arg], page: &mut String) {
    let level = if page.ends_with(NOTICE) { "#" } else { "\n##" };
    let text =
        command.get_long_about().map_or_else(|| about(command), |long| cell(&long.to_string()));
    writeln!(page, "{level} {path}\n\n{}.", text.trim_end_matches('.')).unwrap();
    let aliases: Vec<&str> = command.get_visible_aliases().collect();
    if !aliases.is_empty() {
        writeln!(page, "Also: `{}`.", aliases.join("`, `")).unwrap();
    }
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    writeln!(page, "\n```usage\n{}\n```", usage.join("\n")).unwrap();
    // Some commands of `compose` have a `--timeout` of their own.
    let is_global = |arg: &Arg| {
        globals
            .iter()
            .any(|global| global.get_id() == arg.get_id() && global.get_help() == arg.get_help())
    };
    let is_own = |arg: &&Arg| !arg.is_hide_set() && !is_global(arg) && arg.get_id() != "help";
    page.push_str(&table(command.get_arguments().filter(is_own)));
    if let Some(examples) = command.get_after_long_help().or(command.get_after_help()) {
        writeln!(page, "\n```text\n{}\n```", examples.to_string().trim_end()).unwrap();
    }
    for sub in visible(command) {
        section(sub, &format!("{path} {}", sub.get_name()), globals, page);
    }
}

fn generate() -> BTreeMap<String, String> {
    let mut cli = palisade::Builder::new().command();
    cli.build();
    let globals: Vec<&Arg> = cli.get_arguments().filter(|arg| arg.is_global_set()).collect();
    let mut index = format!(
        "{NOTICE}# Command reference\n\n[Using the CLI](../cli.md) describes output formats, contexts and exit \
         codes.\n\n| command | description |\n|---|---|\n"
    );
    let mut commands: Vec<&Command> = visible(&cli).collect();
    commands.sort_by_key(|command| command.get_name());
    let mut pages = BTreeMap::new();
    for command in commands {
        let name = command.get_name();
        writeln!(index, "| [`{name}`]({name}.md) | {} |", about(command)).unwrap();
        let mut page = NOTICE.to_owned();
        section(command, &format!("palisade {name}"), &globals, &mut page);
        pages.insert(format!("{DIR}/{name}.md"), page);
    }
    write!(index, "\n## Global options\n{}", table(globals.iter().copied())).unwrap();
    pages.insert(format!("{DIR}/README.md"), index);
    pages
}

#[test]
fn the_command_reference_is_current() {
    let pages = generate();
    for (path, text) in &pages {
        golden(path, text);
    }
    for path in markdown::files(DIR, ".md").iter().filter(|path| !pages.contains_key(*path)) {
        let is_updating = std::env::var_os("UPDATE_GOLDEN").is_some();
        assert!(is_updating, "{path} describes no command: run this test with UPDATE_GOLDEN=1");
        fs::remove_file(root().join(path)).unwrap();
    }
}
