//! The ingress proxy. `docs/reference/ingress.md` describes its behaviour and limits.
//!
//! A connection goes from `listen` to `connection`, which hands each request to `request`. That finds the route in the
//! `table`, and `forward` sends the request over a connection from the `pool` of an instance that `balance` picked.

mod addresses;
mod backend_tls;
mod backends;
mod balance;
mod client;
mod connection;
mod escape;
mod forward;
mod frames;
mod headers;
mod hold;
mod limits;
mod listen;
mod metrics;
mod path;
mod pool;
mod probe;
mod proxy_protocol;
mod recent;
mod record;
mod reply;
mod request;
mod rules;
mod status;
mod table;
#[cfg(test)]
mod tests;
mod tls;
mod upload;
mod versions;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Instant,
};

use palisade_node_config::ingress::{Report, RouteSample, Settings, TrafficQuery, Update};
use tokio::sync::{Semaphore, watch};

use self::{
    addresses::Addresses,
    backends::Backends,
    limits::{Admission, Limits},
    listen::Listeners,
    metrics::Stats,
    status::Status,
    table::{Options, SharedTable},
    tls::{Certificates, Tls},
};
pub(crate) use self::{listen::Place, recent::STEP};
use crate::{control::Served, lock, sockets::Sockets};

/// The proxy of an ingress node. Clones share it. Call its methods inside a Tokio runtime.
#[derive(Clone)]
pub struct Ingress {
    shared: Arc<Shared>,
    control: Arc<Mutex<Control>>,
}

/// What connections use.
struct Shared {
    limits: Limits,
    table: SharedTable,
    tls: Tls,
    admission: Arc<Admission>,
    status: Status,
    /// What waiting requests may use. One permit is one byte.
    held_memory: Semaphore,
    /// Wakes the waiting requests when a backend that was held has changed.
    hold_changes: watch::Sender<()>,
    /// Counts the requests that match no route.
    unrouted: Arc<Stats>,
    /// One permit for each failed or slow request that a route may keep.
    kept_requests: Arc<Semaphore>,
    verifier: rules::Verifier,
    access_log: Arc<dyn Fn(&str) + Send + Sync>,
}

/// What only changes use. Requests never wait for its lock.
struct Control {
    settings: Option<Settings>,
    backends: Backends,
    certificates: Certificates,
    listeners: Listeners,
    addresses: Addresses,
    retrying: bool,
    finished: bool,
    /// When the counts of requests were last taken.
    counted_from: Instant,
}

impl Ingress {
    /// Creates an ingress that has no routes and does not listen. `access_log` gets one JSON object for each request.
    pub fn new(sockets: Sockets, access_log: Arc<dyn Fn(&str) + Send + Sync>) -> Self {
        Self::with_limits(sockets, access_log, Limits::default())
    }

    fn with_limits(
        sockets: Sockets,
        access_log: Arc<dyn Fn(&str) + Send + Sync>,
        limits: Limits,
    ) -> Self {
        let table = SharedTable::default();
        let shared = Shared {
            tls: Tls::new(table.clone()),
            admission: Arc::new(Admission::new(&limits)),
            status: Status::default(),
            held_memory: Semaphore::new(limits.held_bytes),
            hold_changes: watch::Sender::default(),
            unrouted: Arc::new(Stats::new("", String::new())),
            kept_requests: Arc::new(Semaphore::new(recent::KEPT_ON_NODE_MAX)),
            verifier: rules::Verifier::default(),
            limits,
            table,
            access_log,
        };
        let control = Control {
            settings: None,
            backends: Backends::default(),
            certificates: Certificates::default(),
            listeners: Listeners::new(sockets),
            addresses: Addresses::default(),
            retrying: false,
            finished: false,
            counted_from: Instant::now(),
        };
        Self { shared: Arc::new(shared), control: Arc::new(Mutex::new(control)) }
    }

    /// Opens and closes listeners; `None` closes all. A port that is taken is a problem in the report, and is retried.
    pub fn configure(&self, settings: Option<Settings>) {
        let mut control = lock(&self.control);
        let (mut options, problems) = settings.as_ref().map(Options::new).unwrap_or_default();
        options.https_port = control.listeners.https_port().unwrap_or(options.https_port);
        self.shared.table.write().options = Arc::new(options);
        control.settings.clone_from(&settings);
        self.listen(&mut control);
        let addresses = settings.as_ref().map(|settings| settings.addresses.as_slice());
        control.addresses.configure(addresses.unwrap_or_default(), &self.shared.status);
        // Last, so that a report with these settings also has the outcome of opening their ports.
        self.shared.status.set_settings(settings.unwrap_or_default(), problems);
    }

    /// Gives up the public addresses, when no other router follows this one.
    pub(crate) fn release_addresses(&self) {
        lock(&self.control).addresses.configure(&[], &self.shared.status);
    }

    /// Where it last listened for both HTTP and HTTPS.
    pub(crate) fn proven_place(&self) -> Option<Place> {
        lock(&self.control).listeners.proven
    }

    /// As [`Self::configure`]. While the ports of the settings cannot be opened, it listens where an earlier router did.
    pub(crate) fn resume(&self, settings: Option<Settings>, proven: Option<Place>) {
        lock(&self.control).listeners.proven = proven;
        self.configure(settings);
    }

