//! Suggests what to run instead of an unknown command or flag.

use clap::{
    Arg, Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};
use palisade_cli::usage;

/// The command whose verbs people often type without it, as in `palisade apply`.
const IMPLIED: &str = "workload";

/// What to do in place of a command that other tools have. `parent` is empty at the top level.
fn counterpart(root: &Command, parent: &str, word: &str) -> Option<String> {
    let tip = match (parent, word) {
        ("", "port-forward") => "did you mean 'instance port-forward'?",
        ("", "rollback" | "undo") => "did you mean 'app rollback' or 'workload rollback'?",
        ("" | "app", "deploy") => "use 'palisade up'",
        ("", "status") => "did you mean 'ps', 'app ls' or 'cluster status'?",
        ("app", "status" | "history") => "did you mean 'app show'?",
        ("" | "app", "backup" | "backups") => {
            "did you mean 'cluster backups now' or 'app snapshot --backup'?"
        }
        ("", "restore") => "did you mean 'app restore', 'volume restore' or 'cluster restore'?",
        ("", "shell" | "sh" | "bash" | "ssh") => {
            "use 'palisade exec SERVICE -- sh', or 'palisade node ssh NODE'"
        }
        ("", "install" | "setup") => "did you mean 'cluster install'?",
        ("", "upgrade") => "did you mean 'cluster upgrade'?",
        ("", "lock" | "unlock" | "snapshot" | "snapshots" | "clone") => {
            return Some(format!("did you mean 'app {word}'?"));
        }
        ("cluster", "leave") => "did you mean 'cluster remove'?",
        ("", "prune" | "system") => "nodes remove unused images by themselves",
        ("node", "add" | "create" | "join") => {
            "use 'palisade cluster install' with '--node', or 'palisade join-token create'"
        }
        (_, "add" | "create") => {
            let command = root.find_subcommand(parent)?;
            let mut verbs = ["create", "add", "apply", "set"].into_iter();
            let verb = verbs.find_map(|verb| command.find_subcommand(verb))?;
            return Some(format!("did you mean '{parent} {}'?", verb.get_name()));
        }
        _ => return None,
    };
    Some(tip.to_owned())
}

/// Corrects the suggestions for an unknown top-level command: a verb of `workload` is shown with it, and a command is
/// shown by its current name, not by an alias.
pub(super) fn for_unknown_command(mut error: Error, root: &Command) -> Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand).cloned()
    else {
        return error;
    };
    // The word may be an unknown verb of another command, whose usage line clap then shows.
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    let path = usage.split_whitespace().skip(2).take_while(|name| !name.starts_with(['[', '<']));
    if let Some(tip) = counterpart(root, &Vec::from_iter(path).join(" "), &word) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        return error;
    }
    if usage.split_whitespace().skip(2).any(|name| root.find_subcommand(name).is_some()) {
        return error;
    }
    let verb = root.find_subcommand(IMPLIED).and_then(|noun| noun.find_subcommand(&word));
    let mut names: Vec<String> = match (verb, error.remove(ContextKind::SuggestedSubcommand)) {
        (Some(verb), _) => vec![format!("{IMPLIED} {}", verb.get_name())],
        (None, Some(ContextValue::Strings(near))) => {
            let commands = near.iter().filter_map(|name| root.find_subcommand(name));
            commands.map(|command| command.get_name().to_owned()).collect()
        }
        (None, _) => return error,
    };
    names.sort();
    names.dedup();
    let tips = names.iter().map(|name| format!("did you mean '{name}'?").into());
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips.collect()));
    error
}

/// The flag that a word such as `-f`, `-fVALUE` or `--file=VALUE` begins with.
pub(super) fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let mut flags = command.get_arguments();
    let Some(written) = word.strip_prefix("--") else {
        let letter = word.strip_prefix('-')?.chars().next()?;
        return flags.find(|flag| flag.get_short() == Some(letter));
    };
    let long = written.split('=').next()?;
    flags.find(|flag| {
        flag.get_long() == Some(long) || flag.get_all_aliases().unwrap_or_default().contains(&long)
    })
}

/// An argument that a command does not take.
struct Unknown<'a> {
    word: String,
    command: &'a Command,
    /// How far below the root of the tree the command is.
    depth: usize,
    /// The command above it, or the root itself.
    parent: &'a Command,
}

