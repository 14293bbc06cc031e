//! Blocks: many rows in one compressed value, because sled's cost follows the number of keys.
//!
//! A block is the byte 0, a list of rows as LZ4 with its length, and a CRC-32. No single row begins with that byte. A
//! block of numbered rows is stored under the number of its last row, so a single row reads as a block of one.

use prost::Message;

use super::{
    keys::{self, Numbered},
    kv::{self, Shelf, ShelfError, Shelved},
    rows::{checked, with_checksum},
};

/// The active format from which history is written in blocks. Until then, the replica can go back to an older release.
pub(super) const FORMAT: u32 = 5;

const MARKER: u8 = 0;
/// A block is closed once its rows have this size.
const BYTES_MAX: usize = 64 << 10;

#[derive(Clone, PartialEq, Message)]
struct Block {
    #[prost(bytes = "vec", repeated, tag = "1")]
    rows: Vec<Vec<u8>>,
}

/// A row with its checksum, and its number.
pub(super) type NumberedRow = (u64, Vec<u8>);

/// Packs rows into blocks, and returns each block with the number of its last row.
pub(super) fn pack(rows: impl Iterator<Item = NumberedRow>) -> Vec<(u64, Vec<u8>)> {
    let (mut blocks, mut block, mut bytes) = (vec![], Block::default(), 0);
    let mut rows = rows.peekable();
    while let Some((number, row)) = rows.next() {
        bytes += row.len();
        block.rows.push(row);
        if bytes >= BYTES_MAX || rows.peek().is_none() {
            let packed = lz4_flex::block::compress_prepend_size(&block.encode_to_vec());
            blocks.push((number, with_checksum([&[MARKER], packed.as_slice()].concat())));
            (block, bytes) = (Block::default(), 0);
        }
    }
    blocks
}

/// The rows of a block. `what` names it in errors.
pub(super) fn unpack(sealed: &[u8], what: &str) -> Shelved<Vec<Vec<u8>>> {
    let packed = checked(sealed, what)?.strip_prefix(&[MARKER]);
    let plain = packed.and_then(|packed| lz4_flex::block::decompress_size_prepended(packed).ok());
    let block = plain.and_then(|plain| Block::decode(plain.as_slice()).ok());
    block.map(|block| block.rows).ok_or_else(|| ShelfError::Broken(format!("{what} is corrupt")))
}

/// The numbered rows of one stored value, in order.
pub(super) fn expand(kind: Numbered, key: &[u8], value: Vec<u8>) -> Shelved<Vec<NumberedRow>> {
    let last = keys::number_of(key).unwrap_or_default();
    if kind != Numbered::Event || value.first() != Some(&MARKER) {
        return Ok(vec![(last, value)]);
    }
    let rows = unpack(&value, &format!("the block of event {last}"))?;
    let first = last.saturating_add(1).saturating_sub(rows.len() as u64);
    Ok((first..=last).zip(rows).collect())
}

/// The rows that are stored together with the first row at or after `number`.
pub(super) fn around(shelf: &dyn Shelf, kind: Numbered, number: u64) -> Shelved<Vec<NumberedRow>> {
    let (from, to) = kind.from(number);
    shelf.scan(&from, &to, 1)?.pop().map_or(Ok(vec![]), |(key, value)| expand(kind, &key, value))
}

/// At most `limit` rows from `from` to `last`, which must be the last row of its block.
pub(super) fn range(
    shelf: &dyn Shelf,
    kind: Numbered,
    (mut from, last): (u64, u64),
    limit: usize,
) -> Shelved<Vec<NumberedRow>> {
    let mut rows = vec![];
    for pair in kv::span(shelf, (kind.key(from), kind.key(last.saturating_add(1)))) {
        let (key, value) = pair?;
        // A peer can have filled in rows that a block has too, if gaps were merged around it.
        rows.extend(expand(kind, &key, value)?.into_iter().filter(|(number, _)| *number >= from));
        from = rows.last().map_or(from, |(number, _)| number.saturating_add(1));
        if rows.len() >= limit {
            break;
        }
    }
    rows.truncate(limit);
    Ok(rows)
}
