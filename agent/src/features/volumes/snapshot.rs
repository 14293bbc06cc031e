//! What the tags of a restic snapshot record about a backup.

use palisade_node_config::volumes::Backup;
use serde::Deserialize;

pub(super) const COMPLETE: &str = "complete";
pub(super) const UNFINISHED: &str = "unfinished";
const OF_SETTING: &str = "keep=cluster";

/// The tags that a backup shares with those that it can push out (`VOL-9`).
pub(super) fn retention_tags(backup: &Backup) -> String {
    let Backup { lineage, is_doubtful, .. } = backup;
    let (empties, epoch) = (backup.empty_count.unwrap_or(0), backup.epoch.unwrap_or(0));
    let tags = format!(
        "{COMPLETE},lineage={lineage},doubtful={is_doubtful},empties={empties},epoch={epoch}"
    );
    if backup.is_of_setting { format!("{tags},{OF_SETTING}") } else { tags }
}

/// All tags of a verified backup.
pub(super) fn tags(backup: &Backup) -> String {
    let Backup { consistency, bytes, is_empty, group, .. } = backup;
    let group = group.as_ref().map(|(id, size)| format!(",group={id}/{size}")).unwrap_or_default();
    let disk = backup.disk_bytes.map(|bytes| format!(",disk={bytes}")).unwrap_or_default();
    format!(
        "{},consistency={consistency},bytes={bytes},empty={is_empty}{group}{disk}",
        retention_tags(backup)
    )
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Snapshot {
    pub id: String,
    /// Its id before its tags changed.
    pub original: String,
    time: String,
    pub hostname: String,
    pub tags: Vec<String>,
}

impl Snapshot {
    pub(super) fn is_complete(&self) -> bool {
        self.tags.iter().any(|tag| tag == COMPLETE)
    }

    pub(super) fn backup(&self, cluster: &str) -> Backup {
        let tag =
            |name| self.tags.iter().find_map(|tag| tag.strip_prefix(name)).unwrap_or_default();
        let time = self.time.parse::<jiff::Timestamp>().unwrap_or_default();
        let mut backup = Backup {
            id: self.id.chars().take(8).collect(),
            at_ms: time.as_millisecond().try_into().unwrap_or(0),
            bytes: tag("bytes=").parse().unwrap_or(0),
            disk_bytes: tag("disk=").parse().ok(),
            consistency: tag("consistency=").chars().take(16).collect(),
            is_foreign: self.hostname != cluster,
            lineage: tag("lineage=").chars().filter(char::is_ascii_alphanumeric).take(16).collect(),
            ..Default::default()
        };
        let group = tag("group=").split_once('/');
        backup.group =
            group.and_then(|(id, size)| Some((id.chars().take(8).collect(), size.parse().ok()?)));
        backup.is_doubtful = tag("doubtful=") == "true";
        backup.is_of_setting = self.tags.iter().any(|tag| tag == OF_SETTING);
        backup.is_empty = tag("empty=") == "true";
        backup.empty_count = tag("empties=").parse().ok().filter(|count| *count > 0);
        backup.epoch = tag("epoch=").parse().ok().filter(|epoch| *epoch > 0);
        backup
    }
}
