//! The backup file format and its streaming parser.

use std::path::Path;

use bytes::{Buf, Bytes, BytesMut};
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{BackupError, BackupHead, cipher::TAG_BYTES};

const MAGIC: &[u8; 8] = b"PALBKUP1";
/// The newest format that this release reads, and the one that it writes.
pub const FORMAT: u32 = 2;
/// The format whose chunks are not encrypted.
pub(super) const PLAIN_FORMAT: u32 = 1;
const HEAD_FIXED: usize = 8 + 4 + 4;
const MAX_HEAD: usize = 4 << 20;
const TRAILER_MARK: u32 = u32::MAX;
const TRAILER: usize = 4 + 4 + 8 + 8 + 32;
const CHUNK_HEAD: usize = 8;

/// The largest chunk.
pub const MAX_CHUNK: usize = 16 << 20;

/// The size of a backup's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Totals {
    /// The number of chunks.
    pub chunks: u64,
    /// The total size of all chunks, in bytes.
    pub bytes: u64,
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn chunk_crc(number: u64, chunk: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&number.to_le_bytes());
    crc.update(&(chunk.len() as u32).to_le_bytes());
    crc.update(chunk);
    crc.finalize()
}

/// The running state that writer and parser share.
#[derive(Clone, Default)]
pub(super) struct Sums {
    pub totals: Totals,
    pub is_encrypted: bool,
    /// The SHA-256 of the framed header.
    pub head_sha256: [u8; 32],
    sha: Sha256,
}

impl Sums {
    fn count_head(&mut self, format: u32, framed: &[u8]) {
        self.sha.update(framed);
        self.head_sha256 = self.sha256();
        self.is_encrypted = format > PLAIN_FORMAT;
    }

    fn max_chunk(&self) -> usize {
        if self.is_encrypted { MAX_CHUNK + TAG_BYTES } else { MAX_CHUNK }
    }

    pub fn head(&mut self, format: u32, head: &impl Serialize) -> Result<Vec<u8>, BackupError> {
        self.frame_head(format, &serde_json::to_vec(head)?)
    }

    pub(crate) fn frame_head(&mut self, format: u32, json: &[u8]) -> Result<Vec<u8>, BackupError> {
        if json.len() > MAX_HEAD {
            return Err(BackupError::Unfit(format!("a header of {} bytes", json.len())));
        }
        let mut out = Vec::with_capacity(HEAD_FIXED + json.len() + 4);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&format.to_le_bytes());
        out.extend_from_slice(&(json.len() as u32).to_le_bytes());
        out.extend_from_slice(json);
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        self.count_head(format, &out);
        Ok(out)
    }

    pub fn chunk(&mut self, chunk: &[u8]) -> Result<Vec<u8>, BackupError> {
        if chunk.is_empty() || chunk.len() > self.max_chunk() {
            return Err(BackupError::Unfit(format!("a chunk of {} bytes", chunk.len())));
        }
        let mut out = Vec::with_capacity(CHUNK_HEAD + chunk.len());
        out.extend_from_slice(&(chunk.len() as u32).to_le_bytes());
        out.extend_from_slice(&chunk_crc(self.totals.chunks, chunk).to_le_bytes());
        out.extend_from_slice(chunk);
        self.count(&out);
        Ok(out)
    }

    /// Adds a framed chunk to the totals and the hash.
    fn count(&mut self, framed: &[u8]) {
        self.totals.chunks += 1;
        self.totals.bytes += (framed.len() - CHUNK_HEAD) as u64;
        self.sha.update(framed);
    }

    fn trailer_content(&self) -> [u8; TRAILER - 8] {
        let mut content = [0; TRAILER - 8];
        content[0..8].copy_from_slice(&self.totals.chunks.to_le_bytes());
        content[8..16].copy_from_slice(&self.totals.bytes.to_le_bytes());
        content[16..48].copy_from_slice(&self.sha.clone().finalize());
        content
    }

    pub(crate) fn trailer(&self) -> Vec<u8> {
        let content = self.trailer_content();
        let mut out = Vec::with_capacity(TRAILER);
        out.extend_from_slice(&TRAILER_MARK.to_le_bytes());
        out.extend_from_slice(&crc32fast::hash(&content).to_le_bytes());
        out.extend_from_slice(&content);
        out
    }

    pub fn sha256(&self) -> [u8; 32] {
        self.sha.clone().finalize().into()
    }
}

/// One piece of a backup.
#[derive(Debug)]
pub(super) enum Piece {
    Head(Box<BackupHead>),
    Chunk(Bytes),
    End(Totals),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    Head,
    Chunks,
    Nothing,
}

