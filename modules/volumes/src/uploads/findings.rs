//! Reports the uploads that backups leave out, and the backups of uploads that have failed.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Context, Finding, Result, Severity};
use palisade_state::View;
use palisade_uploads::{Inventory, UsedUpload};
use palisade_workloads::backup_setting;

use super::{UPLOAD_BACKUPS, routes::Routes};

/// Why an upload is [`omitted`].
pub(crate) const NO_ROUTE: &str = "no node that keeps this upload has a store";

/// The tenants and names of the uploads in use that the setting cannot back up.
pub(crate) fn omitted(cx: &Context, view: &View) -> Result<BTreeSet<(String, String)>> {
    let mut omitted = BTreeSet::new();
    if backup_setting::read(view)?.is_none() {
        return Ok(omitted);
    }

    let inventory = cx.service::<Inventory>()?;
    let mut by_tenant: BTreeMap<String, Vec<UsedUpload>> = BTreeMap::new();
    for upload in inventory.used(view)?.into_iter().filter(|upload| !upload.is_past) {
        by_tenant.entry(upload.id.tenant().to_owned()).or_default().push(upload);
    }
    for (tenant, uploads) in by_tenant {
        let routes = Routes::for_saving(cx, view, &tenant)?;
        for upload in uploads {
            if routes.bypass(&inventory.holders(cx, view, &upload.id)?) {
                omitted.insert((tenant.clone(), upload.name));
            }
        }
    }
    Ok(omitted)
}

fn of_tenant(tenant: &str) -> String {
    if tenant.is_empty() { String::new() } else { format!(" of tenant {tenant}") }
}

pub(crate) fn all(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    if backup_setting::read(view)?.is_none() {
        return Ok(findings);
    }

    let mut failed = UPLOAD_BACKUPS.all(view)?;
    failed.retain(|(_, row)| !row.value.error.is_empty());
    if let Some((_, row)) = failed.first() {
        findings.push(Finding {
            check: "backup.uploads".to_owned(),
            severity: Severity::Warning,
            message: format!(
                "the backup of built images and sent files{} failed: {}",
                of_tenant(&row.value.tenant),
                row.value.error
            ),
            fix: "fix the cause, or send what is lost again with `palisade up`; then run `palisade cluster backups now`"
                .to_owned(),
            count: Some(failed.len() as u64),
        });
    }

    let omitted = omitted(cx, view)?;
    if let Some((tenant, name)) = omitted.first() {
        findings.push(Finding {
            check: "backup.uploads-omitted".to_owned(),
            severity: Severity::Warning,
            message: format!("backups leave out {name}{}: {NO_ROUTE}", of_tenant(tenant)),
            fix: "give a tenant's own nodes a store with `palisade volume-store set --nodes-of TENANT`"
                .to_owned(),
            count: Some(omitted.len() as u64),
        });
    }
    Ok(findings)
}
