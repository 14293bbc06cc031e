//! Why a text cannot be read, and where.

use std::fmt;

use crate::{DEPTH_MAX, KEY_BYTES_MAX, Language};

/// Characters of a key that a message shows.
const KEY_CHARS_SHOWN: usize = 64;

/// Why a text cannot be read. It is displayed as `LINE:COLUMN: message`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// From 1.
    pub line: usize,
    /// From 1.
    pub column: usize,
    /// What is wrong.
    pub message: String,
}

impl Error {
    /// Names what copying from a web page often leaves behind. A YAML parser notices a wrong space one line later.
    pub(crate) fn explained(mut self, text: &str) -> Self {
        let is_odd = |c: char| c.is_whitespace() && !c.is_ascii();
        let mut lines =
            (1..=self.line).zip(text.lines()).filter(|(number, _)| number + 1 >= self.line);
        let cause = lines.find_map(|(number, line)| {
            if line.starts_with("```") {
                return Some(format!("; remove the Markdown fence in line {number}"));
            }
            line.contains(is_odd)
                .then(|| format!("; line {number} has a no-break or other special space"))
        });
        self.message.extend(cause);
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.line, self.column, self.message)
    }
}

impl std::error::Error for Error {}

/// An error without its place.
#[derive(Debug)]
pub(crate) enum Problem {
    Syntax(String),
    TooDeep,
    KeyTooLong,
    TooManyValues(usize),
    TooManyBytes(usize),
}

impl Problem {
    pub(crate) fn syntax(reason: impl Into<String>) -> Self {
        Self::Syntax(reason.into())
    }

    pub(crate) fn duplicate(key: &str) -> Self {
        let key: String = key.chars().take(KEY_CHARS_SHOWN).flat_map(char::escape_debug).collect();
        Self::Syntax(format!("the key `{key}` appears twice"))
    }

    pub fn at(self, language: Language, line: usize, column: usize) -> Error {
        let (aliases, fix) = match language {
            Language::Yaml => (" with its aliases expanded", "split it, or use fewer aliases"),
            _ => ("", "split it"),
        };
        let message = match self {
            Self::Syntax(reason) => format!("not valid {language}: {reason}"),
            Self::TooDeep => {
                format!("not valid {language}: it is nested deeper than {DEPTH_MAX} levels")
            }
            Self::KeyTooLong => {
                format!("not valid {language}: a key is longer than {KEY_BYTES_MAX} bytes")
            }
            Self::TooManyValues(limit) => {
                format!("too large: it has more than {limit} values{aliases}; {fix}")
            }
            Self::TooManyBytes(limit) => {
                format!("too large: it has more than {} MiB of text{aliases}; {fix}", limit >> 20)
            }
        };
        Error { line, column, message }
    }

    /// At a byte offset of `text`.
    pub(crate) fn at_offset(self, language: Language, text: &str, offset: usize) -> Error {
        let before = &text[..text.floor_char_boundary(offset)];
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        self.at(language, before.matches('\n').count() + 1, column)
    }
}
