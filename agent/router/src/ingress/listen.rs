//! Opens and closes the listening sockets, and accepts connections.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use http::StatusCode;
use palisade_plan::ingress::Settings;
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};

use super::{Shared, connection, forward, limits, record};
use crate::sockets::Sockets;

/// The pause after a failed `accept`, which usually means that there are no descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Http,
    Https,
    Tcp,
}

struct Listener {
    kind: Kind,
    /// The configured address; `None` for all.
    ip: Option<IpAddr>,
    bound: SocketAddr,
    task: JoinHandle<()>,
    /// Dropping it stops the task, and asks the connections to end.
    _open: watch::Sender<()>,
}

/// The listeners by port.
pub(super) struct Listeners {
    sockets: Sockets,
    open: BTreeMap<u16, Listener>,
}

impl Listeners {
    pub(super) fn new(sockets: Sockets) -> Self {
        Self { sockets, open: BTreeMap::new() }
    }

    /// Listens on exactly the ports of the settings and the TCP routes. Returns false if a port could not be opened.
    pub(super) fn update(&mut self, shared: &Arc<Shared>, settings: Option<&Settings>) -> bool {
        let mut problems = vec![];
        let wanted = settings.and_then(|settings| wanted(shared, settings, &mut problems));
        let (ip, ports) = wanted.unwrap_or_default();
        self.open.retain(|port, listener| {
            let kind = ports.get(port).filter(|_| listener.ip == ip);
            if kind.is_none() {
                self.sockets.release(listener.bound);
            }
            kind == Some(&listener.kind)
        });
        let mut complete = true;
        for (port, kind) in ports {
            if self.open.contains_key(&port) {
                continue;
            }
            match self.bind(ip, port) {
                Ok((bound, socket)) => {
                    let (_open, closing) = watch::channel(());
                    let task = tokio::spawn(accept(shared.clone(), socket, kind, port, closing));
                    self.open.insert(port, Listener { kind, ip, bound, task, _open });
                }
                Err(error) => {
                    complete = false;
                    problems.push(explain(kind, ip, port, &error));
                }
            }
        }
        let has = |kind| self.open.values().any(|listener| listener.kind == kind);
        shared.status.set_listeners(has(Kind::Http) && has(Kind::Https), problems);
        complete
    }

    fn bind(&self, ip: Option<IpAddr>, port: u16) -> io::Result<(SocketAddr, TcpListener)> {
        let on = |ip: IpAddr| {
            let address = SocketAddr::new(ip, port);
            self.sockets.tcp(address).map(|socket| (address, socket))
        };
        match ip {
            Some(ip) => on(ip),
            None => on(Ipv6Addr::UNSPECIFIED.into()).or_else(|error| match error.kind() {
                ErrorKind::AddrInUse | ErrorKind::PermissionDenied => Err(error),
                // The node has no IPv6.
                _ => on(Ipv4Addr::UNSPECIFIED.into()),
            }),
        }
    }

    /// Closes all listeners, and returns their tasks.
    pub(super) fn close(&mut self) -> Vec<JoinHandle<()>> {
        let open = std::mem::take(&mut self.open).into_values();
        open.inspect(|it| self.sockets.release(it.bound)).map(|it| it.task).collect()
    }
}

/// The address and the ports to listen on.
fn wanted(
    shared: &Shared,
    settings: &Settings,
    problems: &mut Vec<String>,
) -> Option<(Option<IpAddr>, BTreeMap<u16, Kind>)> {
    let Settings { address, http_port, https_port, .. } = settings;
    let ip = address.parse().ok();
    let wrong = if ip.is_none() && !address.is_empty() {
        Some(format!("cannot listen on {address:?}: set an IP address, or none for all addresses"))
    } else if *http_port == 0 || *https_port == 0 || http_port == https_port {
        Some(format!(
            "cannot listen on ports {http_port} and {https_port}: set two different ports above 0 for HTTP and HTTPS"
        ))
    } else {
        let error = shared.tls.config.as_ref().err();
        error.map(|error| format!("cannot set up TLS: {error}; restart the router"))
    };
    if let Some(wrong) = wrong {
        problems.push(wrong);
        return None;
    }
    let mut ports = BTreeMap::from([(*http_port, Kind::Http), (*https_port, Kind::Https)]);
    for port in shared.table.read().tcp_ports() {
        if *ports.entry(port).or_insert(Kind::Tcp) != Kind::Tcp {
            problems.push(format!(
                "the TCP route on port {port} is not served, because the ingress uses that port for HTTP or HTTPS; give the route another port"
            ));
        }
    }
    Some((ip, ports))
}

fn explain(kind: Kind, ip: Option<IpAddr>, port: u16, error: &io::Error) -> String {
    let purpose = match kind {
        Kind::Http => "HTTP",
        Kind::Https => "HTTPS",
        Kind::Tcp => "a TCP route",
    };
    let place = ip.map(|ip| format!(" of {ip}")).unwrap_or_default();
    let advice = match error.kind() {
        ErrorKind::AddrInUse => "stop the program that uses the port, or choose another port",
        ErrorKind::PermissionDenied => {
            "run the agent as root or with CAP_NET_BIND_SERVICE, or choose a port above 1023"
        }
        ErrorKind::AddrNotAvailable => "choose an address that this node has",
        _ => "check the node's network and its limit of open files",
    };
    format!("cannot listen for {purpose} on port {port}{place}: {error}; {advice}")
}

async fn accept(
    shared: Arc<Shared>,
    listener: TcpListener,
    kind: Kind,
    port: u16,
    mut closing: watch::Receiver<()>,
) {
    loop {
        let accepted = tokio::select! {
            biased;
            _ = closing.changed() => return,
            accepted = listener.accept() => accepted,
        };
        let (socket, peer) = match accepted {
            Ok((socket, peer)) => (socket, peer.ip().to_canonical()),
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
            Err(error) => {
                tracing::warn!(port, %error, "the ingress cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let trusted = shared.table.read().options.trusts(peer);
        let Some(permit) = shared.admission.admit(peer, trusted) else {
            record::refused(&shared, peer, StatusCode::SERVICE_UNAVAILABLE, "too many connections");
            continue;
        };
        if let Err(error) = limits::tune(&socket) {
            tracing::debug!(%peer, %error, "cannot set the options of a client's socket");
        }
        let accepted = connection::Accepted { shared: shared.clone(), socket, peer, permit };
        match kind {
            Kind::Tcp => tokio::spawn(forward::tcp(accepted, port)),
            _ => tokio::spawn(connection::serve(accepted, kind == Kind::Https, closing.clone())),
        };
    }
}
