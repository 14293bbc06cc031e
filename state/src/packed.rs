//! Packed rows: JSON that is compressed with LZ4 and a fixed dictionary.
//!
//! A packed row is the byte 1, the length of its JSON (u32, little-endian), and one LZ4 block. No JSON text begins with
//! that byte, so a table can hold both kinds, and an older row is packed when it is next written.
//!
//! # Invariants
//! - `PACK-1` A row is packed only while the active format is at least [`FORMAT`], so every replica can read it.

use std::borrow::Cow;

use lz4_flex::block;
use serde::de::Error;

use crate::limits::VALUE_BYTES_MAX;

/// The active format from which rows are packed.
pub const FORMAT: u32 = 3;

const MARKER: u8 = 1;

/// Text that most packed rows share. Stored rows refer to its bytes, so another dictionary needs another marker.
const DICTIONARY: &[u8] = include_bytes!("packed/dictionary-1");

/// The packed form of a row, or its JSON if that is no longer.
pub(crate) fn pack(json: Vec<u8>) -> Vec<u8> {
    let packed =
        [&[MARKER], &block::compress_prepend_size_with_dict(&json, DICTIONARY)[..]].concat();
    if packed.len() < json.len() { packed } else { json }
}

/// The JSON of a row, whether it is packed or not.
///
/// # Errors
/// The row is packed and corrupt.
pub fn json(value: &[u8]) -> Result<Cow<'_, [u8]>, serde_json::Error> {
    let Some(rest) = value.strip_prefix(&[MARKER]) else { return Ok(Cow::Borrowed(value)) };
    let (length, rest) = block::uncompressed_size(rest).map_err(Error::custom)?;
    if length > VALUE_BYTES_MAX {
        return Err(Error::custom(format!("a packed row claims to have {length} bytes")));
    }
    let mut json = vec![0; length];
    match block::decompress_into_with_dict(rest, &mut json, DICTIONARY) {
        Ok(written) if written == length => Ok(Cow::Owned(json)),
        Ok(_) => Err(Error::custom("a packed row is truncated")),
        Err(error) => Err(Error::custom(error)),
    }
}
