//! What requests look up: routes, certificates and settings.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use ipnet::IpNet;
use palisade_node_config::ingress::{self as plan, Settings};
use rustls::sign::CertifiedKey;

use super::{
    balance::{Balancer, Lease, Workload},
    hold::{self, Hold},
    metrics::Stats,
    path,
    pool::Endpoint,
    reply::Refusal,
    rules::{Rules, lookalike::Guarded},
};

/// A route and its targets. An update replaces it whole.
pub(super) struct Route {
    pub(super) spec: plan::Route,
    /// `None` if it only passes requests on.
    pub(super) rules: Option<Arc<Rules>>,
    pub(super) workload: Arc<Workload>,
    pub(super) balancer: Arc<Balancer>,
    pub(super) stats: Arc<Stats>,
    /// While this is active, its requests wait and get no target.
    pub(super) hold: Option<Hold>,
    /// Its other versions, during a rollout that changes its settings.
    pub(super) others: Vec<Arc<Route>>,
    /// It has left the table, so its targets may be draining.
    pub(super) replaced: AtomicBool,
}

/// The settings that requests use.
#[derive(Clone, Default)]
pub(super) struct Options {
    pub(super) https_port: u16,
    pub(super) access_log: bool,
    pub(super) thumbprint: String,
    pub(super) default_certificate: String,
    pub(super) trusted_headers: Vec<String>,
    trusted: Vec<IpNet>,
    load_balancers: Vec<IpNet>,
}

fn networks(texts: &[String], what: &str, problems: &mut Vec<String>) -> Vec<IpNet> {
    let mut networks = Vec::new();
    for text in texts {
        match text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
            Ok(network) => networks.push(network),
            Err(_) => problems.push(format!(
                "the {what} {text:?} is ignored: write an address, or a network such as 10.0.0.0/8"
            )),
        }
    }
    networks
}

impl Options {
    /// Also returns what is wrong with the settings.
    pub(super) fn new(settings: &Settings) -> (Self, Vec<String>) {
        let mut problems = Vec::new();
        let options = Self {
            https_port: settings.https_port,
            access_log: settings.access_log,
            thumbprint: settings.acme_thumbprint.clone(),
            default_certificate: settings.default_certificate.clone(),
            trusted_headers: settings.trusted_headers.clone(),
            trusted: networks(&settings.trusted_proxies, "trusted proxy", &mut problems),
            load_balancers: networks(&settings.proxy_protocol, "load balancer", &mut problems),
        };
        (options, problems)
    }

    pub(super) fn trusts(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|network| network.contains(&address))
    }

    pub(super) fn expects_proxy_header(&self, address: IpAddr) -> bool {
        self.load_balancers.iter().any(|network| network.contains(&address))
    }

    /// Whether an address is private and not listed by itself, so that a trusted range may cover it by accident.
    pub(super) fn may_be_workload(&self, address: IpAddr) -> bool {
        let is_private = match address {
            IpAddr::V4(it) => it.is_private() || matches!(it.octets(), [100, 64..128, ..]),
            IpAddr::V6(it) => it.is_unique_local(),
        };
        is_private && !self.trusted.contains(&address.into())
    }
}

/// The routes with one host and path, or one TCP port. There are two while a route moves between backends. The last serves.
type Claims = Vec<Arc<Route>>;

/// A host's routes by normalised path, in which `/` is empty.
type Paths = BTreeMap<Box<[u8]>, Claims>;

#[derive(Default)]
pub(super) struct Table {
    pub(super) options: Arc<Options>,
    hosts: BTreeMap<String, Paths>,
    /// The hosts that have protected routes.
    pub(super) guarded: BTreeMap<String, Guarded>,
    tcp: BTreeMap<u16, Claims>,
    certificates: BTreeMap<String, Arc<CertifiedKey>>,
}

/// The table behind its lock.
#[derive(Clone, Default)]
pub(super) struct SharedTable(Arc<RwLock<Table>>);

impl SharedTable {
    pub(super) fn read(&self) -> RwLockReadGuard<'_, Table> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Table> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// The route with the longest prefix of a normalised path. A host that has routes of its own never uses a wildcard's.
    pub(super) fn route(&self, host: &str, path: &[u8]) -> Option<&Arc<Route>> {
        let paths = by_host(&self.hosts, host)?;
        let mut prefix = path;
        loop {
            if let Some(claims) = paths.get(prefix) {
                return claims.last();
            }
            prefix = &prefix[..prefix.iter().rposition(|byte| *byte == b'/')?];
        }
    }

