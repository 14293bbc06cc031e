//! Reads and prints the cluster's choice of an app's newest backups.

use palisade_apps::api::{GET_RESTORE_PLAN, PlanAppRestore, RestorePlan};
use palisade_client::Client;
use palisade_volumes::api::PlannedBackup;

use crate::{
    commands::app::{responses::printable, snapshots::record, target::Target},
    output::{self, Exit, Failure, Outcome},
};

pub(super) async fn read(
    client: &Client,
    target: &Target,
    store: Option<&str>,
) -> Outcome<RestorePlan> {
    target.own_path(client).await?;
    let request = PlanAppRestore {
        app: target.name.clone(),
        tenant: target.selector().tenant,
        store: store.map(str::to_owned),
    };
    Ok(client.fetch(GET_RESTORE_PLAN, &request).await?.value)
}

/// The failure for a plan that restores no volume. Its warnings say where backups are left, if any are.
pub(super) fn without_volumes(plan: &RestorePlan, target: &Target) -> Failure {
    let hint = match plan.backups.warnings.first() {
        Some(warning) => printable(warning),
        None => "`palisade volume-store show NAME` lists what a store has".to_owned(),
    };
    Failure::new(Exit::NotFound, format!("no volume of app {} has a backup", target.name))
        .hint(hint)
}

/// Returns whether there was a warning.
pub(super) async fn print(plan: &RestorePlan, client: &Client, target: &Target) -> Outcome<bool> {
    let all = record::read(client, target).await?;
    match all.snapshots.iter().find(|snapshot| Some(&snapshot.id) == plan.snapshot.as_ref()) {
        Some(snapshot) => {
            let (id, time) = (&snapshot.id, record::taken_at(snapshot));
            output::say(format!("the backup is snapshot {id}, from {time:.0}"));
            record::note_on_newer(&all, target, snapshot).into_iter().for_each(output::say);
        }
        None => {
            for PlannedBackup { name, created_at, .. } in &plan.backups.volumes {
                output::say(printable(&format!("the backup of {name} is from {created_at}")));
            }
        }
    }

    for warning in plan.backups.warnings.iter() {
        output::warn(output::Harmless, printable(warning));
    }
    Ok(!plan.backups.warnings.is_empty())
}
