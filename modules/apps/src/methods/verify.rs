//! `apps.verify`.

use palisade_contract::{Check, Code, Error, MethodContext, Result, abridged};
use palisade_jobs::JobRecord;
use palisade_state::Tx;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    admit::without_if_match,
    clones::{Permit, Permits, create::Origin},
    records::{APPS, scoped},
    verify::{backups, job},
};

/// Input of `apps.verify`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct VerifyApp {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The id of a snapshot that is in a store. Default: the newest.
    #[serde(default)]
    snapshot: Option<String>,
    /// The limits that the clone runs without. It never has routes or schedules.
    #[serde(default)]
    permit: Permits,
}

impl Check for VerifyApp {}

pub(crate) fn verify(cx: &MethodContext, tx: &mut Tx, mut input: VerifyApp) -> Result<JobRecord> {
    let found =
        super::found(tx.get_versioned(&APPS, &scoped(&input.tenant, &input.app))?, &input.app)?;
    cx.check_if_match(found.stamp.modified_rev)?;

    let (app, id) = (found.value, input.snapshot.as_deref());
    let snapshot =
        backups(tx.view(), &app)?.into_iter().find(|backup| id.is_none_or(|id| backup.id == id));
    let Some(snapshot) = snapshot else {
        let which =
            id.map_or_else(|| "a snapshot".to_owned(), |id| format!("snapshot {}", abridged(id)));
        return Err(Error::new(
            Code::NotFound,
            format!("no store has {which} of app {}", app.name),
        )
        .hint(format!("`palisade app snapshot {} --backup` sends one", app.argument())));
    };
    input.permit.remove(&Permit::Schedules);
    job::submit(&without_if_match(cx), tx, Origin { app, snapshot }, input.permit, false)
}