    /// Applies the updates as one change. No connection is closed.
    pub fn apply(&self, updates: &[Update]) {
        let last_reset = updates.iter().rposition(|update| update.reset);
        let (reset, updates) = (last_reset.is_some(), &updates[last_reset.unwrap_or(0)..]);
        let backends = latest(updates, |update| &update.backends);
        let certificates = latest(updates, |update| &update.certificates);
        let Shared { table, status, .. } = &*self.shared;
        let mut control = lock(&self.control);
        let certificates = control.certificates.load(certificates, reset);
        let changes = control.backends.replace(backends, reset, &self.shared);
        {
            let mut table = table.write();
            table.set_certificates(certificates);
            for change in &changes {
                table.replace_routes(&change.old.routes, &change.new.routes);
            }
            // Requests pick their targets under the table's lock, so none is picked but not yet counted.
            status.set_draining(&changes);
        }
        if changes.iter().any(|change| change.old.hold.is_some()) {
            self.shared.hold_changes.send_replace(());
        }
        status.set_certificate_problems(control.certificates.problems());
        if changes.iter().any(backends::Change::has_tcp_routes) {
            self.listen(&mut control);
        }
    }

    /// The current report, and its changes.
    pub fn reports(&self) -> watch::Receiver<Report> {
        self.shared.status.subscribe()
    }

    /// The ids of the instances that have open requests or connections.
    #[cfg(test)]
    fn in_use(&self) -> BTreeSet<String> {
        lock(&self.control).backends.in_use()
    }

    /// The metrics as OpenMetrics text, without the `# EOF` line.
    pub fn metrics(&self) -> String {
        let mut used = lock(&self.control).backends.used_routes();
        used.push(self.shared.unrouted.clone());
        metrics::Scrape { routes: &used, admission: &self.shared.admission }.to_string()
    }

    /// The requests that were sent to each instance since the last call.
    pub(crate) fn take_served(&self) -> Served {
        let mut control = lock(&self.control);
        let from = std::mem::replace(&mut control.counted_from, Instant::now());
        Served { ms: from.elapsed().as_millis() as u64, requests: control.backends.take_requests() }
    }

    /// The recent requests of the routes that have had any.
    pub(crate) fn traffic(&self, query: &TrafficQuery) -> Vec<RouteSample> {
        let mut routes = lock(&self.control).backends.used_routes();
        if let Some(backends) = &query.backends {
            routes.retain(|route| backends.contains(&route.backend()));
        }
        routes.iter().map(|route| route.sample(query.with_kept)).collect()
    }

    /// Notes the counts of each route, and reports those that keep failing. Call it every [`STEP`].
    pub(crate) fn end_step(&self) {
        let routes = lock(&self.control).backends.used_routes();
        let wall_ms = record::wall_ms();
        let mut failing = BTreeMap::<String, BTreeSet<String>>::new();
        for route in routes {
            if route.end_step(wall_ms) {
                failing.entry(route.backend()).or_default().insert(route.route.clone());
            }
        }
        self.shared.status.set_failing(failing);
    }

    /// Stops accepting for good, asks clients to close their connections, and returns when all have ended.
    /// Updates and reports keep working meanwhile.
    pub async fn finish(&self) {
        let accepting = {
            let mut control = lock(&self.control);
            control.finished = true;
            control.addresses.stop();
            control.listeners.close()
        };
        // Once these tasks have ended, every accepted connection is counted.
        futures::future::join_all(accepting).await;
        self.shared.admission.emptied().await;
    }

    /// Brings the listeners in line with the settings and the TCP routes.
    fn listen(&self, control: &mut Control) {
        if control.finished {
            return;
        }
        let complete = control.listeners.update(&self.shared, control.settings.as_ref());
        if complete || std::mem::replace(&mut control.retrying, true) {
            return;
        }
        let (shared, control) = (self.shared.clone(), Arc::downgrade(&self.control));
        tokio::spawn(async move {
            tokio::time::sleep(shared.limits.bind_retry).await;
            if let Some(control) = control.upgrade() {
                let ingress = Self { shared, control };
                let mut control = lock(&ingress.control);
                control.retrying = false;
                ingress.listen(&mut control);
            }
        });
    }
}

/// The entries to set, or with `None` to remove.
type Entries<'a, T> = BTreeMap<&'a str, Option<&'a T>>;

/// The last entry for each name in one part of the updates.
fn latest<'a, T>(
    updates: &'a [Update],
    part: fn(&Update) -> &BTreeMap<String, Option<T>>,
) -> Entries<'a, T> {
    let mut entries = Entries::new();
    entries.extend(updates.iter().flat_map(part).map(|(name, it)| (name.as_str(), it.as_ref())));
    entries
}

/// The entries, and a removal for each name in `known` that they lack.
fn with_removals<'a, 'k, T>(
    entries: Entries<'a, T>,
    known: impl Iterator<Item = &'k String>,
) -> Vec<(String, Option<&'a T>)> {
    let gone = known.filter(|name| !entries.contains_key(name.as_str()));
    let kept = entries.iter().map(|(name, entry)| ((*name).to_owned(), *entry));
    gone.map(|name| (name.clone(), None)).chain(kept).collect()
}
