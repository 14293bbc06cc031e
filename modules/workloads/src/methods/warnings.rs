//! The warnings of a plan, each with a code by which programs recognise it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a warning of a plan is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "WorkloadWarningCode")]
pub enum WarningCode {
    /// The replaced instances lose the files that are in no volume.
    DiscardsFiles,
    /// The plan has not asked a resource plugin.
    PluginNotAsked,
    /// The new instances do not mount a volume that the old ones have.
    UnmountsVolume,
    /// A removed instance leaves data behind in its image's `VOLUME`. No response has it; that is a harm.
    LeavesImageData,
    /// Anything else. A later release may give such a warning a code of its own.
    #[serde(other)]
    Other,
}

/// The meaning of one warning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "WorkloadWarningMeaning")]
struct Meaning {
    /// What it is about.
    code: WarningCode,
    /// With `unmountsVolume`, the name of that volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    volume: Option<String>,
}

/// The warnings of a plan.
// The API lists the warnings as plain strings, so the codes are a second list. Both are private, to keep them
// in the same order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Warnings {
    /// Data that the change discards or stops using.
    #[serde(rename = "warnings", default, skip_serializing_if = "Vec::is_empty")]
    texts: Vec<String>,
    /// The meaning of each entry of `warnings`, in the same order.
    #[serde(rename = "warningCodes", default, skip_serializing_if = "Vec::is_empty")]
    meanings: Vec<Meaning>,
}

impl Warnings {
    /// The warnings, for people.
    pub fn texts(&self) -> &[String] {
        &self.texts
    }

    /// Each warning with its code, and the volume that it is about.
    pub fn with_meanings(&self) -> impl Iterator<Item = (&str, WarningCode, Option<&str>)> {
        let pairs = self.texts.iter().zip(&self.meanings);
        pairs.map(|(text, meaning)| (text.as_str(), meaning.code, meaning.volume.as_deref()))
    }

    pub(crate) fn add(&mut self, code: WarningCode, text: String) {
        self.add_about(code, None, text);
    }

    pub(crate) fn add_about(&mut self, code: WarningCode, volume: Option<String>, text: String) {
        self.texts.push(text);
        self.meanings.push(Meaning { code, volume });
    }

    /// Adds warnings that no program acts on. What is not honoured is an error instead (`WARN-1`).
    pub(crate) fn extend_harmless(&mut self, texts: impl IntoIterator<Item = String>) {
        for text in texts {
            self.add(WarningCode::Other, text);
        }
    }
}
