//! Parses `palisade compose`. Its commands give `-o` and `--timeout` meanings of their own, so it has its own tree, in
//! which our global options come before the command.

mod spelling;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use palisade_cli::{
    Global,
    commands::ComposeCommand,
    output::{self, Exit, Failure, Format, Outcome},
    usage,
};

pub(super) use self::spelling::{Line, respell};
use super::tips;

pub(super) const NAME: &str = "compose";
const ABOUT: &str = "Run a Docker Compose command line on the cluster";

/// Its entry in the whole tree. clap fills it in only for the help and the manual.
pub(super) fn entry() -> Command {
    Command::new(NAME).about(ABOUT).defer(fill)
}

/// `command` has our global options already.
fn fill(command: Command) -> Command {
    ComposeCommand::augment_args(command.mut_args(|arg| arg.global(false)))
        // The context's default tenant applies only to a command that has this flag.
        .mut_arg("tenant", |arg| arg.global(true))
        .args_override_self(true)
        .about(ABOUT)
        .long_about(None)
}

/// The tree that parses what follows `palisade compose`.
pub(super) fn tree(root: &Command) -> Command {
    let globals = root.get_arguments().filter(|arg| arg.is_global_set());
    let mut command = Command::new(NAME).bin_name("palisade compose").max_term_width(100);
    if let Some(footer) = root.find_subcommand(NAME).and_then(Command::get_after_help) {
        command = command.after_help(footer.clone());
    }
    fill(command.args(globals.map(|arg| arg.clone().hide(true))))
}

/// Compose's switches also take a value, as in `--menu=false`.
fn with_switch_values(command: Command) -> Command {
    let with_value = |arg: Arg| match arg.get_action() {
        ArgAction::SetTrue => arg.num_args(0..=1).require_equals(true),
        _ => arg,
    };
    command.mut_args(with_value).mut_subcommands(with_switch_values)
}

fn parse(root: &Command, args: &[OsString]) -> Result<(Command, ArgMatches), clap::Error> {
    let mut tree = tree(root);
    // Only where it is needed, because the help would show a value for each switch.
    let mut words = args.iter().filter_map(|arg| arg.to_str());
    if words
        .any(|word| word.starts_with('-') && (word.ends_with("=true") || word.ends_with("=false")))
    {
        tree = with_switch_values(tree);
    }

    match tree.try_get_matches_from_mut(args) {
        Ok(line) => Ok((tree, line)),
        Err(error) => Err(tips::for_compose(usage::near(error), &tree)),
    }
}

/// Runs the command, and returns the format in which to report its failure. The error is a request for help.
pub(super) fn run(root: Command, args: &[OsString]) -> Result<(Format, Outcome), clap::Error> {
    let (mut tree, line) = match parse(&root, args) {
        // Compose exits with 1 for a wrong command line too.
        Err(error) if error.use_stderr() => {
            let text = usage::plain(error).to_string();
            let failure = Failure::new(Exit::Error, text.trim_start_matches("error: ").trim_end());
            return Ok((Format::Table, Err(failure)));
        }
        parsed => parsed?,
    };
    let (global, command) =
        (Global::from_arg_matches(&line)?, ComposeCommand::from_arg_matches(&line)?);
    if command.is_empty() {
        return Ok((global.output, output::data(tree.render_help().to_string().as_bytes())));
    }

    palisade_cli::tenant::note(&tree, &line);
    palisade_cli::harms::note(&line);
    palisade_cli::hints::keep(root);
    palisade_https::proxy::use_environment();
    Ok((global.output, command.run(&global)))
}
