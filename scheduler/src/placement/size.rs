//! Sizes and CPUs as JSON values: numbers, or strings such as `512MB` and `500m`.

use palisade_values::{cpus, size};
pub use palisade_values::{
    cpus::{MAX as CPUS_MAX, exact as cpus},
    size::{MAX as BYTES_MAX, rounded_down as bytes},
};
use serde_json::Value;

/// Reads bytes: an integer, or a string for [`size::parse`]. An empty string is 0.
///
/// # Errors
/// What is wrong with it, in a clause.
pub fn parse_bytes(value: &Value) -> Result<u64, String> {
    match value {
        Value::Number(number) => {
            number.as_u64().filter(|bytes| *bytes <= BYTES_MAX).ok_or_else(|| {
                format!("must be a whole number of bytes from 0 to {BYTES_MAX}, got {number}")
            })
        }
        Value::String(text) if text.trim().is_empty() => Ok(0),
        Value::String(text) => size::parse(text),
        _ => Err("must be a number of bytes or a size such as \"512MB\"".to_owned()),
    }
}

/// Reads CPU threads as thousandths: a number, or a string for [`cpus::parse`].
///
/// # Errors
/// What is wrong with it, in a clause.
pub fn parse_cpus(value: &Value) -> Result<u64, String> {
    match value {
        Value::Number(number) => cpus::parse(&number.to_string()),
        Value::String(text) => cpus::parse(text),
        _ => Err("must be a number of CPUs such as 0.5".to_owned()),
    }
}
