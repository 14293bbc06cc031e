//! The whole command line: the commands of `palisade-cli`, those that modules declare, and the ones here, which run a
//! server or work on its files.

mod agent;
mod agent_manifests;
#[cfg(server)]
mod agent_node;
mod cluster;
mod complete;
mod compose;
#[cfg(server)]
mod dev;
mod hello;
mod help;
mod init;
#[cfg(not(server))]
mod linux_only;
mod login;
mod man;
#[cfg(server)]
mod serve;
mod tips;
pub(crate) mod ui;

use std::{ffi::OsString, process::ExitCode};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
pub use palisade_cli::{Global, Session};
use palisade_cli::{
    commands,
    declared::Declared,
    kinds,
    output::{self, Exit, Failure, Format, Outcome},
    usage,
};
use palisade_contract::cli::CliGroup;

#[cfg(not(server))]
use self::linux_only::{agent_node, dev, serve};
use crate::builder::Builder;

/// Run your apps on your own Linux machines, with HTTPS, rolling updates and backups.
#[derive(Debug, Parser)]
#[command(
    name = "palisade",
    version,
    propagate_version = false,
    disable_help_subcommand = true,
    arg_required_else_help = true,
    subcommand_required = true,
    max_term_width = 100,
    after_help = "Run `palisade <COMMAND> --help` for a command's options and examples.\n\n\
        Exit codes: 0 ok, 1 error, 2 usage or invalid input, 3 not found, 4 conflict, 5 denied,\n\
        6 unavailable, 7 timed out, 8 out of capacity or quota."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    noun: Noun,
}

#[derive(Debug, Subcommand)]
enum Noun {
    /// Run a complete development cluster on this machine
    Dev(dev::Dev),
    /// Open the web console in a browser, signed in
    Ui(ui::Ui),
    /// Sign in through the cluster's identity provider, as a person or a CI job
    Login(login::Login),
    /// End the session that `login` started
    Logout,
    #[command(flatten)]
    OfApps(Box<commands::AppCommand>),
    #[command(flatten)]
    Remote(commands::Command),
    /// Manage control-plane replicas, backups and upgrades
    Cluster(cluster::Cluster),
    /// Generate a shell completion script
    Completion(complete::Completion),
    /// Describe a command, or list all commands with --all
    Help(help::Help),
    /// Generate man pages
    Man(man::Man),
    /// Create the replica directories of a new cluster
    Init(init::Init),
    /// Run a control-plane replica
    Serve(serve::Serve),
    /// Join a cluster, run the node agent, and upgrade agents
    Agent(Box<agent::Agent>),
    /// Run a small demo HTTP server that reports its identity
    Hello(hello::Hello),
    /// Supervise one instance; run by the agent
    #[command(hide = true, disable_help_flag = true)]
    Shim(agent::Shim),
}

/// The commands that run for as long as the machine does. The whole command tree would cost each several megabytes.
#[derive(Debug, Parser)]
struct ServerCli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    server: Server,
}

#[derive(Debug, Subcommand)]
enum Server {
    Serve(serve::Serve),
    Agent(Box<agent::Agent>),
}

impl ServerCli {
    /// `None` for any other command line, and for help or a mistake, which the whole tree then reports.
    fn of(args: &[OsString]) -> Option<Self> {
        let is = |at: usize, word: &str| args.get(at).is_some_and(|arg| arg == word);
        (is(1, "serve") || (is(1, "agent") && is(2, "run")))
            .then(|| Self::try_parse_from(args).ok())?
    }
}

impl Builder {
    /// Runs the command line of this process with these modules.
    #[must_use]
    pub fn run(self) -> ExitCode {
        main(std::env::args_os(), self)
    }

    /// The whole command tree with these modules' commands, from which to generate documentation.
    #[must_use]
    pub fn command(&self) -> clap::Command {
        command(&Declared::of(&self.unchecked()))
    }

    /// Checks the modules and their commands, as far as that is possible without a replica's directory.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, naming the module and the rule that it breaks.
    pub fn check(&self) -> palisade_contract::Result<()> {
        let assembled = self.assemble(crate::builder::Settings::offline())?;
        Declared::of(assembled.registry.modules())
            .check(&Cli::command().subcommand(compose::entry()))
    }
}

/// Runs the program with these arguments (the first is its name).
#[must_use]
pub fn main(args: impl IntoIterator<Item = OsString>, builder: Builder) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().collect();
    // There is one long-lived shim per instance, so it starts without argument parsing or an async runtime.
    #[cfg(server)]
    if args.get(1).is_some_and(|arg| arg == "shim") {
        return palisade_agent::shim::main(args.into_iter().skip(2));
    }
    #[cfg(feature = "planted")]
    if let Ok(name) = std::env::var("PALISADE_PLANT") {
        palisade_state::planted::choose_for_process(name);
    }
    let (format, outcome) = match check(&args, &builder) {
        Err(failure) if usage::asks_for_json(&args) => (Format::Json, Err(failure)),
        Err(failure) => (Format::Table, Err(failure)),
        Ok(()) => match parse_and_run(&args, builder) {
            Ok(ran) => ran,
            Err(error) => return usage::report(error, &args).into(),
        },
    };
    match outcome.and_then(|()| output::require_done()) {
        Ok(()) => Exit::Ok.into(),
        #[cfg(server)]
        Err(failure) if format != Format::Json && crate::serve::log::journal::is_stderr() => {
            crate::serve::log::journal::complain(&failure);
            failure.exit.into()
        }
        Err(failure) => {
            output::complain(format, &failure);
            failure.exit.into()
        }
    }
}

