//! The harms to data that a change of workloads or volumes does, and those changes for other modules' checks.

mod deleted;
pub mod deploys;
mod edits;
mod failed;
pub(crate) mod stranded;
pub(crate) mod unasked;

pub use edits::dropped_edits;
use palisade_contract::{
    Context, Result, WorkloadId,
    harms::{self, Consent, FindHarms, Harm, HarmCheck, HarmKind},
};
use palisade_instances::volumes::VOLUMES;
use palisade_state::{Changes, Tx, View};
use serde_json::json;

use crate::{
    lookup,
    records::{WORKLOADS, WorkloadRow},
    spec::WorkloadSpec,
};

/// A change of a workload's spec.
#[derive(Clone, Debug)]
pub struct SpecChange {
    /// The workload.
    pub id: WorkloadId,
    /// Absent if it is created.
    pub before: Option<WorkloadSpec>,
    /// Absent if it is removed.
    pub after: Option<WorkloadSpec>,
}

/// A check that runs whenever a workload has changed. It reads the changes with [`changed_specs`].
#[must_use]
pub fn check_specs(find: FindHarms) -> HarmCheck {
    HarmCheck::new(WORKLOADS.name(), find)
}

/// The specs that have changed. A workload counts as removed when its removal begins.
///
/// # Errors
/// A record cannot be read.
pub fn changed_specs(changes: &Changes) -> Result<Vec<SpecChange>> {
    let live_spec = |row: Option<WorkloadRow>| row.filter(|row| !row.removing).map(|row| row.spec);
    let mut found = Vec::new();
    for change in changes.of(&WORKLOADS)? {
        let Some(row) = change.before.as_ref().or(change.after.as_ref()) else { continue };
        let id = row.id.clone();
        let before = live_spec(change.before);
        let after = live_spec(change.after);
        if before != after {
            found.push(SpecChange { id, before, after });
        }
    }
    Ok(found)
}

/// The specs of the workloads whose halted rollouts a transaction starts again.
///
/// # Errors
/// A record cannot be read.
pub fn retried_specs(changes: &Changes) -> Result<Vec<WorkloadSpec>> {
    let mut found = Vec::new();
    for change in changes.of(&WORKLOADS)? {
        if let (Some(before), Some(after)) = (change.before, change.after)
            && before.template_version != after.template_version
            && before.spec == after.spec
        {
            found.push(after.spec);
        }
    }
    Ok(found)
}

/// Checks that the routes which stay do not need the workloads `before`, if those give way to the specs `after`.
///
/// # Errors
/// They do, and `cx` has no consent to that. Or a record cannot be read.
pub fn rehearse(
    cx: &Context,
    view: &View,
    before: &[&WorkloadSpec],
    after: &[&WorkloadSpec],
) -> Result<()> {
    let Some(first) = before.first() else { return Ok(()) };
    let mut trial = Tx::new(view.clone());
    let template = lookup::workload(view, &first.name, Some(&first.tenant))?.value;
    for spec in before {
        let row = lookup::workload(view, &spec.name, Some(&spec.tenant))?.value;
        trial.delete(&WORKLOADS, &row.id.key())?;
    }
    for &spec in after {
        let row =
            WorkloadRow { id: WorkloadId::mint(&*cx.rt), spec: spec.clone(), ..template.clone() };
        trial.put(&WORKLOADS, &row.id.key(), &row)?;
    }

    let mut allowed = cx.consent().explicit_kinds();
    allowed.extend([HarmKind::DeleteData, HarmKind::StrandData]);
    harms::check(&cx.clone().with_consent(Consent::allowing(&allowed)), &mut trial)
}

pub(crate) fn checks() -> Vec<HarmCheck> {
    vec![
        // Approvers first see the new specs, and then what follows from them.
        check_specs(deploys::of_specs),
        check_specs(of_specs),
        check_specs(failed::targets),
        HarmCheck::new(VOLUMES.name(), deleted::volumes),
    ]
}

fn of_specs(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let changes = changed_specs(changes)?;
    let mut harms = deleted::backups(cx, tx.view(), &changes)?;
    for change in &changes {
        harms.extend(stranded::data(tx, change)?);
        // An app checks its whole document, because its client may have asked the node.
        if let (Some(before), Some(after)) = (&change.before, &change.after)
            && after.app.is_none()
            && after.has_file_volumes()
        {
            let owner = (after.tenant.as_str(), after.name.as_str());
            harms.extend(dropped_edits(tx.view(), owner, &json!(before), &json!(after))?);
        }
    }
    Ok(harms)
}