impl<'a> Unknown<'a> {
    fn of(error: &Error, root: &'a Command) -> Option<Self> {
        if error.kind() != ErrorKind::UnknownArgument {
            return None;
        }
        // clap names the command only in its usage line.
        let usage = error.get(ContextKind::Usage)?.to_string();
        let (mut parent, mut command, mut depth) = (root, root, 0);
        for name in usage.lines().next()?.split_whitespace().skip(2) {
            if let Some(below) = command.find_subcommand(name) {
                (parent, command, depth) = (command, below, depth + 1);
            }
        }
        Some(Self { word: error.get(ContextKind::InvalidArg)?.to_string(), command, depth, parent })
    }

    /// What to write in place of `--app`, if the command takes an app in another way.
    fn app_tip(&self) -> Option<String> {
        if self.word != "--app" {
            return None;
        }
        if self.command.get_positionals().any(|arg| arg.get_id().as_str() == "app") {
            return Some("pass the app's name without '--app'".to_owned());
        }

        match (self.parent.get_name(), self.command.get_name()) {
            ("api-token" | "join-token", "create") => {
                Some("for one app, use 'palisade api-token create NAME --role app:APP'".to_owned())
            }
            _ => None,
        }
    }

    /// Removes those of clap's tips that would mislead. If we have `tips`, they replace all of them.
    fn advise(&self, mut error: Error, tips: Vec<String>) -> Error {
        let similar = error.get(ContextKind::SuggestedArg).map(ToString::to_string);
        if similar.is_some_and(|flag| !tips.is_empty() || !usage::is_slip(&self.word, &flag)) {
            error.remove(ContextKind::SuggestedArg);
            // clap has put its suggestion into the usage line too.
            error.insert(
                ContextKind::Usage,
                ContextValue::StyledStr(self.command.clone().render_usage()),
            );
        }

        // Its tip to pass the word after `--` fits another program's arguments, but no name begins with a hyphen.
        let takes_program = |arg: &Arg| arg.is_last_set() || arg.is_trailing_var_arg_set();
        if !self.command.has_subcommands() && !self.command.get_positionals().any(takes_program) {
            error.remove(ContextKind::Suggested);
        }
        if !tips.is_empty() {
            let tips = tips.into_iter().map(Into::into).collect();
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
        }
        error
    }
}

/// Corrects the tips for an unknown argument of our own commands, and points to `compose` if it is one of Compose's.
pub(super) fn for_unknown_argument(error: Error, root: &Command) -> Error {
    let Some(unknown) = Unknown::of(&error, root) else { return error };
    let (name, word) = (unknown.command.get_name(), &unknown.word);
    let compose = super::compose::tree(root);

    let mut tips = Vec::from_iter(unknown.app_tip());
    if let Some(namesake) = compose
        .find_subcommand(name)
        .filter(|namesake| unknown.depth == 1 && namesake.get_name() == name)
    {
        let is_its_flag = find_flag(namesake, word).is_some();
        if name == "run" && (is_its_flag || !word.starts_with('-')) {
            tips.push(
                "for a command of an app's service, use 'palisade app run SERVICE COMMAND'"
                    .to_owned(),
            );
            tips.push("for a batch task, put '--' before the command".to_owned());
        } else if is_its_flag {
            tips.push(format!("'{word}' is a flag of 'palisade compose {name}'"));
        }
    }
    unknown.advise(error, tips)
}

/// The same for the tree of `compose`, whose own flags come before the command.
pub(super) fn for_compose(error: Error, compose: &Command) -> Error {
    let Some(unknown) = Unknown::of(&error, compose) else { return error };
    let (name, word) = (unknown.command.get_name(), &unknown.word);

    // These mean something else there than a user of the command would expect.
    let is_false_friend =
        |flag: &Arg| matches!(flag.get_long(), Some("output" | "timeout" | "version" | "workdir"));
    let mut tips = Vec::new();
    if unknown.depth == 1 && find_flag(compose, word).is_some_and(|flag| !is_false_friend(flag)) {
        tips.push(format!("put '{word}' before '{name}'"));
    }
    unknown.advise(error, tips)
}
