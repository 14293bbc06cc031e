//! Saves and reads the manifests of apps. They have secrets, so they touch neither the node's disk nor a command's result.
//!
//! Each is a restic snapshot with one file. Its tags name the backups that it needs.

use std::{cmp::Reverse, collections::BTreeMap};

use palisade_node_config::volumes::{MANIFESTS_PREFIX, Report};
use palisade_tunnel::{Channel, Data};

use super::{
    backup::{Store, receive},
    listings::snapshot_ids,
    snapshot::Snapshot,
    transfer::problem,
};
use crate::driver::Problem;

const FILE: &str = "manifest.json";
/// Manifests are tiny, so a prune is only worth its time for several.
const PRUNED_MIN: usize = 5;
/// How many manifests an error lists.
const LISTED_MAX: usize = 5;

/// The manifests of one app.
pub(super) struct Manifests<'a> {
    store: &'a Store<'a>,
    app: &'a str,
    repository: String,
}

/// A manifest in a list.
struct Entry {
    saved: Snapshot,
    /// The id of the app's snapshot.
    id: String,
    at_ms: u64,
    /// For each of its backups, whether the store still has it.
    present: Vec<bool>,
}

fn tag_values<'a>(snapshot: &'a Snapshot, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    snapshot.tags.iter().filter_map(move |tag| tag.strip_prefix(prefix))
}

impl Entry {
    fn describe(&self) -> String {
        let time = jiff::Timestamp::from_second((self.at_ms / 1000).cast_signed());
        format!("{} ({})", self.id, time.unwrap_or_default())
    }
}

impl<'a> Manifests<'a> {
    pub(super) fn new(store: &'a Store<'a>, app: &'a str) -> Self {
        Self { store, app, repository: format!("{MANIFESTS_PREFIX}{app}") }
    }

    /// The newest first.
    async fn entries(&self, all: Vec<Snapshot>) -> Result<Vec<Entry>, Problem> {
        let mut backups = BTreeMap::new();
        let mut entries = Vec::new();
        for saved in all {
            let mut present = Vec::new();
            for part in Vec::from_iter(tag_values(&saved, "part=")) {
                let (volume, backup) = part.split_once('/').unwrap_or_default();
                if !backups.contains_key(volume) {
                    backups
                        .insert(volume.to_owned(), snapshot_ids(&self.store.access, volume).await?);
                }
                let mut ids = backups.get(volume).into_iter().flatten();
                present.push(ids.any(|id| id.starts_with(backup)));
            }

            let id = tag_values(&saved, "snapshot=").next().unwrap_or_default().to_owned();
            let at_ms = tag_values(&saved, "at=").find_map(|ms| ms.parse().ok()).unwrap_or(0);
            entries.push(Entry { saved, id, at_ms, present });
        }
        entries.sort_by_key(|entry| Reverse(entry.at_ms));
        Ok(entries)
    }

    pub(super) async fn save(
        &self,
        id: &str,
        at_ms: u64,
        parts: &BTreeMap<String, String>,
    ) -> Result<Report, Problem> {
        let cluster = &self.store.work.cluster;
        let mut earlier = self.store.open(&self.repository).await?;
        earlier.retain(|saved| saved.hostname == *cluster);

        let mut tags = vec![format!("snapshot={id}"), format!("at={at_ms}")];
        tags.extend(parts.iter().map(|(volume, backup)| format!("part={volume}/{backup}")));
        let tags = tags.join(",");
        let mut restic = self.store.restic(&self.repository);
        restic.input = Some(self.store.access.manifest.clone());
        let mut args = vec!["backup", "--json", "--force", "--stdin", "--stdin-filename", FILE];
        args.extend(["--host", cluster, "--tag", &tags]);
        restic.run(&args, None).await?;

        let mut useless = self.entries(earlier).await?;
        useless.retain(|entry| entry.saved.hostname == *cluster && !entry.present.contains(&true));
        if useless.len() >= PRUNED_MIN {
            let useless = Vec::from_iter(useless.into_iter().map(|entry| entry.saved));
            self.store.forget(&self.repository, &useless).await?;
        }
        Ok(Report::default())
    }

    /// Sends the newest that matches to a replica, for the command with this key.
    pub(super) async fn send(
        &self,
        key: &str,
        cluster: &str,
        id: Option<&str>,
        until_ms: Option<u64>,
    ) -> Result<Report, Problem> {
        let restic = self.store.restic(&self.repository);
        let mut all = match self.store.snapshots(&self.repository).await {
            Err(problem) if problem.code == "NO_REPOSITORY" => Vec::new(),
            Err(problem) if problem.code == "WRONG_PASSWORD" => {
                let why = format!(
                    "the password does not open {}; use the current recovery file",
                    restic.repository()
                );
                return Err(Problem::new("WRONG_PASSWORD", why));
            }
            listed => listed?,
        };
        // A rebuilt cluster adds a suffix to its lineage.
        all.retain(|saved| saved.hostname.starts_with(cluster));
        let mut whole = self.entries(all).await?;
        whole.retain(|entry| !entry.present.contains(&false));
        let chosen = whole.iter().find(|entry| {
            id.is_none_or(|id| id == entry.id) && until_ms.is_none_or(|ms| entry.at_ms <= ms)
        });
        let chosen = chosen.ok_or_else(|| self.not_found(&whole))?;
        let mut args = vec!["dump", "--no-lock", &chosen.saved.id, FILE];
        if palisade_state::planted::named("source-locked") {
            args.retain(|arg| *arg != "--no-lock");
        }
        let printed = restic.run(&args, None).await?;

        let mut tunnel = self.store.work.connect(key).await?;
        receive(&mut tunnel).await?;
        let manifest = Data::new(Channel::Output, printed.result.to_string().as_bytes());
        tunnel.sender.send(manifest).await.map_err(|error| problem(error.into()))?;
        receive(&mut tunnel).await.map(|_| Report::default())
    }

    fn not_found(&self, others: &[Entry]) -> Problem {
        let (app, access) = (self.app, &self.store.access);
        let listed = Vec::from_iter(others.iter().take(LISTED_MAX).map(Entry::describe)).join(", ");
        let why = if others.is_empty() {
            format!(
                "{}/{} has no complete backup of app {app} from that cluster; check the name and the tenant, or run \
                 `palisade app snapshot {app} --backup` there",
                access.url, access.directory
            )
        } else {
            format!("app {app} has no such backup; the newest are {listed}")
        };
        Problem::new("NOT_FOUND", why)
    }
}
