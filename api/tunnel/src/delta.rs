//! Sends data to a side that has an earlier version of it, which is called the base. Everything here blocks.
//!
//! Both sides cut their data into pieces at places that its content decides, so an insertion changes only the pieces
//! around it. The receiver sends a [`Signature`] with a short hash of each piece of its base. The sender responds with
//! instructions, each of which copies a run of those pieces or brings new bytes.

use std::{
    collections::BTreeMap,
    io::{self, BufReader, Read},
    ops::Range,
};

use fastcdc::v2020::StreamCDC;
use sha2::{Digest, Sha256};

/// The most bytes in one batch of instructions.
pub(crate) const BATCH_BYTES_MAX: usize = 256 * 1024;
/// A batch ends after so many bytes of the data, so that the receiver works while the sender reads on.
const BATCH_COVERS_MAX: usize = 8 << 20;
/// The most bytes of a signature. What follows in a larger base is not used.
pub const SIGNATURE_BYTES_MAX: usize = 16 << 20;
const TAR_BLOCK: u64 = 512;

/// The number of the first piece follows, and how many there are.
const COPY: u8 = 0;
/// A length follows, and so many bytes.
const INSERT: u8 = 1;
/// The most that one piece adds to a batch beside its bytes: a copy that it ends, an insertion, and a last copy.
const OVERHEAD_BYTES_MAX: usize = 9 + 5 + 9;

/// The start of a piece's SHA-256 hash.
type Hash = [u8; 8];

/// How data is cut into pieces.
#[derive(Clone, Copy, Debug)]
pub enum Format {
    /// Each header of a tar archive is a piece of its own, so a file that only has a new time is not sent again.
    Tar,
    /// Small pieces, for a list in which scattered entries change.
    List,
}

impl Format {
    fn cut(self, data: impl Read, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        const FILE_PIECE_BYTES: u32 = 16 * 1024;
        const LIST_PIECE_BYTES: u32 = 1024;
        if matches!(self, Self::List) {
            return cut_by_content(data, LIST_PIECE_BYTES, &mut take);
        }

        let mut data = BufReader::with_capacity(BATCH_BYTES_MAX, data);
        let mut piece = Vec::new();
        loop {
            piece.clear();
            if (&mut data).take(TAR_BLOCK).read_to_end(&mut piece)? == 0 {
                return Ok(());
            }
            take(&piece)?;

            let bytes = bytes_after(&piece);
            let mut content = (&mut data).take(bytes);
            piece.clear();
            if bytes > u64::from(FILE_PIECE_BYTES) {
                cut_by_content(content, FILE_PIECE_BYTES, &mut take)?;
            } else if content.read_to_end(&mut piece)? > 0 {
                take(&piece)?;
            }
        }
    }
}

/// How many bytes lie between a tar header and the next. Anything else, such as the archive's end, has none.
fn bytes_after(block: &[u8]) -> u64 {
    let header = (block.len() as u64 == TAR_BLOCK).then(|| tar::Header::from_byte_slice(block));
    let size = header.and_then(|header| header.entry_size().ok());
    size.and_then(|size| size.checked_next_multiple_of(TAR_BLOCK)).unwrap_or(0)
}

fn cut_by_content(
    data: impl Read,
    average_bytes: u32,
    take: &mut impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    StreamCDC::new(data, average_bytes / 4, average_bytes, average_bytes * 4)
        .try_for_each(|piece| take(&piece?.data))
}

fn hash(piece: &[u8]) -> Hash {
    Sha256::digest(piece).first_chunk().copied().unwrap_or_default()
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the changes do not fit the earlier version")
}

/// The hashes of the pieces of a base, in their order.
#[derive(Debug, Default)]
pub struct Signature(pub Vec<u8>);

/// The receiver's index of its base.
#[derive(Debug)]
pub struct Base {
    /// Where each piece starts, and where the last one ends.
    offsets: Vec<u64>,
}

/// A part of the new data.
#[derive(Debug)]
pub enum Part<'a> {
    /// These bytes of the base.
    Old(Range<u64>),
    /// Bytes that the base lacks.
    New(&'a [u8]),
}

impl Base {
    /// Reads a base to its end.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn read(format: Format, base: impl Read) -> io::Result<(Self, Signature)> {
        let mut offsets = vec![0];
        let mut hashes = Vec::<u8>::new();
        let mut end = 0;
        format.cut(base, |piece| {
            end += piece.len() as u64;
            if hashes.len() < SIGNATURE_BYTES_MAX {
                offsets.push(end);
                hashes.extend(hash(piece));
            }
            Ok(())
        })?;
        Ok((Self { offsets }, Signature(hashes)))
    }

    /// Passes on the parts that some whole instructions stand for.
    ///
    /// # Errors
    /// That of `take`, or the instructions are invalid.
    pub fn decode(
        &self,
        mut instructions: &[u8],
        mut take: impl FnMut(Part<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let offset = |piece: usize| self.offsets.get(piece).copied().ok_or_else(invalid);
        while let Some(&kind) = instructions.split_off_first() {
            let number = read_number(&mut instructions)?;
            take(match kind {
                COPY => {
                    let end = number.saturating_add(read_number(&mut instructions)?);
                    Part::Old(offset(number)?..offset(end)?)
                }
                INSERT => Part::New(instructions.split_off(..number).ok_or_else(invalid)?),
                _ => return Err(invalid()),
            })?;
        }
        Ok(())
    }
}

