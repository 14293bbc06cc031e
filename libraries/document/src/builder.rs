//! Builds documents from a parser's events. This is where limits and duplicate keys are checked.

use serde_json::{Map, Value};

use crate::{DEPTH_MAX, Document, KEY_BYTES_MAX, Limits, error::Problem};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Collection {
    List,
    Object,
}

/// A collection that is not complete yet, in both forms of a [`Document`].
enum Open {
    List { values: Vec<Value>, written: Vec<Value> },
    Object { values: Map<String, Value>, written: Map<String, Value>, key: Option<String> },
}

pub(crate) struct Builder {
    limits: Limits,
    values: usize,
    bytes: usize,
    open: Vec<Open>,
    /// Tags whose values are not complete yet, each with the number of collections that were open before it.
    tags: Vec<(usize, &'static str)>,
    documents: Vec<Document>,
}

impl Builder {
    pub fn new(limits: Limits) -> Self {
        let (open, tags, documents) = (Vec::new(), Vec::new(), Vec::new());
        Self { limits, values: 0, bytes: 0, open, tags, documents }
    }

    pub fn finish(self) -> Vec<Document> {
        self.documents
    }

    pub(crate) fn expects_key(&self) -> bool {
        matches!(self.open.last(), Some(Open::Object { key: None, .. }))
    }

    pub fn key(&mut self, name: &str) -> Result<(), Problem> {
        if name.len() > KEY_BYTES_MAX {
            return Err(Problem::KeyTooLong);
        }
        self.charge(0, name.len())?;
        if let Some(Open::Object { values, key, .. }) = self.open.last_mut() {
            if values.contains_key(name) {
                return Err(Problem::duplicate(name));
            }
            *key = Some(name.to_owned());
        }
        Ok(())
    }

    pub fn null(&mut self) -> Result<(), Problem> {
        self.charge(1, 0)?;
        self.add(Document::default());
        Ok(())
    }

    pub fn string(&mut self, text: &str) -> Result<(), Problem> {
        self.charge(1, text.len())?;
        self.add(Document { value: text.into(), written: text.into() });
        Ok(())
    }

    /// A number or a boolean, and how it was written.
    pub fn literal(&mut self, value: Value, text: &str) -> Result<(), Problem> {
        self.charge(1, text.len())?;
        self.add(Document { value, written: text.into() });
        Ok(())
    }

    /// Wraps the next value in an object whose only key is the tag.
    pub fn tag(&mut self, tag: &'static str) -> Result<(), Problem> {
        if self.expects_key() {
            return Err(Problem::syntax(format!("the tag {tag} belongs after the key's colon")));
        }
        self.charge(1, tag.len())?;
        self.tags.push((self.open.len(), tag));
        Ok(())
    }

    pub fn open(&mut self, collection: Collection) -> Result<(), Problem> {
        if self.expects_key() {
            return Err(Problem::syntax("a key must be text; put quotes around `{…}` or `[…]`"));
        }
        if self.open.len() == DEPTH_MAX {
            return Err(Problem::TooDeep);
        }
        self.charge(1, 0)?;
        self.open.push(match collection {
            Collection::List => Open::List { values: Vec::new(), written: Vec::new() },
            Collection::Object => {
                Open::Object { values: Map::new(), written: Map::new(), key: None }
            }
        });
        Ok(())
    }

    pub fn close(&mut self) {
        self.close_with(|_| {});
    }

    /// Completes the innermost collection. `finish` is applied to both forms of an object.
    pub(crate) fn close_with(&mut self, finish: fn(&mut Map<String, Value>)) {
        let (value, written) = match self.open.pop() {
            Some(Open::List { values, written }) => (Value::Array(values), Value::Array(written)),
            Some(Open::Object { mut values, mut written, .. }) => {
                finish(&mut values);
                finish(&mut written);
                (Value::Object(values), Value::Object(written))
            }
            None => return,
        };
        self.add(Document { value, written });
    }

    /// Counts what is about to be allocated.
    fn charge(&mut self, values: usize, bytes: usize) -> Result<(), Problem> {
        self.values += values;
        self.bytes += bytes;
        if self.values > self.limits.values {
            return Err(Problem::TooManyValues(self.limits.values));
        }
        if self.bytes > self.limits.bytes {
            return Err(Problem::TooManyBytes(self.limits.bytes));
        }
        Ok(())
    }

    fn add(&mut self, mut one: Document) {
        if let Some((_, tag)) = self.tags.pop_if(|(depth, _)| *depth == self.open.len()) {
            let wrap = |value| Value::Object(Map::from_iter([(tag.to_owned(), value)]));
            one = Document { value: wrap(one.value), written: wrap(one.written) };
        }
        match self.open.last_mut() {
            Some(Open::List { values, written }) => {
                values.push(one.value);
                written.push(one.written);
            }
            Some(Open::Object { values, written, key }) => {
                let key = key.take().unwrap_or_default();
                values.insert(key.clone(), one.value);
                written.insert(key, one.written);
            }
            None if one.value.is_null() => {}
            None => self.documents.push(one),
        }
    }
}