/// What must hold before the command line is parsed.
fn check(args: &[OsString], builder: &Builder) -> Outcome {
    usage::check_utf8(args, std::env::vars_os())?;
    // A test checks the built-in modules, so a start pays for this only if other modules add commands.
    if builder.added().any(|module| !module.cli_groups().is_empty()) {
        builder.check().map_err(|error| Failure::caused("cannot assemble the modules", &error))?;
    }
    Ok(())
}

fn parse(mut root: clap::Command, args: &[OsString]) -> Result<clap::ArgMatches, clap::Error> {
    let line = root
        .try_get_matches_from_mut(args)
        .and_then(|line| palisade_cli::qualified::check_kinds(&root, &line).map(|()| line))
        .inspect(|line| palisade_cli::tenant::note(&root, line))
        .and_then(|line| match palisade_cli::qualified::expand(&root, &line, args) {
            Some(args) => root.try_get_matches_from_mut(args),
            None => Ok(line),
        })
        .map_err(|error| tips::for_unknown_command(usage::near(error), &root))
        .map_err(|error| tips::for_unknown_argument(error, &root))?;
    palisade_cli::harms::note(&line);
    Ok(line)
}

/// The commands of the modules that a command line mentions.
fn mentioned(builder: &Builder, args: &[OsString]) -> Declared {
    let is_mentioned = |group: &CliGroup| {
        group.aliases.iter().chain([&group.name]).any(|name| args.iter().any(|arg| arg == name))
    };
    let mut modules = builder.unchecked();
    modules.retain(|module| module.cli_groups().iter().any(is_mentioned));
    Declared::of(&modules)
}

/// A server has its own proxy setting, and ignores the variables of other programs.
fn is_server(line: &clap::ArgMatches) -> bool {
    line.subcommand().is_some_and(|(name, rest)| {
        name == "serve" || (name == "agent" && rest.subcommand_name() == Some("run"))
    })
}

/// Runs the command, and returns the format in which to report its failure.
fn parse_and_run(args: &[OsString], builder: Builder) -> Result<(Format, Outcome), clap::Error> {
    if let Some(ServerCli { global, server }) = ServerCli::of(args) {
        let outcome = match server {
            Server::Serve(serve) => serve.run(builder),
            Server::Agent(agent) => agent.run(&global, &builder),
        };
        return Ok((global.output, outcome));
    }

    // Building all commands and their help takes longer than most calls, so that is left to help and to mistakes.
    let whole_tree = || help::shortened(builder.command());
    let mut declared = mentioned(&builder, args);
    let root = command(&declared);
    let args = match compose::respell(&root, args) {
        compose::Line::Own(args) => args,
        compose::Line::Compose(args) => return compose::run(whole_tree(), &args),
    };
    let mut line = parse(root, &args).or_else(|_| {
        declared = Declared::of(&builder.unchecked());
        parse(help::shortened(command(&declared)), &args)
    })?;
    let for_hints = builder.clone();
    palisade_cli::hints::keep_lazily(move || for_hints.command());
    if !is_server(&line) {
        palisade_https::proxy::use_environment();
    }

    let global = Global::from_arg_matches(&line)?;
    match commands::expand_service_names(&global, &|| command(&declared), &line, &args) {
        Ok(Some(args)) => line = parse(command(&declared), &args)?,
        Ok(None) => {}
        Err(failure) => return Ok((global.output, Err(failure))),
    }

    if let Some(invocation) = declared.find(&line) {
        let session = Session::new(global);
        return Ok((session.format(), invocation.run(&session)));
    }
    if let Some(rest) = line.subcommand_matches("volume") {
        return Ok((global.output, commands::VolumeCommand::from_arg_matches(rest)?.run(&global)));
    }
    if let Some(rest) = line.subcommand_matches("volume-store") {
        return Ok((
            global.output,
            commands::VolumeStoreCommand::from_arg_matches(rest)?.run(&global),
        ));
    }
    let Cli { global, noun } = Cli::from_arg_matches(&line)?;
    let outcome = match noun {
        Noun::Dev(dev) => dev.run(&global),
        Noun::Ui(ui) => ui.run(&global),
        Noun::Login(login) => login.run(&global),
        Noun::Logout => login::logout(&global),
        Noun::OfApps(command) => command.run(&global),
        Noun::Remote(command) => command.run(&global),
        Noun::Cluster(cluster) => {
            let session = Session::new(global.clone());
            session.run(cluster.run(&session))
        }
        Noun::Completion(completion) => completion.run(|| builder.command()),
        Noun::Help(help) => return Err(help.answer(builder.command())),
        Noun::Man(man) => man.run(help::lay_out(builder.command())),
        Noun::Init(init) => init.run(&global),
        Noun::Serve(serve) => serve.run(builder),
        Noun::Agent(agent) => agent.run(&global, &builder),
        Noun::Hello(hello) => hello.run(),
        Noun::Shim(_) => Ok(()),
    };
    Ok((global.output, outcome))
}

/// A runtime for servers, with one thread per core.
pub(crate) fn large_runtime() -> Outcome<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| output::Failure::caused("cannot start the runtime", &error))
}

/// The command tree with these declared commands.
fn command(declared: &Declared) -> clap::Command {
    let root =
        declared.extend(kinds::accepted(Cli::command(), "")).arg(palisade_cli::harms::flag());
    root.subcommand(compose::entry())
        .mut_subcommands(commands::VolumeCommand::add_to)
        .mut_subcommands(commands::VolumeStoreCommand::add_to)
}

#[cfg(test)]
mod tests;
