//! Reports the data of services that a running app no longer has, as after a rollback across a rename.

use palisade_contract::{Finding, Result, Severity};
use palisade_state::View;

use crate::{contents::VolumeKind, records::APPS};

pub(crate) fn findings(view: &View) -> Result<Vec<Finding>> {
    let mut found = Vec::new();
    for (key, row) in APPS.all(view)? {
        let app = row.value;
        if app.members.is_empty() || app.former.is_empty() {
            continue;
        }

        let mut left = app.data_volumes(view)?;
        left.retain(|volume| app.kind_of(&volume.name) == VolumeKind::Left);
        let names = Vec::from_iter(left.into_iter().map(|volume| volume.name)).join(", ");
        if !names.is_empty() {
            found.push(Finding {
                check: "apps.left-data".to_owned(),
                severity: Severity::Info,
                message: format!("app {} no longer has the services that used {names}", key.trim_start_matches('/')),
                fix: "deploy them under their earlier names, or delete the data with `palisade volume rm`".to_owned(),
                count: None,
            });
        }
    }
    Ok(found)
}
