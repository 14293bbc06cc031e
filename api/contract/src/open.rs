//! An enum in a response, to which a later release may add values.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    fmt,
    sync::{Mutex, PoisonError},
};

use palisade_state::json;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::Value;

/// A value of the enum `T`, or the text that a later release has sent in its place. Its JSON and its schema are those of
/// `T`. Use it only in responses: a request or a stored row must refuse a value that it does not know.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(untagged)]
pub enum Open<T> {
    /// A value of this release. A replica sends no other.
    Known(T),
    /// The text of any other value. It equals no `T`.
    Unknown(&'static str),
}

impl<T> Open<T> {
    /// The value, if this release knows it.
    pub fn known(self) -> Option<T> {
        match self {
            Self::Known(value) => Some(value),
            Self::Unknown(_) => None,
        }
    }

    /// Converts a known value, and keeps the text of an unknown one.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Open<U> {
        match self {
            Self::Known(value) => Open::Known(convert(value)),
            Self::Unknown(text) => Open::Unknown(text),
        }
    }
}

impl<T> From<T> for Open<T> {
    fn from(value: T) -> Self {
        Self::Known(value)
    }
}

impl<T: Default> Default for Open<T> {
    fn default() -> Self {
        Self::Known(T::default())
    }
}

impl<T: PartialEq> PartialEq<T> for Open<T> {
    fn eq(&self, other: &T) -> bool {
        matches!(self, Self::Known(value) if value == other)
    }
}

impl<T: fmt::Debug> fmt::Debug for Open<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Known(value) => value.fmt(f),
            Self::Unknown(text) => text.fmt(f),
        }
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Open<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        String::deserialize(from).map(read)
    }
}

fn read<T: DeserializeOwned>(text: String) -> Open<T> {
    let value = Value::String(text);
    match json::from_value(&value) {
        Ok(known) => Open::Known(known),
        Err(_) => Open::Unknown(intern(value.as_str().unwrap_or_default())),
    }
}

/// Keeps each text once until the process ends, so that an [`Open`] is `Copy`, like its enum. The texts come from
/// replicas, which have only a few.
fn intern(text: &str) -> &'static str {
    static TEXTS: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

    let mut texts = TEXTS.lock().unwrap_or_else(PoisonError::into_inner);
    let kept = texts.get(text).copied().unwrap_or_else(|| text.to_owned().leak());
    texts.insert(kept);
    kept
}

impl<T: JsonSchema> JsonSchema for Open<T> {
    fn inline_schema() -> bool {
        T::inline_schema()
    }

    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn schema_id() -> Cow<'static, str> {
        T::schema_id()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        T::json_schema(generator)
    }
}
