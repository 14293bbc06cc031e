//! What the autoscaler is doing, as the API reports it.

use palisade_contract::Result;
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::records::{AUTOSCALING, WorkloadRow, rfc3339};

/// The state of a workload's autoscaler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AutoscaleStatus {
    /// What it is doing, or why it cannot.
    pub message: String,
    /// Whether the load needs more instances than `max` or a quota allows.
    pub limited: bool,
    /// Its last change of the count, with the reason.
    pub last_change: Option<String>,
    /// The time of that change.
    pub last_change_at: Option<String>,
}

pub(super) fn of(view: &View, workload: &WorkloadRow) -> Result<Option<AutoscaleStatus>> {
    if workload.spec.autoscale.is_none() {
        return Ok(None);
    }
    let row = AUTOSCALING.get(view, &workload.id.key())?.map(|row| row.value).unwrap_or_default();
    let has_changed = !row.last_change.is_empty();
    Ok(Some(AutoscaleStatus {
        message: if row.message.is_empty() { "starting".to_owned() } else { row.message },
        limited: row.limited,
        last_change: has_changed.then_some(row.last_change),
        last_change_at: has_changed.then(|| rfc3339(row.changed_at_ms)),
    }))
}
