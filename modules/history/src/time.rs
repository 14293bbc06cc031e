//! Times as users write them.

use jiff::Timestamp;
use palisade_contract::{Code, Error, Result, abridged};

/// Reads the field `name`: a duration before `now_ms`, such as `5m`, or a time in RFC 3339. Returns Unix milliseconds.
///
/// # Errors
/// `INVALID_INPUT`.
pub fn parse(name: &str, text: &str, now_ms: u64) -> Result<u64> {
    if let Ok(time) = text.parse::<Timestamp>() {
        return Ok(u64::try_from(time.as_millisecond()).unwrap_or(0));
    }
    palisade_values::duration::parse(text).map(|ms| now_ms.saturating_sub(ms)).map_err(|_| {
        Error::new(
            Code::InvalidInput,
            format!("{name} is {:?}, which is not a time", abridged(text)),
        )
        .hint("write a duration such as 90s, 15m, 2h or 3d, or a time such as 2026-03-01T02:30:00Z")
    })
}
