//! Writes syslog messages to a local socket, or over UDP (RFC 5426), TCP (RFC 6587) or TLS (RFC 5425).
//!
//! Syslog has no acknowledgements. The caller decides how to end a connection, and what that proves.

use std::{
    fmt, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    net::{TcpStream, ToSocketAddrs, UdpSocket, UnixDatagram, lookup_host},
};
use tokio_rustls::client::TlsStream;

const SEVERITY_INFO: u8 = 6;

/// The start of a message with the severity `info`. It displays as in RFC 5424, where an empty field is `-`.
pub struct Header<'a> {
    /// The facility's number, from 0 to 23.
    pub facility: u8,
    /// As in RFC 3339.
    pub timestamp: &'a str,
    /// The machine.
    pub host: &'a str,
    /// The program.
    pub app: &'a str,
    /// One run of the program.
    pub process: &'a str,
    /// The type of the message.
    pub message_id: &'a str,
}

impl Header<'_> {
    /// The form that syslog(3) sends to a local socket. journald does not parse RFC 5424.
    #[must_use]
    pub fn local(&self) -> String {
        format!("<{}>{}[{}]:", self.priority(), self.app, self.process)
    }

    fn priority(&self) -> u8 {
        self.facility * 8 + SEVERITY_INFO
    }
}

impl fmt::Display for Header<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{}>1", self.priority())?;
        let Self { timestamp, host, app, process, message_id, .. } = self;
        [(timestamp, 32), (host, 255), (app, 48), (process, 128), (message_id, 32)]
            .into_iter()
            .try_for_each(|(text, max)| write!(f, " {}", field(text, max)))
    }
}

/// At most `max` characters of printable ASCII, or `-`.
#[must_use]
pub fn field(text: &str, max: usize) -> String {
    let printable = |letter: char| if letter.is_ascii_graphic() { letter } else { '_' };
    if text.is_empty() { "-".to_owned() } else { text.chars().take(max).map(printable).collect() }
}

/// How the messages in a stream are separated.
#[derive(Clone, Copy)]
pub enum Framing {
    /// Each follows its length, so it may contain any byte.
    Counted,
    /// Each ends with a line feed, so it must contain none.
    Lines,
}

/// A connection to a receiver.
pub enum Connection {
    /// A socket such as `/dev/log`.
    Local(UnixDatagram),
    /// One datagram for each message.
    Udp(UdpSocket),
    /// An unencrypted stream.
    Tcp(TcpStream),
    /// An encrypted stream.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Connection {
    /// Connects to a local datagram socket.
    ///
    /// # Errors
    /// Nothing listens there.
    pub fn local(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        Ok(Self::Local(socket))
    }

    /// Connects to the first address of a host.
    ///
    /// # Errors
    /// The host has no address, or there is no route to it.
    pub async fn udp(address: impl ToSocketAddrs) -> io::Result<Self> {
        let to = lookup_host(address).await?.next();
        let to = to.ok_or_else(|| io::Error::other("the host has no address"))?;
        let from = match to {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        let socket = UdpSocket::bind(from).await?;
        socket.connect(to).await?;
        Ok(Self::Udp(socket))
    }

    /// Sends messages. Datagrams need no framing.
    ///
    /// # Errors
    /// A write failed. Success does not mean that the receiver has read them.
    pub async fn send(&mut self, messages: &[Vec<u8>], framing: Framing) -> io::Result<()> {
        match self {
            Self::Local(socket) => {
                for message in messages {
                    socket.send(message).await?;
                }
            }
            Self::Udp(socket) => {
                for message in messages {
                    socket.send(message).await?;
                }
            }
            Self::Tcp(stream) => write(stream, messages, framing).await?,
            Self::Tls(stream) => write(stream, messages, framing).await?,
        }
        Ok(())
    }
}

async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    messages: &[Vec<u8>],
    framing: Framing,
) -> io::Result<()> {
    let mut frames = Vec::new();
    for message in messages {
        let (before, after) = match framing {
            Framing::Counted => (format!("{} ", message.len()), ""),
            Framing::Lines => (String::new(), "\n"),
        };
        for part in [before.as_bytes(), message, after.as_bytes()] {
            frames.extend_from_slice(part);
        }
    }
    stream.write_all(&frames).await?;
    stream.flush().await
}
