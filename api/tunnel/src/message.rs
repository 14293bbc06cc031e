//! The messages of a tunnel: binary ones carry data, and text ones carry JSON.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The largest message that [`Chunks`] creates.
const CHUNK_BYTES: usize = 128 * 1024;
/// The size of its first buffer, so that an idle terminal needs little memory.
const CHUNK_BYTES_FIRST: usize = 8 * 1024;

/// One message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Bytes of a stream.
    Data(Data),
    /// Anything else.
    Control(Control),
}

impl From<Data> for Message {
    fn from(data: Data) -> Self {
        Self::Data(data)
    }
}

impl From<Control> for Message {
    fn from(control: Control) -> Self {
        Self::Control(control)
    }
}

/// The first byte of a binary message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// From the client: standard input, or bytes for the port.
    Input = 0,
    /// To the client: standard output, the terminal, or bytes from the port.
    Output = 1,
    /// To the client: standard error.
    Error = 2,
}

/// A binary message as it is on the wire, so that it is relayed without a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Data(pub(crate) Bytes);

impl Data {
    /// Copies `payload` into a message.
    #[must_use]
    pub fn new(channel: Channel, payload: &[u8]) -> Self {
        Self([&[channel as u8], payload].concat().into())
    }

    /// Whether it belongs to this channel.
    #[must_use]
    pub fn is(&self, channel: Channel) -> bool {
        self.0.first() == Some(&(channel as u8))
    }

    /// The bytes after the channel.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.0.get(1..).unwrap_or_default()
    }
}

/// A text message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Control {
    /// From the agent, first: the instance can be reached.
    Ready,
    /// From the client, first: run the command, or connect to the port.
    Start(Command),
    /// From the client: its terminal has a new size.
    Resize(Size),
    /// The sender has no more data.
    Eof,
    /// From the agent, last: the command has ended.
    Exit {
        /// Its exit code, or 128 plus the signal that ended it.
        code: i32,
    },
    /// To the client, last: the tunnel has failed.
    Error(Failure),
    /// A message of a later version.
    #[serde(other)]
    Unknown,
}

/// What to run. Port forwarding uses no field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Command {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Run it on a terminal of this size. Without one it gets pipes.
    pub terminal: Option<Size>,
    /// The value of `TERM` on a terminal.
    pub term: Option<String>,
}

/// The size of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// Its width in characters.
    pub columns: u16,
    /// Its height in lines.
    pub rows: u16,
}

/// Why a tunnel has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// An error code of the API, or one of the driver such as `COMMAND_NOT_FOUND`.
    pub code: String,
    /// What happened.
    pub detail: String,
    /// What to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl Failure {
    /// A failure without a hint.
    #[must_use]
    pub fn new(code: &str, detail: impl Into<String>) -> Self {
        Self { code: code.to_owned(), detail: detail.into(), hint: None }
    }
}

/// Reads a byte stream straight into messages.
pub struct Chunks<R> {
    reader: R,
    channel: Channel,
    buffer: BytesMut,
    size: usize,
}

impl<R: AsyncRead + Unpin> Chunks<R> {
    /// Messages of `channel` with the bytes of `reader`.
    pub fn new(reader: R, channel: Channel) -> Self {
        Self { reader, channel, buffer: BytesMut::new(), size: CHUNK_BYTES_FIRST }
    }

    /// The bytes that are available, or `None` at the end. It is safe to cancel.
    ///
    /// # Errors
    /// The reader has failed.
    pub async fn next(&mut self) -> io::Result<Option<Data>> {
        self.buffer.clear();
        // Reuses the allocation once the previous message has been dropped.
        self.buffer.reserve(self.size);
        self.buffer.put_u8(self.channel as u8);
        if self.reader.read_buf(&mut (&mut self.buffer).limit(self.size - 1)).await? == 0 {
            return Ok(None);
        }
        if self.buffer.len() == self.size {
            self.size = CHUNK_BYTES;
        }
        Ok(Some(Data(self.buffer.split().freeze())))
    }
}
