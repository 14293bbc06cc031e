//! Command-line commands that a module declares: `palisade <group> <command>`. Each command calls one method.
//!
//! The declarations are plain data, so a module does not depend on the CLI crate.

mod arg;
mod column;

use serde_json::Value;

pub use self::{
    arg::{ArgShape, CliArg, ValueParser, text_file},
    column::{Cell, CliColumn, Width, from_record},
};
use crate::{error::Result, module::CliVerb};

/// A top-level command such as `tenant`, with its subcommands.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CliGroup {
    /// The kind of record, in the singular: `^[a-z][a-z0-9-]{0,63}$`.
    pub name: &'static str,
    /// One line of help.
    pub about: Option<&'static str>,
    /// Other names.
    pub aliases: Vec<&'static str>,
    /// The table of its list commands. Without columns, a list shows names.
    pub columns: Vec<CliColumn>,
    /// The JSON Pointer of a record's name. Default: `/id` for a tenant's record, otherwise `/name`, then `/id`.
    pub name_at: Option<&'static str>,
    /// Whether another record may have taken this one's name. If so, `-o name` prints its `id`.
    pub has_left_its_name: fn(&Value) -> bool,
    /// Whether the CLI has a hand-written command of this name, to which the group adds its subcommands.
    pub is_built_in: bool,
    /// The subcommands, in the order of the help.
    pub commands: Vec<CliCommand>,
}

impl CliGroup {
    /// A group without commands.
    #[must_use]
    pub fn new(name: &'static str) -> Self {
        Self {
            name,
            about: None,
            aliases: vec![],
            columns: vec![],
            name_at: None,
            has_left_its_name: |_| false,
            is_built_in: false,
            commands: vec![],
        }
    }

    /// Sets the help.
    #[must_use]
    pub fn about(self, about: &'static str) -> Self {
        Self { about: Some(about), ..self }
    }

    /// Adds another name.
    #[must_use]
    pub fn alias(mut self, alias: &'static str) -> Self {
        self.aliases.push(alias);
        self
    }

    /// Adds columns to the table of its list commands.
    #[must_use]
    pub fn columns(mut self, columns: impl IntoIterator<Item = CliColumn>) -> Self {
        self.columns.extend(columns);
        self
    }

    /// Sets the JSON Pointer of a record's name.
    #[must_use]
    pub fn name_at(self, pointer: &'static str) -> Self {
        Self { name_at: Some(pointer), ..self }
    }

    /// Makes `-o name` print the `id` of the records whose name may be used again, such as deleted ones.
    #[must_use]
    pub fn id_when(self, has_left_its_name: fn(&Value) -> bool) -> Self {
        Self { has_left_its_name, ..self }
    }

    /// Adds the subcommands to the CLI's hand-written command of this name, which keeps its help and its aliases.
    pub fn built_in(self) -> Self {
        Self { is_built_in: true, ..self }
    }

    /// Adds a subcommand.
    #[must_use]
    pub fn command(mut self, command: CliCommand) -> Self {
        self.commands.push(command);
        self
    }

    /// Groups verbs by their nouns, in alphabetical order.
    #[must_use]
    pub fn of_verbs(mut verbs: Vec<CliVerb>) -> Vec<Self> {
        verbs.sort_by_key(|verb| verb.noun);
        let group = |verbs: &[CliVerb]| {
            verbs.iter().cloned().map(Into::into).fold(Self::new(verbs[0].noun), Self::command)
        };
        verbs.chunk_by(|a, b| a.noun == b.noun).map(group).collect()
    }
}

/// A subcommand that calls one of the module's methods.
///
/// Its flags follow from the method: `--dry-run` for a change, `--local` for a read, `--filter`, `--sort` and
/// `--watch` for a list.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CliCommand {
    /// Such as `ls` or `show`.
    pub name: &'static str,
    /// `group.name` of a method of this module that is not a stream.
    pub method: &'static str,
    /// One line of help. Default: the method's summary.
    pub about: Option<&'static str>,
    /// Other names.
    pub aliases: Vec<&'static str>,
    /// Its arguments and flags. `None`: each path parameter is an argument and each other input field is a flag, and a
    /// change has `-f` and `--if-match`.
    pub args: Option<Vec<CliArg>>,
    /// Whether `-f FILE` reads input fields from a YAML, JSON or TOML file.
    pub has_file: bool,
    /// The help of `--if-match`, if it has that flag.
    pub if_match: Option<&'static str>,
    /// Whether it has `--at` even if the method does not declare that it reads past revisions.
    pub has_at: bool,
    /// Checks the input before it is sent.
    pub check: Option<fn(&Value) -> Result<()>>,
    /// Its own table. Without one, a list has the group's table and a single record is printed whole.
    pub columns: Vec<CliColumn>,
    /// Splits a single record into the rows of its table.
    pub rows: Option<fn(&Value) -> Vec<Value>>,
    /// The JSON Pointer of a text that is printed alone, in place of a table.
    pub text_at: Option<&'static str>,
    /// The kind that `-o name` prints. Default: the group's.
    pub kind: Option<&'static str>,
    /// Whether a list keeps the server's order. Default: sorted by name.
    pub has_server_order: bool,
    /// What a list without records prints.
    pub empty: Option<&'static str>,
    /// What a change prints after the record's name, such as `created`.
    pub done: Option<&'static str>,
    /// What it says on standard error about the record that it has changed.
    pub remark: fn(&Value) -> Option<String>,
    /// How it waits for a change that the cluster completes later.
    pub wait: Option<CliWait>,
    /// Whether it has `--no-wait` for a change that is held for approval.
    pub has_no_wait: bool,
}

