//! Carries a connection to a local address on to one of the service's endpoints.

use std::{io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};

use super::{Inner, Member, Phase, port_names};
use crate::lock;

const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// How long a connection waits for an endpoint that accepts it.
const WAIT_LIMIT: Duration = Duration::from_secs(5);
/// The same for a container while all endpoints refuse. It covers a plan that is on its way, and ends before the client
/// repeats its SYN.
const REFUSED_LIMIT: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(100);
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);

/// Which of a service's ports a client wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Port {
    /// The first in alphabetical order.
    First,
    Named(String),
    /// The one with this usual number.
    Usual(u16),
}

impl Inner {
    /// Runs `serve` in a task for each connection, until the returned task is aborted.
    pub(super) fn accept<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        listener: TcpListener,
        serve: impl Fn(Arc<Self>, TcpStream, SocketAddr) -> F + Send + 'static,
    ) -> AbortHandle {
        let this = self.clone();
        self.spawn_until(Phase::Finishing, async move {
            loop {
                match listener.accept().await {
                    Ok((stream, peer)) => {
                        this.spawn_until(Phase::Closed, serve(this.clone(), stream, peer));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        sleep(PAUSE).await;
                    }
                }
            }
        })
    }

    /// `server` is the connection to an endpoint, if there is one already.
    pub(super) async fn balance(
        &self,
        mut client: TcpStream,
        mut server: Option<TcpStream>,
        (id, member): (&str, &Member),
        link: &str,
        port: &Port,
    ) {
        let Ok(_permit) = self.connections.try_acquire() else {
            return tracing::warn!(link, "too many connections to local addresses");
        };
        if server.is_none() {
            server = self.connect(id, member, link, port).await;
        }
        let Some(mut server) = server else {
            return tracing::debug!(instance = member.name, link, ?port, "no endpoint accepts");
        };
        let carry = async {
            for stream in [&client, &server] {
                stream.set_nodelay(true)?;
                set_socket_keepalive(stream, true)?;
                set_tcp_keepidle(stream, KEEPALIVE_AFTER)?;
            }
            copy_bidirectional(&mut client, &mut server).await
        };
        if let Err(error) = carry.await {
            tracing::debug!(instance = member.name, link, %error, "a connection broke");
        }
    }

    /// Which endpoint gets the next connection. Links begin at different ones.
    fn turn(&self, id: &str, member: &Member, link: &str) -> usize {
        let first = member.addresses.get(link).map_or(0, |address| address.octets()[2].into());
        let mut turns = lock(&self.turns);
        let turn = turns.entry((id.to_owned(), link.to_owned())).or_insert(first);
        *turn = turn.wrapping_add(1);
        *turn
    }

    pub(super) async fn connect(
        &self,
        id: &str,
        member: &Member,
        link: &str,
        port: &Port,
    ) -> Option<TcpStream> {
        let begin = Instant::now();
        loop {
            let mut targets = self.targets(member, link, port)?;
            let first = self.turn(id, member, link).checked_rem(targets.len());
            targets.rotate_left(first.unwrap_or(0));
            let mut is_refused = member.is_bridged && !targets.is_empty();
            for target in targets {
                let connected = match member.is_bridged {
                    true => timeout(CONNECT_LIMIT, self.connect_past_proxy(target)).await,
                    false => timeout(CONNECT_LIMIT, TcpStream::connect(target)).await,
                };
                match connected {
                    Ok(Ok(stream)) => return Some(stream),
                    Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {}
                    _ => is_refused = false,
                }
                if begin.elapsed() > WAIT_LIMIT {
                    return None;
                }
            }
            let limit = if is_refused { REFUSED_LIMIT } else { WAIT_LIMIT };
            if begin.elapsed() > limit {
                return None;
            }
            sleep(PAUSE).await;
        }
    }

    /// Where the port is served now; `None` if the service does not have it.
    fn targets(&self, member: &Member, link: &str, port: &Port) -> Option<Vec<(String, u16)>> {
        let service = self.plan().linked(member, link).cloned();
        let Some(service) = service.filter(|service| !service.endpoints.is_empty()) else {
            return Some(Vec::new());
        };
        let name = match port {
            Port::First => port_names(&service).first().copied()?,
            Port::Named(name) => name,
            Port::Usual(number) => service.ports.iter().find(|(_, usual)| *usual == number)?.0,
        };
        let usable = self.reach.usable(&service);
        let endpoints = usable.endpoints.iter();
        Some(
            endpoints
                .filter_map(|one| Some((one.address.clone(), *one.ports.get(name)?)))
                .collect(),
        )
    }
}
