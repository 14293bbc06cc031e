//! The kinds of value that a key can have, and how each is read into its canonical form.

use palisade_values::{duration, size};
use serde_json::{Map, Value, json};

use crate::{
    command,
    node::{Node, Report},
};

/// Keys, separated by spaces, and their shape.
pub(super) type Fields = &'static [(&'static str, Shape)];
/// Turns an entry's short syntax into entries of the long syntax.
type Expand = fn(&str) -> Result<Vec<Value>, &'static str>;

#[derive(Clone, Copy)]
pub(super) enum Shape {
    /// Anything. What looks like a number or a boolean becomes one.
    Any,
    Text,
    Flag,
    /// A flag that is left out when it is true.
    OnByDefault,
    Number,
    Bytes,
    Duration,
    /// A list of words, or a text that is split into words.
    Words,
    /// A mapping or a list of `KEY=VALUE`, in which a key without a value is empty.
    Pairs,
    /// The same, in which it is null.
    OptionalPairs,
    /// A list, or a single text.
    List(&'static Shape),
    /// A list whose entries have a short syntax.
    Entries(Expand, &'static Shape),
    /// A mapping from the user's names, or a list of names.
    Named(&'static Shape),
    Record(Fields),
    NumberOr(&'static Shape),
    /// A value that the function rewrites first, unless it returns `None`.
    Rewritten(fn(&Node) -> Option<Value>, &'static Shape),
    /// A value that is kept when it is zero or false.
    Kept(&'static Shape),
    /// A value with a default.
    Or(&'static str, &'static Shape),
}

impl Shape {
    /// The keys of a record, in their order.
    pub fn fields(self) -> Vec<(&'static str, Shape)> {
        let mut all = Vec::new();
        if let Self::Record(fields) = self.unwrapped() {
            for &(keys, shape) in fields {
                all.extend(keys.split_whitespace().map(|key| (key, shape)));
            }
        }
        all
    }

    /// The shape of a collection's entries.
    pub fn entry(self) -> Self {
        match self.unwrapped() {
            Self::List(entry) | Self::Entries(_, entry) | Self::Named(entry) => *entry,
            _ => Self::Any,
        }
    }

    fn unwrapped(self) -> Self {
        match self {
            Self::NumberOr(inner) | Self::Rewritten(_, inner) => inner.unwrapped(),
            other => other,
        }
    }

    /// Whether a record leaves out this value.
    fn omits(self, value: &Value) -> bool {
        match (self.unwrapped(), value) {
            (_, Value::Null) => true,
            (Self::Kept(_) | Self::Or(..) | Self::Record(_) | Self::Words, _) => false,
            (Self::OnByDefault, _) => *value == true,
            (Self::Bytes, _) => *value == "0",
            (Self::Duration, _) => *value == "0s",
            (_, Value::Bool(is_on)) => !is_on,
            (_, Value::Number(_)) => *value == 0,
            (_, Value::String(text)) => text.is_empty(),
            (_, Value::Array(items)) => items.is_empty(),
            (_, Value::Object(fields)) => fields.is_empty(),
        }
    }
}

/// Reads values whose scalars are all text.
pub(super) struct Reader<'a> {
    pub report: &'a Report,
    /// Whether texts can still have variables in them, and so cannot be taken apart.
    pub keeps_variables: bool,
}

impl Reader<'_> {
    /// An invalid scalar is reported, and stays as it is. A record or a collection always gets its type, or is null.
    pub fn read(&self, node: &Node, shape: Shape) -> Value {
        let read = match shape {
            Shape::Or(default, inner) if !node.is_set() => {
                Some(self.read_as(node, &json!(default), *inner))
            }
            _ if !node.is_set() => None,
            Shape::Bytes | Shape::Duration | Shape::Words | Shape::Pairs | Shape::OptionalPairs
                if self.keeps_variables =>
            {
                None
            }
            Shape::Any => Some(typed(node.value)),
            Shape::Text => node.text().map(Value::from),
            Shape::Flag | Shape::OnByDefault => node.flag().map(Value::from),
            Shape::Number => node.parse(number),
            Shape::Bytes => node.parse(bytes).map(Value::from),
            Shape::Duration => node.parse(time).map(Value::from),
            Shape::Words if node.value.is_array() => Some(json!(node.texts())),
            Shape::Words => node.parse(command::split).map(|(words, _)| json!(words)),
            Shape::Pairs => Some(pairs(node, Some(""))),
            Shape::OptionalPairs => Some(pairs(node, None)),
            Shape::List(entry) => {
                Some(node.one_or_more().iter().map(|item| self.read(item, *entry)).collect())
            }
            Shape::Entries(expand, entry) => Some(self.entries(node, expand, *entry)),
            Shape::Named(entry) => Some(
                node.named().iter().map(|(name, item)| (*name, self.read(item, *entry))).collect(),
            ),
            Shape::Record(_) => Some(self.record(node, shape)),
            Shape::NumberOr(_) if node.value.is_string() => node.parse(number),
            Shape::Rewritten(rewrite, inner) => {
                Some(self.read_as(node, rewrite(node).as_ref().unwrap_or(node.value), *inner))
            }
            Shape::NumberOr(inner) | Shape::Kept(inner) | Shape::Or(_, inner) => {
                Some(self.read(node, *inner))
            }
        };
        read.unwrap_or_else(|| node.value.clone())
    }

    /// Reads another value in the place of a node.
    fn read_as(&self, node: &Node, value: &Value, shape: Shape) -> Value {
        self.read(&Node::at(value, node.path.clone(), self.report), shape)
    }

    fn record(&self, node: &Node, shape: Shape) -> Value {
        let fields = shape.fields();
        // The model keeps every extension. Only a conversion knows where ours has an effect.
        let keys = fields.iter().map(|(key, _)| *key).chain([crate::extension::KEY]);
        node.keys(&Vec::from_iter(keys).join(" "), &[], &[]);

        let mut record = Map::new();
        for (key, shape) in fields {
            let value = self.read(&node.child(key), shape);
            if !shape.omits(&value) {
                record.insert(key.to_owned(), value);
            }
        }
        for (key, extension) in node.entries() {
            if key.starts_with("x-") {
                record.insert(key.to_owned(), typed(extension.value));
            }
        }
        Value::Object(record)
    }

    fn entries(&self, node: &Node, expand: Expand, shape: Shape) -> Value {
        let mut all = Vec::new();
        for item in node.one_or_more() {
            match item.value.as_str() {
                None => all.push(self.read(&item, shape)),
                Some(text) if self.keeps_variables && text.contains('$') => all.push(json!(text)),
                Some(text) => match item.parse(expand) {
                    Some(long) => {
                        all.extend(long.iter().map(|entry| self.read_as(&item, entry, shape)))
                    }
                    None => all.push(json!(text)),
                },
            }
        }
        Value::Array(all)
    }
}

fn pairs(node: &Node, absent: Option<&str>) -> Value {
    node.pairs().into_iter().map(|(key, value, _)| (key, json!(value.or(absent)))).collect()
}

fn typed(value: &Value) -> Value {
    match value {
        Value::String(text) => {
            let literal: Value = serde_json::from_str(text).unwrap_or_default();
            let spelled = literal.to_string();
            if (literal.is_boolean() || literal.is_number()) && spelled == *text {
                literal
            } else {
                value.clone()
            }
        }
        Value::Array(items) => items.iter().map(typed).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(key, field)| (key.as_str(), typed(field))).collect()
        }
        _ => value.clone(),
    }
}

fn number(text: &str) -> Result<Value, &'static str> {
    let parsed = text.parse::<f64>().ok().filter(|parsed| parsed.is_finite());
    let parsed = parsed.ok_or("must be a number")?;
    // `2.0` is printed as `2`.
    let whole = text.parse::<i64>().or_else(|_| parsed.to_string().parse::<i64>());
    Ok(whole.map_or(json!(parsed), Value::from))
}

fn bytes(text: &str) -> Result<String, String> {
    if text == "-1" { Ok(text.to_owned()) } else { Ok(size::parse(text)?.to_string()) }
}

/// A duration as Go prints it, such as `1m30s` or `1h0m0s`.
fn time(text: &str) -> Result<String, String> {
    if text.ends_with("us") || text.ends_with("ns") {
        return Ok(text.to_owned());
    }
    let ms = if text == "0" { 0 } else { duration::parse(text)? };

    let (hours, minutes) = (ms / 3_600_000, ms / 60_000 % 60);
    let seconds = format!("{}.{:03}", ms / 1000 % 60, ms % 1000);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    Ok(match ms {
        1..1000 => format!("{ms}ms"),
        0 | 1000..60_000 => format!("{seconds}s"),
        60_000..3_600_000 => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    })
}
