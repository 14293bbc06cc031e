//! Decides whether a command may send a checkout's files to an app, which is a deploy in all but name.

use std::{collections::BTreeMap, fs};

use palisade_client::Call;
use palisade_compose::checkout::{Choice, Side, group_of_file};
use serde_json::json;

use super::{
    Mounts, State,
    find::{Kind, Mount},
    replaced::DataDirectory,
};
use crate::{
    commands::{
        app::{
            checkout::History,
            commit::{self, Commit},
        },
        uploads::{
            abridged,
            exchange::{Mention, Outgoing, group_of_directory, is_ignored_file, warn_of_withheld},
        },
    },
    output::{Exit, Failure, Outcome},
};

/// Of a file whose text the cluster keeps.
const TEXT_BYTES_MAX: usize = 16 * 1024;

impl<'a> Mounts<'a> {
    /// Refuses what must not be sent, drops from `states` what the user keeps as deployed, and records the rest.
    pub(super) async fn admit(&self, states: &mut [State<'a>], command: &[String]) -> Outcome {
        let choice = self.choice.to_choice()?;
        if let Some(failure) = self.invalid.clone().filter(|_| !choice.keep_deployed) {
            return Err(failure.note("--keep-deployed does without your mounted files"));
        }
        if self.all.is_empty() && self.changed_copies.is_empty() {
            return Ok(());
        }
        let defaults = self.target.defaults(self.client).await?;
        let scope = defaults.checkout_scope.unwrap_or_default();

        let mut history = History::open(&self.directory, &scope, &self.target.name, choice);
        self.withhold_settings(states, &mut history)?;
        self.check_sender(states, &history.choice)?;
        for (mount, remote) in self.all.iter().filter(|(mount, _)| mount.is_writable) {
            let Some(volume) = self.volume_of(mount) else { continue };
            for (part, _) in &mount.places {
                let directory = DataDirectory {
                    root: Some(&mount.source),
                    shown: &mount.shown,
                    part,
                    volume: &volume,
                    tenant: self.target.whose.tenant.as_deref(),
                    is_deployer: self.is_deployer,
                    mention: Mention { line: command.join(" "), places: mount.places.clone() },
                };
                Box::pin(directory.check(remote, &mut history)).await?;
            }
        }
        self.check_all(states)?;

        if !self.changed(states).is_empty() {
            let call = Call::post(format!("{}/sent-files", self.target.path()));
            let mut input = json!({ "commit": Commit::of(&self.directory) });
            if defaults.takes_ancestry {
                input["files"] = json!(self.sent_copies(states));
            }
            self.client.call(self.target.whose.say(call.json(input))).await?;
        }
        Ok(())
    }

    /// Drops from `states` the settings that a deploy has compared, unless this checkout's owner has changed them since.
    fn withhold_settings(&self, states: &mut [State<'a>], history: &mut History) -> Outcome {
        for ((mount, _), state) in self.all.iter().zip(states) {
            let name = mount.shown.trim_start_matches("./");
            let group = group_of_file(name);
            match (&mount.kind, &mut *state) {
                (Kind::Volume { name, .. }, State::Directory(found)) => {
                    let (compared, plan) = &mut **found;
                    if compared.withhold_settings(&group_of_directory(name), history) {
                        *plan = compared.outgoing();
                    }
                }
                (Kind::Text(deployed), State::File) if history.memory.knows_group(&group) => {
                    let local = fs::read(&mount.source)?;
                    let verdict = history.memory.compare(
                        &group,
                        name,
                        Some(deployed.as_bytes()),
                        Some(&local),
                    );
                    let side = history.choice.side(name, verdict);
                    if side == Some(Side::Local) {
                        history.note_sent_one(&group, name, &local);
                        continue;
                    }
                    *state = State::Current;
                    if side.is_none() {
                        warn_of_withheld(name, verdict);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// By path, the read-only copies that change, each with its text if the cluster can keep that.
    fn sent_copies(&self, states: &[State<'_>]) -> BTreeMap<&str, Option<String>> {
        let mut copies = BTreeMap::new();
        for ((mount, _), state) in self.all.iter().zip(states) {
            let text = match mount.kind {
                _ if !self.has_changes(mount, state) => continue,
                Kind::Volume { .. } | Kind::Empty => continue,
                Kind::Upload(_) => None,
                Kind::Text(_) => fs::read_to_string(&mount.source).ok(),
            };
            copies.insert(mount.shown.as_str(), text.filter(|text| text.len() <= TEXT_BYTES_MAX));
        }
        copies
    }

    /// Changes come only from the deployed branch, unless the user chooses.
    fn check_sender(&self, states: &mut [State<'a>], choice: &Choice) -> Outcome {
        let changed = [self.changed(states), self.changed_copies.clone()].concat();
        if changed.is_empty() || choice.use_local {
            return Ok(());
        }
        let Some(why) = commit::objection(&self.directory, self.commit.as_ref(), self.is_deployer)
        else {
            return Ok(());
        };

        let detail = format!("your files in {} differ from the app's: {why}", abridged(&changed));
        // A task gets its read-only copies only from this checkout.
        if !self.changed_copies.is_empty() {
            return Err(Failure::new(Exit::Conflict, detail).hint(
                "`palisade app run` uses the deployed files; pass --use-local to use this checkout's",
            ));
        }
        if !choice.keep_deployed {
            return Err(Failure::new(Exit::Conflict, detail).hint(Choice::HINT));
        }

        for ((mount, _), state) in self.all.iter().zip(states) {
            match state {
                _ if self.is_only_of_task(mount) => {}
                // What the command writes there is still fetched.
                State::Directory(found) => found.1 = Outgoing::default(),
                _ => *state = State::Current,
            }
        }
        Ok(())
    }

    /// The sources whose changes would reach a deployed service.
    fn changed(&self, states: &[State<'_>]) -> Vec<String> {
        let mut names = Vec::new();
        for ((mount, _), state) in self.all.iter().zip(states) {
            if self.has_changes(mount, state) && !names.contains(&mount.shown) {
                names.push(mount.shown.clone());
            }
        }
        names
    }

    fn has_changes(&self, mount: &Mount, state: &State<'_>) -> bool {
        match state {
            _ if self.is_only_of_task(mount) => false,
            State::Current => false,
            State::Directory(found) => {
                let mut paths = found.1.expected.keys().chain(&found.1.conflicts);
                paths.any(|path| !self.fetched.contains(&mount.source.join(path)))
            }
            State::File if self.fetched.contains(&mount.source) => false,
            State::File => self.is_deployer || !is_ignored_file(&mount.source),
            State::Unreachable(_) => mount.is_undeployed(&self.document),
        }
    }
}
