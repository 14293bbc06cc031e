//! Reports the data of services that a running app no longer has, as after a rollback across a rename.

use palisade_contract::{Finding, Result, Severity};
use palisade_state::View;
use palisade_volumes::snapshots::live_volumes;

use crate::records::APPS;

pub fn findings(view: &View) -> Result<Vec<Finding>> {
    let mut found = Vec::new();
    for (key, row) in APPS.all(view)? {
        let app = row.value;
        if app.members.is_empty() || app.former.is_empty() {
            continue;
        }

        let left = live_volumes(view, &app.tenant, |name| {
            app.former.iter().any(|member| member.owns(name))
        })?;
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
