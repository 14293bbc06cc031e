//! Serves DNS over UDP and TCP, and forwards the names that are not the cluster's.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use hickory_proto::op::ResponseCode;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::{sleep, timeout},
};

use super::{
    Inner, Phase,
    answer::{Client, Outcome, answer, encode},
    redirect::Subnet,
    resolv_conf::nameservers,
};
use crate::lock;

const UPSTREAM_LIMIT: Duration = Duration::from_secs(2);
const IDLE_LIMIT: Duration = Duration::from_secs(10);
const QUERY_BYTES_MAX: usize = 4096;

/// Whom a socket serves.
#[derive(Clone, Copy)]
pub(super) enum Audience {
    Node,
    Containers(Subnet),
}

impl Inner {
    pub(super) async fn serve_udp(self: Arc<Self>, socket: UdpSocket, audience: Audience) {
        let (socket, mut buffer) = (Arc::new(socket), vec![0; QUERY_BYTES_MAX]);
        loop {
            let (length, peer) = match socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    tracing::warn!(%error, "cannot receive a DNS query");
                    sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let query = buffer.get(..length).unwrap_or_default();
            // Most of the node's queries need no waiting, and so no task.
            if let Audience::Node = audience {
                match self.decide(&self.node_client(peer.ip()), query) {
                    Some(Outcome::Respond(response)) => {
                        send(&socket, encode(&response, true), peer).await;
                        continue;
                    }
                    Some(Outcome::Forward(_)) => {}
                    None => continue,
                }
            }
            let Ok(permit) = self.queries.clone().try_acquire_owned() else { continue };
            let (this, socket, query) = (self.clone(), socket.clone(), query.to_vec());
            self.spawn_until(Phase::Closed, async move {
                send(&socket, this.respond(peer.ip(), audience, &query, true).await, peer).await;
                drop(permit);
            });
        }
    }

    /// Serves one TCP connection until it is idle, or this router is finishing.
    pub(super) async fn serve_stream(&self, mut stream: TcpStream, peer: IpAddr, to: Audience) {
        let Ok(_permit) = self.queries.try_acquire() else { return };
        while let Ok(Some(())) = timeout(IDLE_LIMIT, self.exchange(&mut stream, peer, to)).await {
            if *self.phase.borrow() != Phase::Serving {
                return;
            }
        }
    }

    async fn exchange(&self, stream: &mut TcpStream, peer: IpAddr, to: Audience) -> Option<()> {
        let query = read_frame(stream).await.ok()?;
        let response = self.respond(peer, to, &query, false).await?;
        write_frame(stream, &response).await.ok()
    }

    fn node_client(&self, peer: IpAddr) -> Client {
        let is_loopback = peer.to_canonical().is_loopback();
        Client::Node { all_tenants: self.plan().dns_all_tenants, is_loopback }
    }

    /// The first record is a random one. With a counter, clients that send their queries in a fixed pattern, as
    /// `getaddrinfo` does, would always get the same one.
    fn decide(&self, client: &Client, query: &[u8]) -> Option<Outcome> {
        answer(&self.plan(), &self.reach, client, query, rand::random::<u32>() as usize)
    }

    async fn respond(
        &self,
        peer: IpAddr,
        audience: Audience,
        query: &[u8],
        is_udp: bool,
    ) -> Option<Vec<u8>> {
        let client = match audience {
            Audience::Containers(subnet) => {
                Client::Container(self.identify(peer).await?, subnet, peer)
            }
            Audience::Node => self.node_client(peer),
        };
        let failure = match self.decide(&client, query)? {
            Outcome::Respond(response) => return encode(&response, is_udp),
            Outcome::Forward(failure) => failure,
        };
        let mut refusal = None;
        for upstream in self.upstreams(&client) {
            match timeout(UPSTREAM_LIMIT, forward(upstream, query, is_udp)).await {
                Ok(Ok(response)) if is_refusal(&response) => refusal = Some(response),
                Ok(Ok(response)) => return Some(response),
                Ok(Err(error)) => tracing::debug!(%upstream, %error, "cannot forward a DNS query"),
                Err(_) => tracing::debug!(%upstream, "no response to a DNS query"),
            }
        }
        refusal.or_else(|| encode(&failure, is_udp))
    }

    fn upstreams(&self, client: &Client) -> Vec<SocketAddr> {
        let plan = self.plan();
        if let Client::Container(id, ..) = client
            && let Some(own) = plan.upstreams.get(id)
        {
            return own.clone();
        }
        let mut all = plan.dns_upstreams.clone();
        if all.is_empty() {
            all = nameservers();
        }
        // The node may use this server as its resolver.
        let own = lock(&self.chosen).dns.as_ref().map(|(_, address)| *address);
        let is_own = |upstream: &SocketAddr| {
            own.is_some_and(|own| {
                let is_any = own.ip().is_unspecified() && plan.is_this_node(upstream.ip());
                own.port() == upstream.port() && (own.ip() == upstream.ip() || is_any)
            })
        };
        all.retain(|upstream| !is_own(upstream));
        all
    }
}

/// Whether the C library would ask its next resolver.
fn is_refusal(response: &[u8]) -> bool {
    let codes = [ResponseCode::ServFail, ResponseCode::NotImp, ResponseCode::Refused];
    response.get(3).is_some_and(|flags| codes.iter().any(|code| code.low() == flags & 0x0f))
}

async fn send(socket: &UdpSocket, response: Option<Vec<u8>>, peer: SocketAddr) {
    if let Some(response) = response
        && let Err(error) = socket.send_to(&response, peer).await
    {
        tracing::debug!(%peer, %error, "cannot send a DNS response");
    }
}

async fn forward(upstream: SocketAddr, query: &[u8], is_udp: bool) -> io::Result<Vec<u8>> {
    if !is_udp {
        let mut stream = TcpStream::connect(upstream).await?;
        write_frame(&mut stream, query).await?;
        return read_frame(&mut stream).await;
    }
    let any: IpAddr = if upstream.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(upstream).await?;
    socket.send(query).await?;
    loop {
        let mut response = Vec::with_capacity(u16::MAX.into());
        socket.recv_buf(&mut response).await?;
        if response.get(..2) == query.get(..2) {
            return Ok(response);
        }
    }
}

async fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn write_frame(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&[length.to_be_bytes().as_slice(), bytes].concat()).await
}
