//! Which language a document is written in.

use std::{fmt, path::Path};

/// A language of documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Language {
    /// YAML 1.2, with merge keys.
    Yaml,
    /// JSON.
    Json,
    /// TOML.
    Toml,
}

impl Language {
    /// By the extension, in any letter case.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
            "yaml" | "yml" => Some(Self::Yaml),
            "json" => Some(Self::Json),
            "toml" => Some(Self::Toml),
            _ => None,
        }
    }

    /// By the first line that is not blank or a comment.
    pub(crate) fn guess(text: &str) -> Self {
        let says = |line: &&str| !line.is_empty() && !line.starts_with('#');
        let first = text.lines().map(str::trim).find(says).unwrap_or("");
        let key = |c: char| c.is_ascii_alphanumeric() || "-_.\"".contains(c);
        let is_toml = match first.split_once('=') {
            Some((before, _)) => before.trim().chars().all(key),
            None => first.starts_with('[') && first.ends_with(']') && !first.contains(','),
        };
        let inside = text.trim_start().trim_start_matches('[').trim_start();
        match first.chars().next() {
            // JSON is YAML, but its own parser says more exactly what is wrong.
            Some('{') => Self::Json,
            Some('[') if inside.starts_with(['{', ']']) => Self::Json,
            _ if is_toml => Self::Toml,
            _ => Self::Yaml,
        }
    }
}

impl fmt::Display for Language {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Yaml => "YAML",
            Self::Json => "JSON",
            Self::Toml => "TOML",
        })
    }
}
