//! The REST methods.

mod acme;
mod addresses;
mod certificates;
mod grants;
pub(crate) mod routes;
pub(crate) mod settings;

use palisade_contract::{Check, Method, Resource};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) const INGRESS_READ: &str = "compute:ingress:read";
pub(crate) const INGRESS_WRITE: &str = "compute:ingress:write";
pub(crate) const ROUTES_READ: &str = "compute:routes:read";
pub(crate) const ROUTES_WRITE: &str = "compute:routes:write";

pub(crate) fn all() -> Vec<Method> {
    [
        settings::all(),
        acme::all(),
        addresses::all(),
        grants::all(),
        routes::all(),
        certificates::all(),
    ]
    .concat()
}

/// The input of a list.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "IngressTenantFilter")]
pub struct OfTenant {
    /// Only those of this tenant.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for OfTenant {}

impl OfTenant {
    fn has(&self, tenant: &str) -> bool {
        self.tenant.as_ref().is_none_or(|wanted| wanted == tenant)
    }
}

/// A tenant's resource whose id is in this field of the input.
fn of_tenant(kind: &'static str, field: &'static str) -> impl Fn(&Value) -> Resource + Copy {
    move |input| {
        let text = |field: &str| input[field].as_str().unwrap_or_default();
        Resource::of_tenant(kind, text(field), text("tenant"))
    }
}
