//! The two kinds of warning, which keep a success true.
//!
//! # Invariants
//! - `WARN-1` A response has only harmless warnings. A command that prints the other kind does not exit with 0.

use std::ops::Deref;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The output of a job's step that is `true` if its `warning` is [`Warning::NotHonoured`].
pub const NOT_HONOURED_OUTPUT: &str = "notHonoured";

/// What a warning means for the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Warning {
    /// The request is carried out, or the user has accepted the exception by name.
    Harmless,
    /// A part of the request is not carried out. Where that is known before anything changes, return an error instead.
    NotHonoured,
}

/// The warnings of a response. All are harmless, because a method that cannot honour its request returns an error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(inline)]
pub struct Warnings(Vec<String>);

impl Warnings {
    /// A list of warnings that are [`Warning::Harmless`].
    pub fn harmless(texts: impl IntoIterator<Item = String>) -> Self {
        Self(Vec::from_iter(texts))
    }

    /// Adds a warning that is [`Warning::Harmless`].
    pub fn push_harmless(&mut self, text: String) {
        self.0.push(text);
    }

    /// Adds warnings that are [`Warning::Harmless`].
    pub fn extend_harmless(&mut self, texts: impl IntoIterator<Item = String>) {
        self.0.extend(texts);
    }
}

impl Deref for Warnings {
    type Target = Vec<String>;

    fn deref(&self) -> &Vec<String> {
        &self.0
    }
}