    pub(super) fn tcp_route(&self, port: u16) -> Option<&Arc<Route>> {
        self.tcp.get(&port)?.last()
    }

    pub(super) fn tcp_ports(&self) -> impl Iterator<Item = u16> {
        self.tcp.keys().copied()
    }

    pub(super) fn certificate(&self, host: &str) -> Option<&Arc<CertifiedKey>> {
        by_host(&self.certificates, host)
    }

    /// The version of a route in which its requests continue. `None` if its address has no route any more.
    pub(super) fn current<'a>(&'a self, route: &'a Route) -> Option<&'a Route> {
        match route.spec.tcp {
            _ if !route.replaced.load(Relaxed) => Some(route),
            0 => {
                let paths = self.hosts.get(&route.spec.host);
                paths
                    .and_then(|paths| paths.get(&key(route))?.last())
                    .map(|it| route.continued_in(it))
            }
            port => self.tcp_route(port).map(|it| route.continued_in(it)),
        }
    }

    /// Picks and counts a target of the route's current version. After [`hold::REPLACING`], a request may wait for one.
    pub(super) fn pick(
        &self,
        route: &Route,
        pin: Option<u64>,
        failed: &[Arc<Endpoint>],
        limit: usize,
    ) -> Result<Lease, Refusal> {
        let route = self.current(route).ok_or(Refusal::NO_INSTANCE)?;
        if route.hold.as_ref().is_some_and(Hold::is_active) {
            return Err(hold::REPLACING);
        }
        if route.workload.open.load(Relaxed) >= limit {
            return Err(Refusal::BUSY);
        }
        let none = if failed.is_empty() { Refusal::NO_INSTANCE } else { Refusal::UNREACHABLE };
        let preferred = pin.and_then(|pin| route.balancer.preferred(pin, failed));
        preferred.map(Lease::new).or_else(|| route.balancer.pick(failed)).ok_or(none)
    }

    pub(super) fn set_certificates(&mut self, changes: Vec<(String, Option<Arc<CertifiedKey>>)>) {
        for (name, change) in changes {
            match change {
                Some(certificate) => self.certificates.insert(name, certificate),
                None => self.certificates.remove(&name),
            };
        }
    }

    /// Replaces the routes of one backend. A route that it already had keeps its rank among the claims.
    pub(super) fn replace_routes(&mut self, old: &[Arc<Route>], new: &[Arc<Route>]) {
        for route in new {
            self.edit(route, |claims| {
                match claims.iter_mut().find(|it| Arc::ptr_eq(&it.workload, &route.workload)) {
                    Some(own) => *own = route.clone(),
                    None => claims.push(route.clone()),
                }
            });
        }
        for route in old {
            route.versions().for_each(|it| it.replaced.store(true, Relaxed));
            self.edit(route, |claims| claims.retain(|it| !Arc::ptr_eq(it, route)));
        }
    }

    /// Changes the claims to a route's place, and removes entries that become empty.
    fn edit(&mut self, route: &Route, change: impl FnOnce(&mut Claims)) {
        fn at<K: Ord>(map: &mut BTreeMap<K, Claims>, key: K, change: impl FnOnce(&mut Claims)) {
            let mut claims = map.remove(&key).unwrap_or_default();
            change(&mut claims);
            if !claims.is_empty() {
                map.insert(key, claims);
            }
        }
        if route.spec.tcp != 0 {
            return at(&mut self.tcp, route.spec.tcp, change);
        }
        let paths = self.hosts.entry(route.spec.host.clone()).or_default();
        at(paths, key(route), change);
        let mut versions = paths.get(&key(route)).into_iter().flatten().flat_map(Route::versions);
        let guarded = self.guarded.entry(route.spec.host.clone()).or_default();
        match versions.find(|it| it.spec.rules.is_guarded()) {
            Some(found) => guarded.insert(route.spec.path.clone(), found.clone()),
            None => guarded.remove(&route.spec.path),
        };
        drop(versions);
        if guarded.is_empty() {
            self.guarded.remove(&route.spec.host);
        }
        if paths.is_empty() {
            self.hosts.remove(&route.spec.host);
        }
    }
}

fn key(route: &Route) -> Box<[u8]> {
    path::normalise(route.spec.path.trim_end_matches('/')).into()
}

/// The entry for this host, or else for `*.` and its parent domain.
fn by_host<'a, T>(entries: &'a BTreeMap<String, T>, host: &str) -> Option<&'a T> {
    entries.get(host).or_else(|| {
        let (_, domain) = host.split_once('.').filter(|(label, _)| !label.is_empty())?;
        entries.get(&["*.", domain].concat())
    })
}
