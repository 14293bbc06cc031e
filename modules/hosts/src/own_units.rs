//! Warns of settings that change the replicas' unit, where nothing would undo a mistake (`HOST-7`).

use palisade_contract::{Finding, Result, Severity};
use palisade_node_config::host::{REPLICA_UNIT, Settings, configures_unit};
use palisade_state::View;

use crate::records::{POOLS, SETTINGS, key};

pub(crate) fn warning(settings: &Settings) -> Option<String> {
    let path = settings.files.keys().find(|path| configures_unit(path, REPLICA_UNIT))?;
    Some(format!(
        "{path} changes the replicas' unit, and nothing checks it: a mistake shows only at their next start, and then \
         stops the cluster"
    ))
}

pub(crate) fn findings(view: &View) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (pool, row) in POOLS.all(view)? {
        let Some(settings) = SETTINGS.get(view, &key(&pool, row.value.revision))? else { continue };
        if let Some(warning) = warning(&settings.value) {
            findings.push(Finding {
                check: "hosts.unguarded".to_owned(),
                severity: Severity::Warning,
                message: format!("in pool {pool}, {warning}"),
                fix: "restart that unit on one server now, and check that it comes back; keep \
                      the replicas' drop-ins out of the host configuration"
                    .to_owned(),
                count: None,
            });
        }
    }
    Ok(findings)
}
