//! Decides which settings the host should have and when to apply them, and looks for drift.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    time::Duration,
};

use palisade_plan::host::{self, Assigned, Settings, sysctl_path};

use super::{
    journal::Journal,
    machine::Machine,
    pass::{Pass, Seen, files_of},
};
use crate::driver::Problem;

/// How long after a change the replicas must have confirmed it.
pub(super) const CONFIRM_WITHIN: Duration = Duration::from_mins(2);
/// How often a pass that has failed is repeated. It can restart units.
const RETRY_EVERY: Duration = Duration::from_mins(1);
const UNDONE: &str = "the change was undone, because the replicas did not hear from this node for 2 minutes after it";

pub(super) struct Host {
    machine: Machine,
    dir: PathBuf,
    allowed: Vec<&'static str>,
    boot: String,
    /// What is on disk; absent until it has been read.
    journal: Option<Journal>,
    last: Option<Last>,
}

/// The last pass.
struct Last {
    revision: u64,
    is_undone: bool,
    /// When this revision's first pass ended, and when the last did.
    first_at: Duration,
    at: Duration,
    failures: Vec<String>,
    seen: Seen,
}

impl Host {
    pub fn new(machine: Machine, dir: PathBuf, allowed: Vec<&'static str>, boot: String) -> Self {
        Self { machine, dir, allowed, boot, journal: None, last: None }
    }

    /// Does what is due, and returns the node's conditions.
    pub async fn tend(&mut self, wanted: &Assigned, now: Duration) -> Vec<Problem> {
        let (failures, drift) = match self.converge(wanted, now).await {
            Ok(found) => found,
            Err(error) => (vec![format!("cannot use {}: {error}", self.dir.display())], Vec::new()),
        };
        let tried = Vec::from_iter((wanted.revision > 0).then(|| wanted.revision.to_string()));
        let all = [(host::TRIED, tried), (host::FAILED, failures), (host::DRIFT, drift)];
        let all = all.into_iter().filter(|(_, lines)| !lines.is_empty());
        all.map(|(code, lines)| Problem::new(code, lines.join("; "))).collect()
    }

    /// Returns what has failed, and what has drifted.
    async fn converge(
        &mut self,
        wanted: &Assigned,
        now: Duration,
    ) -> io::Result<(Vec<String>, Vec<String>)> {
        let mut journal = self.journal.take().map_or_else(|| Journal::load(&self.dir), Ok)?;
        let (stored, last) =
            (journal.clone(), self.last.take().filter(|last| last.revision == wanted.revision));
        if wanted.is_confirmed || wanted.settings.is_empty() {
            if journal.undone != Some(wanted.revision) {
                journal.proven.clone_from(&wanted.settings);
            }
        } else if journal.proven != wanted.settings
            && last.as_ref().is_some_and(|last| now >= last.first_at + CONFIRM_WITHIN)
        {
            journal.undone = Some(wanted.revision);
        }
        if journal != stored {
            journal.save(&self.dir).await?;
        }
        let is_undone = journal.undone == Some(wanted.revision);
        let (settings, mut failures) =
            self.permitted(if is_undone { &journal.proven } else { &wanted.settings });
        let is_current = |last: &Last| {
            last.is_undone == is_undone && (last.failures.is_empty() || now < last.at + RETRY_EVERY)
        };
        let (last, drift) = match last {
            Some(last) if is_current(&last) => {
                let drift = if last.failures.is_empty() {
                    self.drift(&settings, &last).await
                } else {
                    Vec::new()
                };
                (last, drift)
            }
            earlier => {
                if journal.boot != self.boot {
                    (journal.boot, journal.modules, journal.sysctls) =
                        (self.boot.clone(), BTreeSet::new(), BTreeMap::new());
                }
                let (machine, dir, is_first) = (&self.machine, &self.dir, earlier.is_none());
                let (failures, seen) = Default::default();
                let mut pass =
                    Pass { machine, dir, journal: &mut journal, is_first, failures, seen };
                pass.run(&settings).await?;
                let Pass { failures, seen, .. } = pass;
                let first_at = earlier.map_or(now, |earlier| earlier.first_at);
                (
                    Last {
                        revision: wanted.revision,
                        is_undone,
                        first_at,
                        at: now,
                        failures,
                        seen,
                    },
                    Vec::new(),
                )
            }
        };
        failures.extend(is_undone.then(|| UNDONE.to_owned()));
        failures.extend(last.failures.iter().cloned());
        (self.journal, self.last) = (Some(journal), Some(last));
        Ok((failures, drift))
    }

    /// `HOST-1`: what may be applied, and why the rest is not.
    fn permitted(&self, settings: &Settings) -> (Settings, Vec<String>) {
        if let Some((kind, name, rule)) = settings.problems().first() {
            return (Settings::default(), vec![format!("{kind} {name:?} {rule}")]);
        }
        let (mut own, mut refused) = (settings.clone(), Vec::new());
        for kind in host::KINDS.into_iter().filter(|kind| !self.allowed.contains(kind)) {
            let is_used = match kind {
                "modules" => !std::mem::take(&mut own.modules).is_empty(),
                "sysctls" => !std::mem::take(&mut own.sysctls).is_empty(),
                "files" => !std::mem::take(&mut own.files).is_empty(),
                _ => !std::mem::take(&mut own.units).is_empty(),
            };
            refused.extend(is_used.then_some(kind));
        }
        let why = |kinds: String| {
            format!("this node does not allow {kinds}; its agent needs --allow-host-config {kinds}")
        };
        (own, Vec::from_iter((!refused.is_empty()).then(|| why(refused.join(",")))))
    }

    async fn drift(&self, settings: &Settings, last: &Last) -> Vec<String> {
        let (machine, mut found) = (&self.machine, Vec::new());
        let gone = last.seen.modules.iter().filter(|name| !machine.has_module(name));
        found.extend(gone.map(|name| format!("module {name} is not loaded")));
        for (name, wanted) in &settings.sysctls {
            match machine.sysctl(&sysctl_path(name)) {
                Ok(now) if last.seen.sysctls.get(name) == Some(&now) => {}
                Ok(now) => found.push(format!("{name} is {now}, not {wanted}")),
                Err(error) => found.push(format!("{name}: {error}")),
            }
        }
        for (path, content) in files_of(settings) {
            if machine.file(&path).await.ok() != Some(content) {
                found.push(format!("{path} was changed or removed"));
            }
        }
        for name in settings.units.keys() {
            match machine.unit(name).await {
                Ok((_, true)) => {}
                Ok((state, _)) if state.is_enabled => found.push(format!("{name} is not running")),
                Ok(_) => found.push(format!("{name} is not enabled")),
                Err(error) => found.push(format!("{name}: {error}")),
            }
        }
        found
    }
}
