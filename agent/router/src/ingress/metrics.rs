//! Counts requests by route, and writes the counts as OpenMetrics text.

use std::{
    fmt,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use palisade_node_config::ingress::{KeptRequest, LATENCY_BUCKETS as BUCKETS, RouteSample};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    limits::Admission,
    lock,
    recent::{Counts, Recent},
};

const REQUESTS: &str = "palisade_ingress_requests";
const DURATION: &str = "palisade_ingress_request_duration_seconds";
const OPEN: &str = "palisade_ingress_connections";
const REFUSED: &str = "palisade_ingress_connections_refused";

/// The labels and counters of one route. They last across updates.
pub(super) struct Stats {
    pub(super) tenant: String,
    pub(super) workload: String,
    pub(super) route: String,
    since: Instant,
    /// Allocated by the first request.
    counters: OnceLock<Box<Counters>>,
}

struct Counters {
    /// 2xx to 5xx.
    codes: [AtomicU64; 4],
    buckets: [AtomicU64; BUCKETS.len() + 1],
    microseconds: AtomicU64,
    /// The requests that instances have served, and have failed. The proxy's own decisions are in neither.
    served: AtomicU64,
    failed: AtomicU64,
    recent: Mutex<Recent>,
}

impl Counters {
    fn read(&self) -> Counts {
        let [.., errors] = &self.codes;
        Counts {
            latencies: self.buckets.each_ref().map(|bucket| bucket.load(Relaxed)),
            errors: errors.load(Relaxed),
            served: self.served.load(Relaxed),
            failed: self.failed.load(Relaxed),
        }
    }
}

impl Stats {
    pub(super) fn new(backend: &str, route: String) -> Self {
        let (tenant, workload) = backend.split_once('/').unwrap_or(("", backend));
        Self {
            tenant: tenant.into(),
            workload: workload.into(),
            route,
            since: Instant::now(),
            counters: OnceLock::new(),
        }
    }

    fn counters(&self) -> &Counters {
        self.counters.get_or_init(|| {
            Box::new(Counters {
                codes: Default::default(),
                buckets: Default::default(),
                microseconds: AtomicU64::new(0),
                served: AtomicU64::new(0),
                failed: AtomicU64::new(0),
                recent: Mutex::new(Recent::new(self.since)),
            })
        })
    }

    pub(super) fn is_used(&self) -> bool {
        self.counters.get().is_some()
    }

    pub(super) fn count(&self, status: u16, duration: Duration) {
        let counters = self.counters();
        counters.codes[usize::from((status / 100).clamp(2, 5) - 2)].fetch_add(1, Relaxed);
        let bucket = BUCKETS.partition_point(|bound| *bound < duration.as_secs_f64());
        counters.buckets[bucket].fetch_add(1, Relaxed);
        counters.microseconds.fetch_add(duration.as_micros() as u64, Relaxed);
    }

    /// Counts how the instances have done with a request that was meant for them.
    pub(super) fn count_outcome(&self, has_failed: bool) {
        let counters = self.counters();
        let counter = if has_failed { &counters.failed } else { &counters.served };
        counter.fetch_add(1, Relaxed);
    }

    /// See [`Recent::keep`].
    pub(super) fn keep(&self, request: KeptRequest, permit: Option<OwnedSemaphorePermit>) {
        lock(&self.counters().recent).keep(request, permit);
    }

    /// See [`Recent::end_step`].
    pub(super) fn end_step(&self, wall_ms: u64) -> bool {
        let counters = self.counters();
        lock(&counters.recent).end_step(Instant::now(), wall_ms, counters.read())
    }

    pub(super) fn sample(&self, with_kept: bool) -> RouteSample {
        let counters = self.counters();
        let recent = lock(&counters.recent);
        let (length, start) = recent.period(Instant::now());
        let now = counters.read();
        RouteSample {
            tenant: self.tenant.clone(),
            workload: self.workload.clone(),
            route: self.route.clone(),
            seconds: length.as_secs_f64(),
            latencies: now
                .latencies
                .iter()
                .zip(start.latencies)
                .map(|(now, then)| now - then)
                .collect(),
            errors: now.errors - start.errors,
            kept: if with_kept { recent.kept() } else { Vec::new() },
        }
    }

    /// The key of its backend.
    pub(super) fn backend(&self) -> String {
        format!("{}/{}", self.tenant, self.workload)
    }

    fn labels(&self) -> String {
        let [tenant, workload, route] = [&self.tenant, &self.workload, &self.route]
            .map(|value| value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"));
        format!("tenant=\"{tenant}\",workload=\"{workload}\",route=\"{route}\"")
    }
}

/// Displays as OpenMetrics text.
pub(super) struct Scrape<'a> {
    pub(super) routes: &'a [Arc<Stats>],
    pub(super) admission: &'a Admission,
}

impl fmt::Display for Scrape<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |f: &mut fmt::Formatter<'_>, name, kind, help| {
            writeln!(f, "# HELP {name} {help}\n# TYPE {name} {kind}")
        };
        let used = self.routes.iter().filter_map(|it| Some((it.counters.get()?, it.labels())));
        let used: Vec<_> = used.collect();
        describe(f, REQUESTS, "counter", "Requests by route and class of status.")?;
        for (counters, labels) in &used {
            for (class, count) in (2..).zip(&counters.codes) {
                let count = count.load(Relaxed);
                writeln!(f, "{REQUESTS}_total{{{labels},code=\"{class}xx\"}} {count}")?;
            }
        }
        describe(f, DURATION, "histogram", "Time from a request's headers to its response's.")?;
        for (counters, labels) in &used {
            let mut count = 0;
            for (at, bucket) in counters.buckets.iter().enumerate() {
                count += bucket.load(Relaxed);
                match BUCKETS.get(at) {
                    Some(le) => writeln!(f, "{DURATION}_bucket{{{labels},le=\"{le:?}\"}} {count}")?,
                    None => writeln!(f, "{DURATION}_bucket{{{labels},le=\"+Inf\"}} {count}")?,
                }
            }
            let seconds = counters.microseconds.load(Relaxed) as f64 / 1e6;
            writeln!(f, "{DURATION}_sum{{{labels}}} {seconds}")?;
            writeln!(f, "{DURATION}_count{{{labels}}} {count}")?;
        }
        let (open, refused) = self.admission.counts();
        describe(f, OPEN, "gauge", "Open connections from clients.")?;
        writeln!(f, "{OPEN} {open}")?;
        describe(f, REFUSED, "counter", "Connections that were closed because of a limit.")?;
        writeln!(f, "{REFUSED}_total {refused}")
    }
}
