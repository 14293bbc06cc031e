//! Keeps a checkout's own settings in a writable directory, such as its `.env`, from replacing the deployed ones.

use std::path::{Path, PathBuf};

use palisade_compose::checkout::{Side, Verdict};
use palisade_mirror::listing::{Listing, is_same};

use super::{
    Compared,
    plan::DeployedFile,
    unreadable,
    zones::{Zone, Zones},
};
use crate::{
    commands::{
        app::checkout::{History, is_ci},
        uploads::{engine::no_temporary_file, ignored::ignored_files, index::list, pack::StandIns},
    },
    output::{self, Exit, Failure, Outcome},
};

/// The group of a directory's settings in a checkout's history. `volume` is a short name.
pub(in crate::commands) fn group_of_directory(volume: &str) -> String {
    format!("directory {volume}")
}

/// For a setting that a command does not send, although its owner has changed it.
pub(in crate::commands) fn warn_of_withheld(path: &str, verdict: Verdict) {
    output::warn(
        output::Harmless,
        format!("{path} is not sent, because it {}; --use-local sends it", verdict.reason()),
    );
}

/// The settings in a directory: the project's, and the single files that Git ignores.
pub(in crate::commands::uploads) fn settings_in(
    root: &Path,
    history: &History,
) -> Outcome<Listing> {
    let mut paths = if is_ci() { Vec::new() } else { ignored_files(root) };
    if !paths.is_empty() {
        let zones = Zones::read(root, paths.iter());
        paths.retain(|path| matches!(zones.of(path), Zone::File(_)));
    }
    if let Ok(root) = root.canonicalize() {
        let within = history.settings.iter().filter_map(|path| path.strip_prefix(&root).ok());
        paths.extend(within.map(|path| path.display().to_string()));
    }
    if paths.is_empty() {
        return Ok(Listing::new());
    }

    let mut listing = list(root).map_err(|error| unreadable(root, &error))?;
    Ok(paths.iter().filter_map(|path| listing.remove_entry(path)).collect())
}

/// The deployed settings that a deploy sends again, in place of the checkout's.
#[derive(Default)]
pub(in crate::commands::uploads) struct KeptSettings {
    pub stand_ins: StandIns,
    /// It has their files.
    _directory: Option<tempfile::TempDir>,
}

impl Compared<'_> {
    /// `None` if the setting is as deployed, or is not compared.
    fn verdict(&self, group: &str, path: &str, history: &History) -> Option<Verdict> {
        let DeployedFile(deployed) = self.sides.deployed_setting(path)?;
        let local = self.sides.local.get(path)?.content.as_deref();
        match history.memory.compare(
            group,
            path,
            deployed.map(str::as_bytes),
            local.map(str::as_bytes),
        ) {
            _ if is_same(deployed, local) => None,
            // Checkouts have many ignored files that the app has never had, such as logs.
            Verdict::NoHistory if deployed.is_none() && !history.choice.use_local => {
                Some(Verdict::Untouched)
            }
            verdict => Some(verdict),
        }
    }

    /// From now on, the directory counts as having what the copy has at a path.
    fn assume_deployed(&mut self, path: &str) {
        match self.sides.remote.entries.get(path) {
            Some(entry) => self.sides.local.insert(path.to_owned(), entry.clone()),
            None => self.sides.local.remove(path),
        };
    }

    /// For a deploy: fetches the settings that stay as they are deployed, and puts them into the directory's `listing`.
    pub(in crate::commands::uploads) async fn keep_settings(
        &mut self,
        (group, settings): (&str, &Listing),
        history: &History,
        listing: &mut Listing,
    ) -> Outcome<KeptSettings> {
        let mut kept = self.missing_settings(group, history);
        for path in settings.keys() {
            if let Some(verdict) = self.verdict(group, path, history)
                && history.choose(path, verdict)? == Side::Deployed
            {
                kept.push(path.clone());
            }
        }
        if kept.is_empty() {
            return Ok(KeptSettings::default());
        }

        let directory = tempfile::tempdir().map_err(|error| no_temporary_file(&error))?;
        let wanted = kept.iter().filter(|path| self.sides.remote.entries.contains_key(*path));
        let received = self
            .remote
            .get(directory.path(), wanted.map(|path| (path.clone(), None)).collect())
            .await?;
        if let Some(path) = received.refused.keys().next() {
            let detail = format!("cannot keep the deployed {path}: it is changing, or is a link");
            return Err(Failure::new(Exit::Conflict, detail)
                .hint("move this checkout's file out of the project"));
        }

        let mut stand_ins = StandIns::new();
        for path in kept {
            let content = received.done.get(&path).cloned().flatten();
            stand_ins.insert(
                PathBuf::from(&path),
                content.as_ref().map(|_| directory.path().join(&path)),
            );
            self.assume_deployed(&path);
            match content {
                Some(content) => listing.insert(path, content),
                None => listing.remove(&path),
            };
        }
        Ok(KeptSettings { stand_ins, _directory: Some(directory) })
    }

    /// Those of the paths that are single files which Git ignores.
    fn ignored_among(&self, mut paths: Vec<&String>) -> Vec<String> {
        if !paths.is_empty() {
            let zones = Zones::read(&self.root, paths.iter().copied());
            paths.retain(|path| matches!(zones.of(path), Zone::File(_)));
        }
        paths.into_iter().cloned().collect()
    }

    /// The deployed settings that this checkout has never had, as in a fresh clone.
    fn missing_settings(&self, group: &str, history: &History) -> Vec<String> {
        let is_missing = |path: &&String| {
            !self.sides.local.contains_key(*path)
                && !history.memory.knows(group, path)
                && self.sides.deployed_setting(path).is_some()
                && self.sides.remote.entries.get(*path).is_some_and(|entry| entry.bytes > 0)
                && self.root.join(path).parent().is_some_and(Path::is_dir)
        };
        self.ignored_among(self.sides.remote.sent.files.keys().filter(is_missing).collect())
    }

    /// For a command: leaves out the settings, unless only this checkout has changed them since its last deploy. Returns
    /// whether it leaves out any.
    pub(in crate::commands) fn withhold_settings(
        &mut self,
        group: &str,
        history: &mut History,
    ) -> bool {
        if !history.memory.knows_group(group) {
            return false;
        }
        let (known, others): (Vec<_>, Vec<_>) = self
            .sides
            .differences()
            .into_iter()
            .partition(|path| history.memory.knows(group, path));
        let mut settings = self.ignored_among(others);
        settings.extend(known.into_iter().cloned());

        let mut withholds = false;
        for path in settings {
            let Some(verdict) = self.verdict(group, &path, history) else { continue };
            let side = history.choice.side(&path, verdict);
            if side.is_none() {
                warn_of_withheld(&path, verdict);
            }
            if side != Some(Side::Local) {
                self.assume_deployed(&path);
                withholds = true;
            } else if let Some(content) =
                self.sides.local.get(&path).and_then(|entry| entry.content.as_ref())
            {
                history.note_sent_one(group, &path, content.as_bytes());
            }
        }
        withholds
    }
}
