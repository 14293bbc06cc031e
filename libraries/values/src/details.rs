//! The error of another program, as one sentence with the program's own words attached.
//!
//! Messages pass through jobs, statuses and findings as plain text, so the details travel inside them. What shows a
//! message to a person leaves the details out, unless the person asks for them.

use std::borrow::Cow;

const OPENING: &str = " [details: ";
/// A program's error of this length needs no summary.
const SHORT_CHARS_MAX: usize = 100;

/// `printed` if that is short, and otherwise the start of `summary` with all of `printed` attached.
#[must_use]
pub fn attach(summary: &str, printed: &str) -> String {
    if printed.chars().count() <= SHORT_CHARS_MAX {
        return printed.to_owned();
    }

    let mut start: String = summary.chars().take(SHORT_CHARS_MAX).collect();
    if start.len() < summary.len() {
        start.push('…');
    }
    // A bracket would end the details early.
    format!("{start}{OPENING}{}]", printed.replace('[', "(").replace(']', ")"))
}

/// A message without the details in it. It is borrowed if it has none.
#[must_use]
pub fn omit(message: &str) -> Cow<'_, str> {
    let mut parts = message.split(OPENING);
    let mut kept = Cow::Borrowed(parts.next().unwrap_or_default());
    for part in parts {
        // A message that was cut to a limit can end within its details.
        kept.to_mut().push_str(part.split_once(']').map_or("", |(_, after)| after));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_error_becomes_its_summary_and_the_advice_after_it_stays() {
        assert_eq!(attach("denied", "Stat: denied"), "Stat: denied");
        assert!(matches!(omit("Stat: denied"), Cow::Borrowed("Stat: denied")));

        let printed = format!("dial [::1]:9000: {}: refused", "é".repeat(200));
        let message = format!("it failed: {}; try again", attach("refused", &printed));
        assert!(message.contains("dial (::1):9000"));
        assert_eq!(omit(&message), "it failed: refused; try again");
        assert_eq!(omit(&message.chars().take(60).collect::<String>()), "it failed: refused");
        assert_eq!(omit(&attach(&printed, &printed)).chars().count(), 101);
    }
}
