//! The arguments and flags of a declared command, for clap.

use std::{collections::BTreeMap, path::PathBuf};

use clap::{Arg, ArgAction, Args, Command, value_parser};
use palisade_contract::{
    Binding, Handler, Method, MethodKind, Verb,
    cli::{ArgShape, CliArg, CliCommand, ValueParser},
    fields::{self, FieldKind},
};
use serde_json::Value;

use super::Bound;
use crate::{
    commands::schedule_run::{self, ScheduleRun},
    kinds, output,
    session::{Narrow, Read},
    watch::WatchFlag,
};

/// An argument or flag, declared by the module or derived from the method's input.
pub(super) struct Param {
    /// The input field; a nested one has slashes.
    pub field: String,
    pub shape: ArgShape,
    pub kind: FieldKind,
    parser: Option<ValueParser>,
    /// Whether a value may be written as `-o name` prints it.
    takes_kind_prefix: bool,
    arg: Arg,
}

/// The id of a field's argument. No other argument's id starts with a slash.
pub(super) fn id_of(field: &str) -> String {
    format!("/{field}")
}

/// `ttlSeconds` and `limits/ttlSeconds` as `ttl-seconds`.
fn flag_of(field: &str) -> String {
    let mut flag = String::new();
    for letter in field.rsplit('/').next().unwrap_or(field).chars() {
        if letter.is_ascii_uppercase() && !flag.is_empty() {
            flag.push('-');
        }
        flag.push(if letter == '_' { '-' } else { letter.to_ascii_lowercase() });
    }
    flag
}

pub(super) fn params(command: &CliCommand, method: &Method, binding: &Binding) -> Vec<Param> {
    let mut kinds = fields::kinds(method);
    // A path is text, whatever the server reads it as.
    kinds.extend(binding.parameters().map(|name| (name.to_owned(), FieldKind::Text)));
    let Some(args) = &command.args else { return derived(method, binding, &kinds) };
    let param = |arg: &CliArg| {
        let kind = kinds.get(arg.field).copied().unwrap_or(FieldKind::Text);
        // The prefix of the last path parameter may include a tenant; `request` removes it.
        declared(arg, kind, binding.parameters().last() != Some(arg.field))
    };
    let mut params: Vec<Param> = args.iter().map(param).collect();
    if command.name == "rm" {
        accept_several(&mut params);
    }
    params
}

/// Lets a command whose only argument is a name take several names.
fn accept_several(params: &mut [Param]) {
    let is_argument = |shape| matches!(shape, ArgShape::Positional | ArgShape::Each);
    let mut arguments = params.iter_mut().filter(|param| is_argument(param.shape));
    if let (Some(name), None) = (arguments.next(), arguments.next()) {
        name.shape = ArgShape::Each;
        name.arg = name.arg.clone().num_args(1..).action(ArgAction::Append);
    }
}

fn declared(spec: &CliArg, kind: FieldKind, takes_kind_prefix: bool) -> Param {
    let long = spec.long.map_or_else(|| flag_of(spec.field), str::to_owned);
    let value_name = spec.value_name.map_or_else(|| long.to_uppercase(), str::to_owned);
    let mut arg = Arg::new(id_of(spec.field)).help(spec.help).required(spec.is_required);
    arg = match spec.shape {
        ArgShape::Positional => arg.value_name(value_name),
        ArgShape::Each => arg.value_name(value_name).num_args(1..).action(ArgAction::Append),
        ArgShape::Flag => flag(arg.long(long).value_name(value_name), kind),
        ArgShape::Switch => arg.long(long).action(ArgAction::SetTrue),
    };
    if let Some(other) = spec.unless {
        arg = arg.required_unless_present(id_of(other));
    }
    let (field, shape, parser) = (spec.field.to_owned(), spec.shape, spec.parser);
    Param { field, shape, kind, parser, takes_kind_prefix, arg }
}

