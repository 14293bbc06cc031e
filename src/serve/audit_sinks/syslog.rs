//! Sends audit records to syslog: to a local socket as syslog(3) does, or over UDP or TCP as RFC 5424 messages.

use std::{io, time::Duration};

use futures::future::BoxFuture;
use palisade_client::edge;
use palisade_contract::{
    Context, Result,
    audit::{AuditBatch, AuditSink},
};
use palisade_syslog::{Connection, Framing, Header};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::{Message, failed, messages};
use crate::replica::config::audit::SyslogAddress;

const TAG: &str = "palisade-audit";
/// How long a TCP server has to close or reset the connection after a batch.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

pub(super) struct SyslogSink {
    address: SyslogAddress,
    facility: u8,
    host: String,
}

impl SyslogSink {
    pub fn new(address: SyslogAddress, facility: u8) -> Self {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let is_valid = host.bytes().all(|byte| byte.is_ascii_graphic());
        Self { address, facility, host: if is_valid { host } else { String::new() } }
    }

    pub async fn write(&self, batch: &AuditBatch) -> Result<()> {
        let all = Vec::from_iter(messages(batch)?.iter().map(|one| self.format(one).into_bytes()));
        self.send(&all).await.map_err(|error| {
            let place = match &self.address {
                SyslogAddress::Socket(path) => path.display().to_string(),
                SyslogAddress::Udp(address) => format!("udp://{address}"),
                SyslogAddress::Tcp(address) => format!("tcp://{address}"),
            };
            failed(format!("cannot send to syslog at {place}: {error}"))
        })
    }

    fn format(&self, Message { at, json }: &Message) -> String {
        let header = Header {
            facility: self.facility,
            timestamp: at.as_deref().unwrap_or_default(),
            host: &self.host,
            app: TAG,
            process: &std::process::id().to_string(),
            message_id: "",
        };
        match self.address {
            SyslogAddress::Socket(_) => format!("{} {json}", header.local()),
            _ => format!("{header} - {json}"),
        }
    }

    async fn send(&self, messages: &[Vec<u8>]) -> io::Result<()> {
        let mut connection = match &self.address {
            SyslogAddress::Socket(path) => Connection::local(path)?,
            SyslogAddress::Udp(address) => Connection::udp(address).await?,
            SyslogAddress::Tcp(address) => Connection::Tcp(TcpStream::connect(address).await?),
        };
        connection.send(messages, Framing::Lines).await?;

        match connection {
            Connection::Udp(socket) => socket.take_error()?.map_or(Ok(()), Err),
            Connection::Tcp(mut stream) => {
                stream.shutdown().await?;
                // Syslog has no acknowledgement, but a server that drops unread data resets the connection.
                let mut ignored = tokio::io::sink();
                let closed = edge::within(CLOSE_WAIT, tokio::io::copy(&mut stream, &mut ignored));
                closed.await.transpose().map(drop)
            }
            _ => Ok(()),
        }
    }
}

impl AuditSink for SyslogSink {
    fn deliver<'a>(&'a self, _: &'a Context, batch: &'a AuditBatch) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.write(batch))
    }
}
