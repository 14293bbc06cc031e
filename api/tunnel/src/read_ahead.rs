//! Reads a busy socket in large pieces.

use std::{
    io::{self, IoSlice},
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

const BUFFER_BYTES: usize = 64 * 1024;

/// A socket to put below TLS, which reads only 4 to 18 KiB at a time. Once a read comes back full, the next system call
/// reads up to 64 KiB. The buffer is freed whenever the socket runs dry, so an idle connection has none.
#[derive(Debug)]
pub struct ReadAhead<T> {
    io: T,
    /// It has capacity only while the socket is busy.
    buffer: Vec<u8>,
    /// How much of the buffer has been returned.
    at: usize,
}

impl<T> ReadAhead<T> {
    /// Wraps a socket.
    pub fn new(io: T) -> Self {
        Self { io, buffer: Vec::new(), at: 0 }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ReadAhead<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { io, buffer, at } = self.get_mut();
        if buffer.capacity() == 0 {
            ready!(Pin::new(io).poll_read(cx, out))?;
            if out.remaining() == 0 {
                buffer.reserve_exact(BUFFER_BYTES);
            }
            return Poll::Ready(Ok(()));
        }
        if *at == buffer.len() {
            buffer.clear();
            *at = 0;
            let read = pin!(io.read_buf(buffer)).poll(cx);
            if buffer.is_empty() {
                *buffer = Vec::new();
            }
            ready!(read)?;
        }
        let length = out.remaining().min(buffer.len() - *at);
        out.put_slice(&buffer[*at..][..length]);
        *at += length;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ReadAhead<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    /// Counts the reads that are served.
    struct Counted(DuplexStream, usize);

    impl AsyncRead for Counted {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            out: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let read = ready!(Pin::new(&mut self.0).poll_read(cx, out));
            self.1 += 1;
            Poll::Ready(read)
        }
    }

    #[tokio::test]
    async fn a_burst_takes_few_reads_and_leaves_no_buffer() {
        let (mut writer, socket) = duplex(1 << 20);
        let (mut reader, mut piece) = (ReadAhead::new(Counted(socket, 0)), [0; 4096]);
        for (length, reads) in [(100, 1), (4096, 1), (4096 + 3 * BUFFER_BYTES + 7, 5), (1, 1)] {
            let (sent, mut received) =
                (Vec::from_iter((0..length).map(|n| (n % 251) as u8)), vec![]);
            writer.write_all(&sent).await.unwrap();
            while let Some(read) = reader.read(&mut piece).now_or_never() {
                received.extend_from_slice(&piece[..read.unwrap()]);
            }
            assert_eq!(received, sent);
            assert_eq!((std::mem::take(&mut reader.io.1), reader.buffer.capacity()), (reads, 0));
        }
        writer.write_all(&[7; 5000]).await.unwrap();
        drop(writer);
        for length in [4096, 904, 0, 0] {
            assert_eq!(reader.read(&mut piece).await.unwrap(), length);
        }
    }
}
