//! Picks the instance for a request, and counts each instance's open requests.

use std::sync::{
    Arc,
    atomic::{
        AtomicBool, AtomicU64, AtomicUsize,
        Ordering::{Relaxed, SeqCst},
    },
};

use super::{hold::Queue, pool::Endpoint, rules::sticky, status::Status};

/// A backend. It lasts across updates.
pub(super) struct Workload {
    /// `<tenant>/<workload>`.
    pub(super) name: String,
    pub(super) open: AtomicUsize,
    pub(super) status: Status,
    pub(super) queue: Queue,
}

/// An instance. It lasts while the table or a request refers to it.
pub(super) struct Instance {
    pub(super) id: String,
    pub(super) workload: Arc<Workload>,
    pub(super) open: AtomicUsize,
    pub(super) draining: AtomicBool,
    /// Requests and TCP connections since the agent last took this count.
    pub(super) requests: AtomicU64,
}

impl Instance {
    pub(super) fn is_drained(&self) -> bool {
        self.draining.load(SeqCst) && self.open.load(SeqCst) == 0
    }
}

/// One open request or connection to an instance.
pub(super) struct Lease(pub(super) Arc<Endpoint>);

impl Lease {
    pub(super) fn new(endpoint: &Arc<Endpoint>) -> Self {
        endpoint.instance.open.fetch_add(1, SeqCst);
        endpoint.instance.requests.fetch_add(1, Relaxed);
        endpoint.instance.workload.open.fetch_add(1, Relaxed);
        Self(endpoint.clone())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let instance = &self.0.instance;
        instance.workload.open.fetch_sub(1, Relaxed);
        if instance.open.fetch_sub(1, SeqCst) == 1 {
            instance.workload.status.went_idle(instance);
        }
    }
}

/// Weighted round robin over the targets that serve one port.
///
/// Each target owns a range of positions as long as its weight. Picks step through the positions by a stride that is
/// coprime to their number, so each full cycle has exact shares, and a heavy target's turns are spread out.
pub(super) struct Balancer {
    /// Each target, with the end of its range.
    targets: Vec<(u64, Arc<Endpoint>)>,
    /// The weight of one position.
    unit: u64,
    stride: u64,
    turn: AtomicU64,
}

impl Balancer {
    pub(super) fn new(weighted: Vec<(u32, Arc<Endpoint>)>) -> Self {
        let weight = |weight: u32| u64::from(weight.max(1));
        let unit = weighted.iter().fold(0, |unit, (own, _)| gcd(unit, weight(*own)));
        let mut total = 0;
        let mut targets = Vec::with_capacity(weighted.len());
        for (own, endpoint) in weighted {
            total += weight(own) / unit;
            targets.push((total, endpoint));
        }
        // Near the golden ratio, successive positions are far apart.
        let stride = (total * 5 / 8..total).find(|stride| gcd(*stride, total) == 1).unwrap_or(1);
        Self { targets, unit, stride, turn: AtomicU64::new(0) }
    }

    pub(super) fn endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.targets.iter().map(|(_, endpoint)| endpoint)
    }

    /// The sum of the weights of the targets that are not avoided.
    pub(super) fn usable_weight(&self) -> u64 {
        let starts = std::iter::once(0).chain(self.targets.iter().map(|(end, _)| *end));
        let usable = self.targets.iter().zip(starts).filter(|((_, it), _)| it.is_usable());
        usable.map(|((end, _), start)| (end - start) * self.unit).sum()
    }

    /// The usable target that a client with this sticky cookie prefers.
    pub(super) fn preferred(&self, pin: u64, failed: &[Arc<Endpoint>]) -> Option<&Arc<Endpoint>> {
        let untried = self.endpoints().filter(|it| !failed.iter().any(|one| Arc::ptr_eq(one, it)));
        untried.filter(|it| it.is_usable()).min_by_key(|it| sticky::rank(pin, it.pin))
    }

    /// Picks a target that is not in `failed`. An avoided one is picked only if there is no other.
    pub(super) fn pick(&self, failed: &[Arc<Endpoint>]) -> Option<Lease> {
        let total = self.targets.last()?.0;
        let draw = || {
            let step = u128::from(self.turn.fetch_add(1, Relaxed)) * u128::from(self.stride);
            let position = (step % u128::from(total)) as u64;
            self.targets.partition_point(|(end, _)| *end <= position)
        };
        let untried = |at: usize| {
            let endpoint = &self.targets[at % self.targets.len()].1;
            (!failed.iter().any(|other| Arc::ptr_eq(other, endpoint))).then_some(endpoint)
        };
        let first = draw();
        // Drawing again spreads an avoided target's share over all others, not just its neighbour.
        let draws = std::iter::once(first).chain(std::iter::repeat_with(draw).take(3));
        let mut all = first..first + self.targets.len();
        let usable = draws.chain(all.clone()).filter_map(untried).find(|it| it.is_usable());
        usable.or_else(|| all.find_map(untried)).map(Lease::new)
    }
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}
