//! Lists data that was set aside without a deploy among an app's snapshots.

use std::collections::BTreeMap;

use palisade_contract::{Context, Result};
use palisade_state::Tx;
use palisade_volumes::snapshots::{Aside, Part, new_id};

use super::{Occasion, Snapshot, jobs::apps_with};
use crate::records::AppRow;

/// See [`palisade_volumes::snapshots::AppSnapshots::keep_aside`].
pub(crate) fn keep(cx: &Context, tx: &mut Tx, aside: &Aside<'_>) -> Result<Vec<String>> {
    let mut by_app: BTreeMap<String, (AppRow, Vec<Part>)> = BTreeMap::new();
    for part in &aside.parts {
        let owner = apps_with(tx.view(), aside.tenant, &part.name)?.into_iter().next();
        if let Some(app) = owner {
            by_app.entry(app.name.clone()).or_insert((app, Vec::new())).1.push(part.clone());
        }
    }

    let mut commands = Vec::new();
    for (app, parts) in by_app.into_values() {
        let has_part = |name: &str| parts.iter().any(|part| part.name == name);
        let has_all = app.data_volumes(tx.view())?.iter().all(|volume| has_part(&volume.name));
        let names = Vec::from_iter(parts.iter().map(|part| part.name.as_str())).join(", ");
        let message = match (aside.is_unsent, has_all) {
            (true, _) => format!("only {names}, with the writes that a fail-over has left behind"),
            (false, false) => format!("only {names}"),
            (false, true) => String::new(),
        };

        let snapshot = Snapshot {
            id: new_id(cx),
            occasion: Occasion::Restore,
            message,
            created_by: aside.created_by.to_owned(),
            job: aside.job.to_owned(),
            is_partial: aside.is_unsent || !has_all,
            parts,
            ..Snapshot::of_app(cx, tx, &app, None)?
        };
        snapshot.save(tx, &app)?;
        commands.push(snapshot.restore_command(&app));
    }
    Ok(commands)
}
