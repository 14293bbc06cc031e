//! Backups of uploads: the built images and sent files without which an app cannot start.
//!
//! Each tenant has one repository for them, with one snapshot for each upload. The cluster does not record which are
//! there: each job asks the store. `docs/internals/uploads.md` describes the design.

pub(crate) mod findings;
pub(crate) mod methods;
pub(crate) mod of_app;
mod prune;
pub(crate) mod routes;
pub(crate) mod schedule;
mod transfer;

use std::collections::BTreeMap;

use palisade_contract::{NodeId, Result};
use palisade_jobs::{Jobs, StepSpec};
use palisade_state::{Table, Tx};
use serde::{Deserialize, Serialize};

/// How the backups of one tenant's uploads have gone. Times are wall-clock milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct UploadBackups {
    tenant: String,
    /// The latest job, until its outcome is recorded here.
    job: Option<String>,
    started_at_ms: u64,
    /// Why the last job failed; empty if it did not.
    error: String,
    /// When the latest successful jobs started, oldest first. There is at most one for each interval of the schedule.
    good_at_ms: Vec<u64>,
    /// The stores that have been used, each with the last node that could.
    stores: BTreeMap<String, NodeId>,
}

/// By [`key`].
pub(crate) const UPLOAD_BACKUPS: Table<String, UploadBackups> = Table::new("upload_backups", &[]);

fn key(tenant: &str) -> String {
    format!("{tenant}/")
}

/// Lets a tenant's steps write one at a time. A prune must not meet the unfinished snapshots of another job.
fn in_turn(tenant: &str, steps: Vec<StepSpec>) -> Vec<StepSpec> {
    steps.into_iter().map(|step| step.slot(format!("upload-backups/{tenant}"), 1)).collect()
}

/// What follows the template in the title of a tenant's job.
fn subject(tenant: &str) -> String {
    if tenant.is_empty() { "of the cluster".to_owned() } else { format!("of tenant {tenant}") }
}

pub(crate) fn register(jobs: &Jobs) {
    jobs.register(transfer::SAVE, transfer::save);
    jobs.register(transfer::RESTORE, transfer::restore);
    jobs.register(prune::PRUNE, prune::step);
}

/// Forgets a deleted tenant. Its repository stays, as those of its volumes do.
pub(crate) fn close(tx: &mut Tx, tenant: &str) -> Result<()> {
    if tx.get(&UPLOAD_BACKUPS, &key(tenant))?.is_some() {
        tx.delete(&UPLOAD_BACKUPS, &key(tenant))?;
    }
    Ok(())
}
