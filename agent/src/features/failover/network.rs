//! The real [`Transport`]: a TLS connection for each call to a peer, and gRPC to the replicas.
//!
//! A promise therefore never queues behind a round. Each connection reads the node's identity from its file, so it has
//! the newest certificate, authorities and replicas. If the disk fails, it uses the last one, so that the node can say so.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use palisade_https::names;
use palisade_node_config::failover::{Answer, DEFAULT_PORT, Peer, Report};
use palisade_proto::agent::{FailoverReport, failover_client::FailoverClient};
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::transport::Channel;

use super::{Failover, Transport, certificates, end::RETRY_FIRST, wire::FRAME_BYTES_MAX};
use crate::{
    config::Config,
    identity::{Identity, Validity},
    port::{Rt, timeout},
    system::{blocking, lock},
    tls,
};

/// For a handshake and its request.
const OPEN_LIMIT: Duration = Duration::from_secs(15);
/// How long a peer may take no data.
const WRITE_LIMIT: Duration = Duration::from_secs(120);
const CONNECTIONS_MAX: usize = 1024;
const IDENTITY_LIMIT: Duration = Duration::from_millis(500);

type Stream = Box<TlsStream<TcpStream>>;

#[derive(Clone)]
pub(super) struct Network {
    rt: Rt,
    config: Arc<Config>,
    /// The node's own.
    address: String,
    /// The connection over which the last report succeeded.
    replica: Arc<Mutex<Option<Replica>>>,
    last_identity: Arc<Mutex<Option<Identity>>>,
    /// Held while the identity is read, so that a disk which hangs blocks only one thread.
    reading: Arc<tokio::sync::Mutex<()>>,
}

struct Replica {
    address: String,
    /// Of the certificate that it was shown.
    validity: Option<Validity>,
    channel: Channel,
}

impl Network {
    pub(super) fn new(rt: &Rt, config: &Config, address: &str) -> Self {
        Self {
            rt: rt.clone(),
            config: Arc::new(config.clone()),
            address: address.to_owned(),
            replica: Arc::default(),
            last_identity: Arc::default(),
            reading: Arc::default(),
        }
    }

    fn remember(&self, identity: &Identity) {
        *lock(&self.last_identity) = Some(identity.clone());
    }

    /// Reads the node's identity, or else returns the last one.
    async fn identity(&self) -> io::Result<Identity> {
        let last = lock(&self.last_identity).clone();
        let Some(last) = last else { return self.read_identity().await };
        let read = timeout(self.rt.as_ref(), IDENTITY_LIMIT, self.read_identity().boxed()).await;
        Ok(read.and_then(Result::ok).unwrap_or(last))
    }

    async fn read_identity(&self) -> io::Result<Identity> {
        let (network, reading) = (self.clone(), self.reading.clone().lock_owned().await);
        let read = move || {
            let _reading = reading;
            let identity = Identity::load(&network.config.data_dir).map_err(io::Error::other)?;
            let identity = identity.inspect(|identity| network.remember(identity));
            identity.ok_or_else(|| io::Error::other("this node's identity is missing"))
        };
        blocking(read).await?
    }

    /// Unless the port is configured, it takes another if that one is in use, as with several agents on one machine.
    async fn open_port(&self, last_port: u16) -> io::Result<TcpListener> {
        let configured = self.config.failover_port().map_err(io::Error::other)?;
        let port = configured.unwrap_or(if last_port == 0 { DEFAULT_PORT } else { last_port });
        match self.bind(port).await {
            Ok(listener) => Ok(listener),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && configured.is_none() => {
                self.bind(0).await
            }
            Err(error) => Err(io::Error::other(format!(
                "cannot listen on TCP port {port}: {error}; give the agent another with --failover-port"
            ))),
        }
    }

