//! Finds the edits of a workload that a deploy would undo.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Result, changes::differences};
use palisade_state::View;
use serde_json::{Value, json};

use super::Current;
use crate::{
    records::{VersionReason, VersionRow},
    spec::WorkloadSpec,
    versions,
};

/// By author, the fields that `wanted` sets back to what they were before that author's edit. The earlier deploys of
/// `deployer` do not count.
pub fn undone_edits(
    view: &View,
    now: &Current,
    wanted: &WorkloadSpec,
    deployer: &str,
) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let mut unexplained = differences(&json!(now.spec), &json!(wanted));
    let mut undone: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();

    for pair in versions::all(view, &now.id)?.windows(2).rev() {
        let [(_, earlier), (_, later)] = pair else { continue };
        if unexplained.is_empty() {
            break;
        }

        let earlier = json!(earlier.spec);
        for field in std::mem::take(&mut unexplained) {
            let value = earlier.pointer(&field.pointer).unwrap_or(&Value::Null);
            if *value == field.before {
                unexplained.push(field);
            } else if *value == field.after && is_foreign_edit(later, deployer) {
                let name = field.pointer.trim_start_matches('/').replace('/', ".");
                undone.entry(later.by.clone()).or_default().insert(name);
            }
        }
    }
    Ok(undone)
}

/// Whether a version comes from another user's deploy, or from a change of this workload alone.
fn is_foreign_edit(version: &VersionRow, deployer: &str) -> bool {
    use VersionReason::{Apply, Scale, Start, Stop, Up};
    match version.reason() {
        Up => version.by != deployer,
        Apply | Scale | Start | Stop => true,
        _ => false,
    }
}
