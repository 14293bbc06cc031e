//! The secrets in which apps keep their files and variables. They have their own limit, and no method shows them.

use palisade_contract::{
    Check, Context, IfMatch, MethodContext, Problems, Result, SecretBytes, SecretRef,
    removal::Removable,
    secrets::{APP_FILES_PREFIX, APP_VALUE_PREFIX, AppSecrets, is_kept},
};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    Modules,
    methods::{self, SetSecret},
    records::{SECRETS, SecretRow},
};

/// The most such secrets of one tenant.
pub(crate) const OF_APPS_MAX: usize = 20_000;

pub(crate) fn is_of_app(name: impl AsRef<[u8]>) -> bool {
    [APP_FILES_PREFIX, APP_VALUE_PREFIX]
        .iter()
        .any(|prefix| name.as_ref().starts_with(prefix.as_bytes()))
}

impl AppSecrets for Modules {
    fn with_prefix(&self, view: &View, tenant: &str, prefix: &str) -> Result<Vec<(String, u64)>> {
        let rows = SECRETS.with_prefix(view, SecretRow::key_of(tenant, prefix).as_bytes())?;
        Ok(rows.into_iter().map(|(_, row)| (row.value.name, row.value.set_at_ms)).collect())
    }

    fn is_needed(&self, cx: &Context, tx: &mut Tx, tenant: &str, name: &str) -> Result<bool> {
        let users = self.users(tx, tenant, &SecretRef { secret: name.to_owned() })?;
        Ok(!users.by.is_empty()
            || !cx.dependents(tx, Removable::Secret { tenant, name })?.is_empty())
    }

    fn remove_if_unused(&self, cx: &Context, tx: &mut Tx, tenant: &str, name: &str) -> Result<()> {
        let key = SecretRow::key_of(tenant, name);
        let Some(row) = tx.get(&SECRETS, &key)? else { return Ok(()) };
        // SEC-6
        if row.control_plane_only || is_kept(name) || self.is_needed(cx, tx, tenant, name)? {
            return Ok(());
        }

        tx.delete(&SECRETS, &key)?;
        let data =
            json!({ "secret": name, "tenant": tenant, "version": row.version, "by": "system" });
        tx.publish("secret.removed", tenant, format!("secret/{name}"), &data);
        Ok(())
    }

    fn create(
        &self,
        cx: &MethodContext,
        tx: &mut Tx,
        tenant: &str,
        name: &str,
        content: &SecretBytes,
    ) -> Result<()> {
        let input = SetSecret::new(tenant, name, content);
        let mut problems = Problems::default();
        input.check(&format!("/secrets/{name}"), &mut problems);
        problems.into_result()?;

        let creating = MethodContext {
            context: cx.context.clone(),
            principal: cx.principal.clone(),
            request_id: cx.request_id.clone(),
            dry_run: cx.dry_run,
            if_match: Some(IfMatch::from(0)),
        };
        methods::set(self, &creating, tx, input).map(drop)
    }
}
