//! The identity tokens of this node's tasks: which are due, and their files.
//!
//! The engine says which tokens the spec asks for, and the session fetches them. A token is kept only in its file, which
//! is on tmpfs (`SEC-15`). A restarted agent therefore fetches all of them again.

use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use palisade_backoff::doubled;
use palisade_files::{Durability, Writer};
use palisade_node_config::identity::{
    CONTAINER_DIR, DIR_VARIABLE, PROCESS_DIR, REQUEST_TOKENS_MAX,
};
use palisade_proto::agent::{
    IdentityToken, IdentityTokenWanted, InstanceSpec, Mount, NodeSpec, Wanted,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::driver::content::Generated;
use crate::{
    driver::{Problem, prepare::io_problem, settings},
    system::lock,
};

/// The code of a task whose start waits for a token.
pub(crate) const AWAITED: &str = "IDENTITY_AWAITED";

/// The directory of tokens among a task's generated files.
const DIR: &str = "identity";
/// How long a start waits for its tokens before its status reports the wait.
const PATIENCE: Duration = Duration::from_secs(2);
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The state of one token.
struct Entry {
    spec_version: u64,
    ttl: Duration,
    is_container: bool,
    /// Its file has a token for this version of the spec.
    is_written: bool,
    /// From when it joins a request that is sent anyway, so that a node's renewals come in batches.
    early_at: Instant,
    due_at: Instant,
    /// The pause after the next failure.
    retry: Duration,
    /// Why the last attempt failed.
    problem: Option<String>,
}

/// See the module documentation.
#[derive(Clone)]
pub(crate) struct Tokens(Arc<Inner>);

struct Inner {
    generated: Generated,
    /// By task id and name.
    entries: Mutex<BTreeMap<(String, String), Entry>>,
    asked: Notify,
    stored: Notify,
}

impl Tokens {
    pub(crate) fn new(generated: Generated) -> Self {
        Self(Arc::new(Inner {
            generated,
            entries: Mutex::default(),
            asked: Notify::new(),
            stored: Notify::new(),
        }))
    }

    /// Keeps the tokens of the tasks that should run. A task that is stopping keeps its files, without renewals.
    pub(crate) fn follow(&self, spec: &NodeSpec) {
        let mut entries = lock(&self.0.entries);
        let mut before = std::mem::take(&mut *entries);
        let is_paused = settings::paused(spec);
        for task in
            spec.instances.iter().filter(|task| task.wanted() != Wanted::Offline || is_paused(task))
        {
            for (name, token) in settings::of(task).identity.tokens {
                let key = (task.id.clone(), name);
                // `ENG-3`: a paused task may have to start with the token that it has.
                let known = before
                    .remove(&key)
                    .filter(|one| one.spec_version == task.spec_version || is_paused(task));
                let entry = known.unwrap_or_else(|| Entry {
                    spec_version: task.spec_version,
                    ttl: Duration::from_secs(token.ttl_seconds),
                    is_container: task.container.is_some(),
                    is_written: false,
                    early_at: Instant::now(),
                    due_at: Instant::now(),
                    retry: RETRY_MIN,
                    problem: None,
                });
                entries.insert(key, entry);
            }
        }
        self.0.asked.notify_one();
    }

    /// Waits until a token is due, and returns those to fetch, the most urgent first.
    pub(crate) async fn due(&self) -> Vec<IdentityTokenWanted> {
        loop {
            let next = lock(&self.0.entries).values().map(|entry| entry.due_at).min();
            match next {
                Some(at) if at <= Instant::now() => break,
                Some(at) => _ = timeout_at(at, self.0.asked.notified()).await,
                None => self.0.asked.notified().await,
            }
        }
        let (entries, now) = (lock(&self.0.entries), Instant::now());
        let mut due: Vec<_> = entries.iter().filter(|(_, entry)| entry.early_at <= now).collect();
        due.sort_by_key(|(_, entry)| entry.due_at);
        let wanted = |((task, name), entry): (&(String, String), &Entry)| IdentityTokenWanted {
            task: task.clone(),
            spec_version: entry.spec_version,
            name: name.clone(),
        };
        due.into_iter().take(REQUEST_TOKENS_MAX).map(wanted).collect()
    }

    /// Writes the tokens that a replica has issued, and schedules the next attempt for each.
    pub(crate) fn store(
        &self,
        wanted: &[IdentityTokenWanted],
        issued: &Result<Vec<IdentityToken>, String>,
    ) {
        // Held while writing, so that no file appears for a task whose files have been removed.
        let (mut entries, now) = (lock(&self.0.entries), Instant::now());
        for (position, one) in wanted.iter().enumerate() {
            let entry = entries.get_mut(&(one.task.clone(), one.name.clone()));
            let Some(entry) = entry.filter(|entry| entry.spec_version == one.spec_version) else {
                continue;
            };
            let written = match issued.as_ref().map(|all| all.get(position)) {
                Ok(Some(token)) if token.error.is_empty() => {
                    self.write(one, entry.is_container, &token.jwt).map_err(|why| why.message)
                }
                Ok(Some(token)) => Err(token.error.clone()),
                Ok(None) => Err("the replica's response omits it".to_owned()),
                Err(why) => Err(why.clone()),
            };
            match written {
                Ok(()) => {
                    (entry.early_at, entry.due_at) = (now + entry.ttl / 3, now + entry.ttl / 2);
                    (entry.is_written, entry.retry, entry.problem) = (true, RETRY_MIN, None);
                }
                Err(reason) => {
                    if entry.problem.as_ref() != Some(&reason) {
                        let (instance, token) = (&one.task, &one.name);
                        tracing::warn!(instance, token, reason, "no identity token; retrying");
                    }
                    (entry.early_at, entry.due_at) = (now + entry.retry, now + entry.retry);
                    entry.retry = doubled(entry.retry, entry.ttl / 8).clamp(RETRY_MIN, RETRY_MAX);
                    entry.problem = Some(reason);
                }
            }
        }
        self.0.stored.notify_waiters();
    }

    fn write(
        &self,
        token: &IdentityTokenWanted,
        is_container: bool,
        jwt: &[u8],
    ) -> Result<(), Problem> {
        // A container may change its user after it starts. The directory above keeps the node's users out.
        let mode = if is_container { 0o755 } else { 0o700 };
        let dir = self.0.generated.create_in_memory(&token.task, DIR, mode)?;
        replace(&dir, &token.name, jwt)
            .map_err(|error| io_problem(&format!("cannot write to {}", dir.display()), &error))
    }

    /// Why a task cannot start yet. A token that has expired does not stop it: a task must be able to restart while
    /// the control plane is unreachable.
    fn lacking(&self, id: &str, name: &str) -> Option<String> {
        let mut entries = lock(&self.0.entries);
        let Some(entry) = entries.get_mut(&(id.to_owned(), name.to_owned())) else {
            return Some("the instance is no longer wanted".to_owned());
        };
        let file = self.0.generated.path_in_memory(id, DIR).map(|dir| dir.join(name));
        if entry.is_written && !file.is_ok_and(|file| file.exists()) {
            let now = Instant::now();
            (entry.is_written, entry.early_at, entry.due_at) = (false, now, now);
            self.0.asked.notify_one();
        }
        let silent = || "no replica has responded yet".to_owned();
        (!entry.is_written).then(|| entry.problem.clone().unwrap_or_else(silent))
    }

    /// Waits a short time for a task's tokens.
    pub(super) async fn ready(&self, spec: &InstanceSpec) -> Result<(), Problem> {
        let mut deadline = None;
        for name in settings::of(spec).identity.tokens.keys() {
            loop {
                let stored = self.0.stored.notified();
                let Some(why) = self.lacking(&spec.id, name) else { break };
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + PATIENCE);
                if timeout_at(deadline, stored).await.is_err() {
                    let message = format!("waiting for the identity token {name}: {why}");
                    return Err(Problem::new(AWAITED, message));
                }
            }
        }
        Ok(())
    }

    /// Gives a task the directory of its tokens, and the variables that point there. It touches only tmpfs.
    pub(super) fn add_to(&self, spec: &mut InstanceSpec) -> Result<(), Problem> {
        let tokens = settings::of(spec).identity.tokens;
        if tokens.is_empty() {
            return Ok(());
        }
        let dir = self.0.generated.path_in_memory(&spec.id, DIR)?;
        // An update in place may have dropped a token. Names with a dot are being written.
        let is_stale = |name: &str| !name.starts_with('.') && !tokens.contains_key(name);
        let prune = || {
            for found in fs::read_dir(&dir)? {
                let found = found?;
                if found.file_type()?.is_file() && is_stale(&found.file_name().to_string_lossy()) {
                    fs::remove_file(found.path())?;
                }
            }
            Ok(())
        };
        prune().map_err(|error| io_problem("cannot remove an earlier identity token", &error))?;
        let host_path = crate::driver::content::text(dir)?;
        let (path, seen_at) = match spec.container {
            Some(_) => (CONTAINER_DIR, CONTAINER_DIR),
            None => (PROCESS_DIR, host_path.as_str()),
        };
        spec.env.insert(DIR_VARIABLE.to_owned(), seen_at.to_owned());
        for (name, token) in tokens {
            spec.env.extend(token.env.map(|variable| (variable, format!("{seen_at}/{name}"))));
        }
        let path = path.to_owned();
        spec.mounts.push(Mount {
            host_path,
            path,
            read_only: true,
            generated: true,
            ..Mount::default()
        });
        Ok(())
    }
}

