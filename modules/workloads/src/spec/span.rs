//! Spans of time as people write them: `10s`, `1m30s`, `250ms`.

use palisade_values::duration;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The longest span that a spec may name: 30 days.
const MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;

/// A duration such as `10s`, `1m30s` or `250ms`, up to 30 days.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(rename = "Duration")]
pub struct Span(String);

impl Span {
    /// So many milliseconds, in the largest unit that shows them whole.
    #[must_use]
    pub(crate) fn of_ms(ms: u64) -> Self {
        Self(duration::exact(ms))
    }

    pub(super) fn is_never(&self) -> bool {
        self.0 == "never"
    }

    pub(super) fn two_seconds() -> Self {
        Self::of_ms(2_000)
    }

    pub(super) fn five_seconds() -> Self {
        Self::of_ms(5_000)
    }

    pub(super) fn ten_seconds() -> Self {
        Self::of_ms(10_000)
    }

    /// In milliseconds; 0 for one that [`Span::parse`] refuses, which no accepted spec holds.
    #[must_use]
    pub fn ms(&self) -> u64 {
        self.parse().unwrap_or(0)
    }

    /// In milliseconds.
    ///
    /// # Errors
    /// What is wrong with it, in a clause.
    pub fn parse(&self) -> Result<u64, String> {
        let total = duration::parse(&self.0)?;
        if total > MS_MAX {
            return Err(format!("{} is longer than 30 days", duration::exact(total)));
        }
        Ok(total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_read_as_people_write_them() {
        for (text, ms) in
            [("10s", 10_000), ("1m30s", 90_000), ("250ms", 250), ("0s", 0), ("1h 5m", 3_900_000)]
        {
            assert_eq!(Span(text.to_owned()).parse(), Ok(ms), "{text}");
        }
        for junk in ["", "10", "s", "-1s", "ten", "10 parsecs", "99999999999d", "1s2"] {
            assert!(Span(junk.to_owned()).parse().is_err(), "{junk}");
        }
    }

    #[test]
    fn a_span_is_shown_in_its_largest_whole_unit() {
        assert_eq!(Span::of_ms(90_000), Span("90s".to_owned()));
        assert_eq!(Span::of_ms(0), Span("0ms".to_owned()));
        assert_eq!(Span::of_ms(300_000), Span("5m".to_owned()));
    }
}
