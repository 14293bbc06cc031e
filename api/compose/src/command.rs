//! `entrypoint` and `command`.

use palisade_node_config::instance::NO_ENTRYPOINT_LABEL;
use serde_json::{Value, json};

use crate::{node::Node, service::Context, version1};

pub(crate) const WORDS_MAX: usize = 1000;
pub(crate) const SPECIAL_SPACE: &str =
    "has a no-break or other special space; type a plain one, or quote it";

pub(crate) fn convert(service: &Node, context: &Context, spec: &mut Value) {
    let is_version1 = context.variables.is_version1;
    let (entrypoint, command) = (service.child("entrypoint"), service.child("command"));
    let (program, args) = match (words(&entrypoint, is_version1), words(&command, is_version1)) {
        // An empty entrypoint makes the command the program.
        (Some(empty), command) if empty.iter().all(String::is_empty) => {
            if command.as_ref().and_then(|words| words.first()).is_none_or(String::is_empty) {
                entrypoint.refuse("is empty, so `command` must name the program");
            }
            if context.target.is_app() {
                spec["labels"][NO_ENTRYPOINT_LABEL] = json!("true");
            }
            (command, None)
        }
        (Some(program), _) if program.first().is_some_and(String::is_empty) => {
            return entrypoint.refuse("must begin with a program");
        }
        both => both,
    };
    // As with Docker, an empty command alone leaves the image's.
    for (field, words) in [("command", program), ("args", args)] {
        if let Some(words) = words.filter(|words| !words.is_empty()) {
            spec["task"][field] = json!(words);
        }
    }
}

pub(crate) fn words(node: &Node, is_version1: bool) -> Option<Vec<String>> {
    let words = match node.value {
        Value::Array(_) => node.texts().into_iter().map(str::to_owned).collect(),
        _ if is_version1 => node.parse(version1::split)?,
        _ => match split(node.text()?) {
            Ok((words, None)) => words,
            Ok((words, Some(operator))) => {
                node.warn(format!(
                    "is cut short at its first unquoted {operator}, as under Compose, because no shell runs it; \
                     use sh -c '…', or write it as a list"
                ));
                words
            }
            Err(why) => {
                let words = node.parse(version1::split)?;
                node.warn(format!("{why}, which Compose rejects; write it as a list"));
                words
            }
        },
    };
    if words.len() > WORDS_MAX {
        node.refuse(format!("has more than {WORDS_MAX} words"));
    }
    Some(words)
}

/// Splits at blanks outside quotes, backticks and `$(…)`. A shell's operator outside them ends the command, and is
/// returned. `#` begins no comment. It stops when there are too many words.
pub(crate) fn split(text: &str) -> Result<(Vec<String>, Option<char>), &'static str> {
    let (mut words, mut word, mut letters) = (Vec::new(), None::<String>, text.chars());
    // What is between backticks or in `$(…)` stays as it is written.
    let (mut quote, mut group_end) = (None, None);
    while let Some(mut letter) = letters.next() {
        if words.len() > WORDS_MAX {
            return Ok((words, None));
        }
        match (quote, group_end, letter) {
            (_, Some(_), '\\') => {
                word.get_or_insert_default().push(letter);
                letter = letters.next().ok_or("ends with a backslash")?;
            }
            (None | Some('"'), None, '\\') => {
                letter = match letters.next().ok_or("ends with a backslash")? {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                };
            }
            (Some(open), ..) if letter == open => {
                quote = None;
                continue;
            }
            (None, None, '"' | '\'') => {
                (quote, word) = (Some(letter), Some(word.unwrap_or_default()));
                continue;
            }
            (None, Some(end), _) if letter == end => group_end = None,
            (None, None, '`') => group_end = Some('`'),
            (None, None, '(') if word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                group_end = Some(')')
            }
            (None, None | Some(')'), '(' | ')') => return Err("has an unquoted parenthesis"),
            (None, None, ' ' | '\t' | '\n' | '\r') => {
                words.extend(word.take());
                continue;
            }
            (None, None, ';' | '&' | '|' | '<' | '>') => {
                let is_descriptor = |word: &String| {
                    letter == '>'
                        && !word.is_empty()
                        && word.bytes().all(|byte| byte.is_ascii_digit())
                };
                words.extend(word.filter(|word| !is_descriptor(word)));
                return Ok((words, Some(letter)));
            }
            (None, None, _) if letter.is_whitespace() => return Err(SPECIAL_SPACE),
            _ => {}
        }
        word.get_or_insert_default().push(letter);
    }
    words.extend(word);
    match quote.or(group_end) {
        Some(_) => Err("has a quote, a backtick or a $( that is never closed"),
        None => Ok((words, None)),
    }
}
