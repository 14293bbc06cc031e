//! The directories that services can write to. Each is a volume, which gets the directory's files and later its changes.

use std::{collections::BTreeMap, path::Path};

use palisade_apps::api::{DeployRecord, State as DeployState};
use palisade_client::{BASE, Call, Client, segment};
use palisade_compose::App;
use palisade_mirror::{
    Link,
    listing::{Listing, fingerprint},
    merge::Merge,
    over,
};
use palisade_node_config::volume_names;
use palisade_tunnel::{PROTOCOL, Role, Tunnel};
use serde_json::{Value, json};

use super::{
    exchange::{
        Compared, KeptSettings, Mention, Prepared, Remote, group_of_directory, is_undeployed,
        settings_in,
    },
    ignored::{Ignored, PLACEHOLDERS, is_ignored, is_only_data},
    images::Checkout,
    index::{fingerprint_of, list},
    name_of,
    pack::{Archive, StandIns, pack, pack_update},
    prepare::{Mode, each_object},
    send::{Content, get},
};
use crate::{
    commands::app::{checkout::History, responses::AppRecord},
    commands::responses::{
        Volume,
        document::{Document, Mount, Source},
        lenient,
    },
    output::{self, Exit, Failure, Outcome, say},
};

const FILES_SHOWN: usize = 5;

pub(super) struct Directories<'a> {
    pub client: &'a Client,
    pub tenant: Option<&'a str>,
    pub mode: Mode,
    pub flags: DirectoryFlags,
}

/// What `up` may send although it looks like a mistake.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(in crate::commands) struct DirectoryFlags {
    /// Send a changed directory or file even if its service has changed the same files; those stay as the service left them
    #[arg(long)]
    pub keep_written: bool,
    /// Send the changes of a directory that Git ignores, and the deletions of ignored files
    #[arg(long)]
    pub send_ignored: bool,
    /// As with Compose, services see the changes of an ignored directory that they do not write to.
    #[arg(skip)]
    pub is_compose: bool,
    /// The user has passed `--keep-deployed`.
    #[arg(skip)]
    pub keeps_deployed: bool,
}

pub(in crate::commands) fn abridged(all: &[String]) -> String {
    match all.split_at_checked(FILES_SHOWN) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => all.join(", "),
    }
}

/// A local directory, and the full name of its volume.
#[derive(Clone, Copy)]
struct Directory<'a> {
    volume: &'a str,
    path: &'a str,
}

impl Directory<'_> {
    fn unsent(self, why: &str) -> Outcome<Option<Archive>> {
        let Self { volume, path } = self;
        output::warn(
            output::Harmless,
            format!("changes in {path} are not sent to the volume {volume}: {why}"),
        );
        Ok(None)
    }
}

/// What the checkout that deploys a directory knows about it.
#[derive(Default)]
struct Origin<'a> {
    /// The app was last deployed from this checkout.
    is_deployer: bool,
    history: Option<&'a History>,
    /// The group of its `settings` in that history.
    group: String,
    settings: Listing,
}

/// What a document says about a directory's volume.
#[derive(Clone, Default)]
struct Contents {
    seed: Option<String>,
    /// The directory's fingerprint. After a comparison, `@` and the volume's id follow it.
    files: Option<String>,
}

impl Contents {
    fn fingerprint(&self) -> Option<&str> {
        self.files.as_ref()?.split('@').next()
    }

    /// Whether the volume has been given the directory as it is now. This asks no node, and usually reads no file.
    fn is_current(&self, app: &AppRecord, Directory { volume, path }: Directory<'_>) -> bool {
        let is_same = |before: &str| fingerprint_of(Path::new(path)).is_ok_and(|now| now == before);
        !has_failed(app)
            && !self.is_of_other_than(&volume_id(app, volume))
            && self.fingerprint().is_some_and(is_same)
    }

    /// Whether another volume has taken the name, as after a restore. It may have the files of an earlier deploy.
    fn is_of_other_than(&self, id: &str) -> bool {
        let compared = self.files.as_ref().and_then(|files| files.split_once('@'));
        compared.is_some_and(|(_, volume_id)| volume_id != id)
    }
}

