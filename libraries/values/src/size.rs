//! Sizes in bytes. Every suffix is a power of 1024: `1G`, `1GB`, `1Gi` and `1GiB` are equal.

use crate::{Decimal, quoted};

/// The largest size: one exbibyte.
pub const MAX: u64 = 1 << 60;

const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/// Parses a number of bytes, or a number with a suffix `k`, `m`, `g`, `t` or `p` in either case, optionally followed by
/// `b`, `i` or `ib`.
///
/// # Errors
/// The text is not a size, or is more than [`MAX`].
pub fn parse(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if text.starts_with('-') {
        return Err(format!("must not be negative, got {}", quoted(text)));
    }
    let invalid = || {
        format!(
            "{} is not a size; use a number of bytes or a value such as \"512MB\"",
            quoted(text)
        )
    };
    let (number, suffix) = Decimal::split(text).ok_or_else(invalid)?;
    let suffix = suffix.trim().to_ascii_lowercase();
    let shift = match suffix.strip_suffix('b').unwrap_or(&suffix) {
        "" if !text.contains('.') => 0,
        "k" | "ki" => 10,
        "m" | "mi" => 20,
        "g" | "gi" => 30,
        "t" | "ti" => 40,
        "p" | "pi" => 50,
        _ => return Err(invalid()),
    };
    let (bytes, _) =
        number.times(1 << shift).ok_or_else(|| format!("{} has too many digits", quoted(text)))?;
    let bytes = u64::try_from(bytes).ok().filter(|bytes| *bytes <= MAX);
    bytes.ok_or_else(|| format!("{} is more than an exbibyte", quoted(text)))
}

/// The largest unit that is not more than `bytes`, and its name.
fn unit_of(bytes: u64) -> (u64, &'static str) {
    let power = bytes.max(1).ilog(1024);
    (1024_u64.pow(power), UNITS[power as usize])
}

fn with_tenths(tenths: u128, name: &str) -> String {
    match tenths % 10 {
        0 => format!("{} {name}", tenths / 10),
        rest => format!("{}.{rest} {name}", tenths / 10),
    }
}

/// A short size for tables: `512 B`, `1.5 GiB`, `12 GiB`.
#[must_use]
#[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
pub fn rounded(bytes: u64) -> String {
    let (unit, name) = unit_of(bytes);
    let value = bytes as f64 / unit as f64;
    if value < 10.0 && (value * 10.0).round() % 10.0 != 0.0 {
        format!("{value:.1} {name}")
    } else {
        format!("{value:.0} {name}")
    }
}

/// A size rounded down to one decimal, so that free space is never overstated: `11.9 GiB`.
#[must_use]
pub fn rounded_down(bytes: u64) -> String {
    let (unit, name) = unit_of(bytes);
    with_tenths(u128::from(bytes) * 10 / u128::from(unit), name)
}

/// A size that parses back to the same number, in the largest unit up to TiB that divides it: `1536 MiB`.
#[must_use]
pub fn exact(bytes: u64) -> String {
    let power = if bytes == 0 { 0 } else { (bytes.trailing_zeros() / 10).min(4) };
    format!("{} {}", bytes >> (10 * power), UNITS[power as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_suffix_is_a_power_of_1024() {
        for text in ["1G", "1GB", "1Gi", "1GiB", "1 gib", "1024Mi", "1073741824", "1073741824B"] {
            assert_eq!(parse(text), Ok(1 << 30), "{text}");
        }
        assert_eq!(parse("1.5Gi"), Ok(3 << 29));
    }

    #[test]
    fn invalid_and_huge_sizes_are_refused() {
        let huge = "9".repeat(60);
        for text in ["", "lots", "-1", "1.5", "1.G", ".5G", "1.2.3G", "1i", "1GBB", "1025P", &huge]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_are_printed_in_the_unit_that_fits() {
        let sizes = [0, 1023, 1536, (12 << 30) - 1];
        assert_eq!(sizes.map(rounded), ["0 B", "1023 B", "1.5 KiB", "12 GiB"]);
        assert_eq!(sizes.map(rounded_down), ["0 B", "1023 B", "1.5 KiB", "11.9 GiB"]);
        assert_eq!(rounded(u64::MAX), "16 EiB");
    }

    #[test]
    fn an_exact_size_parses_back() {
        let sizes = [0, 512, 1 << 20, 3 << 29, (1 << 30) + 1];
        assert_eq!(sizes.map(exact), ["0 B", "512 B", "1 MiB", "1536 MiB", "1073741825 B"]);
        assert_eq!(sizes.map(|size| parse(&exact(size)).unwrap()), sizes);
    }
}
