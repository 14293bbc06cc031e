//! Runs the commands that modules declare as [`CliGroup`]s.

mod args;
mod request;
mod run;
mod table;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use clap::{Arg, ArgMatches, Args, Command};
use palisade_contract::{
    Binding, Code, Error, Method, Module, Result,
    cli::{CliCommand, CliGroup},
    registry::binding_of,
};

use self::args::Param;
use crate::{
    Global, Session,
    output::{self, Outcome},
};

/// Groups whose command has a clearer name than their kind. The kind is a hidden alias, and `-o name` prints it.
const RENAMED: [(&str, &str); 1] = [("image", "disk-image")];

/// The declared commands of a set of modules.
pub struct Declared(Vec<Group>);

/// A group whose commands are joined with their methods.
struct Group {
    module: &'static str,
    spec: CliGroup,
    commands: Vec<Bound>,
}

/// A command with its method.
struct Bound {
    spec: CliCommand,
    method: Method,
    binding: Binding,
    params: Vec<Param>,
}

/// A declared command that the command line names, with its arguments.
pub struct Invocation<'a> {
    group: &'a Group,
    command: &'a Bound,
    given: &'a ArgMatches,
}

impl Declared {
    /// Collects the commands of modules that a [`Registry`](palisade_contract::Registry) accepts. The registry refuses a
    /// command without a method.
    #[must_use]
    pub fn of(modules: &[Arc<dyn Module>]) -> Self {
        let groups = modules.iter().flat_map(|module| {
            module.cli_groups().into_iter().map(|spec| Group::new(&**module, spec))
        });
        Self(groups.collect())
    }

    /// Checks that no name or flag clashes with those of the hand-written commands in `root`.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, naming the module and the clash.
    pub fn check(&self, root: &Command) -> Result<()> {
        for Group { module, spec, commands } in &self.0 {
            let refuse =
                |rule| Err(Error::new(Code::InvalidConfig, format!("module {module}: {rule}")));
            if let Some(noun) = clash(spec, root) {
                return refuse(format!("command {noun} conflicts with a built-in command"));
            }
            for bound in commands {
                let command = Global::augment_args(bound.command(spec.name));
                let mut taken = BTreeSet::from(["help"]);
                let mut flags = command.get_arguments().filter_map(Arg::get_long);
                if let Some(flag) = flags.find(|flag| !taken.insert(flag)) {
                    let name = format!("{} {}", spec.name, bound.spec.name);
                    return refuse(format!(
                        "subcommand {name:?}: --{flag} is already in use: rename the field"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Adds the commands to `root`.
    #[must_use]
    pub fn extend(&self, root: Command) -> Command {
        let own = self.0.iter().filter(|group| !group.spec.is_built_in);
        root.subcommands(own.map(Group::command)).mut_subcommands(|command| {
            let joins =
                |group: &&Group| group.spec.is_built_in && group.name() == command.get_name();
            match self.0.iter().find(joins) {
                Some(group) => group.add_to(command),
                None => command,
            }
        })
    }

    /// The declared command that a parsed command line names, if it names one.
    #[must_use]
    pub fn find<'a>(&'a self, line: &'a ArgMatches) -> Option<Invocation<'a>> {
        let (group, rest) = line.subcommand()?;
        let (command, given) = rest.subcommand()?;
        let group = self.0.iter().find(|one| one.name() == group)?;
        Some(Invocation { group, command: group.find(command)?, given })
    }
}

/// The first name of a group that a hand-written command has already.
fn clash(group: &CliGroup, root: &Command) -> Option<String> {
    let Some(joined) = root.find_subcommand(group.name).filter(|_| group.is_built_in) else {
        let mut names = group.aliases.iter().chain([&group.name]);
        return names.find(|name| root.find_subcommand(name).is_some()).map(ToString::to_string);
    };
    let mut names = group.commands.iter().flat_map(|one| one.aliases.iter().chain([&one.name]));
    names
        .find(|name| joined.find_subcommand(name).is_some())
        .map(|name| format!("{} {name}", group.name))
}

impl Group {
    fn new(module: &dyn Module, spec: CliGroup) -> Self {
        let methods = module.methods();
        let bind = |command: &CliCommand| {
            let method = methods.iter().find(|one| one.full_name() == command.method)?.clone();
            let binding = binding_of(module, &method);
            let params = args::params(command, &method, &binding);
            Some(Bound { spec: command.clone(), method, binding, params })
        };
        let commands = spec.commands.iter().filter_map(bind).collect();
        Self { module: module.name(), spec, commands }
    }

    /// The name of the group's command.
    fn name(&self) -> &'static str {
        let renamed = RENAMED.iter().find(|(kind, _)| *kind == self.spec.name);
        renamed.map_or(self.spec.name, |(_, name)| name)
    }

    fn find(&self, name: &str) -> Option<&Bound> {
        self.commands.iter().find(|one| one.spec.name == name)
    }

    /// Adds the subcommands to a hand-written command.
    fn add_to(&self, command: Command) -> Command {
        command.subcommands(self.commands.iter().map(|one| one.command(self.spec.name)))
    }

    fn command(&self) -> Command {
        let CliGroup { name, about, aliases, .. } = &self.spec;
        let default = || format!("Manage {} (module {})", output::many(name), self.module);
        let command = Command::new(self.name()).visible_aliases(aliases);
        let command = if self.name() == *name { command } else { command.alias(name) };
        command
            .about(about.map_or_else(default, str::to_owned))
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommands(self.commands.iter().map(|command| command.command(name)))
    }
}

impl Invocation<'_> {
    /// Calls the method and prints the response.
    ///
    /// # Errors
    /// The input is invalid, or the call fails.
    pub fn run(&self, session: &Session) -> Outcome {
        session.run(self.execute(session))
    }

    /// The value of a flag that only some commands have.
    fn value<T: Clone + Send + Sync + 'static>(&self, id: &str) -> Option<T> {
        self.given.try_get_one::<T>(id).ok().flatten().cloned()
    }

    fn is_set(&self, switch: &str) -> bool {
        self.value(switch).unwrap_or(false)
    }
}