fn volume_id(app: &AppRecord, name: &str) -> String {
    Volume::find(&app.volumes, name).map(|volume| volume.id.clone()).unwrap_or_default()
}

/// Calls `visit` for each mount of a shared volume, with the volume's name, the mount's seed, and the mount to edit.
pub(in crate::commands) fn each_volume_mount(
    document: &mut Value,
    mut visit: impl FnMut(&str, Option<String>, &mut Value),
) {
    each_object(document, &mut |task| {
        for json in task.get_mut("mounts").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Mount { volume: Some(volume), shared: true, seed, .. } = lenient::read(json) {
                visit(&volume, seed, json);
            }
        }
    });
}

/// Whether a seed is the digest of zeros that a converted file has.
fn is_placeholder(seed: &str) -> bool {
    seed.trim_end_matches('0') == "sha256:"
}

/// Whether a service that is being deployed brings a volume's new files. One that only writes to a part of it does not.
fn is_updated(app: &App, volume: &str) -> bool {
    let seeds = app.seeds.iter().filter(|seed| seed.volume.as_deref() == Some(volume));
    let mounts = seeds.flat_map(|seed| &seed.pointers).filter_map(|at| app.document.pointer(at));
    mounts.map(lenient::read::<Mount>).any(|mount| mount.subpath.is_none() || mount.read_only)
}

/// An app's deploys, newest first, without its removals.
fn deploys(app: &AppRecord) -> impl Iterator<Item = &DeployRecord> {
    app.history.iter().filter(|deploy| !deploy.is_removal())
}

fn has_failed(app: &AppRecord) -> bool {
    deploys(app).next().is_some_and(|deploy| {
        matches!(deploy.state.known(), Some(DeployState::Failed | DeployState::Cancelled))
    })
}

fn read(document: &mut Value) -> BTreeMap<String, Contents> {
    let mut all = BTreeMap::<String, Contents>::new();
    each_volume_mount(document, |volume, seed, _| {
        if let Some(seed) = seed.filter(|seed| !seed.is_empty()) {
            all.entry(volume.to_owned()).or_default().seed = Some(seed);
        }
    });
    for entry in Document::of(document).volumes {
        if !entry.files.is_empty() {
            all.entry(entry.volume).or_default().files = Some(entry.files);
        }
    }
    all
}

/// The seed that a document has for a volume, by its short name.
pub(in crate::commands) fn deployed_seed(document: &Value, volume: &str) -> Option<String> {
    read(&mut document.clone()).remove(volume)?.seed
}

fn write(document: &mut Value, all: &BTreeMap<String, Contents>) {
    each_volume_mount(document, |volume, written, mount| {
        match (all.get(volume).and_then(|contents| contents.seed.as_ref()), mount.as_object_mut()) {
            (Some(seed), Some(mount)) => _ = mount.insert("seed".to_owned(), json!(seed)),
            (None, Some(mount)) if written.as_deref().is_some_and(is_placeholder) => {
                _ = mount.remove("seed")
            }
            _ => {}
        }
    });

    let mut entries =
        document.get("volumes").and_then(Value::as_array).cloned().unwrap_or_default();
    for (volume, contents) in all {
        if let Some(files) = &contents.files {
            entries.push(json!({"volume": volume, "files": files}));
        }
    }
    if !entries.is_empty() {
        document["volumes"] = entries.into();
    }
}

/// By the full name of its volume, each directory that has come from the server, with its local path if it has files.
pub(in crate::commands) type TakenDirectories = BTreeMap<String, Option<String>>;

/// Tells the node what the local directories are like after a take-over, so that only later changes are sent.
pub(in crate::commands) async fn set_baselines(
    client: &Client,
    tenant: Option<&str>,
    app: &str,
    taken: &TakenDirectories,
) {
    let directories =
        Directories { client, tenant, mode: Mode::Send, flags: DirectoryFlags::default() };
    let app = AppRecord::absent(app.to_owned(), None);
    for (volume, path) in taken {
        // The next `up` reports a directory that cannot be read.
        let Ok(listing) = path.as_ref().map(|path| list(Path::new(path))).transpose() else {
            continue;
        };
        let listing = listing.unwrap_or_default();
        match directories.compare(&app, volume, None, listing).await {
            Ok((_, merge)) => {
                let path = path.as_deref().unwrap_or_default();
                note_unsent(&merge, Directory { volume, path }, tenant);
            }
            Err(failure) => output::warn(
                output::Harmless,
                format!(
                    "cannot compare {volume} with your files, which the next `up` does: {}",
                    failure.detail
                ),
            ),
        }
    }
}

