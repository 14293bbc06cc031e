//! A TCP connection through a tunnel. The client and the agent do the same.

use std::pin::pin;

use futures::future::select;
use tokio::{io::AsyncWriteExt, net::TcpStream, sync::oneshot};

use crate::{Channel, Chunks, Control, Error, Message, Tunnel};

/// Copies both ways until both directions have ended, and passes a half-close on. It sends on `channel`.
///
/// # Errors
/// Either connection has failed. `tcp` is then reset, so that its peer does not take a truncated stream for a whole one.
pub async fn carry(mut tcp: TcpStream, channel: Channel, tunnel: &mut Tunnel) -> Result<(), Error> {
    tcp.set_nodelay(true).map_err(Error::Forwarded)?;
    let copied = copy(&mut tcp, channel, tunnel).await;
    if copied.is_err() {
        // It fails only if the connection is gone already.
        let _ = tcp.set_zero_linger();
    }
    copied
}

async fn copy(tcp: &mut TcpStream, channel: Channel, tunnel: &mut Tunnel) -> Result<(), Error> {
    let Tunnel { sender, receiver } = tunnel;
    let (read, mut write) = tcp.split();
    let (report, written) = oneshot::channel();
    let inbound = async {
        let mut report = Some(report);
        // It reads on after the end of the data, to notice the end of the tunnel.
        while let Some(message) = receiver.next().await? {
            let ended = match message {
                Message::Data(data) if report.is_some() => {
                    write.write_all(data.payload()).await.err().map(Err)
                }
                Message::Control(Control::Eof) => Some(write.shutdown().await),
                Message::Control(Control::Error(failure)) => return Err(Error::Failed(failure)),
                _ => None,
            };
            if let Some((ended, report)) = ended.and_then(|ended| Some((ended, report.take()?))) {
                let _ = report.send(ended);
            }
        }
        match report {
            Some(_) => Err(Error::Lost("the other side closed it".to_owned())),
            None => Ok(()),
        }
    };
    let outbound = async {
        let mut chunks = Chunks::new(read, channel);
        while let Some(data) = sender.wait(chunks.next()).await?.map_err(Error::Forwarded)? {
            sender.send(data).await?;
        }
        sender.send(Control::Eof).await?;
        sender.wait(written).await?.unwrap_or(Ok(())).map_err(Error::Forwarded)
    };
    select(pin!(inbound), pin!(outbound)).await.factor_first().0
}