/// Parses a backup incrementally and verifies each piece.
pub(super) struct Parser {
    buffer: BytesMut,
    /// The offset of `buffer` in the file.
    offset: u64,
    expect: Expect,
    pub sums: Sums,
}

impl Parser {
    pub fn new() -> Self {
        Self { buffer: BytesMut::new(), offset: 0, expect: Expect::Head, sums: Sums::default() }
    }

    /// Where the next piece begins.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.expect == Expect::Nothing
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next piece; `None` when more bytes are needed for it.
    pub fn next(&mut self, file: &Path) -> Result<Option<Piece>, BackupError> {
        match self.expect {
            Expect::Head => self.head(file),
            Expect::Chunks => self.chunk(file),
            Expect::Nothing if self.buffer.is_empty() => Ok(None),
            Expect::Nothing => Err(self.bad(file, "unexpected data after the trailer")),
        }
    }

    /// The error for input that ends before the trailer.
    pub(crate) fn cut_short(&self, file: &Path) -> BackupError {
        let at = self.offset + self.buffer.len() as u64;
        BackupError::corrupt(file, at, "the file is truncated: its trailer is incomplete")
    }

    fn bad(&self, file: &Path, what: &str) -> BackupError {
        BackupError::corrupt(file, self.offset, what)
    }

    fn consume(&mut self, n: usize) -> Bytes {
        self.offset += n as u64;
        self.buffer.split_to(n).freeze()
    }

    fn head(&mut self, file: &Path) -> Result<Option<Piece>, BackupError> {
        let magic = &MAGIC[..self.buffer.len().min(MAGIC.len())];
        if !self.buffer.starts_with(magic) {
            return Err(self.bad(file, "the file is not a cluster backup"));
        }
        let Some(len) = u32_at(&self.buffer, MAGIC.len() + 4) else { return Ok(None) };
        if len as usize > MAX_HEAD {
            return Err(self.bad(file, "the header is corrupt"));
        }
        let end = HEAD_FIXED + len as usize;
        if self.buffer.len() < end + 4 {
            return Ok(None);
        }
        let (content, crc) = self.buffer[..end + 4].split_at(end);
        if crc32fast::hash(content).to_le_bytes() != crc {
            return Err(self.bad(file, "header checksum mismatch"));
        }
        let found = u32_at(content, MAGIC.len()).unwrap_or_default();
        if found > FORMAT {
            let file = file.to_owned();
            return Err(BackupError::NewerFormat { file, found, supported: FORMAT });
        }
        let bytes = self.consume(end + 4);
        self.sums.count_head(found, &bytes);
        self.expect = Expect::Chunks;
        let head = serde_json::from_slice(&bytes[HEAD_FIXED..end])
            .map_err(|error| BackupError::corrupt(file, 0, format!("invalid header: {error}")))?;
        Ok(Some(Piece::Head(Box::new(head))))
    }

    fn chunk(&mut self, file: &Path) -> Result<Option<Piece>, BackupError> {
        let Some((len, crc)) = u32_at(&self.buffer, 0).zip(u32_at(&self.buffer, 4)) else {
            return Ok(None);
        };
        if len == TRAILER_MARK {
            return self.trailer(file, crc);
        }
        if len == 0 || len as usize > self.sums.max_chunk() {
            return Err(self.bad(file, "a chunk's length is corrupt"));
        }
        let end = CHUNK_HEAD + len as usize;
        let Some(chunk) = self.buffer.get(CHUNK_HEAD..end) else { return Ok(None) };
        if chunk_crc(self.sums.totals.chunks, chunk) != crc {
            return Err(self.bad(file, "chunk checksum mismatch"));
        }
        let mut framed = self.consume(end);
        self.sums.count(&framed);
        framed.advance(CHUNK_HEAD);
        Ok(Some(Piece::Chunk(framed)))
    }

    fn trailer(&mut self, file: &Path, crc: u32) -> Result<Option<Piece>, BackupError> {
        let Some(content) = self.buffer.get(CHUNK_HEAD..TRAILER) else { return Ok(None) };
        if crc32fast::hash(content) != crc {
            return Err(self.bad(file, "trailer checksum mismatch"));
        }
        if content != self.sums.trailer_content() {
            return Err(self.bad(file, "the content does not match the trailer"));
        }
        self.consume(TRAILER);
        self.expect = Expect::Nothing;
        Ok(Some(Piece::End(self.sums.totals)))
    }
}
