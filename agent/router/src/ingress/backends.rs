//! Builds routes from the backends of an update. Counters and pooled connections carry over.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use palisade_node_config::ingress::{Backend, Candidate};

use super::{
    Entries, Shared,
    balance::{Balancer, Instance, Workload},
    hold::{Hold, Queue},
    metrics::Stats,
    pool::Endpoint,
    probe::Probe,
    rules::Compiler,
    table::Route,
    with_removals,
};

/// One version of a backend.
#[derive(Clone, Default)]
pub(super) struct Version {
    pub(super) routes: Vec<Arc<Route>>,
    pub(super) draining: Vec<Arc<Instance>>,
    pub(super) hold: Option<Hold>,
    probes: BTreeMap<String, Arc<(Candidate, Probe)>>,
}

/// A backend before and after an update. One that does not exist has an empty version.
pub(super) struct Change {
    pub(super) name: String,
    pub(super) old: Version,
    pub(super) new: Version,
}

impl Change {
    pub(super) fn has_tcp_routes(&self) -> bool {
        self.old.routes.iter().chain(&self.new.routes).any(|route| route.spec.tcp != 0)
    }
}

/// All backends.
#[derive(Default)]
pub(super) struct Backends {
    current: BTreeMap<String, Version>,
    /// By backend and id. An instance can leave the table with open requests, and return as draining.
    instances: BTreeMap<(String, String), Weak<Instance>>,
    /// The size at which dead entries are next removed from `instances`.
    prune_at: usize,
}

impl Backends {
    /// Sets and removes backends. With `reset`, all others are removed too.
    pub(super) fn replace(
        &mut self,
        backends: Entries<'_, Backend>,
        reset: bool,
        shared: &Shared,
    ) -> Vec<Change> {
        let backends = with_removals(backends, self.current.keys().filter(|_| reset));
        if self.instances.len() >= self.prune_at {
            self.instances.retain(|_, instance| instance.strong_count() > 0);
            self.prune_at = self.instances.len() * 2 + 64;
        }
        let change = |(name, backend): (String, Option<&Backend>)| {
            let old = self.current.remove(&name).unwrap_or_default();
            let Some(backend) = backend else {
                return Change { name, old, new: Version::default() };
            };
            let workload = old.routes.first().map(|route| route.workload.clone());
            let workload = workload.unwrap_or_else(|| {
                let (name, status) = (name.clone(), shared.status.clone());
                let queue = Queue::new(&shared.limits);
                Arc::new(Workload { name, open: AtomicUsize::new(0), status, queue })
            });
            let hold = Hold::of(backend, old.hold, &shared.limits);
            let mut new = self.build(&workload, backend, &old, hold);
            for (name, candidate) in &backend.candidates {
                let start = || Probe::start(&workload, name, candidate, &shared.limits);
                let same = old.probes.get(name).filter(|it| it.0 == *candidate).cloned();
                let probe = same.unwrap_or_else(|| Arc::new((candidate.clone(), start())));
                new.probes.insert(name.clone(), probe);
            }
            self.current.insert(name.clone(), new.clone());
            Change { name, old, new }
        };
        backends.into_iter().map(change).collect()
    }

    fn build(
        &mut self,
        workload: &Arc<Workload>,
        backend: &Backend,
        old: &Version,
        hold: Option<Hold>,
    ) -> Version {
        let (mut endpoints, mut stats) = (BTreeMap::new(), BTreeMap::new());
        let mut ports = BTreeSet::new();
        for route in old.routes.iter().flat_map(Route::versions) {
            stats.insert(route.stats.route.as_str(), &route.stats);
            if ports.insert(&route.spec.port) {
                let each = route.balancer.endpoints();
                endpoints
                    .extend(each.map(|it| ((&it.instance.id, &it.address, it.port), it.clone())));
            }
        }
        let (mut balancers, compiler) = (BTreeMap::new(), Compiler::new(backend));
        let mut routes: Vec<Arc<Route>> = Vec::with_capacity(backend.routes.len());
        for spec in &backend.routes {
            let balancer = balancers.entry(&spec.port).or_insert_with(|| {
                let weighted = backend.targets.iter().filter_map(|target| {
                    let (id, address) = (&target.instance, &target.address);
                    let port = *target.ports.get(&spec.port)?;
                    if backend.draining.contains(id) {
                        return None;
                    }
                    let endpoint = endpoints.entry((id, address, port)).or_insert_with(|| {
                        Arc::new(Endpoint::new(self.instance(workload, id), address, port))
                    });
                    Some((target.weight, endpoint.clone()))
                });
                Arc::new(Balancer::new(weighted.collect()))
            });
            let label = match spec.tcp {
                0 => format!("{}{}", spec.host, spec.path.trim_end_matches('/')),
                port => format!("tcp:{port}"),
            };
            // The last version of a route stands for all in the table.
            let earlier =
                routes.iter().position(|it| it.stats.route == label).map(|at| routes.remove(at));
            let stats =
                match earlier.as_ref().map(|it| &it.stats).or(stats.get(label.as_str()).copied()) {
                    Some(kept) => Arc::clone(kept),
                    None => Arc::new(Stats::new(&workload.name, label)),
                };
            routes.push(Arc::new(Route {
                spec: spec.clone(),
                rules: compiler.compile(&spec.rules),
                workload: workload.clone(),
                balancer: balancer.clone(),
                stats,
                hold,
                others: earlier.iter().flat_map(Route::versions).cloned().collect(),
                replaced: AtomicBool::new(false),
            }));
        }
        let draining = backend.draining.iter().map(|id| self.instance(workload, id)).collect();
        Version { routes, draining, hold, probes: BTreeMap::new() }
    }

    fn instance(&mut self, workload: &Arc<Workload>, id: &str) -> Arc<Instance> {
        let known = self.instances.entry((workload.name.clone(), id.to_owned())).or_default();
        known.upgrade().unwrap_or_else(|| {
            let instance = Arc::new(Instance {
                id: id.to_owned(),
                workload: workload.clone(),
                open: AtomicUsize::new(0),
                draining: AtomicBool::new(false),
                requests: AtomicU64::new(0),
            });
            *known = Arc::downgrade(&instance);
            instance
        })
    }

    #[cfg(test)]
    pub(super) fn in_use(&self) -> BTreeSet<String> {
        let live = self.instances.values().filter_map(Weak::upgrade);
        live.filter(|it| it.open.load(std::sync::atomic::Ordering::SeqCst) > 0)
            .map(|it| it.id.clone())
            .collect()
    }

    /// The requests of each instance since the last call.
    pub(super) fn take_requests(&self) -> BTreeMap<String, u64> {
        let live = self.instances.values().filter_map(Weak::upgrade);
        live.map(|it| (it.id.clone(), it.requests.swap(0, Relaxed))).collect()
    }

    /// The statistics of the routes that have had a request.
    pub(super) fn used_routes(&self) -> Vec<Arc<Stats>> {
        let routes = self.current.values().flat_map(|version| &version.routes);
        routes.map(|route| &route.stats).filter(|stats| stats.is_used()).cloned().collect()
    }
}
