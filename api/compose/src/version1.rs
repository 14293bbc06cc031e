//! The rules of Compose 1, which Palisade 0.3.0 followed. They read what the current Compose rejects, and show what a
//! deployed file used to mean.

use crate::command::{SPECIAL_SPACE, WORDS_MAX};

/// Splits at blanks outside quotes. Between double quotes a backslash escapes only `"` and itself. It stops when there
/// are too many words.
pub(crate) fn split(text: &str) -> Result<Vec<String>, &'static str> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        if words.len() > WORDS_MAX {
            return Ok(words);
        }
        match (quote, letter) {
            (None | Some('"'), '\\') => {
                let escaped = letters.next().ok_or("ends with a backslash")?;
                let word = word.get_or_insert_default();
                if quote.is_some() && !matches!(escaped, '"' | '\\') {
                    word.push('\\');
                }
                word.push(escaped);
            }
            (Some(open), _) if letter == open => quote = None,
            (None, '"' | '\'') => (quote, word) = (Some(letter), Some(word.unwrap_or_default())),
            (None, ' ' | '\t' | '\n' | '\r') => words.extend(word.take()),
            (None, _) if letter.is_whitespace() => return Err(SPECIAL_SPACE),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    if quote.is_some() { Err("has a quote that is never closed") } else { Ok(words) }
}

pub(crate) fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 1_usize;
    text.bytes().position(|byte| {
        depth = depth + usize::from(byte == b'{') - usize::from(byte == b'}');
        depth == 0
    })
}

/// The value of a line of `.env` that has no quotes.
pub(crate) fn without_comment(value: &str) -> &str {
    let comment = [" #", "\t#"].iter().filter_map(|mark| value.find(mark)).min();
    value[..comment.unwrap_or(value.len())].trim()
}
