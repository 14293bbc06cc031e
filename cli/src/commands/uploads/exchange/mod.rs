//! Sends a mounted directory's changes to its node without a deploy, and fetches what a command has written there.

mod deploy;
mod fetched;
mod plan;
mod settings;
#[cfg(test)]
mod tests;
mod zones;

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use palisade_client::{BASE, Call, Client, edge, segment};
use palisade_mirror::{
    Link,
    exchange::{
        Columns, Contents, Links, Received, Record, Refusal, Request, Survey, hash_of_file,
        receive_files, send_files,
    },
    listing::Listing,
    over,
};
use palisade_tunnel::{PROTOCOL, Role, Tunnel};
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

pub(super) use self::{
    deploy::Prepared,
    settings::{KeptSettings, settings_in},
};
use self::{
    fetched::FetchedFiles,
    plan::{Sides, is_incidental},
    zones::{Zone, Zones},
};
pub(in crate::commands) use self::{
    plan::{Mention, Outgoing},
    settings::{group_of_directory, warn_of_withheld},
    zones::is_placeholder,
};
use super::{
    abridged,
    engine::cache_directory,
    ignored::{is_ignored, is_only_data},
    index::{CopySource, fingerprint_of, list, scan},
    keys::refuse_to_send,
};
use crate::output::{self, Exit, Failure, Outcome, say};

/// A file that changes this long after a command's end is a service's.
const SETTLING: Duration = Duration::from_millis(200);
/// How many fetched files of a directory are listed.
const LINES_MAX: usize = 50;

/// A volume, or a read-only copy of one instance.
#[derive(Clone)]
pub(in crate::commands) struct Remote<'a> {
    client: &'a Client,
    call: Call,
    /// The copy's path in its container. It is empty for a volume.
    mount: String,
    /// Tells it from the volumes of other apps and clusters. A restore does not change it.
    name: String,
}

impl<'a> Remote<'a> {
    /// `tenant` is what the user has asked for, and `owner` what the app's record says.
    pub(crate) fn of_app(
        client: &'a Client,
        app: &str,
        tenant: Option<&str>,
        owner: Option<&str>,
    ) -> Self {
        let call = Call::get(format!("{BASE}/apps/{}/exchange", segment(app)));
        let replica = client.addresses().iter().map(ToString::to_string).min().unwrap_or_default();
        let name = format!("{replica} {} {app}", owner.unwrap_or_default());
        Self { client, call: call.query_some("tenant", tenant), mount: String::new(), name }
    }

    pub fn volume(self, name: &str, seed: Option<&str>) -> Self {
        let call = self.call.query("volume", name).query_some("seed", seed);
        Self { call, name: format!("{} {name}", self.name), ..self }
    }

    pub fn copy(self, instance: &str, task: Option<&str>, mount: &str) -> Self {
        let call = self.call.query("instance", instance).query_some("task", task);
        Self { call, mount: mount.to_owned(), ..self }
    }

    /// Opens a tunnel for one request. None stays open during a command, which can take hours.
    async fn request<T: Send + 'static>(
        &self,
        request: Request,
        finish: impl FnOnce(&mut Link) -> io::Result<T> + Send + 'static,
    ) -> Outcome<T> {
        let writes = matches!(request, Request::Put { .. } | Request::Replace { .. });
        let call = self.call.clone().query_some("write", writes.then_some(true));
        let socket = Box::pin(self.client.websocket(call, PROTOCOL)).await?;
        let mut tunnel = Tunnel::new(socket, Role::Client).await;
        let work =
            move |mut link: Link| link.send_message(&request).and_then(|()| finish(&mut link));
        let outcome = Box::pin(over(&mut tunnel, work)).await;
        tunnel.close(None).await;
        Ok(outcome?)
    }

    async fn ask<T: DeserializeOwned + Send + 'static>(&self, request: Request) -> Outcome<T> {
        self.request(request, Link::receive_message).await
    }

    /// What the node has, with the hashes of `paths`. What it has in common with `similar` does not travel.
    async fn survey(
        &self,
        paths: Vec<String>,
        similar: Survey,
        unless: Option<String>,
    ) -> Outcome<Option<Survey>> {
        let request = Request::SurveyChanges { mount: self.mount.clone(), unless };
        let work = move |link: &mut Link| {
            link.send_changes(&paths)?;
            link.receive_changes::<Option<Columns>>(&Columns::from(similar))
        };
        Ok(self.request(request, work).await?.map(Survey::from))
    }

    /// `None` if nothing has changed since an earlier survey.
    async fn survey_since(&self, earlier: &Survey) -> Outcome<Option<Survey>> {
        self.survey(Vec::new(), earlier.clone(), Some(earlier.version())).await
    }

    /// Whether a read-only copy of a directory is known to be as it was deployed.
    pub(crate) async fn is_intact(&self) -> bool {
        self.ask(Request::IsIntact { mount: self.mount.clone() }).await.unwrap_or(false)
    }

    /// Writes its files into a local directory, at each path that still has the expected content there.
    async fn get(&self, root: &Path, expected: Contents) -> Outcome<Received> {
        let (request, root) = (Request::Get(expected.keys().cloned().collect()), root.to_owned());
        let receive = move |link: &mut Link| receive_files(link, &root, &expected, Links::Within);
        self.request(request, receive).await
    }

    /// Whether a file that is mounted by itself differs. `None` if the node cannot replace it.
    pub(crate) async fn lacks_file(&self, path: &Path) -> Outcome<Option<bool>> {
        let theirs: Option<String> = self.ask(Request::Hash { mount: self.mount.clone() }).await?;
        let ours = hash_of_file(path).map_err(|error| unreadable(path, &error))?;
        Ok(theirs.map(|theirs| ours != Some(theirs)))
    }

    pub(crate) async fn replace_file(&self, path: &Path) -> Outcome {
        refuse_to_send(path)?;
        let file = fs::File::open(path).map_err(|error| unreadable(path, &error))?;
        let bytes = file.metadata()?.len();
        let send = move |link: &mut Link| {
            link.send_bytes(file, bytes).and_then(|()| link.receive_message())
        };
        self.request(Request::Replace { mount: self.mount.clone(), bytes }, send).await
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::caused(format!("cannot read {}", path.display()), error)
}

