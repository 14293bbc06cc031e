//! One attempt to bring the host to some settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use palisade_node_config::host::{AGENT_UNIT, Settings, configures_unit, sysctl_path, unit_path};

use super::{
    files::Content,
    guard::{Change, Guard},
    journal::Journal,
    machine::{Machine, words},
};
use crate::system::blocking;

/// The directory, beside the journal, with the last manual edit of each file that was replaced.
pub(super) const EDITED: &str = "edited";
/// The sysctls and modules that an engine turns on only when it starts, and that containers need from then on.
const ENGINE_NEEDS: [&str; 6] = [
    "net/ipv4/ip_forward",
    "net/ipv4/conf/all/forwarding",
    "net/ipv6/conf/all/forwarding",
    "net/bridge/bridge-nf-call-iptables",
    "net/bridge/bridge-nf-call-ip6tables",
    "br_netfilter",
];

/// By absolute path.
type Files = BTreeMap<String, Content>;

/// What the kernel and systemd showed after a pass.
#[derive(Default)]
pub(super) struct Seen {
    /// A value can read differently from how it was written.
    pub sysctls: BTreeMap<String, String>,
    pub modules: BTreeSet<String>,
    pub restarts: BTreeMap<String, u64>,
}

/// A setting that a pass could not apply.
pub(super) struct Failure {
    /// Its name, or [`SYSTEMD`].
    pub setting: String,
    pub error: String,
}

/// Stands for a setting if systemd cannot reload its units.
const SYSTEMD: &str = "systemd";

pub(super) struct Pass<'a> {
    pub machine: &'a Machine,
    pub dir: &'a Path,
    pub journal: &'a mut Journal,
    /// Nothing of this revision has been tried since the agent started.
    pub is_first: bool,
    /// It undoes a change that has cut the node off.
    pub is_undone: bool,
    pub change: Change,
    pub failures: Vec<Failure>,
    pub seen: Seen,
    /// It has changed the agent's own unit, and systemd is about to restart the agent.
    pub is_restarting: bool,
}

/// The files of a configuration, with those of its units.
pub(super) fn files_of(settings: &Settings) -> Files {
    let files = settings.files.iter().map(|(path, file)| {
        (path.clone(), Content::of_text(&file.content, file.permissions().unwrap_or(0o600)))
    });
    let units = settings.units.iter().filter_map(|(name, unit)| {
        Some((unit_path(name), Content::of_text(unit.content.as_ref()?, 0o644)))
    });
    files.chain(units).collect()
}

/// Has systemd read the agent's unit again, and restart it unless that would end the instances.
async fn restart_agent(machine: &Machine) -> io::Result<()> {
    machine.run("systemctl", &["daemon-reload"]).await?;
    let mode = machine.property(AGENT_UNIT, "KillMode").await?;
    if mode != "process" {
        let why = format!(
            "with KillMode={mode} a restart would end the instances; keep KillMode=process"
        );
        return Err(io::Error::other(why));
    }
    machine.run("systemctl", &["restart", "--no-block", "--", AGENT_UNIT]).await.map(drop)
}

/// The result of one setting. The outer error is the journal's, and ends the pass.
type Step = io::Result<io::Result<()>>;

/// Returns the error of a setting from a function that returns a [`Step`].
macro_rules! attempt {
    ($result:expr) => {
        match $result {
            Ok(value) => value,
            Err(error) => return Ok(Err(error)),
        }
    };
}

