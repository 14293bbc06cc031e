//! Deletes the secrets of something that is gone, such as a preview.

use palisade_contract::{
    Context, Result,
    secrets::{AppSecrets, UnusedSecrets, is_kept},
};
use palisade_state::Tx;
use serde_json::json;

use crate::{
    Modules,
    records::{SECRETS, SecretRow},
};

impl UnusedSecrets for Modules {
    fn remove(
        &self,
        cx: &Context,
        tx: &mut Tx,
        tenant: &str,
        prefix: &str,
        since_ms: u64,
    ) -> Result<()> {
        for (key, row) in tx.scan(&SECRETS, SecretRow::key_of(tenant, prefix).as_bytes())? {
            if row.created_at_ms < since_ms || row.control_plane_only || is_kept(&row.name) {
                continue;
            }

            // SEC-6
            if self.is_needed(cx, tx, tenant, &row.name)? {
                continue;
            }

            tx.delete(&SECRETS, &key)?;
            let data = json!({ "secret": row.name, "tenant": tenant, "version": row.version, "by": "system" });
            tx.publish("secret.removed", tenant, format!("secret/{}", row.name), &data);
        }
        Ok(())
    }
}
