//! Deletes a volume's unfinished snapshots, and the backups that no rule keeps.

use palisade_node_config::volumes::{Backup, Report};
use palisade_state::json::from_value;
use serde::Deserialize;

use super::{
    backup::Store,
    snapshot::{self, COMPLETE, Snapshot, UNFINISHED},
};
use crate::driver::Problem;

/// See [`palisade_node_config::volumes::Work::Expire`].
pub(super) struct Retention<'a> {
    pub keep: &'a [(String, u32)],
    /// Without it, the rules apply to all of this cluster's backups.
    pub like: Option<&'a Backup>,
    pub spared: &'a [String],
    pub is_thorough: bool,
}

/// An item in the output of `restic forget --json`.
#[derive(Deserialize)]
struct ForgetGroup {
    remove: Option<Vec<Snapshot>>,
}

impl Store<'_> {
    /// Returns the backups that are left.
    pub(super) async fn prune(
        &self,
        name: &str,
        retention: Retention<'_>,
        report: &mut Report,
    ) -> Result<Vec<Backup>, Problem> {
        let mut forgotten = self.open(name).await?;
        let expired = self.expired(name, &retention, forgotten.len()).await?;
        forgotten.retain(|snapshot| self.is_unfinished(snapshot));
        for snapshot in expired {
            match retention.spared.iter().find(|id| snapshot.id.starts_with(*id)) {
                Some(id) => report.expired.push(id.clone()),
                None => forgotten.push(snapshot),
            }
        }

        if !forgotten.is_empty() {
            self.forget(name, &forgotten).await?;
        } else if retention.is_thorough {
            self.restic(name).run(&["prune"], None).await?;
        }

        // A prune also succeeds if the store refuses deletes. Each backup then leaves an unfinished snapshot.
        let left = self.snapshots(name).await?;
        report.is_unpruned = left.iter().any(|snapshot| self.is_unfinished(snapshot));
        Ok(self.complete(&left))
    }

    /// Deletes a backup if this cluster has made it, and returns the backups that are left.
    pub(super) async fn delete_backup(&self, name: &str, id: &str) -> Result<Vec<Backup>, Problem> {
        let cluster = &self.work.cluster;
        let mut named = self.snapshots(name).await?;
        named.retain(|snapshot| snapshot.hostname == *cluster && snapshot.backup(cluster).id == id);
        if !named.is_empty() {
            self.forget(name, &named).await?;
        }
        self.backups(name).await
    }

    /// Deletes one or more snapshots with their data.
    pub(super) async fn forget(&self, name: &str, snapshots: &[Snapshot]) -> Result<(), Problem> {
        let mut args = vec!["forget", "--prune", "--cleanup-cache"];
        args.extend(snapshots.iter().map(|snapshot| snapshot.id.as_str()));
        self.restic(name).run(&args, None).await.map(drop)
    }

    /// The backups that no rule keeps, in a repository with `count` snapshots.
    async fn expired(
        &self,
        name: &str,
        retention: &Retention<'_>,
        count: usize,
    ) -> Result<Vec<Snapshot>, Problem> {
        let keep = retention.keep;
        if keep.is_empty()
            || keep.iter().any(|(unit, kept)| unit == "last" && *kept as usize >= count)
        {
            return Ok(Vec::new());
        }

        let tags = retention.like.map_or(COMPLETE.to_owned(), snapshot::retention_tags);
        let rules = Vec::from_iter(keep.iter().map(|(unit, kept)| format!("--keep-{unit}={kept}")));
        let mut args = vec!["forget", "--dry-run", "--no-lock", "--json", "--group-by=host"];
        args.extend(["--host", &self.work.cluster, "--tag", &tags]);
        args.extend(rules.iter().map(String::as_str));

        let printed = self.restic(name).run(&args, None).await?;
        let groups: Option<Vec<ForgetGroup>> = from_value(&printed.result).map_err(|error| {
            Problem::new("STORE_FAILED", format!("cannot read what restic would forget: {error}"))
        })?;
        Ok(groups.into_iter().flatten().filter_map(|group| group.remove).flatten().collect())
    }

    fn is_unfinished(&self, snapshot: &Snapshot) -> bool {
        snapshot.hostname == self.work.cluster && snapshot.tags == [UNFINISHED]
    }
}
