//! Keeps what a checkout remembers of an app. [`palisade_compose::checkout`] has the comparison that uses it.
//!
//! The file is in the user's state directory, so no commit, build or mounted directory takes it along.

use std::{
    collections::BTreeSet,
    env, fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use palisade_client::edge;
use palisade_compose::checkout::{Choice, Hashes, Memory, Seen, Side, Verdict};
use sha2::{Digest, Sha256};

use crate::output::{self, Exit, Failure, Outcome};

/// The flags that choose between this checkout's inputs and the deployed ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub(super) struct ChoiceFlags {
    /// Deploy this checkout's variables and files where they conflict with the deployed ones; with names, deploy those in any case
    #[arg(long, value_name = "NAME,…", num_args = 0.., require_equals = true, value_delimiter = ',')]
    use_local: Option<Vec<String>>,
    /// Keep the deployed variables and files where they conflict with this checkout's
    #[arg(long)]
    keep_deployed: bool,
}

impl ChoiceFlags {
    /// For a command that reads the files and deploys nothing, so that no conflict stops it.
    pub const KEEP_DEPLOYED: Self = Self { use_local: None, keep_deployed: true };

    pub fn to_choice(&self) -> Outcome<Choice> {
        let use_local = self.use_local.as_ref().is_some_and(Vec::is_empty);
        if use_local && self.keep_deployed {
            return Err(Failure::usage("cannot combine --use-local and --keep-deployed")
                .hint("pass --use-local=NAME for each that is to come from this checkout"));
        }
        let named = self.use_local.iter().flatten().cloned().collect();
        Ok(Choice { use_local, named, keep_deployed: self.keep_deployed })
    }
}

/// A checkout's history of one app in one cluster, during one command.
#[derive(Clone)]
pub(in crate::commands) struct History {
    pub memory: Memory,
    pub choice: Choice,
    /// The files that the project names, and that are settings. The paths are canonical.
    pub settings: BTreeSet<PathBuf>,
    /// The groups of inputs that count once this command has deployed them.
    to_deploy: Hashes,
    file: Option<PathBuf>,
}

impl History {
    /// `scope` names the cluster and the tenant. A checkout whose file is lost or damaged has no history.
    pub fn open(directory: &Path, scope: &str, app: &str, choice: Choice) -> Self {
        let file = file_of(directory, scope, app);
        let stored = file.as_ref().and_then(|file| fs::read(file).ok());
        let memory = stored.and_then(|json| serde_json::from_slice(&json).ok());
        Self {
            memory: memory.unwrap_or_else(|| Memory::new(hex::encode(edge::random_bytes::<32>()))),
            choice,
            settings: BTreeSet::new(),
            to_deploy: Hashes::new(),
            file,
        }
    }

    /// One that lasts only for a test.
    #[cfg(test)]
    pub fn unsaved(memory: Memory) -> Self {
        Self {
            memory,
            choice: Choice::default(),
            settings: BTreeSet::new(),
            to_deploy: Hashes::new(),
            file: None,
        }
    }

    /// Records at once what agrees with the cluster, and keeps the rest for a deploy.
    pub fn note(&mut self, seen: Seen) {
        self.update(|memory, _| memory.settle(&seen.agreed));
        self.to_deploy.extend(seen.to_deploy);
    }

    /// Notes all inputs of a group, each a name and a value, for a deploy.
    pub fn note_group<'a>(
        &mut self,
        group: &str,
        inputs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) {
        let hash = |(name, value): (&str, &str)| {
            (name.to_owned(), self.memory.hash(name, value.as_bytes()))
        };
        let hashes = inputs.into_iter().map(hash).collect();
        self.to_deploy.insert(group.to_owned(), hashes);
    }

    /// One input is about to be sent without a deploy.
    pub fn note_sent_one(&mut self, group: &str, name: &str, value: &[u8]) {
        self.update(|memory, _| memory.send_one(group, name, value));
    }

    pub fn is_setting(&self, path: &Path) -> bool {
        path.canonicalize().is_ok_and(|path| self.settings.contains(&path))
    }

    /// Whose version of a file to take. It fails if the user must choose, and says so if the deployed one stays.
    pub fn choose(&self, name: &str, verdict: Verdict) -> Outcome<Side> {
        let side = self.choice.side(name, verdict).ok_or_else(|| {
            Failure::new(Exit::Conflict, format!("{name} {}", verdict.reason())).hint(Choice::HINT)
        })?;
        if side == Side::Deployed {
            output::say(format!(
                "note: the file {name} stays as it is deployed, although this checkout differs; --use-local={name} replaces it"
            ));
        }
        Ok(side)
    }

    /// The deploy is about to start.
    pub fn note_sent(&mut self) {
        self.update(Memory::send);
    }

    /// The deploy has succeeded, or had nothing to do.
    pub fn note_deployed(&mut self) {
        self.update(Memory::settle);
    }

    /// A history that cannot be saved leads at worst to a refusal, so the command continues.
    fn update(&mut self, change: impl FnOnce(&mut Memory, &Hashes)) {
        let before = self.memory.clone();
        change(&mut self.memory, &self.to_deploy);
        if let Some(file) = self.file.as_ref().filter(|_| self.memory != before)
            && let Err(error) = save(file, &self.memory)
        {
            output::say(format!(
                "note: cannot write {}, so the next edit here may need --use-local: {error}",
                file.display()
            ));
            self.file = None;
        }
    }
}

/// Whether this is a job of a CI system, whose checkout has no files of a person.
pub(in crate::commands) fn is_ci() -> bool {
    env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.to_lowercase().as_str()))
}

fn save(file: &Path, memory: &Memory) -> io::Result<()> {
    fs::create_dir_all(file.parent().unwrap_or(file))?;
    palisade_files::replace(file, &serde_json::to_vec(memory)?, 0o600)
}

fn file_of(directory: &Path, scope: &str, app: &str) -> Option<PathBuf> {
    let directory = Path::new(".").join(directory).canonicalize().ok()?;
    let found = fs::metadata(&directory).ok()?;
    // A moved checkout keeps its history, and a new clone at the same path has none. Inodes are used again, so one
    // counts only with its time of birth, or else its path.
    let identity = match found.created() {
        Ok(born) => format!("{born:?}"),
        Err(_) => directory.display().to_string(),
    };
    let digest = Sha256::digest(format!("{} {identity} {scope} {app}", found.ino()));

    let state = env::var_os("XDG_STATE_HOME").filter(|value| !value.is_empty()).map(PathBuf::from);
    let state = state.or_else(|| Some(env::home_dir()?.join(".local/state")))?;
    Some(state.join("palisade/checkouts").join(hex::encode(&digest[..16])))
}
