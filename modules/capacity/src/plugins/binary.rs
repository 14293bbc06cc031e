//! Resource plugins that are programs: `<program> <verb>`, with JSON on standard input and output.
#![allow(clippy::disallowed_methods, reason = "programs are never simulated")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::{fs::PermissionsExt, process::ExitStatusExt},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use palisade_scheduler::resources::{Manager, Plugin};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
    sync::{OnceCell, Semaphore},
};

use crate::lock;

/// Bytes of each of a call's two output streams.
const OUTPUT_BYTES_MAX: u64 = 8 << 20;
/// In the directory of the plugins.
const WHITELIST: &str = "whitelist.txt";
/// Processes of one plugin at a time.
const CALLS_MAX: usize = 8;
/// After a call has timed out, others fail at once for this long.
const PAUSE: Duration = Duration::from_secs(10);
/// A call that takes this long is reported as hanging.
const HANGS_AFTER: Duration = Duration::from_secs(5);
/// How long a timeout is reported if its verb is not called again. It is longer than the pause between retries.
const TIMEOUT_REPORTED_FOR: Duration = Duration::from_secs(60);
/// The verbs whose response is not used, so that a plugin need not print one.
const WITHOUT_RESPONSE: [&str; 2] = ["remove-node", "set-node-resource-info"];

struct Binary {
    name: String,
    path: PathBuf,
    timeout: Duration,
    /// What a plugin of the second generation implements; `None` for one of the first.
    verbs: OnceCell<Option<BTreeSet<String>>>,
    calls: Semaphore,
    /// The verbs whose last call timed out, and when.
    timed_out_at: Mutex<BTreeMap<String, Instant>>,
    /// The calls under way: when each began, and its verb.
    running: Mutex<Vec<(Instant, String)>>,
}

/// Lists a call as under way until it is dropped.
struct Running<'a>(&'a Binary, (Instant, String));

impl<'a> Running<'a> {
    fn new(plugin: &'a Binary, verb: &str) -> Self {
        let call = (Instant::now(), verb.to_owned());
        lock(&plugin.running).push(call.clone());
        Self(plugin, call)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        lock(&self.0.running).retain(|call| *call != self.1);
    }
}

/// The plugins in a directory: each file that everybody may execute, under its file name. A missing directory has none.
///
/// # Errors
/// The directory cannot be read.
pub fn load(dir: &Path, timeout: Duration) -> io::Result<Manager> {
    let entries = match fs::read_dir(std::path::absolute(dir)?) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Manager::default()),
        entries => entries?,
    };
    let mut plugins: Vec<Arc<dyn Plugin>> = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let mode = fs::metadata(&path).ok().filter(fs::Metadata::is_file);
        let name =
            path.file_name().and_then(|name| name.to_str()).filter(|name| !name.starts_with('@'));
        match (mode.map_or(0, |file| file.permissions().mode() & 0o111), name) {
            (0, _) | (_, Some(WHITELIST)) => {}
            (0o111, Some(name)) => plugins.push(Arc::new(Binary {
                name: name.to_owned(),
                path: path.clone(),
                timeout,
                verbs: OnceCell::new(),
                calls: Semaphore::new(CALLS_MAX),
                timed_out_at: Mutex::default(),
                running: Mutex::default(),
            })),
            _ => {
                tracing::warn!(path = %path.display(), "not loading a resource plugin: it needs mode 755 and a plain name")
            }
        }
    }
    whitelisted(Manager::new(plugins), &dir.join(WHITELIST))
}

/// Applies the file, if it exists. It has a name on each line, and comments that start with `#`.
fn whitelisted(manager: Manager, file: &Path) -> io::Result<Manager> {
    let named = |why: String| io::Error::other(format!("{}: {why}", file.display()));
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(manager),
        text => text.map_err(|error| named(error.to_string()))?,
    };
    let lines = text.trim_start_matches('\u{feff}').split(['\n', '\r']);
    let names = lines.filter_map(|line| line.split('#').next()).map(str::trim);
    let names: BTreeSet<String> = names.filter(|name| !name.is_empty()).map(Into::into).collect();
    for name in names.iter().filter(|name| *name != "cpumem") {
        // A plugin that was removed, or a typo, must not keep the replica from starting.
        if !manager.plugins().contains_key(name) {
            tracing::warn!(file = %file.display(), name, "the whitelist names a plugin that does not exist");
        }
    }
    Ok(manager.with_whitelist(names))
}

/// Kills what a call has started when it is dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        // It fails only if the group is already empty.
        let _ = self.0.map(|pid| kill_process_group(pid, Signal::KILL));
    }
}

