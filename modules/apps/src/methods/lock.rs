//! `apps.lock` and `apps.unlock`.

use palisade_contract::{Check, MethodContext, Problems, Result};
use palisade_state::{Tx, Versioned};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::read::{AppSelector, display_name, summary};
use crate::{
    deploy,
    lock::refusal,
    records::{APPS, AppRow, Lock, scoped},
    responses::AppRecord,
};

const MESSAGE_CHARS_MAX: usize = 200;

/// Input of `apps.lock`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct LockApp {
    /// The app's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The reason, in one line of at most 200 characters. Each refused deploy shows it.
    message: String,
}

impl Check for LockApp {
    fn check(&self, at: &str, problems: &mut Problems) {
        let message = &self.message;
        if message.trim().is_empty()
            || message.chars().count() > MESSAGE_CHARS_MAX
            || message.contains(char::is_control)
        {
            let rule = format!("must be one line of 1 to {MESSAGE_CHARS_MAX} characters");
            problems.add(format!("{at}/message"), rule);
        }
    }
}

pub(crate) fn lock(cx: &MethodContext, tx: &mut Tx, input: LockApp) -> Result<AppRecord> {
    let LockApp { app, tenant, message } = input;
    let mut found = super::found(tx.get_versioned(&APPS, &scoped(&tenant, &app))?, &app)?;
    cx.check_if_match(found.stamp.modified_rev)?;

    // A team may share one credential, so not even its holder replaces a lock.
    if let Some(lock) = &found.value.lock {
        return Err(refusal(&found.value, lock));
    }

    let by = cx.principal.name.clone();
    let event = json!({ "app": app, "message": message, "by": by });
    tx.publish("app.locked", &tenant, format!("app/{app}"), &event);

    let by = display_name(&cx.context, tx.view(), &by, &tenant)?;
    found.value.lock = Some(Lock { message, by, at_ms: tx.view().clock().wall_ms });
    store(cx, tx, &found)
}

pub(crate) fn unlock(cx: &MethodContext, tx: &mut Tx, input: AppSelector) -> Result<AppRecord> {
    let AppSelector { app, tenant } = input;
    let mut found = super::found(tx.get_versioned(&APPS, &scoped(&tenant, &app))?, &app)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    if found.value.lock.take().is_none() {
        return summary(&cx.context, tx.view(), &found).map(|(record, _)| record);
    }

    let event = json!({ "app": app, "by": cx.principal.name });
    tx.publish("app.unlocked", &tenant, format!("app/{app}"), &event);
    // The lock may have held back an expiry.
    deploy::wake(tx, &found.value)?;
    store(cx, tx, &found)
}

fn store(cx: &MethodContext, tx: &mut Tx, found: &Versioned<AppRow>) -> Result<AppRecord> {
    tx.put(&APPS, &found.value.key(), &found.value)?;
    let (record, _) = summary(&cx.context, tx.view(), found)?;
    Ok(AppRecord { revision: 0, ..record })
}