impl Pass<'_> {
    async fn save(&self) -> io::Result<()> {
        self.journal.save(self.dir).await
    }

    fn note(&mut self, name: &str, result: io::Result<()>) {
        if let Err(error) = result {
            tracing::warn!(setting = name, %error, "cannot apply a setting of the host");
            self.failures.push(Failure { setting: name.to_owned(), error: error.to_string() });
        }
    }

    /// A unit is stopped before its files go, and started after they have come.
    pub async fn run(&mut self, settings: &Settings) -> io::Result<()> {
        let (before, files) = (self.journal.clone(), files_of(settings));
        for name in before.units.keys().filter(|name| !settings.units.contains_key(*name)) {
            let result = self.stop_unit(name).await;
            self.note(name, result);
        }
        for name in &settings.modules {
            let result = self.load(name).await?;
            self.note(name, result);
        }
        self.restore_sysctls(settings).await;
        self.set_sysctls(settings).await?;
        // The state of a unit must be read before its file is written.
        for (name, unit) in &settings.units {
            let result = self.remember_unit(name, &unit.restart_on).await?;
            self.note(name, result);
        }
        let removed = before.files.iter().filter(|(path, _)| !files.contains_key(*path));
        let (own, others): (Vec<_>, Vec<_>) =
            removed.chain(&files).partition(|(path, _)| configures_unit(path, AGENT_UNIT));
        self.set_files(&others, &files).await?;
        self.follow_files(settings).await;
        for name in settings.units.keys() {
            let count = self.machine.restarts(name).await;
            self.seen.restarts.extend(count.map(|count| (name.clone(), count)));
        }
        for name in before.modules.difference(&settings.modules) {
            self.journal.modules.remove(name);
            if !self.is_needed(name)
                && let Err(error) = self.machine.modprobe(&["-r", "--", name]).await
            {
                tracing::warn!(module = name, %error, "a kernel module stays loaded until the next boot");
            }
        }
        // These come last, because the agent restarts for them.
        let result = self.set_own_files(&own, &files).await?;
        self.note(AGENT_UNIT, result);
        if *self.journal == before { Ok(()) } else { self.save().await }
    }

    /// Gives each path its content. One that is not among `declared` gets what it had before, and is forgotten.
    async fn set_files(&mut self, all: &[(&String, &Content)], declared: &Files) -> io::Result<()> {
        for &(path, content) in all {
            let result = self.set_file(path, content).await?;
            if result.is_ok() && !declared.contains_key(path) {
                self.journal.files.remove(path);
                self.journal.written.remove(path);
            }
            self.note(path, result);
        }
        Ok(())
    }

    /// `HOST-7`: sets the files of the agent's own unit under a guard, and has the agent restarted.
    async fn set_own_files(&mut self, own: &[(&String, &Content)], declared: &Files) -> Step {
        let (machine, revision) = (self.machine, self.change.revision);
        if let Some((_, why)) = self.journal.restored.as_ref().filter(|(of, _)| *of == revision) {
            return Ok(Err(io::Error::other(why.clone())));
        }
        let mut earlier = Files::new();
        for &(path, content) in own {
            let now = attempt!(machine.file(path).await);
            earlier.extend((now != *content).then(|| (path.clone(), now)));
        }
        if earlier.is_empty() || !attempt!(machine.runs_in_unit().await) {
            return self.set_files(own, declared).await.map(Ok);
        }

        let guard = Guard { machine, dir: self.dir };
        if let Err(error) = guard.arm(self.change, &earlier).await {
            guard.remove().await?;
            return Ok(Err(io::Error::other(format!(
                "cannot set the timer that guards it: {error}"
            ))));
        }
        self.set_files(own, declared).await?;
        self.journal.changed.retain(|path| !earlier.contains_key(path));
        self.save().await?;

        let Err(error) = restart_agent(machine).await else {
            self.is_restarting = true;
            return Ok(Ok(()));
        };
        for (path, content) in earlier {
            machine.set_file(&path, content).await?;
        }
        machine.run("systemctl", &["daemon-reload"]).await?;
        let why = format!("its files were restored, because {error}");
        self.journal.restored = Some((revision, why.clone()));
        self.save().await?;
        guard.disarm().await?;
        Ok(Err(io::Error::other(why)))
    }

    async fn load(&mut self, name: &str) -> Step {
        if !self.machine.has_module(name) {
            if self.journal.modules.insert(name.to_owned()) {
                self.save().await?;
            }
            attempt!(self.machine.modprobe(&["--", name]).await);
        }
        // Only a module that can be seen can be missed later.
        self.seen.modules.extend(self.machine.has_module(name).then(|| name.to_owned()));
        Ok(Ok(()))
    }

    fn is_needed(&self, name: &str) -> bool {
        !self.is_undone && ENGINE_NEEDS.contains(&name) && (self.machine.has_engine)()
    }

    async fn restore_sysctls(&mut self, settings: &Settings) {
        let mut removed = self.journal.sysctls.clone();
        for name in settings.sysctls.keys() {
            removed.remove(&sysctl_path(name));
        }
        // Twice, since one can overwrite another.
        for is_last in [false, true] {
            for (path, earlier) in &removed {
                let stays = (earlier == "0" && self.is_needed(path))
                    || palisade_state::planted::named("host-value-not-restored");
                // A parameter goes with its module or its network interface.
                let is_due = !stays && self.machine.sysctl(path).is_ok_and(|now| now != *earlier);
                let result =
                    if is_due { self.machine.set_sysctl(path, earlier).await } else { Ok(()) };
                if is_last {
                    if result.is_ok() {
                        self.journal.sysctls.remove(path);
                    }
                    self.note(path, result);
                }
            }
        }
    }

    /// One can overwrite others, as `ip_forward` does those of each interface. These are set again.
    async fn set_sysctls(&mut self, settings: &Settings) -> io::Result<()> {
        let machine = self.machine;
        let read = |name: &str| machine.sysctl(&sysctl_path(name)).ok();
        let mut due =
            Vec::from_iter(settings.sysctls.iter().map(|(name, value)| (name, value, read(name))));
        for _ in 0..2 {
            for (name, value, earlier) in &due {
                let result = self.set_sysctl(name, value, earlier.clone()).await?;
                self.note(name, result);
            }
            let seen = &self.seen.sysctls;
            due.retain(|(name, ..)| {
                seen.get(*name).is_some_and(|set| read(name).as_ref() != Some(set))
            });
        }
        Ok(())
    }

    async fn set_sysctl(&mut self, name: &str, value: &str, earlier: Option<String>) -> Step {
        let (path, value) = (sysctl_path(name), words(value));
        let now = attempt!(self.machine.sysctl(&path));
        // The kernel would take the first numbers, and ignore the rest.
        let count = now.split(' ').count();
        let is_numeric =
            |text: &str| text.split(' ').take(count).all(|word| word.parse::<i128>().is_ok());
        if is_numeric(&now) && is_numeric(&value) && value.split(' ').count() > count {
            let why = format!("{value:?} has too many values; the kernel takes {count}");
            return Ok(Err(io::Error::other(why)));
        }
        if now != value {
            if !self.journal.sysctls.contains_key(&path) {
                self.journal.sysctls.insert(path.clone(), earlier.unwrap_or(now));
                self.save().await?;
            }
            attempt!(self.machine.set_sysctl(&path, &value).await);
        }
        self.seen.sysctls.insert(name.to_owned(), attempt!(self.machine.sysctl(&path)));
        Ok(Ok(()))
    }

    async fn set_file(&mut self, path: &str, content: &Content) -> Step {
        let now = attempt!(self.machine.file(path).await);
        let is_new = !self.journal.files.contains_key(path);
        let differs = now != *content;
        let is_edited = self.journal.written.get(path).is_some_and(|written| *written != now);
        if differs && is_edited && now != Content::Absent {
            let (edit, dir, file) = (now.clone(), self.dir.join(EDITED), path.to_owned());
            tracing::warn!(path, below = %dir.display(), "saving a manual edit before it is replaced");
            let saved = blocking(move || edit.save_below(&dir, &file)).await.flatten();
            attempt!(saved.map_err(|error| io::Error::other(format!(
                "cannot save its manual edit: {error}"
            ))));
        }
        self.journal.files.entry(path.to_owned()).or_insert(now);
        if (differs && self.journal.changed.insert(path.to_owned())) || is_new {
            self.save().await?;
        }
        if differs {
            attempt!(self.machine.set_file(path, content.clone()).await);
        }
        self.journal.written.insert(path.to_owned(), content.clone());
        Ok(Ok(()))
    }

    async fn remember_unit(&mut self, name: &str, watched: &BTreeSet<String>) -> Step {
        let before = self.journal.clone();
        if !self.journal.units.contains_key(name) {
            let (state, _) = attempt!(self.machine.unit(name).await);
            self.journal.units.insert(name.to_owned(), state);
        }
        self.journal.watched.entry(name.to_owned()).or_default().extend(watched.iter().cloned());
        if *self.journal != before {
            self.save().await?;
        }
        Ok(Ok(()))
    }

    /// Stops and disables a unit that is no longer declared, if it was so before.
    async fn stop_unit(&self, name: &str) -> io::Result<()> {
        let earlier = self.journal.units.get(name).copied().unwrap_or_default();
        let (now, _) = self.machine.unit(name).await?;
        if !earlier.is_active && (now.is_active || now.is_enabled) {
            self.machine.systemctl("stop", name).await?;
        }
        if !earlier.is_enabled && now.is_enabled {
            self.machine.systemctl("disable", name).await?;
        }
        Ok(())
    }

    /// Has systemd read the changed files, and starts or restarts the units.
    async fn follow_files(&mut self, settings: &Settings) {
        let (failed, changed) = (self.failures.len(), self.journal.changed.clone());
        if changed.iter().any(|path| path.starts_with(&unit_path(""))) {
            let result = self.machine.run("systemctl", &["daemon-reload"]).await.map(drop);
            self.note(SYSTEMD, result);
        }
        for (name, earlier) in self.journal.units.clone() {
            let watched = self.journal.watched.get(&name).into_iter().flatten();
            let is_stale = watched.chain([&unit_path(&name)]).any(|path| changed.contains(path));
            let result = match settings.units.get(&name) {
                Some(_) => self.start_unit(&name, is_stale).await,
                None if earlier.is_active && is_stale => {
                    self.machine.systemctl("restart", &name).await
                }
                None => Ok(()),
            };
            if result.is_ok() && !self.failures.iter().any(|one| one.setting == name) {
                match settings.units.get(&name) {
                    Some(unit) => {
                        _ = self.journal.watched.insert(name.clone(), unit.restart_on.clone())
                    }
                    None => {
                        _ = (self.journal.units.remove(&name), self.journal.watched.remove(&name))
                    }
                }
            }
            self.note(&name, result);
        }
        // A unit that has failed is not running, so the next pass starts it. The others must not restart again.
        if !self.failures[failed..].iter().any(|one| one.setting == SYSTEMD) {
            self.journal.changed.clear();
        }
    }

    async fn start_unit(&self, name: &str, is_stale: bool) -> io::Result<()> {
        let (state, is_fine) = self.machine.unit(name).await?;
        if !state.is_enabled {
            self.machine.systemctl("enable", name).await?;
        }
        // A one-shot unit looks the same before and after its run.
        if is_stale || (!state.is_active && (self.is_first || !is_fine)) {
            self.machine.systemctl(if is_stale { "restart" } else { "start" }, name).await?;
        }
        match self.machine.unit(name).await? {
            (_, true) => Ok(()),
            _ => Err(io::Error::other(format!(
                "it does not stay running; see `journalctl -u {name}`"
            ))),
        }
    }
}
