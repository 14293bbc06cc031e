//! Notices when a user rolls a service of an app back to a version that failed.

use palisade_contract::{
    Context, Result,
    harms::{self, Harm, HarmKind},
};
use palisade_state::{Changes, Tx};

use crate::{
    records::{VERSIONS, VersionReason, WORKLOADS, version_key},
    versions,
};

pub(super) fn targets(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let mut found = Vec::new();
    if !harms::is_real_call(cx) {
        return Ok(found);
    }

    for change in changes.of(&WORKLOADS)? {
        let (Some(before), Some(after)) = (change.before, change.after) else { continue };
        let Some(app) = after.spec.app.as_ref().filter(|_| after.version > before.version) else {
            continue;
        };
        let newest = tx.get(&VERSIONS, &version_key(&after.id, after.version))?;
        let Some(VersionReason::Rollback { to: target }) = newest.map(|row| row.reason()) else {
            continue;
        };

        let rollout = versions::get(tx.view(), &after.id, target)?.and_then(|row| row.rollout);
        if rollout.is_some_and(|rollout| !rollout.complete) {
            let (name, deploy) = (&after.spec.name, after.label(target));
            let message = format!("this returns {name} to {deploy}, which did not complete");
            let hint =
                format!("`palisade app rollback {} --to N` takes a deploy's number", app.name);
            found.push(
                Harm::new(HarmKind::FailedDeploy, format!("workload/{name}"), message).hint(hint),
            );
        }
    }
    Ok(found)
}
