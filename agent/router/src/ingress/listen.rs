//! Opens and closes the listening sockets, and accepts connections.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use http::StatusCode;
use palisade_node_config::{
    ingress::Settings,
    released_text::{TCP_ROUTE, cannot_listen},
};
use serde::{Deserialize, Serialize};
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};

use super::{Shared, connection, forward, limits, proxy_protocol, record};
use crate::{lock, sockets::Sockets};

/// The pause after a failed `accept`, which usually means that there are no descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Http,
    Https,
    Tcp,
}

/// Where the ingress listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    /// `None` for all addresses.
    ip: Option<IpAddr>,
    http: u16,
    https: u16,
}

type SharedSocket = Arc<Mutex<Option<TcpListener>>>;

/// Dropping it closes the socket at once, and not when its task next runs, so that the port can be bound again.
struct Closer(SharedSocket);

impl Drop for Closer {
    fn drop(&mut self) {
        *lock(&self.0) = None;
    }
}

struct Listener {
    kind: Kind,
    /// The configured address; `None` for all.
    ip: Option<IpAddr>,
    bound: SocketAddr,
    task: JoinHandle<()>,
    /// Dropping it stops the task, and asks the connections to end.
    _open: watch::Sender<()>,
    _socket: Closer,
}

/// The listeners by port.
pub(super) struct Listeners {
    sockets: Sockets,
    open: BTreeMap<u16, Listener>,
    /// It differs from the settings while their ports cannot be opened.
    place: Option<Place>,
    /// Where this router or an earlier one last listened for both HTTP and HTTPS.
    pub(super) proven: Option<Place>,
}

impl Listeners {
    pub(super) fn new(sockets: Sockets) -> Self {
        Self { sockets, open: BTreeMap::new(), place: None, proven: None }
    }

    /// The port that redirects to HTTPS must name.
    pub(super) fn https_port(&self) -> Option<u16> {
        self.place.map(|place| place.https)
    }

    /// Listens on exactly the ports of the settings and the TCP routes, or stays where it is if the move would lose a
    /// listener. Returns false if a port could not be opened.
    pub(super) fn update(&mut self, shared: &Arc<Shared>, settings: Option<&Settings>) -> bool {
        let mut problems = vec![];
        let wanted = settings.and_then(|settings| wanted(shared, settings, &mut problems));
        // After a restart, an unfinished move starts again from where the sites were served.
        self.proven = settings.and(self.proven);
        if let Some(proven) = self.proven.filter(|it| Some(*it) != wanted && !self.is_listening())
            && self.reserve(shared, proven, &[Kind::Http, Kind::Https]).is_ok()
        {
            self.place = Some(proven);
            // The second call below reports what is still wrong.
            self.open_ports(shared, &mut vec![]);
        }
        let mut complete = true;
        match wanted.filter(|_| wanted != self.place).map(|new| self.reserve(shared, new, &[])) {
            Some(Ok(())) => self.place = wanted,
            Some(Err(problem)) => {
                complete = false;
                problems
                    .push(format!("{problem}. It keeps its previous address and ports until then"));
            }
            None => self.place = settings.and(self.place),
        }
        complete &= self.open_ports(shared, &mut problems);
        if let Some(port) = self.https_port() {
            Arc::make_mut(&mut shared.table.write().options).https_port = port;
        }
        if self.is_listening() {
            self.proven = self.place;
        }
        shared.status.set_listeners(self.is_listening(), problems);
        complete
    }

    fn is_listening(&self) -> bool {
        let has = |kind| self.open.values().any(|listener| listener.kind == kind);
        has(Kind::Http) && has(Kind::Https)
    }

    /// Listens on exactly the ports of the current place. Returns false if one could not be opened.
    fn open_ports(&mut self, shared: &Arc<Shared>, problems: &mut Vec<String>) -> bool {
        let mut complete = true;
        let place = self.place.map(|place| (place.ip, ports_at(shared, place, problems)));
        let (ip, ports) = place.unwrap_or_default();
        self.open.retain(|port, listener| {
            let kind = ports.get(port).filter(|_| listener.ip == ip);
            if kind.is_none() {
                self.sockets.release(listener.bound);
            }
            kind == Some(&listener.kind)
        });
        for (port, kind) in ports {
            if self.open.contains_key(&port) {
                continue;
            }
            match self.bind(ip, port) {
                Ok((bound, socket)) => {
                    let (_open, closing) = watch::channel(());
                    let socket = Arc::new(Mutex::new(Some(socket)));
                    let _socket = Closer(socket.clone());
                    let task = tokio::spawn(accept(shared.clone(), socket, kind, port, closing));
                    self.open.insert(port, Listener { kind, ip, bound, task, _open, _socket });
                }
                Err(error) => {
                    complete = false;
                    problems.push(explain(kind, ip, port, &error));
                }
            }
        }
        complete
    }