fn read_number(bytes: &mut &[u8]) -> io::Result<usize> {
    let (number, rest) = bytes.split_first_chunk().ok_or_else(invalid)?;
    *bytes = rest;
    Ok(u32::from_le_bytes(*number) as usize)
}

/// Instructions that have not been sent.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// The pieces of the copy that is being extended.
    run: Range<u32>,
    /// How many bytes of the data they stand for.
    covered: usize,
}

impl Batch {
    fn end_run(&mut self) {
        let Range { start, end } = self.run;
        if start < end {
            self.bytes.push(COPY);
            self.bytes.extend(start.to_le_bytes());
            self.bytes.extend((end - start).to_le_bytes());
        }
        self.run = end..end;
    }

    fn copy(&mut self, piece: u32) {
        if piece != self.run.end {
            self.end_run();
            self.run.start = piece;
        }
        self.run.end = piece + 1;
    }

    fn insert(&mut self, piece: &[u8]) -> io::Result<()> {
        self.end_run();
        self.bytes.push(INSERT);
        self.bytes.extend(u32::try_from(piece.len()).map_err(io::Error::other)?.to_le_bytes());
        self.bytes.extend(piece);
        Ok(())
    }

    fn take(&mut self) -> Vec<u8> {
        self.end_run();
        self.covered = 0;
        std::mem::take(&mut self.bytes)
    }
}

impl Signature {
    /// Passes batches of whole instructions to `send`. Returns how many bytes of the data the base has.
    ///
    /// # Errors
    /// That of `send`, or the data cannot be read.
    pub fn encode(
        &self,
        format: Format,
        data: impl Read,
        mut send: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<u64> {
        let hashes: &[Hash] = self.0.as_chunks().0;
        let numbers: BTreeMap<u64, u32> =
            hashes.iter().map(|hash| u64::from_le_bytes(*hash)).zip(0..).collect();

        let mut batch = Batch::default();
        let mut reused = 0;
        format.cut(data, |piece| {
            let is_full = batch.bytes.len() + piece.len() + OVERHEAD_BYTES_MAX > BATCH_BYTES_MAX;
            if is_full || batch.covered > BATCH_COVERS_MAX {
                send(&batch.take())?;
            }
            batch.covered += piece.len();

            // Of several equal pieces, the next one continues the run.
            let (hash, next) = (hash(piece), batch.run.end);
            let is_next = hashes.get(next as usize) == Some(&hash);
            let found = if is_next { Some(&next) } else { numbers.get(&u64::from_le_bytes(hash)) };
            let Some(&number) = found else { return batch.insert(piece) };
            batch.copy(number);
            reused += piece.len() as u64;
            Ok(())
        })?;
        send(&batch.take())?;
        Ok(reused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes that neither repeat nor compress.
    fn noise(seed: u8, bytes: usize) -> Vec<u8> {
        let block = |number: usize| Sha256::digest(format!("{seed} {number}"));
        (0..).flat_map(block).take(bytes).collect()
    }

    fn archive(files: &[Vec<u8>], time: u64) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (number, content) in files.iter().enumerate() {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mtime(time);
            archive.append_data(&mut header, number.to_string(), &content[..]).unwrap();
        }
        archive.into_inner().unwrap()
    }

    /// Checks that the new data arrives, and returns the size of its instructions.
    fn transfer(format: Format, old: &[u8], new: &[u8]) -> usize {
        let (base, signature) = Base::read(format, old).unwrap();
        let mut arrived = Vec::<u8>::new();
        let mut sent = 0;
        let receive = |batch: &[u8]| {
            assert!(batch.len() <= BATCH_BYTES_MAX);
            sent += batch.len();
            base.decode(batch, |part| {
                arrived.extend_from_slice(match part {
                    Part::Old(at) => &old[at.start.try_into().unwrap()..at.end.try_into().unwrap()],
                    Part::New(bytes) => bytes,
                });
                Ok(())
            })
        };
        signature.encode(format, new, receive).unwrap();
        assert!(arrived == new);
        sent
    }

    #[test]
    fn only_the_changes_of_an_archive_are_sent() {
        let mut files = Vec::from_iter((0..20).map(|seed| noise(seed, 3000)));
        files.extend([Vec::new(), noise(0, 3000), noise(99, 600_000)]);
        let old = archive(&files, 1);
        assert!(transfer(Format::Tar, &old, &old) < 20);
        assert!(transfer(Format::Tar, &old, &archive(&files, 2)) < 600 * files.len(), "new times");

        files[3].push(b'\n');
        assert!(transfer(Format::Tar, &old, &archive(&files, 1)) < 4000);
        files[22].insert(1000, b'\n');
        assert!(transfer(Format::Tar, &old, &archive(&files, 1)) < 100_000, "a shifted file");
    }

    #[test]
    fn any_data_arrives_whole_with_any_base() {
        let cut_off = archive(&[noise(1, 40_000)], 1)[..30_001].to_vec();
        let samples = [Vec::new(), noise(1, 100), noise(1, 300_000), vec![0; 5000], cut_off];
        for format in [Format::Tar, Format::List] {
            for old in &samples {
                samples.iter().for_each(|new| _ = transfer(format, old, new));
            }
        }
    }

    #[test]
    fn instructions_cannot_reach_beyond_the_base() {
        let (base, _) = Base::read(Format::List, &b"one piece"[..]).unwrap();
        for bad in [&[COPY, 0, 0, 0, 0, 2, 0, 0, 0][..], &[INSERT, 2, 0, 0, 0, 7], &[COPY], &[9; 5]]
        {
            assert!(base.decode(bad, |_| Ok(())).is_err(), "{bad:?}");
        }
    }
}