/// Names the files that stay in a volume although its directory no longer has them.
fn warn_of_kept(paths: &[String], shown: &str) {
    if !paths.is_empty() {
        output::warn(
            output::Harmless,
            format!(
                "{shown} no longer has {}, but its volume keeps what may have no other copy; \
             `palisade exec SERVICE -- rm FILE` deletes a file there",
                abridged(paths)
            ),
        );
    }
}

/// A new clone at the same path is another checkout.
fn checkout_of(root: &Path) -> io::Result<String> {
    let found = fs::metadata(root)?;
    Ok(hex::encode(&Sha256::digest(format!("{} {:?}", found.ino(), found.created().ok()))[..12]))
}

/// Whether Git ignores a file, so that each checkout has its own.
pub(in crate::commands) fn is_ignored_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Zones::read(path.parent().unwrap_or(path), [&name].into_iter()).of(&name) != Zone::Project
}

/// Whether a document's digest for a read-only copy is that of these files.
pub(in crate::commands) fn is_seed_of(path: &Path, seed: &str) -> bool {
    let source = CopySource::new(path);
    let digest = source.known_digest().or_else(|| Some(source.pack().ok()?.digest));
    digest.is_some_and(|digest| digest == seed)
}

/// Whether a volume's directory has changes that `up` would send. `files` is its fingerprint in the document.
pub(in crate::commands) fn is_undeployed(path: &Path, files: &str) -> bool {
    let is_empty = |listing: Listing| listing.keys().all(|file| is_placeholder(file));
    // What cannot be listed may have changed.
    !is_only_data(path)
        && !fingerprint_of(path).is_ok_and(|now| files.starts_with(&now))
        && !list(path).is_ok_and(is_empty)
}

/// A local directory that has been compared with its copy.
pub(in crate::commands) struct Compared<'a> {
    remote: Remote<'a>,
    root: PathBuf,
    sides: Sides,
}

/// What has become of the files that changed during a command.
#[derive(Default)]
pub(in crate::commands) struct Fetched {
    /// The local paths that have been written or deleted.
    pub done: Vec<PathBuf>,
    /// They are not fetched, because the local ones have changed too.
    pub conflicts: Vec<String>,
    /// They are not fetched, because they may be a service's.
    pub unclear: Vec<String>,
    /// They are not fetched, because they are links that lead out of the directory.
    pub links: Vec<String>,
}

impl<'a> Compared<'a> {
    /// Reads the local side. Until [`Self::survey`] finds the copy, that counts as empty.
    pub fn new(
        remote: Remote<'a>,
        root: &Path,
        is_deployer: bool,
        mention: Mention,
    ) -> Outcome<Self> {
        let is_read_only = !remote.mount.is_empty();
        let mut sides = Sides { is_deployer, is_read_only, mention, ..Sides::default() };
        if root.exists() {
            sides.local = scan(root).map_err(|error| unreadable(root, &error))?;
            sides.checkout = checkout_of(root)?;
        }
        Ok(Self { remote, root: root.to_owned(), sides })
    }

    /// Returns whether the node has the copy.
    pub async fn survey(&mut self) -> Outcome<bool> {
        let Sides { local, is_read_only, .. } = &self.sides;
        // All files of a read-only copy are hashed.
        let paths = if *is_read_only { Vec::new() } else { local.keys().cloned().collect() };
        let similar = Survey { entries: local.clone(), ..Survey::default() };
        let Some(mut survey) = self.remote.survey(paths, similar, None).await? else {
            return Ok(false);
        };
        if self.sides.is_read_only {
            let entries = survey.entries.iter();
            let files =
                entries.filter_map(|(path, entry)| Some((path.clone(), entry.content.clone()?)));
            survey.sent.files = files.collect();
        }
        self.sides.remote = survey;
        Ok(true)
    }

