//! Transfers blobs, which are files named by their SHA-256 hash. `docs/internals/uploads.md` describes the protocol.
//!
//! The receiver leads. It sends a list of the blobs that it lacks, and the sender sends each in chunks, followed by `eof`.
//! The receiver ends the transfer with `exit` or `error`. If it sends the signature of an earlier archive before a list,
//! the chunks are instructions that turn that archive into the wanted one.

use std::{
    io::{self, Read, Write},
    pin::pin,
    sync::Arc,
};

use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};
use futures::future::{Either, pending, select};
use tokio::sync::mpsc;

use crate::{
    Control, Data, Error, Failure, Message, Receiver, Sender, Tunnel,
    delta::{BATCH_BYTES_MAX, Format, SIGNATURE_BYTES_MAX, Signature},
};

/// The most bytes of a blob in one message.
const CHUNK_BYTES: usize = BATCH_BYTES_MAX;
/// Chunks that are read ahead of the connection.
const QUEUED_MAX: usize = 4;

/// The first byte of a message with the hashes that the receiver wants, in hexadecimal and separated by spaces.
const WANTED: u8 = 3;
/// The first byte of a message with bytes of a blob.
const PLAIN: u8 = 4;
/// The same, compressed with DEFLATE. Each message is compressed by itself.
const DEFLATED: u8 = 5;
/// The first byte of a message with a part of a signature.
const SIGNATURE: u8 = 6;

fn data(kind: u8, payload: &[u8]) -> Data {
    Data([&[kind], payload].concat().into())
}

fn unexpected(message: Option<Message>) -> Error {
    match message {
        Some(Message::Control(Control::Error(failure))) => Error::Failed(failure),
        Some(_) => Error::Invalid("it does not belong to the transfer of a blob".to_owned()),
        None => Error::Lost("the other side closed it".to_owned()),
    }
}

/// The message with which the receiver asks for these blobs, in this order.
#[must_use]
pub fn want(hashes: &[String]) -> Data {
    data(WANTED, hashes.join(" ").as_bytes())
}

/// The messages with which the receiver offers a base for what it wants next.
#[must_use]
pub fn offer(signature: &Signature) -> Vec<Data> {
    signature.0.chunks(CHUNK_BYTES).map(|part| data(SIGNATURE, part)).collect()
}

/// For the receiver: the next bytes of the current blob, or `None` at its end.
///
/// # Errors
/// The sender has failed, or the connection is broken.
pub async fn next_chunk(receiver: &mut Receiver) -> Result<Option<Vec<u8>>, Error> {
    match receiver.next().await? {
        Some(Message::Data(data)) if data.0.first() == Some(&PLAIN) => {
            Ok(Some(data.payload().to_vec()))
        }
        Some(Message::Data(data)) if data.0.first() == Some(&DEFLATED) => {
            inflate(data.payload()).map(Some)
        }
        Some(Message::Control(Control::Eof)) => Ok(None),
        other => Err(unexpected(other)),
    }
}

fn deflate(bytes: &[u8]) -> Data {
    let mut encoder = DeflateEncoder::new(vec![DEFLATED], Compression::fast());
    match encoder.write_all(bytes).and_then(|()| encoder.finish()) {
        Ok(message) if message.len() < bytes.len() => Data(message.into()),
        _ => data(PLAIN, bytes),
    }
}

fn inflate(compressed: &[u8]) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::with_capacity(CHUNK_BYTES);
    let read = DeflateDecoder::new(compressed).take(CHUNK_BYTES as u64 + 1).read_to_end(&mut bytes);
    match read {
        Ok(length) if length <= CHUNK_BYTES => Ok(bytes),
        Ok(_) => Err(Error::Invalid(format!("a chunk has more than {CHUNK_BYTES} bytes"))),
        Err(why) => Err(Error::Invalid(why.to_string())),
    }
}

