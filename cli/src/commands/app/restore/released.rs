//! What the client does itself for a replica before 0.7.0, which has no plan for a restore: it restores node by node, and
//! warns if the newest backups are from different moments, or from another deploy.

use std::collections::BTreeMap;

use palisade_client::Call;
use serde::Deserialize;
use serde_json::json;

use super::{Restore, Stores};
use crate::{
    commands::{
        app::{
            responses::parse,
            snapshots::record::{AppSnapshot, AppSnapshots},
            target::Target,
        },
        job::volumes::path,
    },
    output::{self, Exit, Outcome},
};

/// What the volumes of one job have in common. Those that are mounted together are on one node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Origin {
    pub node: String,
    pub store: String,
}

/// The calls that restore each node's volumes separately.
pub(super) fn calls(
    flags: &Restore,
    stores: &Stores<'_>,
    batches: &BTreeMap<Origin, Vec<String>>,
) -> Vec<Call> {
    let call = |(origin, names): (&Origin, &Vec<String>)| {
        let (first, others) = names.split_first()?;
        let input = json!({ "with": others, "store": origin.store, "node": flags.node, "only": flags.only, "switch": true });
        Some(stores.whose.say(Call::post(path(first, "restore")).json(input)))
    };
    batches.iter().filter_map(call).collect()
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Listing {
    store: String,
    /// The newest first.
    backups: Vec<Backup>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Backup {
    id: String,
    bytes: u64,
    doubtful: bool,
}

/// `version` is that of the deploy that the app runs. Returns whether there was a warning.
pub(super) async fn warn(
    stores: &Stores<'_>,
    target: &Target,
    version: u64,
    batches: &BTreeMap<Origin, Vec<String>>,
) -> Outcome<bool> {
    let all = match AppSnapshots::read(stores.client, target).await {
        // A replica before 0.6.0 has no snapshots.
        Err(failure) if failure.exit == Exit::NotFound => return Ok(false),
        read => read?,
    };
    let is_stored =
        |snapshot: &&AppSnapshot| snapshot.volumes.iter().any(|volume| volume.backup.is_some());
    let Some(snapshot) = all.snapshots.iter().find(is_stored) else { return Ok(false) };

    let mut restored = BTreeMap::new();
    for (origin, names) in batches {
        for name in names {
            let call = stores.whose.say(Call::get(path(name, "backups")));
            let Listing { store, backups } = parse(&stores.client.call(call).await?.body)?;
            // A restore prefers the newest that is neither doubtful nor empty.
            let chosen =
                backups.into_iter().min_by_key(|backup| (backup.bytes == 0, backup.doubtful));
            if let Some(backup) = chosen.filter(|_| store == origin.store) {
                restored.insert(name.as_str(), backup.id);
            }
        }
    }

    let (app, id) = (target.argument(), &snapshot.id);
    if let Some(names) = outliers(snapshot, &restored) {
        let has_volume = |name: &&str| snapshot.volumes.iter().any(|volume| volume.name == *name);
        let remedy = if restored.keys().all(has_volume) {
            format!(
                "; `palisade app restore {app} --to {id}` returns to its moment, with its deploy"
            )
        } else {
            String::new()
        };
        output::say(format!(
            "warning: the backups are from different moments: snapshot {id} has all but that of {names}{remedy}"
        ));
        return Ok(true);
    }

    let mut backups = snapshot.volumes.iter().flat_map(|volume| &volume.backup);
    if !backups.any(|backup| restored.values().any(|chosen| chosen == backup)) {
        return Ok(false);
    }
    output::say(format!("the newest backup is snapshot {id}, from {:.0}", snapshot.created_at));
    all.note_on_newer(target, snapshot).into_iter().for_each(output::say);
    if snapshot.deploy < version {
        output::say(format!(
            "warning: it has the data of deploy {}, which deploy {version} may be unable to use; \
             `palisade app restore {app} --to {id}` takes the deploy back too",
            snapshot.deploy
        ));
    }
    Ok(snapshot.deploy < version)
}

/// The volumes whose backups are not the snapshot's, if others are. `restored` has the id of a backup by volume.
fn outliers(snapshot: &AppSnapshot, restored: &BTreeMap<&str, String>) -> Option<String> {
    let mut names = Vec::new();
    for (name, backup) in restored {
        if !snapshot
            .volumes
            .iter()
            .any(|volume| volume.name == *name && volume.backup.as_ref() == Some(backup))
        {
            names.push(*name);
        }
    }
    (!names.is_empty() && names.len() < restored.len()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mix_of_moments_is_reported() {
        let volumes = json!([{"name": "db", "backup": "a"}, {"name": "media", "backup": "b"}]);
        let snapshot = parse(&json!({ "volumes": volumes })).unwrap();
        for (db, media, expected) in [("a", "b", None), ("x", "y", None), ("a", "y", Some("media"))]
        {
            let restored = BTreeMap::from([("db", db.to_owned()), ("media", media.to_owned())]);
            assert_eq!(outliers(&snapshot, &restored).as_deref(), expected);
        }
    }
}