    /// Binds the `needed` ports and a successor for each open listener, or nothing. [`Sockets`] holds them until they are
    /// asked for again. A listener that is in its successor's way is closed, and the caller reopens it after a failure.
    fn reserve(&mut self, shared: &Shared, new: Place, needed: &[Kind]) -> Result<(), String> {
        let mut ports = Vec::from_iter(ports_at(shared, new, &mut vec![]));
        ports.retain(|(port, kind)| {
            needed.contains(kind)
                || self
                    .open
                    .iter()
                    .any(|(at, it)| it.kind == *kind && (at == port || *kind != Kind::Tcp))
        });
        // First those whose failure disturbs no listener.
        ports.sort_by_key(|(port, _)| self.open.contains_key(port));
        let is_all = |ip: Option<IpAddr>| ip.is_none_or(|ip| ip.is_unspecified());
        let mut reserved = vec![];
        for (port, kind) in ports {
            let mut result = self.bind(new.ip, port);
            if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
                && let Some(old) = self.open.get(&port).filter(|it| is_all(it.ip) || is_all(new.ip))
            {
                self.sockets.release(old.bound);
                self.open.remove(&port);
                result = self.bind(new.ip, port);
            }
            match result {
                Ok((bound, _)) if self.open.get(&port).is_some_and(|it| it.bound == bound) => {}
                Ok((bound, _)) => reserved.push(bound),
                Err(error) => {
                    reserved.into_iter().for_each(|bound| self.sockets.release(bound));
                    return Err(explain(kind, new.ip, port, &error));
                }
            }
        }
        Ok(())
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
fn wanted(shared: &Shared, settings: &Settings, problems: &mut Vec<String>) -> Option<Place> {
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
    Some(Place { ip, http: *http_port, https: *https_port })
}

/// The ports of HTTP, HTTPS and the TCP routes.
fn ports_at(shared: &Shared, place: Place, problems: &mut Vec<String>) -> BTreeMap<u16, Kind> {
    let mut ports = BTreeMap::from([(place.http, Kind::Http), (place.https, Kind::Https)]);
    for port in shared.table.read().tcp_ports() {
        if *ports.entry(port).or_insert(Kind::Tcp) != Kind::Tcp {
            problems.push(format!(
                "the TCP route on port {port} is not served, because the ingress uses that port for HTTP or HTTPS; give the route another port"
            ));
        }
    }
    ports
}

fn explain(kind: Kind, ip: Option<IpAddr>, port: u16, error: &io::Error) -> String {
    let purpose = match kind {
        Kind::Http => "HTTP",
        Kind::Https => "HTTPS",
        Kind::Tcp => TCP_ROUTE,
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
    format!("{}{place}: {error}; {advice}", cannot_listen(purpose, port))
}

async fn accept(
    shared: Arc<Shared>,
    listener: SharedSocket,
    kind: Kind,
    port: u16,
    mut closing: watch::Receiver<()>,
) {
    loop {
        let next =
            poll_fn(|cx| lock(&listener).as_ref().map_or(Poll::Pending, |it| it.poll_accept(cx)));
        let accepted = tokio::select! {
            biased;
            _ = closing.changed() => return,
            accepted = next => accepted,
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
        let options = shared.table.read().options.clone();
        let has_header = options.expects_proxy_header(peer);
        let trusted = has_header || options.trusts(peer);
        let Some(permit) = shared.admission.admit(peer, trusted) else {
            record::refused(&shared, peer, StatusCode::SERVICE_UNAVAILABLE, "too many connections");
            continue;
        };
        if let Err(error) = limits::tune(&socket) {
            tracing::debug!(%peer, %error, "cannot set the options of a client's socket");
        }
        let accepted = connection::Accepted { shared: shared.clone(), socket, peer, permit };
        let closing = closing.clone();
        if has_header {
            tokio::spawn(async move {
                if let Some(accepted) = proxy_protocol::identify(accepted).await {
                    serve(accepted, kind, port, closing);
                }
            });
        } else {
            serve(accepted, kind, port, closing);
        }
    }
}

fn serve(accepted: connection::Accepted, kind: Kind, port: u16, closing: watch::Receiver<()>) {
    match kind {
        Kind::Tcp => tokio::spawn(forward::tcp(accepted, port)),
        _ => tokio::spawn(connection::serve(accepted, kind == Kind::Https, closing)),
    };
}
