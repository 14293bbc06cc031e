//! Durations, counted in milliseconds.

use std::time::Duration;

use crate::{Decimal, quoted};

const UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Parses `250ms`, `1.5s` or `1h 5m` as milliseconds. The units are `ms`, `s`, `m`, `h` and `d`.
///
/// # Errors
/// The text is not a duration, is finer than a millisecond, or does not fit in 64 bits.
pub fn parse(text: &str) -> Result<u64, String> {
    let shown = || quoted(text);
    let invalid = || {
        format!(
            "{} is not a duration; use a value such as \"10s\", \"1m30s\" or \"250ms\"",
            shown()
        )
    };
    let too_long = || format!("{} is too long a duration", shown());
    let (mut rest, mut total) = (text.trim(), 0_u128);
    loop {
        let (number, after) = Decimal::split(rest).ok_or_else(invalid)?;
        let letters = after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len());
        let (unit, after) = after.split_at(letters);
        let (_, unit) = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(invalid)?;
        let (ms, is_exact) = number.times(*unit).ok_or_else(too_long)?;
        if !is_exact {
            return Err(format!("{} is not a whole number of milliseconds", shown()));
        }
        total = total.saturating_add(ms);
        rest = after.trim_start();
        if rest.is_empty() {
            return u64::try_from(total).map_err(|_| too_long());
        }
    }
}

/// Parses the value of a flag: as [`parse`], and a whole number without a unit is seconds.
///
/// # Errors
/// See [`parse`].
pub fn parse_flag(text: &str) -> Result<Duration, String> {
    let is_bare = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_bare { parse(&format!("{text}s")) } else { parse(text) }.map(Duration::from_millis)
}

/// A duration that parses back to the same number, in the largest unit that divides it: `90s`, `5m`.
#[must_use]
pub fn exact(ms: u64) -> String {
    let fits = UNITS.iter().rev().find(|(_, unit)| ms >= *unit && ms.is_multiple_of(*unit));
    let (name, unit) = fits.copied().unwrap_or(("ms", 1));
    format!("{}{name}", ms / unit)
}

/// Seconds as an age for tables, rounded down: `45s`, `3m`, `5h`, `12d`.
#[must_use]
pub fn age(seconds: i64) -> String {
    match seconds {
        ..=0 => "0s".to_owned(),
        1..=119 => format!("{seconds}s"),
        120..=7_199 => format!("{}m", seconds / 60),
        7_200..=172_799 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// A timeout for a sentence: `30 s`, or `500 ms` below one second.
#[must_use]
pub fn timeout(duration: Duration) -> String {
    if duration.as_secs() >= 1 {
        format!("{} s", duration.as_secs())
    } else {
        format!("{} ms", duration.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_and_may_have_fractions() {
        for (text, ms) in [("0s", 0), ("1m30s", 90_000), ("1h 5m", 3_900_000), ("1.5s", 1500)] {
            assert_eq!(parse(text), Ok(ms), "{text}");
            assert_eq!(parse(&exact(ms)), Ok(ms), "{text}");
        }
        for text in ["", "10", "s", "-1s", "0.5ms", "10 parsecs", "1s2", "99999999999999d"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_flag_without_a_unit_is_seconds() {
        assert_eq!(parse_flag("30"), Ok(Duration::from_secs(30)));
        assert_eq!(parse_flag("500ms"), Ok(Duration::from_millis(500)));
        assert!(parse_flag("").is_err() && parse_flag("5x").is_err());
    }
}