async fn read(stream: Option<impl AsyncRead + Unpin>) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        let read = stream.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut bytes).await;
        read.map_err(|error| format!("cannot be read: {error}"))?;
    }
    match bytes.len() as u64 > OUTPUT_BYTES_MAX {
        true => Err(format!("printed more than {} MiB", OUTPUT_BYTES_MAX >> 20)),
        false => Ok(bytes),
    }
}

type Output = (ExitStatus, Vec<u8>, Vec<u8>);

impl Binary {
    async fn run(&self, verb: &str, input: &Value) -> Result<Output, String> {
        let _permit = self.calls.acquire().await;
        let late = || format!("did not respond within {} ms", self.timeout.as_millis());
        if lock(&self.timed_out_at).values().any(|at| at.elapsed() < PAUSE) {
            return Err(format!("was not called, because the last call {}", late()));
        }
        let _running = Running::new(self, verb);
        let mut child = Command::new(&self.path)
            .arg(verb)
            .current_dir(self.path.parent().unwrap_or(Path::new("/")))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(|error| format!("cannot be started: {error}"))?;
        let group = Group(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
        let (stdin, stdout, stderr) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let write = async {
            if let Some(mut stdin) = stdin {
                // A plugin may exit without reading its input.
                let _ = stdin.write_all(input.to_string().as_bytes()).await;
            }
            Ok(())
        };
        let wait = async move {
            let status = child.wait().await.map_err(|error| format!("cannot be awaited: {error}"));
            // A child that it left behind would keep the pipes open.
            drop(group);
            status
        };
        let all = futures::future::try_join4(wait, read(stdout), read(stderr), write);
        let Ok(output) = tokio::time::timeout(self.timeout, all).await else {
            lock(&self.timed_out_at).insert(verb.to_owned(), Instant::now());
            return Err(late());
        };
        lock(&self.timed_out_at).remove(verb);
        output.map(|(status, stdout, stderr, ())| (status, stdout, stderr))
    }

    async fn respond(&self, verb: &str, input: &Value) -> Result<Option<Value>, String> {
        let verbs = self.verbs.get_or_try_init(|| async {
            let (status, stdout, _) = self.run("verbs", &json!({})).await?;
            Ok::<_, String>(serde_json::from_slice(&stdout).ok().filter(|_| status.success()))
        });
        let verbs = verbs.await?.as_ref();
        if verbs.is_some_and(|verbs| !verbs.contains(verb)) {
            return Ok(None);
        }
        let (status, stdout, stderr) = self.run(verb, input).await?;
        let is_silent = stdout.trim_ascii().is_empty();
        if !status.success() {
            let said = String::from_utf8_lossy(if stderr.is_empty() { &stdout } else { &stderr });
            let words: Vec<&str> = said.split_whitespace().take(100).collect();
            let how = match status.code() {
                Some(code) => format!("exited with code {code}"),
                None => format!("was killed by signal {}", status.signal().unwrap_or(0)),
            };
            return Err(if words.is_empty() { how } else { format!("{how}: {}", words.join(" ")) });
        }
        match verbs {
            Some(_) if is_silent && WITHOUT_RESPONSE.contains(&verb) => Ok(Some(Value::Null)),
            Some(_) if is_silent => Err("printed nothing".to_owned()),
            // The first generation read both streams as one, and took no output for an empty response.
            None if is_silent => Ok(Some(serde_json::from_slice(&stderr).unwrap_or_default())),
            _ => serde_json::from_slice(&stdout)
                .map(Some)
                .map_err(|error| format!("did not print JSON: {error}")),
        }
    }
}

impl Plugin for Binary {
    fn name(&self) -> &str {
        &self.name
    }

    fn call(
        &self,
        verb: &'static str,
        input: Value,
    ) -> BoxFuture<'_, Result<Option<Value>, String>> {
        Box::pin(async move { self.respond(verb, &input).await })
    }

    fn hang(&self) -> Option<String> {
        let oldest = lock(&self.running).first().cloned();
        if let Some((since, verb)) = oldest.filter(|(since, _)| since.elapsed() >= HANGS_AFTER) {
            return Some(format!("{verb} has not responded for {} s", since.elapsed().as_secs()));
        }
        let timeouts = lock(&self.timed_out_at);
        let (verb, _) = timeouts.iter().find(|(_, at)| at.elapsed() < TIMEOUT_REPORTED_FOR)?;
        Some(format!("{verb} did not respond within {} ms", self.timeout.as_millis()))
    }
}
