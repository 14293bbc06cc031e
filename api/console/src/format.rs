//! Reading records, and formatting their values.

use serde_json::Value;

/// Reads a record by JSON Pointer. A missing field is empty or zero.
pub(crate) trait Fields {
    fn at(&self, pointer: &str) -> &Value;

    fn text(&self, pointer: &str) -> &str {
        self.at(pointer).as_str().unwrap_or_default()
    }

    fn number(&self, pointer: &str) -> u64 {
        self.at(pointer).as_u64().unwrap_or_default()
    }

    fn real(&self, pointer: &str) -> f64 {
        self.at(pointer).as_f64().unwrap_or_default()
    }

    fn is(&self, pointer: &str) -> bool {
        self.at(pointer) == true
    }

    fn has(&self, pointer: &str) -> bool {
        !self.at(pointer).is_null()
    }

    fn items(&self, pointer: &str) -> &[Value] {
        self.at(pointer).as_array().map_or(&[], Vec::as_slice)
    }

    fn texts(&self, pointer: &str) -> impl Iterator<Item = &str> {
        self.items(pointer).iter().filter_map(Value::as_str)
    }

    fn entries(&self, pointer: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.at(pointer).as_object().into_iter().flatten()
    }

    /// A value of any type as text.
    fn cell(&self, pointer: &str) -> String {
        match self.at(pointer) {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        }
    }

    /// A list of strings, joined by commas.
    fn joined(&self, pointer: &str) -> String {
        self.texts(pointer).collect::<Vec<_>>().join(", ")
    }
}

impl Fields for Value {
    fn at(&self, pointer: &str) -> &Value {
        self.pointer(pointer).unwrap_or(&Value::Null)
    }
}

/// What a page shows in place of a character, if it does not show the character itself.
fn picture(c: char) -> Option<char> {
    match c {
        '\n' | '\t' => None,
        '\0'..='\x1f' => char::from_u32(0x2400 + u32::from(c)),
        '\x7f'..='\u{9f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => Some('\u{fffd}'),
        _ => None,
    }
}

/// Replaces control characters with their pictures, and those that reorder text with U+FFFD.
pub(crate) fn visible(text: String) -> String {
    if !text.chars().any(|c| picture(c).is_some()) {
        return text;
    }
    text.chars().map(|c| picture(c).unwrap_or(c)).collect()
}

/// `12,345`
pub(crate) fn count(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

/// A number with at most two decimals.
pub(crate) fn decimal(number: f64) -> String {
    if number >= 100.0 {
        return count(number.round() as u64);
    }
    let decimals = if number >= 10.0 { 1 } else { 2 };
    format!("{number:.decimals$}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// A number of CPU cores, which can be as small as a thousandth.
pub(crate) fn cores(number: f64) -> String {
    if (0.001..0.01).contains(&number) { format!("{number:.3}") } else { decimal(number) }
}

/// A log line without its ANSI colour codes.
pub(crate) fn without_colours(line: &str) -> String {
    let mut parts = line.split("\u{1b}[");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';');
        text.extend(rest.strip_prefix('m').map_or(["\u{1b}[", part], |rest| ["", rest]));
    }
    text
}

/// `1.5 GiB`
pub(crate) fn bytes(mut size: f64) -> String {
    for unit in ["B", "KiB", "MiB", "GiB", "TiB"] {
        if size < 1024.0 {
            return format!("{} {unit}", decimal(size));
        }
        size /= 1024.0;
    }
    format!("{} PiB", decimal(size))
}

/// `3m`
pub(crate) fn span(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// The name of an enum's variant in the API.
pub(crate) fn word(variant: &impl serde::Serialize) -> String {
    serde_json::json!(variant).cell("")
}

/// `awaitingPromotion` and `timed_out` as words.
pub(crate) fn words(name: &str) -> String {
    let mut words = String::new();
    for c in name.chars() {
        if c.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(if c == '_' { ' ' } else { c.to_ascii_lowercase() });
    }
    words
}

pub(crate) fn capitalized(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().into_iter().flat_map(char::to_uppercase).chain(chars).collect()
}

/// The start of a long text.
pub(crate) fn abridged(text: &str, most: usize) -> String {
    match text.char_indices().nth(most) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// A record as YAML.
pub(crate) fn yaml(value: &Value) -> String {
    palisade_document::to_yaml(value)
}

/// A record as JSON that [`visible`] leaves unchanged, for data that the browser sends back.
pub(crate) fn exact_json(value: &Value) -> String {
    escape_hidden(&value.to_string())
}

/// A record for the editor: YAML, or JSON if [`visible`] would change the YAML.
pub(crate) fn editable(value: &Value) -> String {
    let text = yaml(value);
    if text.chars().any(|c| picture(c).is_some()) {
        return escape_hidden(&format!("{value:#}"));
    }
    text
}

/// In JSON these characters occur only within strings, where an escape means the same.
fn escape_hidden(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if picture(c).is_some() {
            let escape = format!("\\u{:04x}", u32::from(c));
            escaped.push_str(&escape);
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// A `palisade` command that is safe to paste into a shell. A flag without a value is left out.
pub(crate) fn command(words: &[&str], flags: &[(&str, &str)]) -> String {
    let flags = flags.iter().filter(|(_, value)| !value.is_empty());
    let all = words.iter().copied().chain(flags.flat_map(|(name, value)| [*name, *value]));
    format!("palisade {}", shlex::try_join(all).unwrap_or_default())
}

/// What people call a version of a workload. In an app, that is its deploy.
pub(crate) fn version(is_in_app: bool, deploy: Option<u64>, version: u64) -> String {
    match deploy {
        Some(deploy) => format!("deploy {deploy}"),
        None if is_in_app => "an earlier deploy".to_owned(),
        None => format!("version {version}"),
    }
}
