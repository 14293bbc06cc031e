//! Reads a file as blocks with their hashes, on several threads if it is large.

use std::{fs::File, io, num::NonZero, os::unix::fs::FileExt, thread};

use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use crate::{
    system::Status,
    wire::{BLOCK, Hash, hash},
};

/// How many blocks a thread hashes at a time: 2 MiB.
const SHARE: usize = 64;
/// The other cores belong to the node's instances.
const THREADS_MAX: usize = 4;

/// A part of a file.
pub(crate) enum Piece<'a> {
    /// A block: its number, its bytes and their hash.
    Data(u64, &'a [u8], Hash),
    /// So many blocks are holes.
    Holes(u64),
}

/// How many threads to use where hashing is all the work.
pub(crate) fn threads() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX)
}

/// Reads as many bytes as `status` gives, and passes them to `take` in order. If the file has shrunk since, the rest
/// reads as zeros.
pub(crate) fn read_blocks(
    file: &File,
    status: &Status,
    buffer: &mut Vec<u8>,
    threads: usize,
    mut take: impl FnMut(Piece<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let (size, mut number) = (status.size, 0);
    let (count, is_sparse) = (size.div_ceil(BLOCK), status.disk_bytes < size);
    let next_data = |from: u64| match is_sparse.then(|| seek(file, SeekFrom::Data(from * BLOCK))) {
        None => Ok(from),
        Some(Err(Errno::NXIO)) => Ok(count),
        Some(found) => found.map(|offset| count.min(offset / BLOCK)),
    };
    // One thread passes each block on while it is in the cache.
    let window = if threads > 1 { (threads * SHARE) as u64 } else { 1 };
    while number < count {
        let next = next_data(number)?;
        if next > number {
            take(Piece::Holes(next - number))?;
            number = next;
            continue;
        }
        let mut end = number + 1;
        while end < count.min(number + window) && next_data(end)? == end {
            end += 1;
        }
        let offset = number * BLOCK;
        let length = (size.min(end * BLOCK) - offset) as usize;
        buffer.resize(buffer.len().max(length), 0);
        let hashes = read_shares(file, offset, &mut buffer[..length])?;
        for (bytes, hash) in buffer[..length].chunks(BLOCK as usize).zip(hashes) {
            take(Piece::Data(number, bytes, hash))?;
            number += 1;
        }
    }
    Ok(())
}

/// Fills `buffer`, and returns the hashes of its blocks. Each share after the first gets a thread.
fn read_shares(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<Vec<Hash>> {
    let share = SHARE * BLOCK as usize;
    if buffer.len() <= share {
        return read_share(file, offset, buffer);
    }
    let (first, rest) = buffer.split_at_mut(share);
    thread::scope(|scope| {
        let rest = thread::Builder::new()
            .spawn_scoped(scope, || read_shares(file, offset + share as u64, rest))?;
        let mut hashes = read_share(file, offset, first)?;
        hashes.extend(rest.join().map_err(|_| io::Error::other("a thread has failed"))??);
        Ok(hashes)
    })
}

fn read_share(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<Vec<Hash>> {
    let read = |(block, offset): (&mut [u8], u64)| {
        match file.read_exact_at(block, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => block.fill(0),
            other => other?,
        }
        Ok(hash(block))
    };
    buffer.chunks_mut(BLOCK as usize).zip((offset..).step_by(BLOCK as usize)).map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{walk::status_of, wire::Block};

    fn blocks(file: &File, status: &Status, threads: usize) -> Vec<Block> {
        let (mut all, mut next) = (Vec::new(), 0);
        read_blocks(file, status, &mut Vec::new(), threads, |piece| {
            let (block, count) = match piece {
                Piece::Holes(count) => (Block::Holes(count), count),
                Piece::Data(number, bytes, given) => {
                    assert_eq!((number, given), (next, hash(bytes)));
                    (Block::Data(given), 1)
                }
            };
            all.push(block);
            next += count;
            Ok(())
        })
        .unwrap();
        assert_eq!(next, status.size.div_ceil(BLOCK));
        all
    }

    #[test]
    fn several_threads_read_what_one_does() {
        let file = tempfile::tempfile().unwrap();
        for number in (0..300).chain(310..311).chain(400..470) {
            file.write_all_at(&u64::to_le_bytes(number), number * BLOCK + 5).unwrap();
        }
        let status = status_of(&file).unwrap();
        let single = blocks(&file, &status, 1);
        assert_eq!(single.len(), 371 + 2);
        assert_eq!(blocks(&file, &status, 2), single);
        assert_eq!(blocks(&file, &status, 4), single);
    }

    #[test]
    fn a_file_that_has_shrunk_reads_as_zeros() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&vec![1; 200 * BLOCK as usize], 0).unwrap();
        let status = status_of(&file).unwrap();
        file.set_len(70 * BLOCK + 1).unwrap();
        let of = |byte, count| vec![Block::Data(hash(&[byte; BLOCK as usize])); count];
        assert_eq!(blocks(&file, &status, 2), [of(1, 70), of(0, 130)].concat());
    }
}
