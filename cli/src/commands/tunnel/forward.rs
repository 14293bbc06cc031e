//! `palisade instance port-forward`. Each local connection gets a tunnel of its own.

use std::{net::IpAddr, pin::pin, time::Duration};

use futures::{
    StreamExt,
    future::{Either, select, try_join, try_join_all},
    stream::{self, FuturesUnordered},
};
use palisade_client::{BASE, Call, Client, edge, segment};
use palisade_tunnel::{Channel, Command, Control, Error, Message, Tunnel, carry};
use tokio::net::{TcpListener, TcpStream};

use super::{open, unexpected};
use crate::{
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Flags of `instance port-forward`.
#[derive(Debug, clap::Args)]
pub(crate) struct PortForward {
    /// Name or id
    instance: String,
    /// PORT is a port's name or number. LOCAL defaults to that number; 0 or empty picks a free port
    #[arg(required = true, value_name = "[LOCAL:]PORT", value_parser = mapping)]
    mappings: Vec<Mapping>,
    /// The local address to listen on; anyone who can reach it can use the port
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    listen: IpAddr,
    #[command(flatten)]
    whose: Whose,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Mapping {
    local: u16,
    port: String,
}

fn mapping(text: &str) -> Result<Mapping, String> {
    let (local, port) = text.split_once(':').map_or((None, text), |(a, b)| (Some(a), b));
    let number = port.parse::<u16>().ok().filter(|number| *number != 0);
    let is_name = !port.contains(':') && port.contains(|letter: char| !letter.is_ascii_digit());
    if number.is_none() && !is_name {
        return Err("PORT must be a port's name, or a number from 1 to 65535".to_owned());
    }
    let local = match local {
        None => number.unwrap_or(0),
        Some("") => 0,
        Some(local) => local.parse().map_err(|_| "LOCAL must be a number from 0 to 65535")?,
    };
    Ok(Mapping { local, port: port.to_owned() })
}

impl PortForward {
    pub(in crate::commands) async fn run(self, client: &Client) -> Outcome {
        let mut forwards = Vec::new();
        let mut lines = String::new();
        for Mapping { local, port } in &self.mappings {
            let listener = TcpListener::bind((self.listen, *local)).await.map_err(|error| {
                Failure::caused(format!("cannot listen on port {local} of {}", self.listen), &error)
                    .hint(format!("choose another local port; `:{port}` picks a free one"))
            })?;
            let path =
                format!("{BASE}/instances/{}/ports/{}", segment(&self.instance), segment(port));
            let call = self.whose.say(Call::get(path));
            let idle = open(client, call.clone()).await?;
            let address = listener.local_addr()?;
            lines += &format!("forwarding {address} to port {port} of {}\n", self.instance);
            forwards
                .push(try_join(watch(client, call.clone(), idle), accept(client, call, listener)));
        }
        output::data(output::visible(&lines).as_bytes())?;
        match select(pin!(try_join_all(forwards)), pin!(edge::stop_signal())).await {
            Either::Left((ended, _)) => ended.map(drop),
            Either::Right(_) => Ok(()),
        }
    }
}

/// Keeps one unused tunnel open, so that the command ends with the credential even while nobody connects. After a
/// replica or agent has gone away, it tries for as long as a request may take.
async fn watch(client: &Client, call: Call, mut idle: Tunnel) -> Outcome {
    loop {
        let mut failure = idle.next().await.map_or_else(Failure::from, unexpected);
        let deadline = edge::now() + client.budget();
        idle = loop {
            if failure.exit != Exit::Unavailable || edge::now() >= deadline {
                return Err(failure);
            }
            edge::sleep(RETRY_PAUSE).await;
            match open(client, call.clone()).await {
                Ok(tunnel) => break tunnel,
                Err(again) => failure = again,
            }
        };
    }
}

async fn accept(client: &Client, call: Call, listener: TcpListener) -> Outcome {
    let mut incoming = stream::poll_fn(|cx| listener.poll_accept(cx).map(Some));
    let mut open = FuturesUnordered::new();
    loop {
        let accepted = match select(incoming.next(), open.next()).await {
            Either::Left((accepted, _)) => accepted,
            Either::Right((None, accepted)) => accepted.await,
            Either::Right((Some(Ok(())), _)) => continue,
            Either::Right((Some(Err(Failure { detail, .. })), _)) => {
                output::say(format!("a connection failed: {detail}"));
                continue;
            }
        };
        let Some(accepted) = accepted else { return Ok(()) };
        let (stream, _) = accepted.map_err(|why| Failure::caused("cannot accept", &why))?;
        open.push(connect(client, call.clone(), stream));
    }
}

async fn connect(client: &Client, call: Call, stream: TcpStream) -> Outcome {
    let mut tunnel = open(client, call).await?;
    tunnel.sender.send(Control::Start(Command::default())).await?;
    match carry(stream, Channel::Input, &mut tunnel).await {
        // The local program has gone away, which is no news to the user.
        Err(Error::Forwarded(_)) => return Ok(()),
        carried => carried?,
    }
    // The agent closes once it has delivered everything.
    while let Some(message) = tunnel.next().await? {
        if let Message::Control(Control::Error(failure)) = message {
            return Err(failure.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapping_is_a_local_port_and_a_name_or_number() {
        for (text, local, port) in [
            ("8080:http", 8080, "http"),
            ("5432", 5432, "5432"),
            (":80", 0, "80"),
            ("http", 0, "http"),
        ] {
            assert_eq!(mapping(text), Ok(Mapping { local, port: port.to_owned() }));
        }
        for text in ["", "80:", "80:0", "80:65536", "65536:80", "x:80", "1:host:80"] {
            assert!(mapping(text).is_err(), "{text}");
        }
    }
}
