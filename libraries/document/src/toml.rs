//! TOML. A later line can add to an earlier table, so the `toml` crate builds a tree first. The limits are therefore
//! checked twice: on the parser's events before that tree exists, and exactly when it is converted.

use ::toml::{
    Spanned,
    de::{DeTable, DeValue},
};
use serde_json::Value;
use toml_parser::{
    ErrorSink, Source, Span,
    decoder::Encoding,
    parser::{EventReceiver, parse_document},
};

use crate::{
    DEPTH_MAX, Document, Error, Language, Limits,
    builder::{Builder, Collection},
    error::Problem,
    scalar,
};

/// A problem and its byte offset.
type Located = (Problem, usize);

pub(crate) fn parse(text: &str, limits: Limits) -> Result<Vec<Document>, Error> {
    read(text, limits).map_err(|(problem, offset)| problem.at_offset(Language::Toml, text, offset))
}

fn read(text: &str, limits: Limits) -> Result<Vec<Document>, Located> {
    let mut counter = Counter { limit: limits.values, ..Counter::default() };
    // Syntax errors are reported below.
    parse_document(&Source::new(text).lex().into_vec(), &mut counter, &mut ());
    counter.exceeded.map_or(Ok(()), Err)?;
    let root = DeTable::parse(text).map_err(|error| {
        (Problem::syntax(error.message()), error.span().map_or(0, |span| span.start))
    })?;
    let mut builder = Builder::new(limits);
    value(&mut builder, text, &Spanned::new(root.span(), DeValue::Table(root.into_inner())))?;
    Ok(builder.finish())
}

fn value(builder: &mut Builder, text: &str, item: &Spanned<DeValue<'_>>) -> Result<(), Located> {
    let here = |problem| (problem, item.span().start);
    let written = || text.get(item.span()).unwrap_or_default();
    let out_of_range = || here(Problem::syntax("the number is out of range"));
    let literal = match item.get_ref() {
        DeValue::Table(entries) => {
            builder.open(Collection::Object).map_err(here)?;
            for (key, item) in entries {
                builder.key(key.get_ref()).map_err(|problem| (problem, key.span().start))?;
                value(builder, text, item)?;
            }
            builder.close();
            return Ok(());
        }
        DeValue::Array(items) => {
            builder.open(Collection::List).map_err(here)?;
            items.iter().try_for_each(|item| value(builder, text, item))?;
            builder.close();
            return Ok(());
        }
        DeValue::String(string) => return builder.string(string).map_err(here),
        DeValue::Datetime(_) => return builder.string(written()).map_err(here),
        DeValue::Boolean(flag) => Value::from(*flag),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map(scalar::integer_value)
            .map_err(|_| out_of_range())?,
        DeValue::Float(number) => match number.as_str().parse::<f64>() {
            Ok(float) if !float.is_infinite() || number.as_str().contains("inf") => float.into(),
            _ => return Err(out_of_range()),
        },
    };
    builder.literal(literal, written()).map_err(here)
}

/// Counts the values and levels that the events can create. Each part of a dotted key can create a table.
#[derive(Default)]
struct Counter {
    limit: usize,
    values: usize,
    /// The parts of the latest key, which a header or a value completes.
    parts: usize,
    /// The levels that each open array and inline table has added.
    open: Vec<usize>,
    depth: usize,
    exceeded: Option<Located>,
}

impl Counter {
    /// Returns whether the limits still hold.
    fn count(&mut self, values: usize, span: Span) -> bool {
        self.values += values;
        if self.values > self.limit {
            self.exceeded.get_or_insert((Problem::TooManyValues(self.limit), span.start()));
        } else if self.depth + self.parts > DEPTH_MAX {
            self.exceeded.get_or_insert((Problem::TooDeep, span.start()));
        }
        self.exceeded.is_none()
    }

    fn enter(&mut self, span: Span) -> bool {
        let levels = std::mem::take(&mut self.parts).max(1);
        self.open.push(levels);
        self.depth += levels;
        self.count(1, span)
    }

    fn leave(&mut self) {
        self.depth -= self.open.pop().unwrap_or(0);
    }

    fn end_value(&mut self, span: Span) {
        self.parts = 0;
        self.count(1, span);
    }
}

impl EventReceiver for Counter {
    fn simple_key(&mut self, span: Span, _: Option<Encoding>, _: &mut dyn ErrorSink) {
        self.parts += 1;
        self.count(usize::from(self.parts > 1), span);
    }

    fn scalar(&mut self, span: Span, _: Option<Encoding>, _: &mut dyn ErrorSink) {
        self.end_value(span);
    }

    fn std_table_close(&mut self, span: Span, _: &mut dyn ErrorSink) {
        self.end_value(span);
    }

    fn array_table_close(&mut self, span: Span, _: &mut dyn ErrorSink) {
        self.end_value(span);
    }

    fn inline_table_open(&mut self, span: Span, _: &mut dyn ErrorSink) -> bool {
        self.enter(span)
    }

    fn inline_table_close(&mut self, _: Span, _: &mut dyn ErrorSink) {
        self.leave();
    }

    fn array_open(&mut self, span: Span, _: &mut dyn ErrorSink) -> bool {
        self.enter(span)
    }

    fn array_close(&mut self, _: Span, _: &mut dyn ErrorSink) {
        self.leave();
    }

    fn newline(&mut self, _: Span, _: &mut dyn ErrorSink) {
        // After a syntax error, a key has no value.
        if self.open.is_empty() {
            self.parts = 0;
        }
    }
}
