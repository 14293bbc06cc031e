//! Patterns of paths, with the syntax of `.dockerignore`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The text of a build's `.dockerignore`, if it has one. One that is named after the Dockerfile wins.
pub(in crate::commands) fn read_ignore_file(
    context: &Path,
    dockerfile: &str,
) -> Result<Option<String>, String> {
    for prefix in [dockerfile, ""] {
        let file = context.join(format!("{prefix}.dockerignore"));
        match fs::read_to_string(&file) {
            Ok(text) => return Ok(Some(text.trim_start_matches('\u{feff}').to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("cannot read {}: {error}", file.display())),
        }
    }
    Ok(None)
}

/// A pattern covers the paths that it matches, and all below them. The last one that covers a path decides.
pub(in crate::commands) struct Patterns {
    root: PathBuf,
    patterns: Vec<Pattern>,
}

struct Pattern {
    /// It starts with `!`.
    is_exception: bool,
    parts: Vec<Name>,
}

/// One component of a path or of a pattern.
type Name = Vec<char>;

impl Patterns {
    pub fn new<'a>(root: &Path, lines: impl IntoIterator<Item = &'a str>) -> Self {
        let mut patterns = Vec::new();
        for line in lines.into_iter().map(str::trim).filter(|line| !line.starts_with('#')) {
            let mut parts: Vec<Name> = Vec::new();
            for part in line.trim_start_matches('!').trim_start().split('/') {
                // `**.log` means `**/*.log`.
                if part.starts_with("**") && part != "**" {
                    parts.push(vec!['*', '*']);
                }
                if !matches!(part, "" | ".") {
                    parts.push(part.chars().collect());
                }
            }
            if !parts.is_empty() {
                patterns.push(Pattern { is_exception: line.starts_with('!'), parts });
            }
        }
        Self { root: root.to_owned(), patterns }
    }

    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    fn names(&self, path: &Path) -> Vec<Name> {
        let below = path.strip_prefix(&self.root).unwrap_or(Path::new(""));
        below.iter().map(|name| name.to_string_lossy().chars().collect()).collect()
    }

    pub(crate) fn cover(&self, path: &Path) -> bool {
        let names = self.names(path);
        let last = self.patterns.iter().rfind(|pattern| covers(&pattern.parts, &names));
        !names.is_empty() && last.is_some_and(|pattern| !pattern.is_exception)
    }

    /// Whether they cover a directory, and no exception can lead into it.
    pub(crate) fn cover_wholly(&self, directory: &Path) -> bool {
        let names = self.names(directory);
        let may_lead_in = |pattern: &Pattern| {
            let fixed = pattern.parts.iter().take_while(|part| !is_any_depth(part));
            pattern.is_exception && fixed.zip(&names).all(|(part, name)| is_match(part, name))
        };
        self.cover(directory) && !self.patterns.iter().any(may_lead_in)
    }
}

fn is_any_depth(part: &[char]) -> bool {
    matches!(part, ['*', '*'])
}

fn covers(parts: &[Name], names: &[Name]) -> bool {
    match (parts, names) {
        ([], _) => true,
        (_, []) => false,
        ([part, rest @ ..], [_, below @ ..]) if is_any_depth(part) => {
            covers(rest, names) || covers(parts, below)
        }
        ([part, rest @ ..], [name, below @ ..]) => is_match(part, name) && covers(rest, below),
    }
}

fn is_match(part: &[char], name: &[char]) -> bool {
    match (part, name) {
        ([], _) => name.is_empty(),
        (['*', rest @ ..], _) => (0..=name.len()).any(|skipped| is_match(rest, &name[skipped..])),
        (_, []) => false,
        (['?', rest @ ..], [_, others @ ..]) => is_match(rest, others),
        (['[', rest @ ..], [letter, others @ ..]) => {
            let Some(end) = rest.iter().position(|c| *c == ']') else { return false };
            let is_listed = match &rest[..end] {
                ['^', class @ ..] => !is_in_class(class, *letter),
                class => is_in_class(class, *letter),
            };
            is_listed && is_match(&rest[end + 1..], others)
        }
        (['\\', wanted, rest @ ..] | [wanted, rest @ ..], [letter, others @ ..]) => {
            wanted == letter && is_match(rest, others)
        }
    }
}

fn is_in_class(class: &[char], letter: char) -> bool {
    match class {
        [] => false,
        [low, '-', high, rest @ ..] => {
            (*low..=*high).contains(&letter) || is_in_class(rest, letter)
        }
        [listed, rest @ ..] => *listed == letter || is_in_class(rest, letter),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_start_at_their_root_and_the_last_one_decides() {
        let root = Path::new("/app");
        let patterns =
            Patterns::new(root, ["*.md", "**/*.py[a-c]", "./vendor/", "docs", "!docs/a?i"]);
        for path in ["a.md", "a.pyc", "a/b/c.pyc", "vendor/a/b", "docs/old"] {
            assert!(patterns.cover(&root.join(path)), "{path}");
        }
        for path in ["a/b.md", "a.pyx", "a/vendor", "docs/api/index", "/other/a.md"] {
            assert!(!patterns.cover(&root.join(path)), "{path}");
        }
        assert!(
            patterns.cover_wholly(&root.join("vendor"))
                && !patterns.cover_wholly(&root.join("docs"))
        );
    }
}
