//! Turns a file's bytes into text, whatever its line endings.

use std::{borrow::Cow, fmt};

use encoding_rs::{DecoderResult, Encoding, UTF_8};

/// Bytes that are not text. Offsets count the bytes of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EncodingError {
    /// A byte sequence that the encoding does not have.
    Malformed {
        /// The encoding's name.
        encoding: &'static str,
        /// Where the sequence starts.
        offset: usize,
    },
    /// The character NUL.
    Nul {
        /// Where it starts.
        offset: usize,
    },
}

impl fmt::Display for EncodingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed { encoding, offset } => {
                write!(f, "not valid {encoding}: invalid byte at offset {offset}")
            }
            Self::Nul { offset } => write!(
                f,
                "not text: NUL at offset {offset}, as in a binary file or in UTF-16 without a byte order mark"
            ),
        }
    }
}

impl std::error::Error for EncodingError {}

/// Decodes UTF-8, or UTF-16 that has a byte order mark. Drops the mark, and turns every line ending into `\n`.
///
/// # Errors
/// The bytes are malformed, or contain a NUL. The error is about the first of these.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let mut decoder = encoding.new_decoder_with_bom_removal();
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut text = String::with_capacity(capacity.unwrap_or_default());
    let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, true);

    let (name, byte_length): (_, fn(&str) -> usize) = if encoding == UTF_8 {
        ("UTF-8", str::len)
    } else {
        ("UTF-16", |text| 2 * text.encode_utf16().count())
    };
    if let Some((before, _)) = text.split_once('\0') {
        return Err(EncodingError::Nul { offset: mark + byte_length(before) });
    }
    if result != DecoderResult::InputEmpty {
        return Err(EncodingError::Malformed { encoding: name, offset: mark + byte_length(&text) });
    }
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
