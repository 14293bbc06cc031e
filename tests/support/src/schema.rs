//! Compares a client's response type with the server's OpenAPI document.
//!
//! A response type ignores unknown fields and has defaults for absent ones, so a misspelt field would read as empty
//! for ever. Here the type is deserialized from the schema itself, which shows each field that it asks for.

use std::{cell::RefCell, collections::BTreeSet, fs};

use serde::{
    Deserializer,
    de::{
        DeserializeOwned, IntoDeserializer, Visitor,
        value::{Error, MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::Value;

/// The server's OpenAPI document.
pub struct OpenApi(Value);

impl OpenApi {
    /// Reads the committed document.
    #[must_use]
    pub fn read() -> Self {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../api/server/openapi.json");
        Self(serde_json::from_slice(&fs::read(path).unwrap()).unwrap())
    }

    /// A line for each way in which `T` does not fit a schema. That is a component's name, or a JSON pointer.
    ///
    /// The line for a field that the server may set to null, and that is not an `Option`, ends in `can be null`.
    #[must_use]
    pub fn mismatches<T: DeserializeOwned>(&self, schema: &str) -> Vec<String> {
        let found = self.0.pointer(schema).or(self.0["components"]["schemas"].get(schema));
        let found = found.unwrap_or_else(|| panic!("there is no schema {schema}"));

        let lines = RefCell::new(BTreeSet::new());
        // The second round leaves out the optional fields, for which the type needs defaults.
        for has_optional_fields in [true, false] {
            let probe = Probe {
                document: &self.0,
                schema: found,
                at: String::new(),
                is_nullable: false,
                has_optional_fields,
                lines: &lines,
            };
            if let Err(error) = T::deserialize(probe.child("", found)) {
                lines.borrow_mut().insert(error.to_string());
            }
        }
        lines.into_inner().into_iter().collect()
    }
}

/// Gives a type an example of what it asks for, and notes where the schema has something else.
#[derive(Clone)]
struct Probe<'a> {
    document: &'a Value,
    schema: &'a Value,
    at: String,
    is_nullable: bool,
    has_optional_fields: bool,
    lines: &'a RefCell<BTreeSet<String>>,
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn has_type(schema: &Value, kind: &str) -> bool {
    schema["type"] == kind || list(&schema["type"]).any(|one| one == kind)
}

impl<'a> Probe<'a> {
    /// Follows references, and takes the first alternative that is not null.
    fn child(&self, step: &str, mut schema: &'a Value) -> Self {
        let mut is_nullable = false;
        loop {
            let alternatives = &schema["anyOf"];
            is_nullable |= list(alternatives).chain([schema]).any(|one| has_type(one, "null"));
            if let Some(reference) = schema["$ref"].as_str() {
                schema = self.document.pointer(reference.trim_start_matches('#')).unwrap();
            } else if let Some(first) = list(alternatives).find(|one| one["type"] != "null") {
                schema = first;
            } else {
                let at = format!("{}{step}", self.at);
                return Self { schema, at, is_nullable, ..self.clone() };
            }
        }
    }

    fn note(&self, problem: &str) {
        self.lines.borrow_mut().insert(format!("{} {problem}", self.at));
    }

    fn expect(&self, kind: &str) {
        if !has_type(self.schema, kind) {
            self.note(&format!("is no {kind}"));
        }
        if self.is_nullable {
            self.note("can be null");
        }
    }
}

impl IntoDeserializer<'_, Error> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    /// Any schema fits a type that takes any value.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.expect("boolean");
        visitor.visit_bool(true)
    }

    /// The example is the largest value, so that a narrower type refuses it.
    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.expect("integer");
        visitor.visit_u64(if self.schema["format"] == "uint32" {
            u32::MAX.into()
        } else {
            u64::MAX
        })
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_u64(visitor)
    }

    /// The example is a time, because some types parse their text as one.
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.expect("string");
        visitor.visit_str("2027-01-01T00:00:00Z")
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(Self { is_nullable: false, ..self })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.expect("array");
        let item = self.child("/*", &self.schema["items"]);
        visitor.visit_seq(SeqDeserializer::new([item].into_iter()))
    }

    /// A struct with a flattened field also asks for a map. It names no fields then, so they are not checked.
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.expect("object");
        let values = self.schema.get("additionalProperties").filter(|values| values.is_object());
        let entry = values.map(|values| ("key", self.child("/*", values)));
        visitor.visit_map(MapDeserializer::new(entry.into_iter()))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.expect("object");
        let mut fields = Vec::new();
        for name in names {
            let field = self.child(&format!("/{name}"), &self.schema["properties"][name]);
            let is_required = list(&self.schema["required"]).any(|required| required == name);
            if field.schema.is_null() {
                field.note("does not exist");
            } else if is_required || self.has_optional_fields {
                fields.push((*name, field));
            }
        }
        visitor.visit_map(MapDeserializer::new(fields.into_iter()))
    }

    /// The example is a value of a later release, which the type must read as its variant `Other`.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.expect("string");
        for variant in variants.iter().filter(|variant| **variant != "other") {
            if !list(&self.schema["enum"]).any(|value| value == variant) {
                self.note(&format!("is never {variant}"));
            }
        }
        visitor.visit_enum("aLaterValue".into_deserializer())
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct identifier
        ignored_any
    }
}
