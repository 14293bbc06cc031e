//! The sockets on the node's own network: its DNS server, and the local addresses of processes.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use palisade_plan::Service;
use tokio::{
    net::{TcpListener, TcpSocket, UdpSocket},
    task::AbortHandle,
};

use super::{
    Inner,
    balance::Port,
    dns::Audience,
    hash, lock,
    view::{Member, View, port_names},
};
use crate::driver::Problem;

const DNS_PORT: u16 = 8653;
/// Above the ports that Linux gives to outgoing connections.
const LOCAL_PORT_FIRST: u16 = 61_000;

#[derive(Default)]
pub(super) struct Listeners {
    pub(super) dns: Option<SocketAddr>,
    /// What each local address leads to. Instances of one workload share theirs.
    routes: BTreeMap<SocketAddr, Route>,
    open: BTreeMap<SocketAddr, AbortHandle>,
}

#[derive(Clone)]
struct Route {
    member: Arc<Member>,
    link: String,
    port: Port,
}

/// The port on a local address that leads to the port of this name, or to the first if the name is empty.
pub(super) fn local_port(name: &str) -> u16 {
    let offset = if name.is_empty() { 0 } else { 1 + hash(&[name]) % 4500 };
    LOCAL_PORT_FIRST + u16::try_from(offset).unwrap_or(0)
}

pub(super) fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(1024)
}

pub(super) fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

impl Inner {
    /// Opens and closes sockets to match the plan. Returns whether all are open.
    pub(super) fn listen(self: &Arc<Self>) -> bool {
        let mut listeners = lock(&self.listeners);
        let dns = self.listen_for_dns(&mut listeners).err();
        let local = self.listen_for_links(&mut listeners);
        let is_whole = dns.is_none() && local.is_none();
        self.report("dns", dns);
        self.report("local addresses", local);
        is_whole
    }

    fn listen_for_dns(self: &Arc<Self>, listeners: &mut Listeners) -> Result<(), Problem> {
        let serve = |address: SocketAddr| {
            let udp = bind_udp(address)?;
            let address = udp.local_addr()?;
            let tcp = bind_tcp(address)?;
            self.spawn(self.clone().serve_udp(udp, Audience::Node));
            self.spawn(self.clone().accept(tcp, |this, stream, peer| async move {
                this.serve_stream(stream, peer.ip(), Audience::Node).await;
            }));
            tracing::info!(%address, "serving DNS");
            io::Result::Ok(address)
        };
        if listeners.dns.is_some() || self.config.dns == "off" {
            return Ok(());
        }
        // Several agents on one machine each take the next address.
        let nth = |host| SocketAddr::from((Ipv4Addr::new(127, 0, 53, host), DNS_PORT));
        let (first, last) = self.config.dns.parse().map_or((nth(1), 254), |given| (given, 1));
        let served = serve(first)
            .or_else(|error| (2..=last).map(nth).find_map(|next| serve(next).ok()).ok_or(error));
        listeners.dns = Some(served.map_err(|error| {
            let why = format!(
                "the agent cannot serve DNS at {first}: {error}; free that port, or start the agent with --dns \
                 IP:PORT or --dns off"
            );
            Problem::new("PLAN_DNS_UNAVAILABLE", why)
        })?);
        Ok(())
    }

    fn listen_for_links(self: &Arc<Self>, listeners: &mut Listeners) -> Option<Problem> {
        let (routes, mut problem) = self.routes(&lock(&self.view));
        for (_, task) in listeners.open.extract_if(.., |address, _| !routes.contains_key(address)) {
            task.abort();
        }
        for (address, route) in &routes {
            if listeners.open.contains_key(address) {
                continue;
            }
            let address = *address;
            match bind_tcp(address) {
                Ok(listener) => {
                    let task = self.clone().accept(listener, move |this, stream, _| async move {
                        let route = lock(&this.listeners).routes.get(&address).cloned();
                        if let Some(Route { member, link, port }) = route {
                            this.balance(stream, &member, &link, &port).await;
                        }
                    });
                    listeners.open.insert(address, self.spawn(task));
                }
                Err(error) => _ = problem.get_or_insert_with(|| route.problem(address, &error)),
            }
        }
        listeners.routes = routes;
        problem
    }

    fn routes(&self, view: &View) -> (BTreeMap<SocketAddr, Route>, Option<Problem>) {
        let (mut routes, mut problem) = (BTreeMap::<SocketAddr, Route>::new(), None);
        for member in view.members.values().filter(|member| !member.is_bridged) {
            for (link, address) in &member.addresses {
                let mut ports = vec![(local_port(""), Port::First)];
                if let Some(service) = view.linked(member, link) {
                    let named = |name: &str| (local_port(name), Port::Named(name.to_owned()));
                    ports.extend(port_names(service).into_iter().map(named));
                    let usual =
                        service.ports.values().filter(|port| self.may_take(view, service, **port));
                    ports.extend(usual.map(|port| (*port, Port::Usual(*port))));
                }
                for (number, port) in ports {
                    let address = SocketAddr::from((*address, number));
                    let route = Route { member: member.clone(), link: link.clone(), port };
                    if routes.get(&address).is_some_and(|other| !other.is_like(&route)) {
                        problem =
                            Some(route.problem(address, &"another link or port has that address"));
                    } else {
                        routes.insert(address, route);
                    }
                }
            }
        }
        (routes, problem)
    }

    /// A socket on a port, whatever its address, keeps an instance from listening on that port of all addresses.
    fn may_take(&self, view: &View, service: &Service, port: u16) -> bool {
        let is_served_here = service.endpoints.iter().any(|endpoint| {
            endpoint.ports.values().any(|number| *number == port)
                && endpoint.address.parse().is_ok_and(|address| self.is_this_node(address))
        });
        port != 0
            && !service.endpoints.is_empty()
            && !is_served_here
            && !view.ports.contains(&u32::from(port))
    }
}

impl Route {
    fn is_like(&self, other: &Self) -> bool {
        let (one, two) = (&self.member, &other.member);
        (&one.consumer.tenant, &one.workload, &self.link, &self.port)
            == (&two.consumer.tenant, &two.workload, &other.link, &other.port)
    }

    fn problem(&self, address: SocketAddr, error: &dyn std::fmt::Display) -> Problem {
        let fix = match self.port {
            Port::Usual(_) => {
                "free that port, or use the port in the instance's SERVICE_ variables"
            }
            _ => "free that port, or rename the requirement or the service's port",
        };
        let (workload, link) = (&self.member.workload, &self.link);
        let why = format!("workload {workload} cannot reach {link} at {address}: {error}; {fix}");
        Problem::new("PLAN_ADDRESS_UNAVAILABLE", why)
    }
}
