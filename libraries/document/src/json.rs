//! JSON, on the events of `serde_json`.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::{
    Document, Error, Language, Limits,
    builder::{Builder, Collection},
    error::Problem,
};

struct Reader<'a> {
    builder: Builder,
    /// The text after the latest number. `serde_json` does not say how a number was written.
    rest: &'a str,
    /// Why the builder stopped the parser.
    problem: Option<Problem>,
}

pub(crate) fn parse(text: &str, limits: Limits) -> Result<Vec<Document>, Error> {
    let mut reader = Reader { builder: Builder::new(limits), rest: text, problem: None };
    let mut parser = serde_json::Deserializer::from_str(text);
    let Err(error) = (&mut reader).deserialize(&mut parser).and_then(|()| parser.end()) else {
        return Ok(reader.builder.finish());
    };
    let reason = error.to_string();
    let syntax = || Problem::syntax(reason.split(" at line ").next().unwrap_or(&reason));
    Err(reader.problem.unwrap_or_else(syntax).at(Language::Json, error.line(), error.column()))
}

impl<'a> Reader<'a> {
    fn build<E: de::Error>(
        &mut self,
        step: impl FnOnce(&mut Builder) -> Result<(), Problem>,
    ) -> Result<(), E> {
        step(&mut self.builder).map_err(|problem| {
            self.problem = Some(problem);
            E::custom("refused")
        })
    }

    fn number<E: de::Error>(&mut self, value: Value) -> Result<(), E> {
        let text = self.next_number();
        self.build(|builder| builder.literal(value, text))
    }

    /// The text of the number that the parser has just read.
    fn next_number(&mut self) -> &'a str {
        let (mut is_quoted, mut is_escaped) = (false, false);
        let start = self.rest.bytes().position(|byte| {
            is_quoted ^= byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            !is_quoted && (byte == b'-' || byte.is_ascii_digit())
        });
        let rest = &self.rest[start.unwrap_or(self.rest.len())..];
        let end = rest.find(|c: char| !c.is_ascii_digit() && !"+-.eE".contains(c));
        let number;
        (number, self.rest) = rest.split_at(end.unwrap_or(rest.len()));
        number
    }
}

impl<'de> DeserializeSeed<'de> for &mut Reader<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Reader<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.build(Builder::null)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.build(|builder| builder.literal(value.into(), &value.to_string()))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.number(value.into())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.number(value.into())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.number(value.into())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        self.build(
            |builder| if builder.expects_key() { builder.key(text) } else { builder.string(text) },
        )
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        self.build::<A::Error>(|builder| builder.open(Collection::List))?;
        while items.next_element_seed(&mut *self)?.is_some() {}
        self.builder.close();
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        self.build::<A::Error>(|builder| builder.open(Collection::Object))?;
        while entries.next_key_seed(&mut *self)?.is_some() {
            entries.next_value_seed(&mut *self)?;
        }
        self.builder.close();
        Ok(())
    }
}