/// Replaces a file atomically. A process owns the directory, so no step follows a link in it.
fn replace(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    if !crate::driver::prepare::id_is_sound(name) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the token's name is invalid"));
    }
    let writer = Writer::new(0o444).exact_mode().temporary(".new").durability(Durability::None);
    writer.write(&dir.join(name), content)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use palisade_node_config::instance::LABEL;

    use super::*;

    fn spec(spec_version: u64, name: &str) -> NodeSpec {
        let settings = serde_json::json!({"identity": {"tokens": {name: {"ttlSeconds": 600}}}});
        let task = InstanceSpec {
            id: "in_1".into(),
            spec_version,
            driver: "process.v4".into(),
            labels: [(LABEL.to_owned(), settings.to_string())].into(),
            ..InstanceSpec::default()
        };
        NodeSpec { instances: vec![task], ..NodeSpec::default() }
    }

    fn issued(jwt: &str) -> Result<Vec<IdentityToken>, String> {
        Ok(vec![IdentityToken { jwt: jwt.into(), error: String::new() }])
    }

    #[tokio::test]
    async fn a_start_waits_for_its_first_token_and_a_failed_renewal_keeps_the_file() {
        let data = tempfile::tempdir().unwrap();
        let (tokens, first) = (Tokens::new(Generated::new(data.path())), spec(1, "aws"));
        let dir = tokens.0.generated.path_in_memory("in_1", DIR).unwrap();
        tokens.follow(&first);
        let wanted = tokens.due().await;
        tokens.store(&wanted, &Err("it is not enabled".to_owned()));
        assert_eq!(tokens.lacking("in_1", "aws").unwrap(), "it is not enabled");

        tokens.store(&tokens.due().await, &issued("one"));
        tokens.follow(&first);
        assert!(tokens.due().now_or_never().is_none(), "the same spec renews nothing");
        tokens.store(&wanted, &Err("no quorum".to_owned()));
        tokens.ready(&first.instances[0]).await.unwrap();
        assert_eq!(fs::read(dir.join("aws")).unwrap(), b"one");

        let mut second = spec(2, "vault");
        tokens.follow(&second);
        let wanted = tokens.due().await;
        tokens.store(&wanted, &issued("two"));
        tokens.add_to(&mut second.instances[0]).unwrap();
        assert!(dir.join("vault").exists() && !dir.join("aws").exists());

        tokens.follow(&NodeSpec::default());
        tokens.0.generated.remove("in_1");
        tokens.store(&wanted, &issued("three"));
        assert!(!dir.exists(), "a late response leaves no file");
    }

    #[test]
    fn tokens_are_hidden_in_the_output_of_a_check() {
        let text = format!("é Bearer eyJ{0}.{0}-_\r\n401 from api.example.com", "aB3".repeat(20));
        assert_eq!(crate::mask::hide_tokens(&text), "é Bearer ***\r\n401 from api.example.com");
    }
}
