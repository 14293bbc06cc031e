//! The images that `apps.pull` has fetched and that no deploy has run yet.
//!
//! They are not in the app's record, because a user may pull before the first deploy, or between `down` and `up`.

use std::collections::BTreeMap;

use palisade_contract::{Result, Sweep};
use palisade_jobs::{Outcome, Step};
use palisade_state::{Table, Tx, View};
use palisade_workloads::{apps, spec::WorkloadSpec};
use serde::{Deserialize, Serialize};

use crate::{
    admit::own_workload,
    document::{Document, Written},
    records::scoped,
};

/// The kind of step that [`fetch`] runs.
pub(crate) const FETCH: &str = "app.fetch";
const KEEP_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// How many rows one transaction cleans up.
const SWEPT_MAX: usize = 100;

/// What a service's tag meant when it was pulled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PulledRow {
    image: String,
    digest: String,
    /// Wall-clock milliseconds.
    pulled_at_ms: u64,
}

impl PulledRow {
    fn has_expired(&self, view: &View) -> bool {
        view.clock().wall_ms.saturating_sub(self.pulled_at_ms) > KEEP_MS
    }
}

/// By `<tenant>/<app>/<service>`.
pub(crate) const PULLED: Table<String, PulledRow> = Table::new("app_pulled_images", &[]);

/// The input of [`fetch`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Fetching {
    pub app: String,
    pub service: String,
    pub spec: WorkloadSpec,
    /// An earlier pull of the same image is enough.
    #[serde(default, rename = "ifMissing")]
    pub if_missing: bool,
}

/// Has a node pull a service's image, and records it unless the service runs it already.
pub(crate) fn fetch(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let Fetching { app, service, spec, if_missing } = step.input()?;
    let app_key = scoped(step.tenant, &app);
    let image = spec.task.image.clone().unwrap_or_default();
    if if_missing
        && step.process(tx)?.is_none()
        && let Some(row) = tx.get(&PULLED, &format!("{app_key}/{service}"))?
        && row.image == image
        && !row.has_expired(tx.view())
    {
        step.say(format!("{image} is already present"));
        return Ok(Outcome::Done);
    }

    let (outcome, digest) = apps::pull(step, tx, &spec)?;
    if outcome != Outcome::Done {
        return Ok(outcome);
    }

    let is_running = own_workload(tx, step.tenant, &app, &spec.name)?.is_some_and(|current| {
        current.spec.task.image == spec.task.image && current.digest == digest
    });
    step.say(if is_running { format!("{image} is up to date") } else { format!("pulled {image}") });

    if is_running || digest.is_empty() || image.contains('@') {
        forget(tx, &app_key, &service)?;
    } else {
        let row = PulledRow { image, digest, pulled_at_ms: tx.view().clock().wall_ms };
        tx.put(&PULLED, &format!("{app_key}/{service}"), &row)?;
    }
    Ok(Outcome::Done)
}

/// The digests that the members of a document are to run, by short name.
pub(crate) fn waiting(
    view: &View,
    app_key: &str,
    document: &Document,
) -> Result<BTreeMap<String, String>> {
    let mut digests = BTreeMap::new();
    for spec in document.workloads.iter().chain(document.steps.iter().map(|step| &step.spec)) {
        if let Some(digest) = digest_for(view, app_key, spec)? {
            digests.insert(spec.name().to_owned(), digest);
        }
    }
    Ok(digests)
}

/// What was pulled for a member, if it still has that tag and does not pull by itself.
pub(crate) fn digest_for(
    view: &View,
    app_key: &str,
    spec: &Written<WorkloadSpec>,
) -> Result<Option<String>> {
    let task = &spec.value["task"];
    let applies = |row: &PulledRow| {
        task["image"] == row.image
            && task["container"]["pull"] != "always"
            && !row.has_expired(view)
    };
    let row = PULLED.get(view, &format!("{app_key}/{}", spec.name()))?;
    Ok(row.map(|row| row.value).filter(applies).map(|row| row.digest))
}

/// Call it when a service's tag has been resolved again, so that no later deploy goes back.
pub(crate) fn forget(tx: &mut Tx, app_key: &str, service: &str) -> Result<()> {
    let key = format!("{app_key}/{service}");
    if tx.get(&PULLED, &key)?.is_some() {
        tx.delete(&PULLED, &key)?;
    }
    Ok(())
}

/// Forgets the images that a successful deploy has run.
pub(crate) fn forget_deployed(
    tx: &mut Tx,
    app_key: &str,
    digests: &BTreeMap<String, String>,
) -> Result<()> {
    for (service, digest) in digests {
        let key = format!("{app_key}/{service}");
        if tx.get(&PULLED, &key)?.is_some_and(|row| row.digest == *digest) {
            tx.delete(&PULLED, &key)?;
        }
    }
    Ok(())
}

pub(crate) fn forget_expired(tx: &mut Tx, tenant: &str) -> Result<()> {
    let mut rows = tx.scan(&PULLED, format!("{tenant}/").as_bytes())?;
    rows.retain(|(_, row)| row.has_expired(tx.view()));
    for (key, _) in rows.iter().take(SWEPT_MAX) {
        tx.delete(&PULLED, key)?;
    }
    Ok(())
}

pub(crate) fn tenant_deleted(tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let rows = tx.scan(&PULLED, format!("{tenant}/").as_bytes())?;
    for (key, _) in rows.iter().take(SWEPT_MAX) {
        tx.delete(&PULLED, key)?;
    }
    Ok(if rows.len() > SWEPT_MAX { Sweep::Again } else { Sweep::Done })
}
