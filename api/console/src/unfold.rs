//! A message as one sentence, which unfolds to the rest.

use maud::{Markup, html};

use crate::widgets::prose;

/// A longer sentence is cut at its next space.
const SENTENCE_CHARS_MAX: usize = 140;

pub(crate) fn message(text: &str) -> Markup {
    let (first, rest) = split(text.trim());
    html! {
        @if rest.is_empty() { (prose(first)) } @else {
            details.message { summary { (prose(first)) } div { (prose(rest)) } }
        }
    }
}

/// The first sentence or line, and the rest. A command between backticks stays whole.
fn split(text: &str) -> (&str, &str) {
    let (mut is_code, mut previous) = (false, ' ');
    for (count, (at, character)) in text.char_indices().enumerate() {
        let may_end = matches!(previous, '.' | ';') || count >= SENTENCE_CHARS_MAX;
        if character == '\n' || (character == ' ' && may_end && !is_code) {
            let (first, rest) = text.split_at(at);
            return (first.trim_end_matches(';'), rest.trim_start());
        }
        is_code ^= character == '`';
        previous = character;
    }
    (text, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_cut_after_its_first_sentence_but_not_within_a_command() {
        for (text, first, rest) in [
            ("db-1.data is full", "db-1.data is full", ""),
            ("exited; see `job logs`", "exited", "see `job logs`"),
            ("`a; b` failed. Try again.", "`a; b` failed.", "Try again."),
            ("panic:\nat main\nat start", "panic:", "at main\nat start"),
        ] {
            assert_eq!(split(text), (first, rest));
        }

        let long = "été ".repeat(100);
        assert_eq!(split(&long).0.chars().count(), 143);
    }

    #[test]
    fn both_parts_stay_text() {
        let shown = message("<b>; <i>").into_string();
        assert!(shown.contains("<summary>&lt;b&gt;</summary><div>&lt;i&gt;</div>"), "{shown}");
    }
}
