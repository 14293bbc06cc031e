//! Parses the YAML, JSON and TOML documents that users write.

mod strict;
pub(crate) mod text;
mod written;

use std::path::Path;

use serde::de::{Deserialize, DeserializeSeed};
use serde_json::Value;

use self::strict::Strict;
use crate::output::{Failure, Outcome};

/// One document, in two forms of the same structure.
#[derive(Debug)]
pub(crate) struct Document {
    pub value: Value,
    /// Each scalar but null as the text that the user wrote, for fields that are text whatever they look like.
    pub written: Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Language {
    Yaml,
    Json,
    Toml,
}

impl Language {
    /// By the extension, in any letter case.
    pub fn of(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
            "yaml" | "yml" => Some(Self::Yaml),
            "json" => Some(Self::Json),
            "toml" => Some(Self::Toml),
            _ => None,
        }
    }

    /// By the first line that says something.
    pub fn guess(text: &str) -> Self {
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

/// Parses all documents of a text. Each item of a top-level list is a document.
pub(crate) fn parse(
    origin: &str,
    language: Option<Language>,
    text: &str,
) -> Outcome<Vec<Document>> {
    let documents = match language.unwrap_or_else(|| Language::guess(text)) {
        Language::Yaml => yaml(origin, text)?,
        Language::Toml => vec![toml(origin, text)?],
        Language::Json => match json(origin, text) {
            Ok(document) => vec![document],
            Err(error) if language.is_some() => return Err(error),
            // Flow-style YAML begins like JSON. If it is neither, a quoted first key says which was meant.
            Err(error) => {
                let first_key = text.trim_start_matches(['[', '{', ' ', '\t', '\n']);
                yaml(origin, text)
                    .map_err(|other| if first_key.starts_with('"') { error } else { other })?
            }
        },
    };
    let items = |document| match document {
        Document { value: Value::Array(values), written: Value::Array(written) }
            if values.iter().all(Value::is_object) =>
        {
            values
                .into_iter()
                .zip(written)
                .map(|(value, written)| Document { value, written })
                .collect()
        }
        document => vec![document],
    };
    Ok(documents.into_iter().flat_map(items).collect())
}

fn syntax(origin: &str, name: &str, line: usize, column: usize, reason: &str) -> Failure {
    Failure::usage(format!("{origin}:{line}:{column}: not valid {name}: {reason}"))
}

fn yaml(origin: &str, text: &str) -> Outcome<Vec<Document>> {
    if let Some((line, column)) = strict::too_deep(text) {
        let reason = format!("it is nested deeper than {} levels", strict::DEPTH_MAX);
        return Err(syntax(origin, "YAML", line, column, &reason));
    }
    let invalid = |error| yaml_error(origin, text, &error);
    let pass = || serde_yaml_ng::Deserializer::from_str(text);
    let mut documents = Vec::new();
    for (first, second) in pass().zip(pass()) {
        let Strict(mut value) = Strict::deserialize(first).map_err(invalid)?;
        // `---` before the first or after the last document is no document.
        if value.is_null() {
            continue;
        }
        let mut written = written::Yaml(&value).deserialize(second).map_err(invalid)?;
        merge_keys(&mut value);
        merge_keys(&mut written);
        documents.push(Document { value, written });
    }
    Ok(documents)
}

/// Applies YAML's `<<`: a mapping's own keys win, then those of the earlier merged mapping.
fn merge_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(merge_keys),
        Value::Object(map) => {
            map.values_mut().for_each(merge_keys);
            let sources = match map.get("<<") {
                Some(Value::Array(items)) if items.iter().all(Value::is_object) => items.clone(),
                Some(source @ Value::Object(_)) => vec![source.clone()],
                _ => return,
            };
            map.remove("<<");
            for (key, value) in sources.iter().filter_map(Value::as_object).flatten() {
                map.entry(key).or_insert_with(|| value.clone());
            }
        }
        _ => {}
    }
}

fn yaml_error(origin: &str, text: &str, error: &serde_yaml_ng::Error) -> Failure {
    let reason = error.to_string();
    let short = reason.split(" at line ").next().unwrap_or(&reason);
    match (error.location(), strict::twice(short)) {
        // The place of the error is where the object begins.
        (place, Some(key)) => {
            let begin = place.map_or(1, |place| place.line());
            let line = strict::second(text, key, begin);
            Failure::usage(format!("{origin}:{line}: not valid YAML: {short}"))
        }
        (Some(place), None) => syntax(origin, "YAML", place.line(), place.column(), short),
        (None, None) => Failure::usage(format!("{origin}: not valid YAML: {reason}")),
    }
}

fn json(origin: &str, text: &str) -> Outcome<Document> {
    let invalid = |error: serde_json::Error| {
        let reason = error.to_string();
        let reason = reason.split(" at line ").next().unwrap_or(&reason).to_owned();
        syntax(origin, "JSON", error.line(), error.column(), &reason)
    };
    let Strict(value) = serde_json::from_str(text).map_err(invalid)?;
    Ok(Document { value, written: written::json(text).map_err(invalid)? })
}

fn toml(origin: &str, text: &str) -> Outcome<Document> {
    let invalid = |error: toml::de::Error| {
        let before = &text[..error.span().map_or(0, |span| span.start.min(text.len()))];
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        syntax(origin, "TOML", line, column, error.message())
    };
    let value = toml::from_str(text).map_err(invalid)?;
    Ok(Document { value, written: written::toml(text).map_err(invalid)? })
}