    /// Listens on the node's address, or on all if that is a name or is behind NAT.
    async fn bind(&self, port: u16) -> io::Result<TcpListener> {
        let own: IpAddr = self.address.parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let all: IpAddr =
            if own.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        match TcpListener::bind(SocketAddr::new(own, port)).await {
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                TcpListener::bind(SocketAddr::new(all, port)).await
            }
            bound => bound,
        }
    }

    async fn accept(self, listener: TcpListener, failover: Failover) {
        // They end with this task.
        let mut connections = JoinSet::new();
        loop {
            let socket = match listener.accept().await {
                Ok((socket, _)) => socket,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection from a peer");
                    self.rt.sleep(RETRY_FIRST).await;
                    continue;
                }
            };
            while connections.try_join_next().is_some() {}
            if connections.len() >= CONNECTIONS_MAX {
                continue;
            }

            let (network, failover) = (self.clone(), failover.clone());
            let serving = async move {
                // The caller reports its own failure.
                if let Err(error) = network.serve(socket, &failover).await {
                    tracing::debug!(%error, "a connection from a peer has failed");
                }
            };
            connections.spawn(serving.boxed());
        }
    }

    async fn serve(&self, socket: TcpStream, failover: &Failover) -> io::Result<()> {
        let opening = async {
            socket.set_nodelay(true)?;
            let own = self.identity().await?;
            let stream =
                TlsAcceptor::from(certificates::server_config(&own)?).accept(socket).await?;
            let caller = certificates::node_of(&own, stream.get_ref().1.peer_certificates())
                .ok_or_else(|| io::Error::other("the caller is not a node"))?;

            let mut stream: Stream = Box::new(TlsStream::Server(stream));
            let request = read_frame(&mut stream).await?;
            io::Result::Ok((stream, failover.serve(&caller, &request)))
        };
        let opened = timeout(self.rt.as_ref(), OPEN_LIMIT, opening.boxed()).await;
        let (mut stream, mut frames) = opened.ok_or(io::ErrorKind::TimedOut)??;

        while let Some(frame) = frames.next().await {
            let writing = write_frame(&mut stream, &frame);
            timeout(self.rt.as_ref(), WRITE_LIMIT, writing)
                .await
                .ok_or(io::ErrorKind::TimedOut)??;
        }
        Ok(())
    }

    async fn send_request(self, peer: Peer, request: Bytes) -> io::Result<Stream> {
        let own = self.identity().await?;
        let address = match peer.address.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, peer.port).to_string(),
            Err(_) => format!("{}:{}", peer.address, peer.port),
        };
        let socket = names::connect(&address).await?;
        socket.set_nodelay(true)?;

        let name = ServerName::IpAddress(socket.peer_addr()?.ip().into());
        let connector = TlsConnector::from(certificates::client_config(&own)?);
        let stream = connector.connect(name, socket).await?;
        if certificates::node_of(&own, stream.get_ref().1.peer_certificates()) != Some(peer.node) {
            return Err(io::Error::other("another node answers there"));
        }

        let mut stream: Stream = Box::new(TlsStream::Client(stream));
        write_frame(&mut stream, &request).await?;
        Ok(stream)
    }

    async fn connect_replica(&self, address: String) -> io::Result<Replica> {
        let own = self.identity().await?;
        let validity = own.validity();
        let last = lock(&self.replica).take();
        if let Some(last) = last.filter(|last| last.address == address && last.validity == validity)
        {
            return Ok(last);
        }

        let config = tls::session_config(&own).map_err(io::Error::other)?;
        let channel = tls::connect(self.rt.as_ref(), &address, config, OPEN_LIMIT).await;
        Ok(Replica { address, validity, channel: channel.map_err(io::Error::other)? })
    }
}

impl Transport for Network {
    fn listen(
        &self,
        last_port: u16,
        failover: Failover,
    ) -> BoxFuture<'_, io::Result<(u16, BoxFuture<'static, ()>)>> {
        Box::pin(async move {
            let listener = self.open_port(last_port).await?;
            let address = listener.local_addr()?;
            tracing::info!(%address, "listening for the peers of volumes with failover");
            Ok((address.port(), self.clone().accept(listener, failover).boxed()))
        })
    }

    fn call(&self, peer: &Peer, request: Bytes) -> BoxStream<'static, io::Result<Bytes>> {
        let opening = self.clone().send_request(peer.clone(), request).boxed();
        opening.into_stream().map_ok(frames_of).try_flatten().boxed()
    }

    fn replicas(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(async move {
            let mut replicas = self.identity().await?.servers;
            replicas.extend_from_slice(&self.config.servers);
            // Each session changes their order.
            replicas.sort();
            replicas.dedup();
            Ok(replicas)
        })
    }

    fn report(&self, replica: String, report: Report) -> BoxFuture<'_, io::Result<Answer>> {
        Box::pin(async move {
            let replica = self.connect_replica(replica).await?;
            let request = FailoverReport { json: serde_json::to_vec(&report)? };
            let response = FailoverClient::new(replica.channel.clone()).report(request).await;
            let response = response.map_err(|status| io::Error::other(tls::describe(&status)))?;

            *lock(&self.replica) = Some(replica);
            Ok(serde_json::from_slice::<Answer>(&response.into_inner().json)?)
        })
    }
}

fn frames_of(stream: Stream) -> BoxStream<'static, io::Result<Bytes>> {
    let frames = stream::try_unfold(stream, |mut stream| async move {
        let frame = read_frame(&mut stream).await?;
        io::Result::Ok(Some((frame, stream)))
    });
    frames.boxed()
}

async fn read_frame(stream: &mut Stream) -> io::Result<Bytes> {
    let length = usize::try_from(stream.read_u32().await?).map_err(io::Error::other)?;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other(format!("a frame of {length} bytes is too large")));
    }
    let mut frame = vec![0_u8; length];
    stream.read_exact(&mut frame).await?;
    Ok(frame.into())
}

async fn write_frame(stream: &mut Stream, frame: &[u8]) -> io::Result<()> {
    stream.write_u32(u32::try_from(frame.len()).map_err(io::Error::other)?).await?;
    stream.write_all(frame).await?;
    stream.flush().await
}
