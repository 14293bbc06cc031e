//! Follows the frames that an HTTP/2 client sends (RFC 9113), to count its requests and to escape their targets.
//!
//! It validates nothing: hyper reads all frames afterwards, and what is not understood here passes unchanged.

use std::{borrow::Cow, ops::Range};

use httlib_huffman::DecoderSpeed;

use super::escape::Target;

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
/// hyper refuses a larger frame.
const PAYLOAD_BYTES: usize = 16 * 1024;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

pub(super) struct Frames {
    /// What is left of the current frame.
    skip: usize,
    /// The start of a frame whose rest is needed first.
    kept: Vec<u8>,
    last_stream: u32,
    /// The streams that the client has opened.
    pub(super) requests: usize,
}

impl Frames {
    pub(super) fn new() -> Self {
        Self { skip: PREFACE_BYTES, kept: Vec::new(), last_stream: 0, requests: 0 }
    }

    /// What hyper should read in place of these next bytes, or `None` if they need no change.
    pub(super) fn escape(&mut self, next: &[u8]) -> Option<Vec<u8>> {
        let (mut bytes, mut at) = (Cow::Borrowed(next), self.skip);
        if !self.kept.is_empty() {
            self.kept.extend_from_slice(next);
            bytes = Cow::Owned(std::mem::take(&mut self.kept));
        }
        while let Some(header) = bytes.get(at..).and_then(<[u8]>::first_chunk::<HEADER_BYTES>) {
            let [high, middle, low, kind, _, stream @ ..] = *header;
            let payload = u32::from_be_bytes([0, high, middle, low]) as usize;
            let mut length = HEADER_BYTES + payload;
            if kind == HEADERS && payload <= PAYLOAD_BYTES {
                let Some(frame) = bytes.get(at..at + length) else { break };
                // Trailers use the stream of their request.
                if u32::from_be_bytes(stream) > self.last_stream {
                    self.last_stream = u32::from_be_bytes(stream);
                    self.requests += 1;
                }
                if let Some(escaped) = escape_frame(frame) {
                    let old = std::mem::replace(&mut length, escaped.len());
                    bytes.to_mut().splice(at..at + old, escaped);
                }
            }
            at += length;
        }
        self.skip = at.saturating_sub(bytes.len());
        if at < bytes.len() {
            self.kept = bytes.to_mut().split_off(at);
        }
        match bytes {
            Cow::Borrowed(_) => None,
            Cow::Owned(bytes) => Some(bytes),
        }
    }
}

/// A HEADERS frame with its path escaped, if that needs it.
fn escape_frame(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = frame[4];
    if flags & PADDED != 0 {
        return None;
    }
    let at = HEADER_BYTES + if flags & PRIORITY == 0 { 0 } else { 5 };
    let (place, mut path) = Fields { frame, at }.path()?;
    let mut decoded = Vec::new();
    if frame[place.start] & 0x80 != 0 {
        httlib_huffman::decode(path, &mut decoded, DecoderSpeed::FourBits).ok()?;
        path = &decoded;
    }
    let path = Target::default().escape(path)?;
    let length = match path.len().checked_sub(0x7f) {
        None => vec![path.len() as u8],
        Some(more) => vec![0x7f, more as u8 | 0x80, (more >> 7) as u8],
    };
    let mut frame = [&frame[..place.start], &length, &path, &frame[place.end..]].concat();
    let payload = frame.len() - HEADER_BYTES;
    frame[..3].copy_from_slice(&(payload as u32).to_be_bytes()[1..]);
    (payload <= PAYLOAD_BYTES).then_some(frame)
}

/// Reads compressed header fields (RFC 7541).
struct Fields<'a> {
    frame: &'a [u8],
    at: usize,
}

impl<'a> Fields<'a> {
    /// The place and the bytes of the value of `:path`, which has the indexes 4 and 5.
    ///
    /// A path that the client adds to its compression table is not returned. With another length, hyper's copy of that table
    /// would differ from the client's.
    fn path(mut self) -> Option<(Range<usize>, &'a [u8])> {
        loop {
            let first = *self.frame.get(self.at)?;
            let (mask, has_value) = match first {
                0x80.. => (0x7f, false),
                0x40.. => (0x3f, true),
                0x20.. => (0x1f, false),
                _ => (0x0f, true),
            };
            let index = self.integer(mask)?;
            if !has_value {
                continue;
            }
            if index == 0 {
                self.string()?;
            }
            let (start, value) = (self.at, self.string()?);
            if matches!(index, 4 | 5) {
                return (first < 0x20).then_some((start..self.at, value));
            }
        }
    }

    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.at += count;
        self.frame.get(self.at - count..self.at)
    }

    fn integer(&mut self, mask: u8) -> Option<usize> {
        let mut value = usize::from(self.take(1)?[0] & mask);
        if value < mask.into() {
            return Some(value);
        }
        for shift in [0, 7, 14] {
            let byte = self.take(1)?[0];
            value += usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let length = self.integer(0x7f)?;
        self.take(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 4, 0, 0, 0, stream], payload].concat()
    }

    #[test]
    fn only_the_path_changes_however_the_frames_are_split() {
        let quoted = b"\x82\x41\x01h\x04\x03/?\"\x87";
        let connection = |first: &[u8]| {
            let (data, indexed) = (frame(0, 1, &frame(HEADERS, 7, quoted)), b"\x44\x03/?\"");
            let start = [vec![b'"'; PREFACE_BYTES], frame(HEADERS, 1, first), data];
            [start.concat(), frame(HEADERS, 1, b""), frame(HEADERS, 3, indexed)].concat()
        };
        let (sent, read) = (connection(quoted), connection(b"\x82\x41\x01h\x04\x05/?%22\x87"));
        for size in 1..=sent.len() {
            let mut frames = Frames::new();
            let pieces = sent.chunks(size).flat_map(|it| frames.escape(it).unwrap_or(it.to_vec()));
            assert_eq!((Vec::from_iter(pieces), frames.requests), (read.clone(), 2), "{size}");
        }
    }

    #[test]
    fn an_escaped_frame_needs_no_more_escaping_whatever_its_bytes() {
        for [first, second] in (0..=u16::MAX).map(u16::to_be_bytes) {
            for payload in [&[4, 0x83, first, second, 0xff][..], &[first, second, b'<']] {
                let escaped = escape_frame(&frame(HEADERS, 1, payload));
                assert_eq!(escaped.and_then(|frame| escape_frame(&frame)), None);
            }
        }
    }
}
