//! CPU threads, counted in thousandths.

use crate::{Decimal, quoted};

/// The largest number of whole CPUs.
pub const MAX: u64 = 1_000_000;

/// Parses `2`, `0.5` or `500m` as thousandths of a CPU.
///
/// # Errors
/// The text is not a number of CPUs, is finer than a thousandth, or is more than [`MAX`].
pub fn parse(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if text.starts_with('-') {
        return Err(format!("must not be negative, got {}", quoted(text)));
    }
    let (number, unit) = match Decimal::split(text) {
        Some((number, "")) => (number, 1000),
        Some((number, "m")) if number.fraction.is_empty() => (number, 1),
        _ => {
            let text = quoted(text);
            return Err(format!("{text} is not a number of CPUs; use a value such as 0.5 or 500m"));
        }
    };
    if number.fraction.len() > 3 {
        return Err(format!("{} has more than three decimal places", quoted(text)));
    }
    let milli = number.times(unit).and_then(|(milli, _)| u64::try_from(milli).ok());
    milli
        .filter(|milli| milli / 1000 <= MAX)
        .ok_or_else(|| format!("must be at most {MAX} CPUs, got {}", quoted(text)))
}

fn trimmed(decimal: &str) -> String {
    decimal.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Thousandths as a number of CPUs: `2`, `0.25`, `12.345`.
#[must_use]
pub fn exact(milli: u64) -> String {
    trimmed(&format!("{}.{:03}", milli / 1000, milli % 1000))
}

/// A number of CPUs with at most two decimals, for tables.
#[must_use]
pub fn rounded(count: f64) -> String {
    trimmed(&format!("{count:.2}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_decimals_or_millicores() {
        for (text, milli) in [("2", 2000), ("0.5", 500), ("500m", 500), ("1.2500", 1250)] {
            assert_eq!(parse(text), Ok(milli), "{text}");
        }
        for text in ["", "m", "-1", "1.", "0.0005", "0.5m", "500M", "nan", "1e3", "1000001"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn cpus_are_printed_without_trailing_zeros() {
        assert_eq!([0, 250, 10_000, 12_345].map(exact), ["0", "0.25", "10", "12.345"]);
        assert_eq!([0.5, 20.0, 1.254].map(rounded), ["0.5", "20", "1.25"]);
    }
}
