//! Syslog: messages of RFC 5424, over TCP or TLS with octet counting (RFC 6587, RFC 5425), or over UDP (RFC 5426).
//!
//! Syslog has no acknowledgements, and a write succeeds long before the receiver reads it. So the agent regularly ends its
//! side of the connection. A receiver closes its own side once it has read everything; one that dies resets it.
//! A proxy hides that difference: see `Syslog::settle`.

use std::{io, sync::Arc, time::Duration};

use palisade_history_wire::shipping::{Endpoint, Protocol};
use palisade_syslog::{Connection, Framing, Header, field};
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{queue::Batch, source::stream};
use crate::{
    features::logs::{archive::Kept, lines::Line},
    port::{Rt, timeout},
};

const FACILITY_USER: u8 = 1;
/// Palisade has no enterprise number, so this has the one that RFC 5612 reserves for examples.
const SD_ID: &str = "palisade@32473";
/// Below the default limit of rsyslog, which would read the rest of a longer message as a new one.
const STREAM_BYTES_MAX: usize = 8000;
const DATAGRAM_BYTES_MAX: usize = 2048;
const VALUE_CHARS_MAX: usize = 128;
const PARTIAL: &str = " partial=\"true\"";
/// How long the receiver gets to show that it had closed the connection before the last write.
const REFUSAL_WAIT: Duration = Duration::from_millis(250);

/// The structured data of a log, without the closing bracket.
fn structured_data(log: &Kept, node: &str) -> String {
    let mut data = format!("[{SD_ID}");
    let all: [(&str, &str); 6] = [
        ("tenant", &log.owner.tenant),
        ("app", &log.owner.app),
        ("workload", &log.owner.workload),
        ("instance", &log.owner.name),
        ("id", &log.id),
        ("node", node),
    ];
    for (name, value) in all.into_iter().filter(|(_, value)| !value.is_empty()) {
        let value = field(value, VALUE_CHARS_MAX);
        let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace(']', "\\]");
        data += &format!(" {name}=\"{value}\"");
    }
    data
}

fn timestamp(line: &Line) -> String {
    let micros = line.at_ms.saturating_mul(1000).saturating_add(line.ordinal.min(999).into());
    let at = i64::try_from(micros).ok().and_then(|at| jiff::Timestamp::from_microsecond(at).ok());
    at.map(|at| format!("{at:.6}")).unwrap_or_default()
}

/// Splits after at most `max` bytes, and not within a UTF-8 character.
fn split(data: &[u8], max: usize) -> (&[u8], &[u8]) {
    if data.len() <= max {
        return (data, &[]);
    }
    let start = (max - 3..=max).rev().find(|at| data[*at] & 0xc0 != 0x80);
    data.split_at(start.unwrap_or(max))
}

/// The messages of a log's lines. A line that does not fit in `max` bytes becomes several.
pub(super) fn messages(log: &Kept, lines: &[Line], node: &str, max: usize) -> Vec<Vec<u8>> {
    let (data, mut all) = (structured_data(log, node), Vec::new());
    for line in lines {
        let header = Header {
            facility: FACILITY_USER,
            timestamp: &timestamp(line),
            host: node,
            app: &log.owner.workload,
            process: &log.owner.name,
            message_id: stream(line),
        };
        let head = format!("{header} {data}");
        let space = max.saturating_sub(head.len() + PARTIAL.len() + 2).max(64);
        let mut rest = line.text.as_slice();
        loop {
            let piece;
            (piece, rest) = split(rest, space);
            let partial = if line.partial || !rest.is_empty() { PARTIAL } else { "" };
            all.push([head.as_bytes(), partial.as_bytes(), b"] ", piece].concat());
            if rest.is_empty() {
                break;
            }
        }
    }
    all
}

trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

pub(super) struct Syslog {
    rt: Rt,
    endpoint: Endpoint,
    tls: TlsConnector,
    node: String,
    pub is_proxied: bool,
    /// Open while something that was sent is unconfirmed.
    connection: Option<Connection>,
}

