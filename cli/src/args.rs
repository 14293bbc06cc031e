//! Parsers for the values of flags.

use std::time::Duration;

pub use palisade_units::{duration::parse_flag as duration, size::parse as size};

/// A duration that is more than zero.
pub(crate) fn positive_duration(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if time.is_zero() { Err("must be greater than 0".to_owned()) } else { Ok(time) }
}

/// Parses `key=value`.
///
/// # Errors
/// There is no `=`, or the key is empty.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not KEY=VALUE")),
    }
}
