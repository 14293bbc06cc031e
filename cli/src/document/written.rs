//! Parses a document a second time, keeping each scalar as the text that the user wrote: `1.10`, not the number 1.1.

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use toml::de::{DeTable, DeValue};

/// Reads YAML whose structure is that of this value. The YAML parser returns any scalar's text when asked for a string,
/// but cannot say beforehand whether a scalar comes next.
pub(super) struct Yaml<'a>(pub &'a Value);

impl<'de> DeserializeSeed<'de> for Yaml<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self.0 {
            Value::Array(_) | Value::Object(_) => deserializer.deserialize_any(self),
            _ => Option::<String>::deserialize(deserializer).map(Value::from),
        }
    }
}

impl<'de> Visitor<'de> for Yaml<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        while let Some(value) = items.next_element_seed(Yaml(&self.0[values.len()]))? {
            values.push(value);
        }
        Ok(values.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            let shape = self.0.get(&key).ok_or_else(|| A::Error::custom("the key has changed"))?;
            map.insert(key, entries.next_value_seed(Yaml(shape))?);
        }
        Ok(map.into())
    }
}

/// Reads valid JSON by putting quotes around its numbers and booleans.
pub(super) fn json(text: &str) -> serde_json::Result<Value> {
    let (mut quoted, mut rest) = (String::new(), text);
    while let Some(first) = rest.chars().next() {
        let is_word = matches!(first, '-' | '0'..='9' | 't' | 'f' | 'n');
        let end = match first {
            '"' => string_end(rest),
            _ if is_word => rest.find([',', ']', '}', ' ', '\t', '\n']).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        };
        let (token, after) = rest.split_at(end);
        let quote = if is_word && token != "null" { "\"" } else { "" };
        quoted.extend([quote, token, quote]);
        rest = after;
    }
    serde_json::from_str(&quoted)
}

/// The offset after the JSON string that `text` begins with.
fn string_end(text: &str) -> usize {
    let mut is_escaped = false;
    let closing = text.bytes().skip(1).position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    });
    closing.map_or(text.len(), |position| position + 2)
}

pub(super) fn toml(text: &str) -> Result<Value, toml::de::Error> {
    fn table(text: &str, entries: &DeTable<'_>) -> Value {
        entries.iter().map(|(key, item)| (key.get_ref().to_string(), value(text, item))).collect()
    }
    fn value(text: &str, item: &toml::Spanned<DeValue<'_>>) -> Value {
        match item.get_ref() {
            DeValue::Table(entries) => table(text, entries),
            DeValue::Array(items) => items.iter().map(|item| value(text, item)).collect(),
            DeValue::String(string) => string.as_ref().into(),
            _ => text.get(item.span()).into(),
        }
    }
    Ok(table(text, DeTable::parse(text)?.get_ref()))
}