/// The commands that give a volume the local files that count as data.
pub(in crate::commands) fn how_to_send(path: &str, volume: &str, tenant: Option<&str>) -> String {
    let tenant = tenant.map(|tenant| format!(" --tenant {tenant}")).unwrap_or_default();
    format!(
        "`palisade cp` sends a file, and `palisade volume cp {path} {volume}: --switch{tenant}` sets the whole volume \
         aside, and puts the directory in its place"
    )
}

fn note_unsent(merge: &Merge, Directory { volume, path }: Directory<'_>, tenant: Option<&str>) {
    if !merge.unsent.is_empty() {
        say(format!(
            "note: {volume} keeps the server's files, which differ from {path} in {}; {}",
            abridged(&merge.unsent),
            how_to_send(path, volume, tenant)
        ));
    }
}

impl Directories<'_> {
    /// Puts the seed of each volume into the document, and returns what to upload. An unchanged or missing directory keeps
    /// its seed, so that its instances are not replaced.
    pub async fn prepare(
        &self,
        app: &mut App,
        deployed: &mut Value,
        mut checkout: Option<&mut Checkout<'_>>,
    ) -> Outcome<Vec<(String, Content)>> {
        let (mut all, mut uploads) = (read(deployed), Vec::new());
        let paths: BTreeMap<&String, &String> =
            app.seeds.iter().filter_map(|seed| Some((seed.volume.as_ref()?, &seed.path))).collect();
        if all.is_empty() && paths.is_empty() {
            return Ok(uploads);
        }

        let call = Call::get(format!("{BASE}/apps/{}", segment(&app.name)));
        let found = get(self.client, call.query_some("tenant", self.tenant)).await?;
        let record = AppRecord::new(found.unwrap_or_default())?;
        all.extend(self.last_good_contents(&record).await?);

        let full = |volume: &str| volume_names::shared(&app.name, volume);
        let is_used = |volume: &str| {
            Volume::find(&record.volumes, &full(volume)).is_some_and(|found| found.used)
        };
        all.retain(|volume, _| is_used(volume));

        let source = Document::of(&app.document).source;
        let is_deployer = Source::is_same_checkout(source.as_ref(), record.source.as_ref());
        for (volume, path) in paths {
            let (name, contents) = (full(volume), all.entry(volume.clone()).or_default());
            let directory = Directory { volume: &name, path };
            let mut origin =
                Origin { is_deployer, group: group_of_directory(volume), ..Origin::default() };
            let mut flags = self.flags;
            if let Some(checkout) = checkout.as_deref_mut() {
                let shown = checkout.name_of(Path::new(path));
                if is_used(volume) && checkout.roles.local_data.contains(&shown) {
                    continue;
                }
                flags.send_ignored |= checkout.roles.build_output.contains(&shown);
                flags.keeps_deployed = checkout.history.choice.keep_deployed;
                origin.settings = settings_in(Path::new(path), checkout.history)?;
                if !is_used(volume) || is_updated(app, volume) {
                    let inputs = origin
                        .settings
                        .iter()
                        .map(|(path, content)| (path.as_str(), content.as_str()));
                    checkout.history.note_group(&origin.group, inputs);
                }
                origin.history = Some(checkout.history);
            }

            let archive = if is_used(volume) && !is_updated(app, volume) {
                if !is_undeployed(Path::new(path), contents.files.as_deref().unwrap_or_default()) {
                    continue;
                }
                directory.unsent("deploy a service that mounts the whole directory too")?
            } else if is_used(volume) {
                Box::pin(Self { flags, ..*self }.update(&record, directory, contents, &origin))
                    .await?
            } else {
                say(format!("note: {path} {} copied into the volume {name}", self.verb()));
                // `pack` reports a file that cannot be read, and the next `up` a directory that cannot be compared.
                contents.files = fingerprint_of(Path::new(path)).ok();
                Some(pack(Path::new(path), true)?)
            };
            if let Some(mut archive) = archive {
                archive.base = contents.seed.replace(archive.digest.clone());
                uploads.push((name_of(&name), Content::Files(archive)));
            }
        }

        write(&mut app.document, &all);
        Ok(uploads)
    }

    /// The files of a deploy that failed must not arrive with a later one that sends nothing.
    async fn last_good_contents(&self, app: &AppRecord) -> Outcome<BTreeMap<String, Contents>> {
        let good = deploys(app).find(|deploy| deploy.state == DeployState::Done);
        let Some(good) = good.filter(|_| has_failed(app)) else { return Ok(BTreeMap::new()) };
        let call = Call::get(format!("{BASE}/apps/{}/document", segment(&app.name)));
        let call = call.query("version", good.version).query_some("tenant", self.tenant);
        Ok(read(&mut get(self.client, call).await?.unwrap_or_default()))
    }

    fn verb(&self) -> &'static str {
        if self.mode == Mode::Send { "is" } else { "would be" }
    }

    /// The new seed of a volume that is in use, if it needs one.
    async fn update(
        &self,
        app: &AppRecord,
        directory: Directory<'_>,
        contents: &mut Contents,
        origin: &Origin<'_>,
    ) -> Outcome<Option<Archive>> {
        let root = Path::new(directory.path);
        let remote = Remote::of_app(self.client, &app.name, self.tenant, app.tenant.as_deref())
            .volume(directory.volume, contents.seed.as_deref());
        if self.mode == Mode::Send {
            remote.follow_restore(root, directory.path).await?;
        }
        if contents.is_current(app, directory) && !matches!(remote.is_touched().await, Ok(true)) {
            return Ok(None);
        }

        let Some(mut listing) = self.listing(directory)? else { return Ok(None) };

        let survey = async || -> Outcome<Option<Compared<'_>>> {
            if contents.fingerprint() == Some(&fingerprint(&listing))
                && !remote.is_touched().await?
            {
                return Ok(None);
            }
            let mut compared =
                Compared::new(remote.clone(), root, origin.is_deployer, Mention::default())?;
            Ok(compared.survey().await?.then_some(compared))
        };
        // If this fails, the node's stricter comparison decides, and reports what is wrong. It knows nothing of settings.
        let mut compared = match survey().await {
            Ok(Some(compared)) => compared,
            Err(failure)
                if !origin.settings.is_empty()
                    && contents.fingerprint() != Some(&fingerprint(&listing)) =>
            {
                return Err(failure.note(format!(
                    "the settings in {} must be compared with the deployed ones",
                    directory.path
                )));
            }
            _ => {
                return self.changes(app, directory, contents, listing, &Prepared::default()).await;
            }
        };
        let mut settings = KeptSettings::default();
        if let Some(history) = origin.history {
            settings = compared
                .keep_settings((&origin.group, &origin.settings), history, &mut listing)
                .await?;
        }

        let DirectoryFlags { keep_written, send_ignored, .. } = self.flags;
        let (seed, is_dry_run) =
            (contents.seed.as_deref().unwrap_or_default(), self.mode != Mode::Send);
        let prepared = compared.prepare_deploy(seed, self.flags, is_dry_run).await;
        let mut prepared = prepared.unwrap_or_default();
        prepared.settings = settings;
        if prepared.is_current && !send_ignored {
            return Ok(None);
        }
        if keep_written {
            prepared.harmless.clear();
        }
        let archive = self.changes(app, directory, contents, listing, &prepared).await?;
        if archive.is_some() {
            compared.keep(prepared.kept, self.mode != Mode::Send).await?;
        }
        if archive.is_some() && self.mode == Mode::Send {
            compared.allow_deletions(prepared.harmless).await?;
        }
        Ok(archive)
    }

    /// `None` if it has nothing to send.
    fn listing(&self, directory: Directory<'_>) -> Outcome<Option<Listing>> {
        let root = Path::new(directory.path);
        match list(root) {
            Ok(listing) if listing.keys().all(|file| PLACEHOLDERS.contains(&file.as_str())) => {
                Ok(None)
            }
            Ok(listing) => Ok(Some(listing)),
            // A database's directory often belongs to another user.
            Err(error) if is_only_data(root) && !self.flags.send_ignored => {
                directory.unsent(&format!("it is data, and cannot be read ({error})")).map(|_| None)
            }
            Err(error) => {
                let detail = format!("cannot send the changes in {}", directory.path);
                Err(Failure::caused(detail, &error).hint(
                    "make it readable, or move it out of the project; `up` leaves out an unreadable directory that Git ignores",
                ))
            }
        }
    }

    /// Packs a directory if it has changed, and if the volume can take the changes.
    async fn changes(
        &self,
        app: &AppRecord,
        directory: Directory<'_>,
        contents: &mut Contents,
        listing: Listing,
        prepared: &Prepared,
    ) -> Outcome<Option<Archive>> {
        let (Directory { volume, path }, unsent) = (directory, |why: &str| directory.unsent(why));
        let (hash, id) = (fingerprint(&listing), volume_id(app, volume));
        let is_same = match contents.fingerprint() {
            Some(before) => before == hash,
            None => contents.seed == Some(pack_update(Path::new(path), StandIns::new())?.digest),
        };
        let is_unknown = contents.files.is_none() && !is_same;
        // A deploy that failed may not have left its files in the volume.
        if is_same && !prepared.is_ahead && !has_failed(app) && !contents.is_of_other_than(&id) {
            contents.files.get_or_insert(hash);
            return Ok(None);
        }

        let files = Some(format!("{hash}@{id}"));
        match self.compare(app, volume, contents.seed.as_ref(), listing.clone()).await {
            Err(failure) if is_same || (is_unknown && is_ignored(path)) => unsent(&failure.detail),
            Err(mut failure) => {
                failure.detail = format!("cannot send the changes in {path}: {}", failure.detail);
                Err(failure)
            }
            Ok((None, merge)) if merge.is_baseline && contents.seed.is_none() => {
                note_unsent(&merge, directory, self.tenant);
                contents.files = files;
                Ok(None)
            }
            Ok((None, _)) if !self.flags.send_ignored && is_ignored(path) => {
                let hint = format!(
                    "pass --local-data {path} if it is your own data, or --build-output {path} to deploy it; the app remembers either"
                );
                if self.mode == Mode::Build || self.flags.keeps_deployed {
                    return unsent(&format!("Git ignores it; {hint}"));
                }
                let detail = format!(
                    "Git ignores {path}, and its files differ from those that the volume {volume} was sent"
                );
                Err(Failure::new(Exit::Conflict, detail).hint(hint))
            }
            Ok((None, mut merge)) => {
                self.settle(&mut merge, &listing, directory, prepared)?;
                let (changed, deleted, verb) =
                    (merge.puts.len(), merge.deletions.len(), self.verb());
                say(format!(
                    "note: {path} {verb} sent to the volume {volume}: {changed} changed, {deleted} deleted"
                ));
                contents.files = files;
                // Only a new seed restarts the services.
                pack_update(Path::new(path), prepared.settings.stand_ins.clone())?
                    .unlike(contents.seed.as_deref())
                    .map(Some)
            }
            Ok((seed, _)) => {
                *contents = Contents { seed, files };
                Ok(None)
            }
        }
    }

    /// Asks the volume's node what a merge would do. It also returns the volume's seed, if that has exactly these files.
    pub(super) async fn compare(
        &self,
        app: &AppRecord,
        volume: &str,
        seed: Option<&String>,
        listing: Listing,
    ) -> Outcome<(Option<String>, Merge)> {
        let call = Call::get(format!("{BASE}/apps/{}/compare", segment(&app.name)))
            .query("volume", volume)
            .query_some("seed", seed)
            .query_some("tenant", self.tenant);
        let socket = Box::pin(self.client.websocket(call, PROTOCOL)).await?;
        let mut tunnel = Tunnel::new(socket, Role::Client).await;
        let work = move |mut link: Link| {
            link.send_json(&())?;
            link.send_changes(&listing)?;
            link.receive_json()
        };
        let outcome = Box::pin(over(&mut tunnel, work)).await;
        tunnel.close(None).await;
        Ok(outcome?)
    }

    /// Corrects the node's plan by what only this machine knows, and refuses what remains in conflict.
    fn settle(
        &self,
        merge: &mut Merge,
        listing: &Listing,
        directory: Directory<'_>,
        prepared: &Prepared,
    ) -> Outcome {
        prepared.discount_kept(merge);
        self.check_ignored(merge, listing, directory, prepared.can_keep())?;

        for paths in [&mut merge.deletions, &mut merge.kept] {
            paths.retain(|path| !prepared.kept.contains(path));
        }
        merge.deletions.extend(merge.kept.extract_if(.., |path| prepared.harmless.contains(path)));
        if self.mode != Mode::Send {
            merge.conflicts.retain(|path| !prepared.harmless.contains(path));
        }
        self.check(merge, directory.volume, directory.path)
    }

    /// Refuses to deploy without what no checkout has, and to mix local data with the service's.
    fn check_ignored(
        &self,
        merge: &Merge,
        listing: &Listing,
        Directory { volume, path }: Directory<'_>,
        can_keep: bool,
    ) -> Outcome {
        if self.flags.send_ignored {
            return Ok(());
        }

        let Ignored { missing, written, others, deleted } =
            Ignored::of(Path::new(path), listing, merge);
        let lacks = |paths: &[String]| {
            format!(
                "{path} lacks {}, which Git ignores and the volume {volume} has",
                abridged(paths)
            )
        };
        let (detail, hint) = if !written.is_empty() {
            (
                format!(
                    "both you and the service have written to {} in {path}, which Git ignores",
                    abridged(&written)
                ),
                "if it is your local data, move it out of the project and pass --keep-written; if it is build output, pass --send-ignored",
            )
        } else if !deleted.is_empty() && !can_keep {
            (
                lacks(&deleted),
                "build what is missing, or fetch it with `palisade cp`; to delete it from the volume, pass --send-ignored",
            )
        } else if !missing.is_empty() && !self.flags.keep_written {
            (
                lacks(&missing),
                "build what is missing, or pass --keep-written to leave it in the volume",
            )
        } else {
            if !others.is_empty() {
                say(format!(
                    "note: the changes in {path} include {}, which Git ignores",
                    abridged(&others)
                ));
            }
            return Ok(());
        };

        if self.mode == Mode::Build {
            output::warn(output::Harmless, detail);
            return Ok(());
        }
        Err(Failure::new(Exit::Conflict, detail).hint(hint))
    }

    /// Refuses a directory that both sides have changed.
    fn check(&self, merge: &Merge, volume: &str, path: &str) -> Outcome {
        let detail = match (&merge.written, merge.conflicts.as_slice()) {
            (_, [_, ..]) => format!(
                "both you and the service have changed {} in {path}",
                abridged(&merge.conflicts)
            ),
            (Some(written), []) if !merge.kept.is_empty() => format!(
                "{path} no longer has {}, but the service has written files that may need them, such as {written}",
                abridged(&merge.kept)
            ),
            _ => return Ok(()),
        };

        if self.flags.keep_written {
            output::warn(
                output::Harmless,
                format!("{detail}; they stay as they are in the volume {volume}"),
            );
            return Ok(());
        }
        let tenant = self.tenant.map(|tenant| format!(" --tenant {tenant}")).unwrap_or_default();
        Err(Failure::new(Exit::Conflict, detail).hint(format!(
            "if {path} is an old copy of data, such as a database, move it out of the project; if it is code, --keep-written \
             sends the other files, and `palisade cp` or `palisade exec` settles one; to replace the volume with your directory, run `palisade volume cp {path} {volume}: \
             --switch{tenant}`"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_volume_is_compared_and_gets_a_new_seed() {
        let contents = Contents { seed: None, files: Some("hash@first".to_owned()) };
        assert_eq!(contents.fingerprint(), Some("hash"));
        assert!(contents.is_of_other_than("restored") && !contents.is_of_other_than("first"));
        let dir = tempfile::tempdir().unwrap();
        let packed = || pack(dir.path(), true).unwrap();
        let deployed = packed().digest;
        assert_ne!(packed().unlike(Some(&deployed)).unwrap().digest, deployed);
    }
}
