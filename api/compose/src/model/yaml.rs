//! Prints YAML with Compose's order, indentation and quotes, because scripts search and compare that text.

use serde_json::{Map, Value};

use super::shape::Shape;

pub(super) fn render(document: &Value, shape: Shape) -> String {
    lines(document, shape).join("\n") + "\n"
}

/// The lines of a value. Those after the first of a scalar are the content of a block.
fn lines(value: &Value, shape: Shape) -> Vec<String> {
    match value {
        Value::Object(fields) if !fields.is_empty() => mapping(fields, shape),
        Value::Array(items) if !items.is_empty() => {
            items.iter().flat_map(|item| after("-", &lines(item, shape.entry()))).collect()
        }
        Value::String(text) if fits_a_block(text) => {
            let header = if text.ends_with('\n') { "|" } else { "|-" };
            [header].into_iter().chain(text.lines()).map(str::to_owned).collect()
        }
        Value::String(text) => vec![quoted(text)],
        other => vec![other.to_string()],
    }
}

fn mapping(fields: &Map<String, Value>, shape: Shape) -> Vec<String> {
    let known = shape.fields();
    let position =
        |key: &str| known.iter().position(|(name, _)| *name == key).unwrap_or(known.len());
    let mut fields = Vec::from_iter(fields);
    fields.sort_by_key(|(key, _)| position(key));

    let mut all = Vec::new();
    for (key, value) in fields {
        let inner = known.get(position(key)).map_or(shape.entry(), |(_, inner)| *inner);
        let (label, below) = (format!("{}:", quoted(key)), lines(value, inner));
        let count = value.as_object().map(Map::len).or(value.as_array().map(Vec::len));
        if count.unwrap_or(0) > 0 {
            all.push(label);
            all.extend(below.iter().map(|line| indented(line)));
        } else {
            all.extend(after(&label, &below));
        }
    }
    all
}

/// Puts the first line after a label, and indents the others.
fn after(label: &str, lines: &[String]) -> Vec<String> {
    let first = lines.iter().take(1).map(|line| format!("{label} {line}"));
    first.chain(lines.iter().skip(1).map(|line| indented(line))).collect()
}

fn indented(line: &str) -> String {
    if line.is_empty() { String::new() } else { format!("  {line}") }
}

fn needs_escape(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}' | '\u{2029}' | '\u{feff}')
}

fn fits_a_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with([' ', '\n'])
        && !text.ends_with("\n\n")
        && text.split('\n').all(|line| !line.ends_with(' ') && !line.contains(needs_escape))
}

/// A text on one line, in quotes if it would otherwise mean something else.
fn quoted(text: &str) -> String {
    let lower = text.to_ascii_lowercase();
    if text.contains(needs_escape) || is_other_type(&lower) {
        let escaped = text.chars().map(|letter| match letter {
            '"' | '\\' | '\n' | '\r' | '\t' => letter.escape_default().to_string(),
            _ if needs_escape(letter) => format!("\\u{:04X}", u32::from(letter)),
            _ => letter.to_string(),
        });
        format!("\"{}\"", String::from_iter(escaped))
    } else if has_syntax(text) || was_other_type(&lower) {
        format!("'{}'", text.replace('\'', "''"))
    } else {
        text.to_owned()
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_other_type(lower: &str) -> bool {
    let unsigned = lower.trim_start_matches(['+', '-']);
    let has_radix = ["0x", "0o", "0b"].iter().any(|prefix| unsigned.starts_with(*prefix));
    let is_number = lower.contains(|letter: char| letter.is_ascii_digit())
        && lower.replace('_', "").parse::<f64>().is_ok();
    let date = Vec::from_iter(lower.split(['t', ' ']).next().unwrap_or_default().split('-'));
    let is_date = date.len() == 3 && date.iter().all(|part| is_digits(part));
    let is_word = ["", "~", "null", "true", "false", "<<"].contains(&lower)
        || [".inf", ".nan"].contains(&unsigned);
    has_radix || is_number || is_date || is_word
}

/// Whether YAML 1.1 reads it as a boolean, or as a number in base 60.
fn was_other_type(lower: &str) -> bool {
    let is_base_60 =
        lower.split(':').all(is_digits) && lower.split(':').skip(1).all(|part| part.len() <= 2);
    is_base_60 || ["y", "n", "yes", "no", "on", "off"].contains(&lower)
}

fn has_syntax(text: &str) -> bool {
    text.starts_with(|letter: char| " #,[]{}&*!|>'\"%@`".contains(letter))
        || matches!(text.split(' ').next(), Some("-" | "?"))
        || text.starts_with("---")
        || text.starts_with("...")
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
}