/// Path parameters become arguments, and the other fields flags. `SEC-10`: a secret field becomes neither.
fn derived(method: &Method, binding: &Binding, kinds: &BTreeMap<String, FieldKind>) -> Vec<Param> {
    let mut helps = BTreeMap::new();
    fields::visit(method, &mut |name, schema, _| {
        let help = output::text(schema, "/description").unwrap_or_default();
        helps.insert(name.to_owned(), help.trim_end_matches('.').to_owned());
    });
    let param = |field: &str, shape, kind| {
        let arg = Arg::new(id_of(field)).help(helps.get(field).cloned().unwrap_or_default());
        let name = flag_of(field);
        let arg = match (shape, kind) {
            (ArgShape::Positional, _) => arg.required(true).value_name(name.to_uppercase()),
            (_, FieldKind::Boolean) => flag(arg.long(name).value_name("BOOL"), kind),
            (_, FieldKind::Text | FieldKind::List) => flag(arg.long(name).value_name("TEXT"), kind),
            _ => flag(arg.long(name).value_name("NUMBER"), kind),
        };
        Param { field: field.to_owned(), shape, kind, parser: None, takes_kind_prefix: false, arg }
    };
    let is_flag = |field: &str| {
        !method.secret.contains(&field) && binding.parameters().all(|name| name != field)
    };
    let flags = kinds.iter().filter(|(field, _)| is_flag(field));
    let path = binding.parameters().map(|name| param(name, ArgShape::Positional, FieldKind::Text));
    path.chain(flags.map(|(field, kind)| param(field, ArgShape::Flag, *kind))).collect()
}

fn flag(arg: Arg, kind: FieldKind) -> Arg {
    match kind {
        FieldKind::Text => arg,
        FieldKind::Integer | FieldKind::Number => arg.allow_negative_numbers(true),
        FieldKind::List => arg.action(ArgAction::Append),
        FieldKind::Boolean => {
            arg.num_args(0..=1).require_equals(true).default_missing_value("true")
        }
    }
}

impl Param {
    /// The clap argument. Except for a switch, its values are JSON.
    fn to_arg(&self, group: &str) -> Arg {
        let arg = self.arg.clone();
        if self.shape == ArgShape::Switch {
            return arg;
        }
        let (kind, parser) = (self.kind, self.parser);
        let named = if self.field == "name" { group } else { &self.field };
        let is_named = self.takes_kind_prefix && (named == group || kinds::is_kind(named));
        let prefix = is_named.then(|| format!("{named}/"));
        arg.value_parser(move |text: &str| -> Result<Value, String> {
            let text = prefix.as_ref().and_then(|kind| text.strip_prefix(kind)).unwrap_or(text);
            match parser {
                Some(parse) => parse(text),
                None if kind == FieldKind::List => Ok(text.into()),
                // The server reports what is wrong with a value.
                None => Ok(kind.read(text)),
            }
        })
    }
}

impl Bound {
    pub(super) fn command(&self, group: &str) -> Command {
        let command = Command::new(self.spec.name).visible_aliases(&self.spec.aliases);
        let with_input = |command: Command| {
            self.with_input_flags(command.args(self.params.iter().map(|param| param.to_arg(group))))
        };
        let command = match self.method.kind {
            _ if self.spec.method == schedule_run::METHOD => ScheduleRun::augment_args(command),
            MethodKind::Query => self.with_read_flags(with_input(command)),
            _ => self.with_change_flags(with_input(command)),
        };
        // Last, because flattened flags set the help too.
        let about = self.spec.about.unwrap_or(self.method.summary.trim_end_matches('.'));
        command.about(about.to_owned()).long_about(None)
    }

    fn with_input_flags(&self, mut command: Command) -> Command {
        let is_derived = self.spec.args.is_none();
        if self.spec.has_file || (is_derived && self.binding.verb != Verb::Get) {
            let help = "Read input fields from a YAML, JSON or TOML file; - is standard input";
            let long = if is_derived { "input" } else { "file" };
            let file = Arg::new("file").short('f').long(long).help(help).value_name("FILE");
            command =
                command.arg(file.value_parser(value_parser!(PathBuf)).action(ArgAction::Append));
        }
        let is_implied = is_derived && matches!(self.method.handler, Handler::Mutation(_));
        let implied = is_implied.then_some("Proceed only if the record is at this revision");
        if let Some(help) = self.spec.if_match.or(implied) {
            let flag = Arg::new("if-match").long("if-match").help(help).value_name("REVISION");
            command = command.arg(flag.value_parser(value_parser!(u64)));
        }
        command
    }

    fn with_read_flags(&self, command: Command) -> Command {
        let mut command = if self.spec.has_at || self.method.past {
            Read::augment_args(command)
        } else {
            command.arg(switch("local", Read::LOCAL_HELP))
        };
        if self.method.list {
            command = Narrow::augment_args(command);
        }
        if self.method.watched.is_some() { WatchFlag::augment_args(command) } else { command }
    }

    fn with_change_flags(&self, command: Command) -> Command {
        let for_approval =
            self.spec.has_no_wait.then_some("Do not wait for approval, if that is required");
        let no_wait = self.spec.wait.as_ref().map(|wait| wait.help).or(for_approval);
        command
            .args(no_wait.map(|help| switch("no-wait", help)))
            .arg(switch("dry-run", "Show what would happen without changing anything"))
    }
}

fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).help(help).action(ArgAction::SetTrue)
}
