//! Numbers and times as people read them.

use jiff::Timestamp;
pub use palisade_values::{
    cpus::rounded as cpus,
    duration::{age as span, timeout as limit},
    size::rounded as bytes,
};

/// A count with its noun: `1 instance`, `3 instances`.
#[must_use]
pub fn count(count: usize, one: &str, many: &str) -> String {
    if count == 1 { format!("1 {one}") } else { format!("{count} {many}") }
}

/// How long ago an RFC 3339 time was; `-` if it is missing or invalid.
#[must_use]
pub fn age(time: Option<&str>, now: Timestamp) -> String {
    match time.and_then(|text| text.parse::<Timestamp>().ok()) {
        Some(then) => span(now.as_second() - then.as_second()),
        None => "-".to_owned(),
    }
}

/// How long until an RFC 3339 time; `-` if it is missing or invalid, `expired` if it has passed.
#[must_use]
pub fn until(time: Option<&str>, now: Timestamp) -> String {
    match time.and_then(|text| text.parse::<Timestamp>().ok()) {
        Some(then) if then <= now => "expired".to_owned(),
        Some(then) => {
            // `span` rounds down. With 1% more, three days do not become `2d` in their first second.
            let seconds = then.as_second() - now.as_second();
            span(seconds + (seconds / 100).min(3_600))
        }
        None => "-".to_owned(),
    }
}

/// Quotes a path for a shell, if needed.
#[must_use]
pub fn shell(path: &std::path::Path) -> String {
    let text = path.display().to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%,=".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_the_unit_that_fits() {
        let shown: Vec<_> =
            [0, 1023, 1024, 1536, 10 * 1024 * 1024, 8_589_934_592].map(bytes).into();
        assert_eq!(shown, ["0 B", "1023 B", "1 KiB", "1.5 KiB", "10 MiB", "8 GiB"]);
    }

    #[test]
    fn ages_are_short() {
        let now: Timestamp = "2026-01-02T00:00:00Z".parse().unwrap();
        assert_eq!(age(Some("2026-01-01T23:59:15Z"), now), "45s");
        assert_eq!(age(Some("2026-01-01T00:00:00.5Z"), now), "24h");
        assert_eq!(age(None, now), "-");
        assert_eq!(until(Some("2026-01-01T00:00:00Z"), now), "expired");
        assert_eq!([0.5, 2.0, 1.25].map(cpus), ["0.5", "2", "1.25"]);
    }

    #[test]
    fn a_lifetime_that_has_just_begun_is_shown_whole() {
        let left = |time| until(Some(time), "2026-01-01T00:00:45Z".parse().unwrap());
        assert_eq!(left("2026-01-04T00:00:00Z"), "3d");
        assert_eq!(left("2027-01-01T00:00:00Z"), "365d");
        assert_eq!(left("2026-01-03T18:00:00Z"), "2d");
        assert_eq!(left("2026-01-01T00:01:00Z"), "15s");
    }
}
