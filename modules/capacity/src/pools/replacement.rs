//! The input of `pools.apply`. It replaces all of a pool's settings, but lifts no restriction by omission.

use std::borrow::Cow;

use palisade_contract::{Check, Problems, Result};
use palisade_state::json::from_value;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Pool, Sharing, TenantRights};

/// A pool, and the document that it was read from.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Replacement {
    pub pool: Pool,
    given: Value,
}

impl TryFrom<Value> for Replacement {
    type Error = serde_json::Error;

    fn try_from(given: Value) -> serde_json::Result<Self> {
        Ok(Self { pool: from_value::<Pool>(&given)?, given })
    }
}

impl JsonSchema for Replacement {
    fn schema_name() -> Cow<'static, str> {
        Pool::schema_name()
    }

    fn schema_id() -> Cow<'static, str> {
        Pool::schema_id()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        Pool::json_schema(generator)
    }
}

impl Check for Replacement {
    fn check(&self, at: &str, problems: &mut Problems) {
        self.pool.check(at, problems);
    }
}

impl Replacement {
    /// Fails if it omits a setting of `old` that decides who may run what.
    pub(crate) fn check_omissions(&self, old: &Pool) -> Result<()> {
        let rights = &old.policy.tenants;
        let is_limited =
            TenantRights { privileged_ports: false, ..rights.clone() } != TenantRights::default();
        let is_dedicated = old.sharing == Sharing::Dedicated;
        let needs_owner = self.pool.sharing == Sharing::Dedicated
            || (is_dedicated && self.given["sharing"].is_null());
        let mut problems = Problems::default();
        for (at, matters, now, default) in [
            ("/owner", needs_owner && !old.owner.is_empty(), json!(old.owner), json!("")),
            ("/sharing", is_dedicated, json!(old.sharing), json!(Sharing::Shared)),
            ("/policy/tenants", is_limited, json!(rights), json!({})),
        ] {
            if matters && self.given.pointer(at).is_none() {
                problems.add(
                    at,
                    format!("is omitted; give {now} to keep it, or {default} to reset it"),
                );
            }
        }
        problems.into_result().map_err(|error| {
            error.hint("`pool apply` replaces all settings; give them together, as flags or in the file of -f")
        })
    }
}
