//! Decides which settings the host should have and when to apply them, and looks for drift.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    time::Duration,
};

use palisade_node_config::host::{self, Assigned, Settings, sysctl_path};

use super::{
    guard::{self, Change, Guard, Stage},
    journal::Journal,
    machine::Machine,
    pass::{EDITED, Failure, Pass, Seen, files_of},
};
use crate::driver::Problem;

/// How long after a change the replicas must have confirmed it.
pub(super) const CONFIRM_WITHIN: Duration = Duration::from_mins(2);
/// How often a pass that has failed is repeated. It can restart units.
const RETRY_EVERY: Duration = Duration::from_mins(1);
/// A unit can act, such as by loading a firewall, some time after it has started.
const UNITS_ACT_WITHIN: Duration = Duration::from_secs(10);
const RESTART_SHOWN_FOR: Duration = Duration::from_mins(10);
const CUT_OFF: &str = "this node cannot open a new connection to a replica, and undoes the change if that lasts 2 minutes";
const UNDONE: &str =
    "the change was undone, because this node could not reach the replicas for 2 minutes after it";

pub(super) struct Host {
    machine: Machine,
    dir: PathBuf,
    allowed: Vec<&'static str>,
    boot: String,
    /// What is on disk; absent until it has been read.
    journal: Option<Journal>,
    last: Option<Last>,
    /// This process has changed its own unit, and waits to be restarted.
    is_restarting: bool,
}

/// The last pass.
struct Last {
    revision: u64,
    is_undone: bool,
    is_proven: bool,
    is_restarting: bool,
    /// When the wait for proof began, and when the last pass did.
    first_at: Duration,
    at: Duration,
    failures: Vec<Failure>,
    seen: Seen,
    /// When a unit was last found restarted.
    restarted: BTreeMap<String, Duration>,
}

impl Host {
    pub fn new(machine: Machine, dir: PathBuf, allowed: Vec<&'static str>, boot: String) -> Self {
        Self { machine, dir, allowed, boot, journal: None, last: None, is_restarting: false }
    }

    /// Does what is due, and returns the node's conditions. It has none to report while a change of the agent's own unit
    /// is undecided.
    pub(crate) async fn tend(&mut self, wanted: &Assigned, now: Duration) -> Option<Vec<Problem>> {
        let (failures, drift) = match self.converge(wanted, now).await {
            Ok(found) => found?,
            Err(error) => (vec![format!("cannot use {}: {error}", self.dir.display())], Vec::new()),
        };
        let tried = Vec::from_iter((wanted.revision > 0).then(|| wanted.revision.to_string()));
        let all = [(host::TRIED, tried), (host::FAILED, failures), (host::DRIFT, drift)];
        let all = all.into_iter().filter(|(_, lines)| !lines.is_empty());
        Some(all.map(|(code, lines)| Problem::new(code, lines.join("; "))).collect())
    }

    /// `HOST-7`: keeps a change of the agent's unit that has worked, or records that it was undone. Returns false while
    /// that is undecided.
    async fn settle_guard(&self, journal: &mut Journal) -> io::Result<bool> {
        let (machine, guard) = (&self.machine, Guard { machine: &self.machine, dir: &self.dir });
        match guard.stage()? {
            None => Ok(true),
            Some((Stage::Armed, change)) => {
                let has_worked = (self.allowed.contains(&"files") || !change.allowed_files)
                    // Otherwise the last agent has ended before systemd read the change.
                    && machine.property(host::AGENT_UNIT, "NeedDaemonReload").await? != "yes"
                    && (machine.can_connect)().await;
                Ok(has_worked && guard.disarm().await?)
            }
            Some((Stage::Restoring, _)) => Ok(false),
            Some((Stage::Restored, change)) => {
                let why = format!(
                    "its files were restored, because with them the agent did not connect and allow files within {} s; \
                     see `journalctl -u palisade-agent`",
                    guard::SECONDS
                );
                journal.restored = Some((change.revision, why));
                journal.save(&self.dir).await?;
                guard.remove().await.map(|()| true)
            }
        }
    }

