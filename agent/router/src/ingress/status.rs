//! Keeps the [`Report`] current.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, atomic::Ordering::SeqCst},
};

use palisade_node_config::ingress::{AddressReport, Report, Settings, Unreachable};
use tokio::sync::watch;

use super::{backends::Change, balance::Instance, lock};

/// The report is stored in the cluster's state, so it lists only this many problems.
const PROBLEMS: usize = 20;

/// Publishes the report. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Status {
    report: watch::Sender<Report>,
    problems: Arc<Mutex<Problems>>,
}

#[derive(Default)]
struct Problems {
    listeners: Vec<String>,
    settings: Vec<String>,
    certificates: Vec<String>,
}

impl Status {
    pub(super) fn subscribe(&self) -> watch::Receiver<Report> {
        self.report.subscribe()
    }

    pub(super) fn set_settings(&self, settings: Settings, problems: Vec<String>) {
        let problems = self.problems(|all| all.settings = problems);
        self.report.send_if_modified(|report| {
            report.probes = settings != Settings::default();
            set(&mut report.settings, settings) | set(&mut report.problems, problems)
        });
    }

    pub(super) fn set_listeners(&self, listening: bool, problems: Vec<String>) {
        let problems = self.problems(|all| all.listeners = problems);
        self.report.send_if_modified(|report| {
            set(&mut report.listening, listening) | set(&mut report.problems, problems)
        });
    }

    pub(super) fn set_addresses(&self, addresses: Vec<AddressReport>) {
        self.report.send_if_modified(|report| set(&mut report.addresses, addresses));
    }

    pub(super) fn set_failing(&self, failing: BTreeMap<String, BTreeSet<String>>) {
        self.report.send_if_modified(|report| set(&mut report.failing, failing));
    }

    pub(super) fn set_certificate_problems(&self, problems: Vec<String>) {
        let problems = self.problems(|all| all.certificates = problems);
        self.report.send_if_modified(|report| set(&mut report.problems, problems));
    }

    /// Sets or removes the result of a test. A failure changes the report only when its age does.
    pub(super) fn set_reach(
        &self,
        backend: &str,
        name: &str,
        result: Option<Result<(), Unreachable>>,
    ) {
        self.report.send_if_modified(|report| {
            let mut reached = report.reached.remove(backend).unwrap_or_default();
            let mut failed = report.unreachable.remove(backend).unwrap_or_default();
            let modified = match result {
                None => reached.remove(name) | failed.remove(name).is_some(),
                Some(Ok(())) => reached.insert(name.to_owned()) | failed.remove(name).is_some(),
                Some(Err(new)) if failed.get(name).is_some_and(|it| it.seconds == new.seconds) => {
                    false
                }
                Some(Err(new)) => {
                    reached.remove(name);
                    failed.insert(name.to_owned(), new);
                    true
                }
            };
            report.reached.extend((!reached.is_empty()).then(|| (backend.to_owned(), reached)));
            report.unreachable.extend((!failed.is_empty()).then(|| (backend.to_owned(), failed)));
            modified
        });
    }

    /// Changes one kind of problem, and returns the list for the report.
    fn problems(&self, change: impl FnOnce(&mut Problems)) -> Vec<String> {
        let mut all = lock(&self.problems);
        change(&mut all);
        let mut each = all.listeners.iter().chain(&all.settings).chain(&all.certificates);
        let mut listed: Vec<String> = each.by_ref().take(PROBLEMS).cloned().collect();
        let more = each.count();
        if more > 0 {
            listed.push(format!("{more} more problems; fix those above to see them"));
        }
        listed
    }

    /// Marks the draining instances of these backends, and reports those that are idle.
    ///
    /// This sets `draining` and then reads `open`; the end of a request lowers `open` and then reads `draining`. So
    /// at least one of the two sees that the instance has drained.
    pub(super) fn set_draining(&self, changes: &[Change]) {
        self.report.send_if_modified(|report| {
            let mut modified = false;
            for Change { name, old, new } in changes {
                old.draining.iter().for_each(|instance| instance.draining.store(false, SeqCst));
                new.draining.iter().for_each(|instance| instance.draining.store(true, SeqCst));
                let idle = new.draining.iter().filter(|instance| instance.is_drained());
                let idle: BTreeSet<String> = idle.map(|instance| instance.id.clone()).collect();
                modified |= report.drained.remove(name).unwrap_or_default() != idle;
                if !idle.is_empty() {
                    report.drained.insert(name.clone(), idle);
                }
            }
            modified
        });
    }

    /// Called when the last request of an instance has ended. The report's lock orders this with `set_draining`.
    pub(super) fn went_idle(&self, instance: &Instance) {
        if !instance.draining.load(SeqCst) {
            return;
        }
        self.report.send_if_modified(|report| {
            instance.is_drained() && {
                let drained = report.drained.entry(instance.workload.name.clone()).or_default();
                drained.insert(instance.id.clone())
            }
        });
    }
}

/// Returns whether the value changed.
fn set<T: PartialEq>(place: &mut T, value: T) -> bool {
    let changed = *place != value;
    *place = value;
    changed
}
