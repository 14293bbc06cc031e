//! Decompresses the layers of a saved image. The containerd image store keeps them as their registry sent them.

use std::io::{self, BufRead, Read};

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{
    BlockDecodingStrategy, FrameDecoder,
    errors::{FrameDecoderError, ReadFrameHeaderError},
};

/// The content of a layer that is compressed with gzip, with zstd, or not at all.
pub(super) fn decompressed<'a>(mut layer: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match layer.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(layer)),
        // A zstd frame with data, or one that decoders skip (RFC 8878).
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(ZstdFrames { source: layer, frame: FrameDecoder::new() })
        }
        _ => Box::new(layer),
    })
}

/// Reads every frame of a stream. A `zstd:chunked` layer has one for each file, and an index in skippable frames.
struct ZstdFrames<R> {
    source: R,
    frame: FrameDecoder,
}

impl<R: BufRead> ZstdFrames<R> {
    fn start_frame(&mut self) -> io::Result<()> {
        match self.frame.init(&mut self.source) {
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let mut skipped = self.source.by_ref().take(length.into());
                io::copy(&mut skipped, &mut io::sink()).map(drop)
            }
            other => other.map_err(io::Error::other),
        }
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.frame.can_collect() == 0 {
            if !self.frame.is_finished() {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                self.frame.decode_blocks(&mut self.source, one_block).map_err(io::Error::other)?;
            } else if self.source.fill_buf()?.is_empty() {
                return Ok(0);
            } else {
                self.start_frame()?;
            }
        }
        self.frame.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    fn frame(text: &str) -> Vec<u8> {
        compress_to_vec(text.as_bytes(), CompressionLevel::Fastest)
    }

    fn read(layer: &[u8]) -> io::Result<String> {
        io::read_to_string(decompressed(layer)?)
    }

    #[test]
    fn every_frame_of_a_zstd_layer_is_read() {
        let index = b"\x50\x2a\x4d\x18\x03\0\0\0abc".to_vec();
        let long = "several blocks ".repeat(20_000);
        let layer = [index.clone(), frame("first "), index.clone(), frame(&long), index].concat();
        assert_eq!(read(&layer).unwrap(), format!("first {long}"));
    }

    #[test]
    fn a_truncated_zstd_layer_is_an_error() {
        let layer = frame("the content of a layer");
        assert!(read(&layer[..layer.len() - 6]).is_err());
    }
}