    /// Returns what has failed, and what has drifted.
    async fn converge(
        &mut self,
        wanted: &Assigned,
        now: Duration,
    ) -> io::Result<Option<(Vec<String>, Vec<String>)>> {
        let mut journal = self.journal.take().map_or_else(|| Journal::load(&self.dir), Ok)?;
        if self.is_restarting || !self.settle_guard(&mut journal).await? {
            return Ok(None);
        }
        let earlier = self.last.take().filter(|last| last.revision == wanted.revision);
        let mut last = self.apply(&mut journal, wanted, earlier, now).await?;
        let is_cut_off =
            !last.is_restarting && self.prove(&mut journal, wanted, &mut last, now).await?;
        // Undoes it, if that has just become due.
        let mut last = self.apply(&mut journal, wanted, Some(last), now).await?;
        if last.is_restarting {
            self.is_restarting = true;
            return Ok(None);
        }
        let (settings, mut failures) =
            self.permitted(if last.is_undone { &journal.proven } else { &wanted.settings });
        let drift = if last.failures.is_empty() {
            self.drift(&settings, &mut last, now).await
        } else {
            Vec::new()
        };
        if last.is_undone || is_cut_off {
            failures.push(if last.is_undone { UNDONE } else { CUT_OFF }.to_owned());
        }
        failures.extend(last.failures.iter().map(|one| format!("{}: {}", one.setting, one.error)));
        (self.journal, self.last) = (Some(journal), Some(last));
        Ok(Some((failures, drift)))
    }

    /// Runs a pass if one is due.
    async fn apply(
        &self,
        journal: &mut Journal,
        wanted: &Assigned,
        mut earlier: Option<Last>,
        now: Duration,
    ) -> io::Result<Last> {
        let (revision, is_undone) = (wanted.revision, journal.undone == Some(wanted.revision));
        if let Some(current) = earlier.take_if(|last| {
            last.is_undone == is_undone && (last.failures.is_empty() || now < last.at + RETRY_EVERY)
        }) {
            return Ok(current);
        }
        let (settings, _) =
            self.permitted(if is_undone { &journal.proven } else { &wanted.settings });
        if journal.boot != self.boot {
            (journal.boot, journal.modules, journal.sysctls) =
                (self.boot.clone(), BTreeSet::new(), BTreeMap::new());
        }
        let (machine, dir, is_first) = (&self.machine, &self.dir, earlier.is_none());
        let (failures, seen, restarted) = Default::default();
        let change = Change { revision, allowed_files: self.allowed.contains(&"files") };
        let mut pass = Pass {
            machine,
            dir,
            journal,
            is_first,
            is_undone,
            change,
            failures,
            seen,
            is_restarting: false,
        };
        pass.run(&settings).await?;
        let Pass { failures, seen, is_restarting, .. } = pass;
        // A setting that works at last must be proven too.
        let same = earlier.filter(|last| !last.is_proven || last.failures.len() <= failures.len());
        let (first_at, is_proven) =
            same.map_or((now, false), |last| (last.first_at, last.is_proven));
        Ok(Last {
            revision,
            is_undone,
            is_proven,
            is_restarting,
            first_at,
            at: now,
            failures,
            seen,
            restarted,
        })
    }

    /// `HOST-4`: records a change as proven, or as to be undone. Returns whether it has cut the node off.
    async fn prove(
        &self,
        journal: &mut Journal,
        wanted: &Assigned,
        last: &mut Last,
        now: Duration,
    ) -> io::Result<bool> {
        let settings = &wanted.settings;
        if last.is_undone || last.is_proven || journal.proven == *settings {
            return Ok(false);
        }
        let is_cut_off = !settings.is_empty() && !(self.machine.can_connect)().await;
        let has_acted = settings.units.is_empty() || now >= last.first_at + UNITS_ACT_WITHIN;
        if settings.is_empty() || (wanted.is_confirmed && has_acted && !is_cut_off) {
            last.is_proven = true;
            journal.proven.clone_from(settings);
            // What a unit does is unknown until it has run.
            journal
                .proven
                .units
                .retain(|name, _| !last.failures.iter().any(|one| one.setting == *name));
            journal.save(&self.dir).await?;
        } else if now >= last.first_at + CONFIRM_WITHIN {
            journal.undone = Some(wanted.revision);
            journal.save(&self.dir).await?;
        }
        Ok(is_cut_off)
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
            let hint = crate::config::how_to_allow(&format!("--allow-host-config {kinds}"));
            format!("this node does not allow {kinds}; {hint}")
        };
        (own, Vec::from_iter((!refused.is_empty()).then(|| why(refused.join(",")))))
    }

    async fn drift(&self, settings: &Settings, last: &mut Last, now: Duration) -> Vec<String> {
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
                let dir = self.dir.join(EDITED);
                found.push(format!(
                    "{path} was changed or removed (the next change moves an edit to {})",
                    dir.display()
                ));
            }
        }
        for name in settings.units.keys() {
            if let Some(count) = machine.restarts(name).await
                && last.seen.restarts.insert(name.clone(), count).is_some_and(|seen| count > seen)
            {
                last.restarted.insert(name.clone(), now);
            }
            if last.restarted.get(name).is_some_and(|at| now < *at + RESTART_SHOWN_FOR) {
                found.push(format!("{name} exited and was restarted; see `journalctl -u {name}`"));
                continue;
            }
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
