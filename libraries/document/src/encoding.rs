//! Turns a file's bytes into text, whatever its encoding and line endings.

use std::{borrow::Cow, fmt};

/// Bytes that are not text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodingError {
    encoding: &'static str,
    offset: usize,
}

impl fmt::Display for EncodingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not valid {}: invalid byte at offset {}", self.encoding, self.offset)
    }
}

impl std::error::Error for EncodingError {}

/// Decodes UTF-8 or UTF-16, drops a byte order mark, and turns every line ending into `\n`.
///
/// # Errors
/// The bytes are in neither encoding.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    let invalid = |encoding, offset| EncodingError { encoding, offset };
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let mut text = String::new();
        for letter in char::decode_utf16(pairs.iter().copied().map(unit)) {
            text.push(letter.map_err(|_| invalid("UTF-16", 2 * text.encode_utf16().count()))?);
        }
        if rest.is_empty() { Ok(text) } else { Err(invalid("UTF-16", bytes.len() - 1)) }
    };
    // Without a byte order mark, UTF-16 shows in the zero byte of its first ASCII character.
    let text: Cow<'_, str> = match bytes {
        [0xff, 0xfe, 0, 0, ..] => return Err(invalid("UTF-8 or UTF-16", 2)),
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => utf16(u16::from_le_bytes)?.into(),
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => utf16(u16::from_be_bytes)?.into(),
        _ => str::from_utf8(bytes).map_err(|error| invalid("UTF-8", error.valid_up_to()))?.into(),
    };
    Ok(normalize(&text).into_owned())
}

/// Without a byte order mark, and with `\n` line endings.
pub(crate) fn normalize(text: &str) -> Cow<'_, str> {
    let text = text.trim_start_matches('\u{feff}');
    if text.contains('\r') {
        text.replace("\r\n", "\n").replace('\r', "\n").into()
    } else {
        text.into()
    }
}
