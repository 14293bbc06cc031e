//! What the routers can connect to.
//!
//! A healthy instance is a candidate in its backend until every router has reported that it has reached it. A router
//! outlives its agent, so the others are also asked whether a disconnected ingress node still listens.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Context, Result, node::Node};
use palisade_inventory::NodeQuestions;
use palisade_node_config::{
    ingress::{Candidate, Report, Unreachable},
    released_text::closed_tcp_port,
};
use palisade_state::View;
use palisade_workloads::{routing::Reachability, spec::WorkloadSpec};

use crate::{
    backends::INSTANCES_MAX,
    members,
    records::{BACKENDS, BackendRow, SettingsRow, get, scoped},
    reports::{self, LISTENERS, Reported},
};

/// For how long after its disconnection a lost node counts as serving, if no router can test it.
const UNKNOWN_MS_MAX: u64 = 10 * 60 * 1000;

/// The name under which routers report on an instance. Another address, port or protocol gives another.
pub(crate) fn name(run: &str, candidate: &Candidate) -> String {
    let handshakes = candidate.handshakes.iter().map(|handshake| {
        with_protocol(&handshake.port.to_string(), handshake.tls.is_some(), handshake.http2)
    });
    let ports =
        Vec::from_iter(candidate.ports.iter().map(u16::to_string).chain(handshakes)).join(",");
    format!("{run}@{}:{ports}", candidate.address)
}

fn with_protocol(port: &str, tls: bool, http2: bool) -> String {
    [port, if tls { "+tls" } else { "" }, if http2 { "+h2" } else { "" }].concat()
}

pub(crate) fn routed_ports(spec: &WorkloadSpec) -> BTreeSet<String> {
    spec.routes
        .iter()
        .map(|route| with_protocol(spec.port_of(route), route.backend_tls, route.http2))
        .collect()
}

/// The backends about which a report has news.
pub(crate) fn news<'a>(before: &'a Report, after: &'a Report) -> BTreeSet<&'a String> {
    let mut keys = BTreeSet::from_iter(before.unreachable.keys().chain(after.unreachable.keys()));
    keys.retain(|key| {
        *key != LISTENERS && before.unreachable.get(*key) != after.unreachable.get(*key)
    });

    for (old, new) in [(&before.drained, &after.drained), (&before.reached, &after.reached)] {
        for (key, names) in new {
            if !old.get(key).is_some_and(|known| names.is_subset(known)) {
                keys.insert(key);
            }
        }
    }
    keys
}

/// The ingress nodes that were listening at their last report.
#[derive(Default)]
pub(crate) struct Routers {
    /// Those that test candidates. A router of 0.3.0 does not.
    testing: Vec<Reported>,
    disconnected: Vec<Reported>,
    now_ms: u64,
}

impl Routers {
    pub(crate) fn read(cx: &Context, view: &View) -> Result<Self> {
        let settings = SettingsRow::read(view)?;
        let (mut testing, mut disconnected) = (Vec::new(), Vec::new());
        for (node, report) in reports::all(cx, view)? {
            if !report.listening || !members::selects(&settings, &node) {
                continue;
            }
            if !node.has_current_reports() {
                disconnected.push((node, report));
            } else if report.probes {
                testing.push((node, report));
            }
        }
        Ok(Self { testing, disconnected, now_ms: view.clock().now_ms })
    }

    /// A node that has not reached a candidate of a backend.
    pub(crate) fn awaited(&self, key: &str, name: &str) -> Option<&Node> {
        let (node, _) = self.testing.iter().find(|(_, report)| !has_reached(report, key, name))?;
        Some(&**node)
    }

    /// Whether a candidate listens: a router has reached it, and any that have not report that they cannot.
    pub(crate) fn is_listening(&self, key: &str, name: &str) -> bool {
        let reports = || self.testing.iter().map(|(_, report)| report);
        let has_failed = |report: &Report| {
            report.unreachable.get(key).is_some_and(|failures| failures.contains_key(name))
        };
        reports().any(|report| has_reached(report, key, name))
            && reports().all(|report| has_reached(report, key, name) || has_failed(report))
    }

    /// Whether the routers can test a node's listener. Any address but the node's own may lead them to themselves.
    fn can_test(&self, (node, report): &Reported) -> bool {
        let address = &report.settings.address;
        let is_own = || {
            *address == node.facts.address
                && self.testing.iter().all(|(_, other)| other.settings.address != *address)
        };
        !self.testing.is_empty() && (matches!(address.as_str(), "" | "0.0.0.0" | "::") || is_own())
    }