impl Syslog {
    pub fn new(rt: &Rt, endpoint: &Endpoint, tls: rustls::ClientConfig, node: &str) -> Self {
        let (rt, endpoint, node) = (rt.clone(), endpoint.clone(), node.to_owned());
        let host = &endpoint.host;
        let url = if host.contains(':') {
            format!("https://[{host}]")
        } else {
            format!("https://{host}")
        };
        let is_proxied = palisade_https::proxy::outgoing()
            .is_some_and(|proxy| reqwest::Url::parse(&url).is_ok_and(|url| proxy.covers(&url)));
        Self { rt, endpoint, tls: Arc::new(tls).into(), node, is_proxied, connection: None }
    }

    async fn connect(&self) -> io::Result<Connection> {
        let address = (self.endpoint.host.as_str(), self.endpoint.port);
        if self.endpoint.protocol == Protocol::SyslogUdp {
            Connection::udp(address).await
        } else if self.endpoint.is_tls {
            Ok(Connection::Tls(Box::new(self.connect_tls().await?)))
        } else {
            TcpStream::connect(address).await.map(Connection::Tcp)
        }
    }

    async fn connect_tls(&self) -> io::Result<TlsStream<TcpStream>> {
        let host = &self.endpoint.host;
        let stream = palisade_https::proxy::connect(host, host, self.endpoint.port).await?;
        let name = ServerName::try_from(self.endpoint.host.clone()).map_err(io::Error::other)?;
        self.tls.connect(name, stream).await
    }

    pub async fn send(&mut self, batch: &Batch) -> io::Result<()> {
        let connection = match self.connection.take() {
            Some(open) => open,
            None => self.connect().await?,
        };
        let max = match connection {
            Connection::Local(_) | Connection::Udp(_) => DATAGRAM_BYTES_MAX,
            Connection::Tcp(_) | Connection::Tls(_) => STREAM_BYTES_MAX,
        };
        let all = batch.parts.iter().flat_map(|(log, lines)| messages(log, lines, &self.node, max));
        let all = Vec::from_iter(all);
        self.connection.insert(connection).send(&all, Framing::Counted).await
    }

    pub fn is_settled(&self) -> bool {
        self.connection.is_none()
    }

    pub async fn settle(&mut self) -> io::Result<()> {
        match self.connection.take() {
            None | Some(Connection::Local(_)) => Ok(()),
            Some(Connection::Udp(socket)) => {
                self.rt.sleep(REFUSAL_WAIT).await;
                socket.take_error()?.map_or(Ok(()), Err)
            }
            Some(Connection::Tls(mut stream)) if self.is_proxied => {
                self.check_open(&mut stream).await?;
                end_tls(&mut stream).await?;
                // A proxy closes in the same way when the receiver dies, so check that it still reads.
                end_tls(&mut self.connect_tls().await?).await
            }
            Some(Connection::Tls(stream)) => self.end(stream).await,
            Some(Connection::Tcp(stream)) => self.end(stream).await,
        }
    }

    async fn end(&self, mut stream: impl Stream) -> io::Result<()> {
        self.check_open(&mut stream).await?;
        stream.shutdown().await?;
        closed(&mut stream).await
    }

    async fn check_open(&self, stream: &mut impl Stream) -> io::Result<()> {
        let early = timeout(&*self.rt, REFUSAL_WAIT, closed(stream)).await;
        early.map_or(Ok(()), |early| early.and(Err(io::Error::other("it closed the connection"))))
    }

    pub fn reset(&mut self) {
        self.connection = None;
    }
}

/// Leaves TCP open, because a proxy responds to its end without waiting for the receiver.
async fn end_tls(stream: &mut TlsStream<TcpStream>) -> io::Result<()> {
    stream.get_mut().1.send_close_notify();
    stream.flush().await?;
    closed(stream).await
}

/// Waits until the receiver has closed its side.
async fn closed(stream: &mut impl Stream) -> io::Result<()> {
    match stream.read(&mut [0]).await {
        Ok(0) => Ok(()),
        Ok(_) => Err(io::Error::other(
            "it sent data, which a syslog receiver never does; check the port, and whether it expects TLS",
        )),
        // Many receivers close without the closing message of TLS.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        Err(error) => Err(error),
    }
}
