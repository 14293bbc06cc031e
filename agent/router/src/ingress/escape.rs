//! Percent-encodes what nginx accepts in a request's target and hyper does not, such as the quotes of `?filter={"id":1}`.
//!
//! hyper has no setting for this, so the bytes are changed before it reads them. `frames` does that for HTTP/2.

/// Escapes a target, which can arrive in pieces.
#[derive(Default)]
pub(super) struct Target {
    in_query: bool,
}

impl Target {
    /// The escaped piece, or `None` if it needs no change.
    pub(super) fn escape(&mut self, piece: &[u8]) -> Option<Vec<u8>> {
        if piece.iter().all(|byte| !matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..)) {
            self.in_query |= piece.contains(&b'?');
            return None;
        }
        let encode = |byte: &u8| format!("%{byte:02X}").into_bytes();
        let mut escaped = Vec::with_capacity(piece.len());
        for chunk in piece.utf8_chunks() {
            for byte in chunk.valid().as_bytes() {
                self.in_query |= *byte == b'?';
                match (byte, self.in_query) {
                    (b'<' | b'>', _) | (b'"', true) | (b'`', false) => escaped.extend(encode(byte)),
                    _ => escaped.push(*byte),
                }
            }
            escaped.extend(chunk.invalid().iter().flat_map(encode));
        }
        (escaped != piece).then_some(escaped)
    }
}

/// The position in the head of an HTTP/1 request.
#[derive(Default)]
pub(super) enum Head {
    #[default]
    Start,
    Method,
    Target(Target),
    Rest,
}

impl Head {
    /// What hyper should read in place of these next bytes, or `None` if they need no change.
    pub(super) fn escape(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        for (at, byte) in bytes.iter().enumerate() {
            match (&mut *self, byte) {
                (Self::Start, b'\r' | b'\n') => {}
                (Self::Start | Self::Method, b'A'..=b'Z' | b'-') => *self = Self::Method,
                (Self::Method, b' ') => *self = Self::Target(Target::default()),
                (Self::Target(target), _) => {
                    let (before, rest) = bytes.split_at(at);
                    let end = rest.iter().position(|byte| *byte <= b' ');
                    let (piece, after) = rest.split_at(end.unwrap_or(rest.len()));
                    let escaped = target.escape(piece);
                    if end.is_some() {
                        *self = Self::Rest;
                    }
                    return Some([before, &escaped?, after].concat());
                }
                _ => {
                    *self = Self::Rest;
                    break;
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_target_changes_however_the_request_is_split() {
        let sent = b"\r\nPOST /\"<`?a=\"`>\xe9 HTTP/1.1\r\netag: \"x\"\r\n\r\nGET /?\" ";
        let read = b"\r\nPOST /\"%3C%60?a=%22`%3E%E9 HTTP/1.1\r\netag: \"x\"\r\n\r\nGET /?\" ";
        for size in 1..=sent.len() {
            let mut head = Head::default();
            let pieces = sent.chunks(size).flat_map(|it| head.escape(it).unwrap_or(it.to_vec()));
            assert_eq!(Vec::from_iter(pieces), read, "{size}");
        }
    }
}
