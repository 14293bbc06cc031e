//! Finds the secrets that were replaced while a workload ran. A process gets its secrets once, when it starts.

use std::collections::BTreeMap;

use palisade_contract::{Context, Result};
use palisade_state::View;

use super::Current;
use crate::{lookup::instances_of, secrets};

/// The secrets that are newer than one of a workload's processes, each with its present version.
pub fn replaced_secrets(
    cx: &Context,
    view: &View,
    workload: &Current,
) -> Result<BTreeMap<String, u64>> {
    secrets::replaced(cx, view, &workload.spec, instances_of(view, &workload.id)?.iter())
}
