//! `palisade completion`. Each shell gets a short script, which runs `palisade completion SHELL -- WORDS` at each Tab.
//!
//! People save these scripts, so that command line and its output must stay as they are.

#[cfg(test)]
mod tests;

use clap::{Arg, Command, builder::StyledStr};
use palisade_cli::output::{self, Outcome};

use super::{compose, tips::find_flag};

/// Flags of `completion`.
#[derive(Debug, clap::Args)]
pub(super) struct Completion {
    /// Shell to generate the script for
    #[arg(value_enum)]
    shell: Shell,
    /// The words after the program's name, up to the cursor. The last one is completed, and may be empty
    #[arg(last = true, hide = true)]
    words: Vec<String>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Shell {
    Bash,
    Elvish,
    Fish,
    Powershell,
    Zsh,
}

impl Shell {
    fn script(self) -> &'static str {
        match self {
            Self::Bash => include_str!("palisade.bash"),
            Self::Elvish => include_str!("palisade.elv"),
            Self::Fish => include_str!("palisade.fish"),
            Self::Powershell => include_str!("palisade.ps1"),
            Self::Zsh => include_str!("palisade.zsh"),
        }
    }

    fn line(self, Candidate { word, about }: &Candidate) -> String {
        match self {
            Self::Bash | Self::Elvish => format!("{word}\n"),
            _ if about.is_empty() => format!("{word}\n"),
            Self::Fish | Self::Powershell => format!("{word}\t{about}\n"),
            Self::Zsh => format!("{word}:{about}\n"),
        }
    }
}

impl Completion {
    /// Prints the script, or the candidates for the last word.
    pub(super) fn run(self, tree: impl FnOnce() -> Command) -> Outcome {
        let Some((word, before)) = self.words.split_last() else {
            return output::data(self.shell.script().as_bytes());
        };
        let found = candidates(&tree(), before, word);
        let lines: String = found.iter().map(|candidate| self.shell.line(candidate)).collect();
        output::data(lines.as_bytes())
    }
}

/// A word that can stand at the cursor.
struct Candidate {
    word: String,
    about: String,
}

impl Candidate {
    fn new(word: impl Into<String>, about: Option<&StyledStr>) -> Self {
        let about = about.map(ToString::to_string).unwrap_or_default();
        Self { word: word.into(), about: about.lines().next().unwrap_or_default().to_owned() }
    }
}

/// Where the words before the cursor have led.
struct Place<'a> {
    command: &'a Command,
    /// The commands above it, whose global flags it takes too.
    parents: Vec<&'a Command>,
    /// How many of its positional arguments are given.
    position: usize,
    /// The flag whose value comes next.
    awaited: Option<&'a Arg>,
}

/// The completions of `word`. Words that the tree does not know are skipped.
fn candidates(root: &Command, before: &[String], word: &str) -> Vec<Candidate> {
    let mut place = Place { command: root, parents: Vec::new(), position: 0, awaited: None };
    for (index, given) in before.iter().enumerate() {
        // bash splits `--output=json` into three words.
        if given == "=" {
            continue;
        }
        if place.awaited.take().is_some() {
            continue;
        }
        // The rest is a command for an instance or a node.
        if given == "--" {
            return Vec::new();
        }
        if given == compose::NAME && place.parents.is_empty() {
            return candidates(&compose::tree(root), &before[index + 1..], word);
        }
        place.advance(given);
    }

    let mut found = place.offers(word);
    found.retain(|candidate| candidate.word.starts_with(word));
    found
}

impl<'a> Place<'a> {
    fn advance(&mut self, given: &str) {
        if given.starts_with('-') {
            let is_alone =
                if given.starts_with("--") { !given.contains('=') } else { given.len() == 2 };
            self.awaited = self.flag(given).filter(|flag| is_alone && needs_value(flag));
        } else if let Some(below) = self.command.find_subcommand(given) {
            self.parents.push(self.command);
            self.command = below;
            self.position = 0;
        } else {
            self.position += 1;
        }
    }

    fn flag(&self, word: &str) -> Option<&'a Arg> {
        let inherited = self.parents.iter().filter_map(|parent| find_flag(parent, word));
        let mut global = inherited.filter(|flag| flag.is_global_set());
        find_flag(self.command, word).or_else(|| global.next())
    }

    /// What can stand here, of the kind that `word` begins.
    fn offers(&self, word: &str) -> Vec<Candidate> {
        if let Some(flag) = self.awaited {
            return values(flag, "");
        }
        if let Some((name, _)) = word.split_once('=') {
            let flag = self.flag(name);
            return flag.map(|flag| values(flag, &format!("{name}="))).unwrap_or_default();
        }
        if word.starts_with('-') {
            return self.flags();
        }

        let mut found = Vec::new();
        for below in self.command.get_subcommands().filter(|below| !below.is_hide_set()) {
            // An alias is offered only where the name does not fit, so that `workl` has one completion.
            let mut names = [below.get_name()].into_iter().chain(below.get_visible_aliases());
            if let Some(name) = names.find(|name| name.starts_with(word)) {
                found.push(Candidate::new(name, below.get_about()));
            }
        }
        if let Some(argument) = self.command.get_positionals().nth(self.position) {
            found.extend(values(argument, ""));
        }
        found
    }

    fn flags(&self) -> Vec<Candidate> {
        let inherited = self.parents.iter().flat_map(|parent| parent.get_arguments());
        let all = self.command.get_arguments().chain(inherited.filter(|flag| flag.is_global_set()));

        // clap adds `--help` only when it parses.
        let mut found = vec![Candidate::new("--help", Some(&StyledStr::from("Print help")))];
        for flag in all.filter(|flag| !flag.is_hide_set()) {
            let Some(long) = flag.get_long() else { continue };
            let word = format!("--{long}");
            if found.iter().all(|earlier| earlier.word != word) {
                found.push(Candidate::new(word, flag.get_help()));
            }
        }
        found
    }
}

fn needs_value(flag: &Arg) -> bool {
    flag.get_action().takes_values()
        && flag.get_num_args().is_none_or(|count| count.min_values() > 0)
}

/// The values of an argument that has a fixed set of them, each after `prefix`.
fn values(argument: &Arg, prefix: &str) -> Vec<Candidate> {
    let possible = argument.get_possible_values();
    let visible = possible.iter().filter(|value| !value.is_hide_set());
    visible
        .map(|value| Candidate::new(format!("{prefix}{}", value.get_name()), value.get_help()))
        .collect()
}