    /// The listeners of the disconnected nodes, by node id.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = (String, Candidate)> {
        self.disconnected.iter().filter(|router| self.can_test(router)).map(|(node, report)| {
            let mut candidate = Candidate::default();
            candidate.address.clone_from(&node.facts.address);
            candidate.ports = [report.settings.http_port].into();
            candidate.repeat = true;
            (node.id.key(), candidate)
        })
    }

    /// A node that may be serving an old table.
    pub(crate) fn absent(&self) -> Option<&Node> {
        self.all_absent().next().map(|(node, _)| &**node)
    }

    /// Such a node that has not reached a candidate of a backend.
    pub(crate) fn absent_without(&self, key: &str, name: &str) -> Option<&Node> {
        let (node, _) = self.all_absent().find(|(_, report)| !has_reached(report, key, name))?;
        Some(&**node)
    }

    /// Why a node cannot listen on the port of a TCP route.
    pub(crate) fn listen_failure(&self, port: u16) -> Option<String> {
        for (node, report) in &self.testing {
            for problem in &report.problems {
                if closed_tcp_port(problem) == Some(port) {
                    return Some(format!("the ingress on {} {problem}", node.name));
                }
            }
        }
        None
    }

    fn all_absent(&self) -> impl Iterator<Item = &Reported> {
        self.disconnected.iter().filter(move |router| !self.is_down(router))
    }

    /// Whether the router of a disconnected node counts as stopped.
    fn is_down(&self, router: &Reported) -> bool {
        let (node, _) = router;
        if node.is_presumed_running() {
            return false;
        }
        if !self.can_test(router) {
            return node.away_since_ms().is_none_or(|at_ms| at_ms + UNKNOWN_MS_MAX <= self.now_ms);
        }

        self.testing.iter().all(|(_, report)| {
            let unreachable = report.unreachable.get(LISTENERS);
            unreachable.is_some_and(|nodes| nodes.contains_key(node.id.as_str()))
        })
    }

    /// For each run of a backend's instances, the nodes that cannot connect to it, by name.
    pub(crate) fn failures<'a>(
        &'a self,
        key: &str,
        row: &'a BackendRow,
    ) -> BTreeMap<&'a str, BTreeMap<&'a str, &'a Unreachable>> {
        let mut by_run: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (node, report) in &self.testing {
            for (name, failure) in report.unreachable.get(key).into_iter().flatten() {
                let Some((id, _)) = name.split_once('/') else { continue };
                let known = if name.contains('@') {
                    row.backend.candidates.contains_key(name).then_some(name)
                } else {
                    row.reached.iter().flatten().find(|reached| reached.starts_with(id))
                };
                if let Some(run) = known.and_then(|name| run_of(name)) {
                    by_run.entry(run).or_default().insert(node.name.as_str(), failure);
                }
            }
        }
        by_run
    }
}

fn has_reached(report: &Report, key: &str, name: &str) -> bool {
    report.reached.get(key).is_some_and(|names| names.contains(name))
}

fn run_of(name: &str) -> Option<&str> {
    Some(name.split_once('@')?.0)
}

pub(crate) fn of_workload(
    cx: &Context,
    view: &View,
    spec: &WorkloadSpec,
) -> Result<Option<Reachability>> {
    let key = scoped(&spec.tenant, &spec.name);
    if spec.routes.is_empty() && view.row(BACKENDS.name(), key.as_bytes()).is_none() {
        return Ok(None);
    }
    let routers = Routers::read(cx, view)?;
    if routers.testing.is_empty() && routers.disconnected.is_empty() {
        return Ok(None);
    }

    let mut known = Reachability {
        absent: routers.absent().map(|node| node.name.clone()),
        is_tested: !routers.testing.is_empty(),
        ..Default::default()
    };
    let Some(row) = get(&BACKENDS, view, &key)? else {
        return Ok(Some(known));
    };
    let Some(reached) = &row.reached else { return Ok(None) };

    known.routes_awaited = crate::confirm::awaited((&routers, &key), &row, spec);
    known.routes_failure = crate::confirm::failure(&routers, &row, spec);
    if row.routed_ports != routed_ports(spec) {
        return Ok(Some(known));
    }

    known.awaited_ms = row.awaited_since_ms.map_or(0, |since| routers.now_ms.saturating_sub(since));
    known.is_partial = reached.len() + row.backend.candidates.len() >= INSTANCES_MAX;
    known.reached = reached.iter().filter_map(|name| run_of(name)).map(str::to_owned).collect();
    for name in row.backend.candidates.keys() {
        let Some(run) = run_of(name).map(str::to_owned) else { continue };
        if let Some(node) = routers.awaited(&key, name) {
            known.awaited.insert(run, node.name.clone());
        } else {
            known.reached.insert(run);
        }
    }

    for (run, nodes) in routers.failures(&key, &row) {
        if nodes.len() == routers.testing.len() {
            known.cut_off.insert(run.to_owned());
        }
        let longest = nodes.into_iter().max_by_key(|(_, failure)| failure.seconds);
        if let Some((node, why)) = longest {
            known.failed.insert(run.to_owned(), (node.to_owned(), why.clone()));
        }
    }
    Ok(Some(known))
}