    /// Whether the copy has data that a service has written, and that the directory therefore lacks.
    pub(crate) fn has_data_of_service(&self) -> bool {
        self.sides.written().any(|path| !is_incidental(path))
    }

    /// Whether the copy would keep other data than a part of the directory has. What Git tracks is code.
    pub(crate) fn keeps_other_data(&self, part: &str) -> bool {
        !Zones::read(&self.root.join(part), [].into_iter()).has_code()
            && self.sides.keeps_other_data(part, &self.outgoing())
    }

    pub fn outgoing(&self) -> Outgoing {
        let differences = self.sides.differences();
        if differences.is_empty() && self.sides.remote.sent.checkouts.is_empty() {
            return Outgoing::default();
        }
        let paths = differences.into_iter().chain(self.sides.written());
        self.sides.outgoing(&Zones::read(&self.root, paths))
    }

    /// Carries out a plan. `shown` is the directory's name for the user.
    pub async fn send(&mut self, plan: Outgoing, shown: &str) -> Outcome {
        let Outgoing { expected, record, kept, is_replaced, .. } = plan;
        if is_replaced {
            self.keep(kept.into_iter().collect(), false).await?;
        } else {
            warn_of_kept(&kept, shown);
        }
        if expected.is_empty() {
            if self.sides.is_read_only || (record.sent.is_empty() && record.own.files.is_empty()) {
                return Ok(());
            }
            record.clone().apply(&mut self.sides.remote.sent);
            return self.remote.ask(Request::Record(record)).await;
        }

        let (paths, mut bytes) = (Vec::from_iter(expected.keys().cloned()), 0);
        for path in &paths {
            if let Some(entry) = self.sides.local.get(path).filter(|entry| entry.bytes > 0) {
                refuse_to_send(&self.root.join(path))?;
                bytes += entry.bytes;
            }
        }
        let (root, names) = (self.root.clone(), abridged(&paths));
        let request = Request::Put { mount: self.remote.mount.clone(), expected, bytes, record };
        let send = move |link: &mut Link| {
            send_files(link, &root, &paths).and_then(|()| link.receive_message())
        };
        let received: Received = self.remote.request(request, send).await?;
        if !received.refused.is_empty() {
            let names = abridged(&Vec::from_iter(received.refused.into_keys()));
            let detail = format!("{names} changed meanwhile, or a link is in the way");
            return Err(Failure::new(Exit::Conflict, detail).hint("try again"));
        }
        say(format!("sent the changes in {shown}: {names}"));
        if !self.sides.is_read_only {
            self.survey().await?;
        }
        Ok(())
    }

    /// Whether the copy has changed since the last survey.
    pub(crate) async fn has_changed(&self) -> Outcome<bool> {
        let after = self.remote.survey_since(&self.sides.remote).await?;
        Ok(after.is_some_and(|after| !self.sides.changes(&after).is_empty()))
    }

    /// Fetches what a command has changed since the last survey, and lists it.
    pub(crate) async fn fetch(&self, shown: &str) -> Outcome<Fetched> {
        let Self { remote, root, sides } = self;
        let after = remote.survey_since(&sides.remote).await?;
        let Some(after) = after.filter(|after| !sides.changes(after).is_empty()) else {
            return Ok(Fetched::default());
        };
        let mut later = None;
        if after.is_in_use {
            edge::sleep(SETTLING).await;
            later = remote.survey_since(&after).await?;
        }
        let later = later.as_ref().unwrap_or(&after);
        let zones =
            Zones::read(root, sides.changes(&after).into_iter().chain(later.entries.keys()));
        let plan = sides.incoming(&zones, &after, later);
        let mut fetched =
            Fetched { conflicts: plan.conflicts, unclear: plan.unclear, ..Fetched::default() };
        if plan.expected.is_empty() {
            return Ok(fetched);
        }

        fs::create_dir_all(root)?;
        let Received { done, refused, .. } = remote.get(root, plan.expected).await?;
        FetchedFiles::read(remote, root)?.save_with(done.clone());
        for (path, why) in refused {
            match why {
                Refusal::Outside => fetched.links.push(path),
                Refusal::Unfinished => fetched.unclear.push(path),
                _ => fetched.conflicts.push(path),
            }
        }

        let (mut record, mut lines) = (Record::default(), Vec::new());
        record.own.id = checkout_of(root)?;
        for (path, content) in done {
            fetched.done.push(root.join(&path));
            if !root.join(&path).is_dir() {
                let verb = if content.is_some() { "fetched" } else { "deleted" };
                lines.push(format!("{verb} {shown}/{path}"));
                record.is_ahead |= zones.has_code() && zones.of(&path) == Zone::Project;
            }
            let files =
                if zones.is_tracked(&path) { &mut record.sent } else { &mut record.own.files };
            files.insert(path, content);
        }
        lines.iter().take(LINES_MAX).for_each(say);
        if lines.len() > LINES_MAX {
            say(format!("and {} more in {shown}", lines.len() - LINES_MAX));
        }
        remote.ask::<()>(Request::Record(record)).await?;
        Ok(fetched)
    }
}
