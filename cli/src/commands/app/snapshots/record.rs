//! An app's snapshots, as the cluster reports them.

use std::collections::BTreeSet;

use jiff::Timestamp;
use palisade_apps::api::{AppSnapshot, AppSnapshots, LIST_SNAPSHOTS, Occasion};
use palisade_client::{Answer, Call, Client, Record, typed};

use crate::{commands::app::target::Target, output::Outcome};

/// Makes a call about an app's snapshots. A missing app gets the error of other commands, with its hint.
pub(super) async fn call(client: &Client, target: &Target, call: Call) -> Outcome<Answer> {
    let response = client.call(target.whose.say(call)).await;
    if response.as_ref().is_err_and(|error| error.is("NOT_FOUND")) {
        target.read(client).await?;
    }
    Ok(response?)
}

pub(in crate::commands::app) async fn read(
    client: &Client,
    target: &Target,
) -> Outcome<Record<AppSnapshots>> {
    let path = format!("{}/snapshots", target.own_path(client).await?);
    Ok(typed::read(LIST_SNAPSHOTS, call(client, target, Call::get(path)).await?.body)?)
}

pub(in crate::commands::app) fn taken_at(snapshot: &AppSnapshot) -> Timestamp {
    snapshot.created_at.parse().unwrap_or_default()
}

/// Names the newest snapshot after the one that a command has chosen, because it may lose fewer writes.
pub(in crate::commands::app) fn note_on_newer(
    all: &AppSnapshots,
    target: &Target,
    chosen: &AppSnapshot,
) -> Option<String> {
    // One from before a restore has the data that the user has turned down.
    let is_candidate = |snapshot: &&AppSnapshot| {
        taken_at(snapshot) > taken_at(chosen)
            && snapshot.cause != Occasion::Restore
            && snapshot.volumes.iter().all(|part| part.node.is_some() || part.store.is_some())
    };
    let newer = all.snapshots.iter().find(is_candidate)?;
    Some(format!(
        "note: snapshot {0} ({1}) is newer; `palisade app restore {2} --to {0}` returns to that instead",
        newer.id,
        occasion(newer),
        target.argument()
    ))
}

/// Why it was taken, with its creator's note.
pub(in crate::commands::app) fn occasion(snapshot: &AppSnapshot) -> String {
    let cause = snapshot.shown_cause();
    if snapshot.message.is_empty() { cause } else { format!("{cause}: {}", snapshot.message) }
}

/// The nodes and the stores that have it, with a count if they lack some of its volumes.
pub(super) fn places(snapshot: &AppSnapshot) -> String {
    let nodes = Vec::from_iter(snapshot.volumes.iter().filter_map(|volume| volume.node.as_deref()));
    let stores =
        Vec::from_iter(snapshot.volumes.iter().filter_map(|volume| volume.store.as_deref()));

    let mut places = Vec::new();
    for (prefix, names) in [("", nodes), ("store ", stores)] {
        let (count, total) = (names.len(), snapshot.volumes.len());
        let names = Vec::from_iter(BTreeSet::from_iter(names)).join(", ");
        if count == total {
            places.push(format!("{prefix}{names}"));
        } else if count > 0 {
            places.push(format!("{prefix}{names} ({count} of {total})"));
        }
    }
    places.join("; ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_newer_snapshot_that_is_whole_and_not_turned_down_is_named() {
        let target = Target { name: "shop".to_owned(), ..Target::default() };
        let snapshot = |hour: u8, cause: &str, node: Option<&str>| {
            let time = format!("2027-01-04T{hour}:00:00Z");
            json!({"id": format!("s{hour}"), "createdAt": time, "cause": cause, "volumes": [{"node": node}]})
        };
        let all: AppSnapshots = crate::samples::sample(json!({"snapshots": [
            snapshot(14, "restore", Some("a")),
            snapshot(13, "hourly", None),
            snapshot(12, "manual", Some("a")),
            snapshot(11, "deploy", Some("a")),
        ]}));

        let note = note_on_newer(&all, &target, &all.snapshots[3]).unwrap();
        assert!(note.contains("`palisade app restore shop --to s12`"), "{note}");
        assert_eq!(note_on_newer(&all, &target, &all.snapshots[2]), None);
    }
}
