//! Limits what a conversion produces.
//!
//! The limits on its input are not enough. A top-level definition is copied for each use, and each service has up to 32
//! mounts, 8 init tasks and 10,000 routes. So whatever copies one part of a project into another counts it here first.

use std::cell::Cell;

use serde_json::Value;

/// Some parts count twice: when they are copied, and with their service. No document that a cluster accepts comes near it.
const BYTES_MAX: usize = 32 << 20;

/// How much a conversion has produced.
#[derive(Default)]
pub(crate) struct Output {
    bytes: Cell<usize>,
}

impl Output {
    /// Counts bytes that are about to be copied. After one failure, each further call fails too.
    pub fn add(&self, bytes: usize) -> Result<(), String> {
        self.bytes.set(self.bytes.get().saturating_add(bytes));
        if self.bytes.get() > BYTES_MAX {
            return Err(format!(
                "convert to more than {} MiB, because each use of a volume, secret, build or label copies it; shorten \
                 the long values, or split the project",
                BYTES_MAX >> 20
            ));
        }
        Ok(())
    }

    pub fn add_value(&self, value: &Value) -> Result<(), String> {
        self.add(size(value))
    }

    /// Fails if the limit is exceeded.
    pub fn check(&self) -> Result<(), String> {
        self.add(0)
    }
}

/// About how many bytes a copy takes.
pub(crate) fn size(value: &Value) -> usize {
    size_of::<Value>()
        + match value {
            Value::String(text) => text.len(),
            Value::Array(items) => items.iter().map(size).sum(),
            Value::Object(map) => map.iter().map(|(key, value)| 64 + key.len() + size(value)).sum(),
            _ => 0,
        }
}
