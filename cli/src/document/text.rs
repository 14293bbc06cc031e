//! Reads a user's file as text, whatever its encoding and line endings.

use std::{
    fs,
    io::{self, Read},
    path::Path,
};

use crate::output::{Exit, Failure, Outcome, human};

/// The largest file that is read.
const BYTES_MAX: u64 = 1024 * 1024;

/// What messages call the file; `-` is standard input.
pub(crate) fn origin(path: &Path) -> String {
    if path.as_os_str() == "-" { "standard input".to_owned() } else { path.display().to_string() }
}

pub(crate) fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Error };
    Failure::new(exit, format!("cannot read {}: {error}", path.display()))
}

/// The text of a file, or of standard input for `-`.
pub(crate) fn read(path: &Path) -> Outcome<String> {
    let origin = origin(path);
    if path.as_os_str() == "-" {
        return decode(&origin, &limited(&origin, io::stdin().lock(), None)?);
    }
    let file = fs::File::open(path).map_err(|error| unreadable(path, &error))?;
    let size = file.metadata().ok().filter(fs::Metadata::is_file).map(|meta| meta.len());
    decode(&origin, &limited(&origin, file, size)?)
}

/// Reads no more than the limit, even from an endless stream.
fn limited(origin: &str, from: impl Read, size: Option<u64>) -> Outcome<Vec<u8>> {
    let too_large = |size: String| {
        Failure::usage(format!(
            "{origin} is too large for a spec: it is {size}, and the limit is {}",
            human::bytes(BYTES_MAX)
        ))
        .hint("nothing was sent; large files belong on the nodes or in an image, not in a spec")
    };
    if let Some(size) = size.filter(|size| *size > BYTES_MAX) {
        return Err(too_large(format!("{size} bytes ({})", human::bytes(size))));
    }
    let mut bytes = Vec::new();
    from.take(BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| Failure::caused(format!("cannot read {origin}"), &error))?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(too_large(format!("more than {BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// Decodes UTF-8 or UTF-16, drops a byte order mark, and turns every line ending into `\n`.
fn decode(origin: &str, bytes: &[u8]) -> Outcome<String> {
    let invalid = |encoding: &str, offset: usize| {
        Failure::usage(format!("{origin} is not valid {encoding}: invalid byte at offset {offset}"))
            .hint("save it as UTF-8; nothing was sent")
    };
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let mut text = String::new();
        for letter in char::decode_utf16(pairs.iter().copied().map(unit)) {
            text.push(letter.map_err(|_| invalid("UTF-16", 2 * text.encode_utf16().count()))?);
        }
        if rest.is_empty() { Ok(text) } else { Err(invalid("UTF-16", bytes.len() - 1)) }
    };
    // Without a byte order mark, UTF-16 shows in the zero byte of its first ASCII character.
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] => return Err(invalid("UTF-8 or UTF-16", 2)),
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => utf16(u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec())
            .map_err(|error| invalid("UTF-8", error.utf8_error().valid_up_to()))?,
    };
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_and_line_endings_do_not_change_the_text() {
        let text = "name: é😀\ncount: 2\n";
        for mark in ["", "\u{feff}"] {
            for ending in ["\n", "\r\n", "\r"] {
                let saved = format!("{mark}{}", text.replace('\n', ending));
                let utf16 =
                    |bytes: fn(u16) -> [u8; 2]| saved.encode_utf16().flat_map(bytes).collect();
                for bytes in [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), Vec::from(&*saved)]
                {
                    assert_eq!(decode("f", &bytes).unwrap(), text, "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn what_is_not_text_is_refused_with_the_offset() {
        assert_eq!(
            decode("f", b"name: \xff").unwrap_err().to_string(),
            "error: f is not valid UTF-8: invalid byte at offset 6\nhint: save it as UTF-8; nothing was sent"
        );
        for broken in [b"\xff\xfea\0\x00\xd8b\0".as_slice(), b"\xff\xfea\0b"] {
            let error = decode("f", broken).unwrap_err();
            assert!(error.detail.contains("not valid UTF-16: invalid byte at offset 4"), "{error}");
        }
    }

    #[test]
    fn what_is_too_large_is_refused_with_size_and_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(50 * 1024 * 1024).unwrap();
        let error = read(file.path()).unwrap_err();
        assert!(
            error.detail.contains("52428800 bytes (50 MiB), and the limit is 1 MiB"),
            "{error}"
        );
        assert_eq!(error.exit, Exit::Usage);
        let endless = limited("standard input", io::repeat(b'a'), None).unwrap_err();
        assert!(endless.detail.contains("more than 1048576 bytes"), "{endless}");
    }
}