impl CliCommand {
    /// A command that calls `method`.
    #[must_use]
    pub fn new(name: &'static str, method: &'static str) -> Self {
        Self {
            name,
            method,
            about: None,
            aliases: vec![],
            args: None,
            has_file: false,
            if_match: None,
            has_at: false,
            check: None,
            columns: vec![],
            rows: None,
            text_at: None,
            kind: None,
            has_server_order: false,
            empty: None,
            done: None,
            remark: |_| None,
            wait: None,
            has_no_wait: false,
        }
    }

    /// Sets the help.
    #[must_use]
    pub fn about(self, about: &'static str) -> Self {
        Self { about: Some(about), ..self }
    }

    /// Adds another name.
    #[must_use]
    pub fn alias(mut self, alias: &'static str) -> Self {
        self.aliases.push(alias);
        self
    }

    /// Adds arguments and flags. Once this is called, none is derived from the method's input.
    #[must_use]
    pub fn args(mut self, args: impl IntoIterator<Item = CliArg>) -> Self {
        self.args.get_or_insert_default().extend(args);
        self
    }

    /// Adds `-f FILE`. Arguments and flags override the fields of the file.
    #[must_use]
    pub fn file(self) -> Self {
        Self { has_file: true, ..self }
    }

    /// Adds `--if-match REVISION`.
    #[must_use]
    pub fn if_match(self, help: &'static str) -> Self {
        Self { if_match: Some(help), ..self }
    }

    /// Adds `--at MOMENT`, which a method that reads past revisions gets by default.
    #[must_use]
    pub fn at(self) -> Self {
        Self { has_at: true, ..self }
    }

    /// Checks the input before it is sent. The user sees the error's detail and hint.
    #[must_use]
    pub fn check(self, check: fn(&Value) -> Result<()>) -> Self {
        Self { check: Some(check), ..self }
    }

    /// Prints the response as a table with these columns.
    #[must_use]
    pub fn columns(mut self, columns: impl IntoIterator<Item = CliColumn>) -> Self {
        self.columns.extend(columns);
        self
    }

    /// Splits a single record into the rows of the table.
    #[must_use]
    pub fn rows(self, rows: fn(&Value) -> Vec<Value>) -> Self {
        Self { rows: Some(rows), ..self }
    }

    /// Says that its records are of another kind than the group's.
    #[must_use]
    pub fn kind(self, kind: &'static str) -> Self {
        Self { kind: Some(kind), ..self }
    }

    /// Prints only the text at this JSON Pointer, unless `-o` asks for another format.
    #[must_use]
    pub fn text(self, pointer: &'static str) -> Self {
        Self { text_at: Some(pointer), ..self }
    }

    /// Keeps a list in the server's order.
    #[must_use]
    pub fn server_order(self) -> Self {
        Self { has_server_order: true, ..self }
    }

    /// Sets what a list without records prints.
    pub fn empty(self, text: &'static str) -> Self {
        Self { empty: Some(text), ..self }
    }

    /// Prints `<group>/<name> <done>` in place of the record, unless `-o` asks for another format.
    #[must_use]
    pub fn done(self, done: &'static str) -> Self {
        Self { done: Some(done), ..self }
    }

    /// Adds a line on standard error, such as a consequence of the change.
    #[must_use]
    pub fn remark(self, remark: fn(&Value) -> Option<String>) -> Self {
        Self { remark, ..self }
    }

    /// Waits until the change is complete, and adds `--no-wait`.
    #[must_use]
    pub fn wait(self, wait: CliWait) -> Self {
        Self { wait: Some(wait), ..self }
    }

    /// Adds `--no-wait`, with which it does not wait for an approval.
    pub fn no_wait(self) -> Self {
        Self { has_no_wait: true, ..self }
    }
}

impl From<CliVerb> for CliCommand {
    fn from(CliVerb { verb, method, columns, .. }: CliVerb) -> Self {
        Self::new(verb, method)
            .columns(columns.iter().map(|(title, at)| CliColumn::text(title, at)))
    }
}

/// How a command waits: it polls a record until `progress` says that the change is complete, or until `--timeout`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CliWait {
    /// The command of the same group that shows the record, such as `show`.
    pub poll: &'static str,
    /// Reads the state of the change from the record. After a `DELETE`, a record that is gone counts as done.
    pub progress: fn(&Value) -> Progress,
    /// What `--no-wait` prints after the record's name, such as `is being deleted`.
    pub started: &'static str,
    /// The help of `--no-wait`.
    pub help: &'static str,
    /// Reads a warning from the record of a complete change.
    pub warning: fn(&Value) -> Option<String>,
}

impl CliWait {
    /// Polls the record that the command `poll` shows.
    #[must_use]
    pub fn new(poll: &'static str, progress: fn(&Value) -> Progress) -> Self {
        let help = "Return without waiting for completion";
        Self { poll, progress, started: "started", help, warning: |_| None }
    }

    /// Sets what reads a warning.
    #[must_use]
    pub fn warning(self, warning: fn(&Value) -> Option<String>) -> Self {
        Self { warning, ..self }
    }

    /// Sets what `--no-wait` prints.
    #[must_use]
    pub fn started(self, started: &'static str) -> Self {
        Self { started, ..self }
    }

    /// Sets the help of `--no-wait`.
    #[must_use]
    pub fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }
}

/// The state of a change that a command waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Not complete; the text is shown while waiting.
    Waiting(String),
    /// Complete.
    Done,
    /// It will not complete; the command exits with code 1 and this message.
    Failed(String),
}
