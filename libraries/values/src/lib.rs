//! Parses and prints sizes, CPUs and durations. Spec files, flags and messages all use this crate, so a value means
//! the same everywhere.
//!
//! A parser's error is a clause that the caller puts after the name of the field or flag.

pub mod cpus;
pub mod details;
pub mod duration;
pub mod release;
pub mod size;
pub mod template;

/// The user's text for an error message: quoted, escaped and cut to 40 characters.
fn quoted(text: &str) -> String {
    let cut: String = text.chars().take(40).flat_map(char::escape_debug).collect();
    format!("\"{cut}\"")
}

/// A decimal number without sign or exponent.
#[derive(Clone, Copy)]
struct Decimal<'a> {
    whole: &'a str,
    /// Without trailing zeros.
    fraction: &'a str,
}

impl<'a> Decimal<'a> {
    /// Splits the number at the start of `text` from what follows it.
    fn split(text: &'a str) -> Option<(Self, &'a str)> {
        let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, rest) = text.split_at(end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let is_valid = !whole.is_empty() && !fraction.is_empty() && !fraction.contains('.');
        is_valid.then(|| (Self { whole, fraction: fraction.trim_end_matches('0') }, rest))
    }

    /// The product rounded down, and whether it is exact. `None` if the number has too many digits.
    fn times(self, unit: u64) -> Option<(u128, bool)> {
        let scale = 10_u128.checked_pow(u32::try_from(self.fraction.len()).ok()?)?;
        let digits: u128 = format!("{}{}", self.whole, self.fraction).parse().ok()?;
        let product = digits.checked_mul(unit.into())?;
        Some((product / scale, product.is_multiple_of(scale)))
    }
}
