//! Deletes the secrets of something that is gone, such as a preview.

use palisade_contract::{
    Context, Result,
    secrets::{AppSecrets, UnusedSecrets},
};
use palisade_state::Tx;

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
        for (_, row) in tx.scan(&SECRETS, SecretRow::key_of(tenant, prefix).as_bytes())? {
            if row.created_at_ms >= since_ms {
                self.remove_if_unused(cx, tx, tenant, &row.name)?;
            }
        }
        Ok(())
    }
}
