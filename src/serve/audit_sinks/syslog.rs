//! Sends audit records to syslog: to a local socket as syslog(3) does, or over UDP or TCP as RFC 5424 messages.

use std::{io, time::Duration};

use futures::future::BoxFuture;
use palisade_client::edge;
use palisade_contract::{
    Context, Result,
    audit::{AuditBatch, AuditSink},
};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpStream, UdpSocket, UnixDatagram, lookup_host},
};

use super::{Message, failed, messages};
use crate::replica::config::audit::SyslogAddress;

const SEVERITY_INFO: u8 = 6;
const TAG: &str = "palisade-audit";
/// How long a TCP server has to close or reset the connection after a batch.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

pub(super) struct SyslogSink {
    address: SyslogAddress,
    priority: u8,
    host: String,
}

impl SyslogSink {
    pub fn new(address: SyslogAddress, facility: u8) -> Self {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let is_valid = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_graphic());
        let host = if is_valid { host } else { "-".to_owned() };
        Self { address, priority: facility * 8 + SEVERITY_INFO, host }
    }

    pub async fn write(&self, batch: &AuditBatch) -> Result<()> {
        let all: Vec<String> = messages(batch)?.iter().map(|one| self.format(one)).collect();
        let (sent, place) = match &self.address {
            SyslogAddress::Socket(path) => (local(path, &all).await, path.display().to_string()),
            SyslogAddress::Udp(address) => (udp(address, &all).await, format!("udp://{address}")),
            SyslogAddress::Tcp(address) => (tcp(address, &all).await, format!("tcp://{address}")),
        };
        sent.map_err(|error| failed(format!("cannot send to syslog at {place}: {error}")))
    }

    fn format(&self, Message { at, json }: &Message) -> String {
        let Self { priority, host, .. } = self;
        let pid = std::process::id();
        if let SyslogAddress::Socket(_) = self.address {
            // journald does not parse RFC 5424.
            return format!("<{priority}>{TAG}[{pid}]: {json}");
        }
        format!("<{priority}>1 {} {host} {TAG} {pid} - - {json}", at.as_deref().unwrap_or("-"))
    }
}

impl AuditSink for SyslogSink {
    fn deliver<'a>(&'a self, _: &'a Context, batch: &'a AuditBatch) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.write(batch))
    }
}

async fn local(path: &std::path::Path, messages: &[String]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    for message in messages {
        socket.send(message.as_bytes()).await?;
    }
    Ok(())
}

async fn udp(address: &str, messages: &[String]) -> io::Result<()> {
    let peer = lookup_host(address).await?.next();
    let peer = peer.ok_or_else(|| io::Error::other("the host has no address"))?;
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
    socket.connect(peer).await?;
    for message in messages {
        socket.send(message.as_bytes()).await?;
    }
    socket.take_error()?.map_or(Ok(()), Err)
}

async fn tcp(address: &str, messages: &[String]) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let text: String = messages.iter().flat_map(|message| [message, "\n"]).collect();
    stream.write_all(text.as_bytes()).await?;
    stream.shutdown().await?;
    // Syslog has no acknowledgement, but a server that drops unread data resets the connection.
    let closed =
        edge::within(CLOSE_WAIT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    closed.transpose().map(drop)
}