/// Where the sender writes blobs. Its methods block.
pub struct Sink {
    queue: mpsc::Sender<Result<Message, Failure>>,
    /// That of the receiver's base, if it has offered one.
    signature: Option<Signature>,
}

impl Sink {
    /// Sends one blob, and returns how many of its bytes the receiver had already. Compression costs CPU time, and pays
    /// on a slow connection.
    ///
    /// # Errors
    /// `blob` cannot be read, or the transfer has ended.
    pub fn send(&self, mut blob: impl Read, compress: bool) -> io::Result<u64> {
        let send_chunk = |chunk: &[u8]| {
            self.push(if compress { deflate(chunk) } else { data(PLAIN, chunk) }.into())
        };
        let mut reused = 0;
        if let Some(signature) = &self.signature {
            reused = signature.encode(Format::Tar, blob, send_chunk)?;
        } else {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            while blob.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
                send_chunk(&chunk)?;
                chunk.clear();
            }
        }
        self.push(Control::Eof.into())?;
        Ok(reused)
    }

    fn push(&self, message: Message) -> io::Result<()> {
        self.queue.blocking_send(Ok(message)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Sends what the receiver asks for, until it has everything. `send` runs on a thread that may block. It gets each list of
/// hashes, and must send those blobs in that order.
///
/// # Errors
/// `send` or the receiver has failed, or the connection is broken.
pub async fn serve(
    tunnel: &mut Tunnel,
    send: impl Fn(&[String], &Sink) -> Result<(), Failure> + Send + Sync + 'static,
) -> Result<(), Error> {
    let send = Arc::new(send);
    let mut request = tunnel.next().await?;
    let mut signature: Option<Signature> = None;
    loop {
        let wanted: Vec<String> = match request {
            Some(Message::Data(part)) if part.0.first() == Some(&SIGNATURE) => {
                let Signature(hashes) = signature.get_or_insert_default();
                hashes.extend(part.payload());
                if hashes.len() > SIGNATURE_BYTES_MAX {
                    return Err(Error::Invalid("the signature is too long".to_owned()));
                }
                request = tunnel.next().await?;
                continue;
            }
            Some(Message::Data(list)) if list.0.first() == Some(&WANTED) => {
                String::from_utf8_lossy(list.payload()).split(' ').map(str::to_owned).collect()
            }
            Some(Message::Control(Control::Exit { .. })) => return Ok(()),
            other => return Err(unexpected(other)),
        };
        let ((sink, queue), send) = (mpsc::channel(QUEUED_MAX), send.clone());
        let sink = Sink { queue: sink, signature: signature.take() };
        tokio::task::spawn_blocking(move || {
            if let Err(failure) = send(&wanted, &sink) {
                // It fails only if the transfer has ended, and then that reason is reported.
                let _ = sink.queue.blocking_send(Err(failure));
            }
        });
        // The receiver can fail in the middle of a blob.
        let (sending, next) = (forward(&mut tunnel.sender, queue), tunnel.receiver.next());
        request = match select(pin!(next), pin!(sending)).await {
            Either::Left((next, _)) => next?,
            Either::Right((ended, _)) => return ended,
        };
    }
}

/// Sends the queue, and then pings. It returns only with an error.
async fn forward(
    sender: &mut Sender,
    mut queue: mpsc::Receiver<Result<Message, Failure>>,
) -> Result<(), Error> {
    while let Some(message) = sender.wait(queue.recv()).await? {
        sender.send(message.map_err(Error::Failed)?).await?;
    }
    sender.wait(pending()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compressed_chunk_cannot_expand_beyond_the_limit() {
        let message = deflate(&vec![7; CHUNK_BYTES]);
        assert!(message.0.len() < CHUNK_BYTES / 10);
        assert_eq!(inflate(message.payload()).unwrap(), vec![7; CHUNK_BYTES]);
        assert!(inflate(deflate(&vec![7; CHUNK_BYTES + 1]).payload()).is_err());
    }
}
