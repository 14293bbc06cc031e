//! The method `auth.canI`, which checks and explains a permission without performing the action.

use std::collections::BTreeSet;

use palisade_contract::{
    Check, Error, Method, MethodContext, Principal, Problem, Problems, Resource, Result,
    id::{NAME_RULE, is_name},
    scope,
};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    access, api,
    catalogue::{Catalogue, Meant},
    rights::Rights,
};

/// Input of `auth.canI`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "AccessCheck")]
pub struct CanI {
    /// `compute:<area>:<verb>`, or a method such as `nodes.cordon`.
    pub action: String,
    /// The resource to check. Default: any resource of the action's kind.
    #[serde(default)]
    pub resource: OnWhat,
}

/// The resource in an access check.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "AccessCheckResource")]
pub struct OnWhat {
    /// The resource kind, such as `node`.
    pub kind: String,
    /// The resource ID or name. Empty means any.
    pub id: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster if the caller has none.
    pub tenant: Option<String>,
}

impl Check for CanI {
    fn check(&self, at: &str, problems: &mut Problems) {
        let tenant = scope::stored(self.resource.tenant.as_deref().unwrap_or_default());
        if !tenant.is_empty() && !is_name(tenant) {
            problems.add(format!("{at}/resource/tenant"), format!("must have {NAME_RULE}"));
        }
    }
}

/// The result of an access check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AccessCheckResult")]
pub struct Answer {
    /// Whether the action is allowed now. Roles can change later, and the resource might not exist.
    pub allowed: bool,
    /// The action that was checked.
    pub action: String,
    /// The tenant that was checked. Empty for the cluster.
    pub tenant: String,
    /// An explanation that names the caller, its roles and the action.
    pub why: String,
    /// A suggested next step.
    pub hint: Option<String>,
}

/// The method.
pub(crate) fn method(catalogue: Catalogue) -> Method {
    api::CAN_I
        .query("compute:auth:read", move |cx: &MethodContext, view: &View, input| {
            answer(&catalogue, view, &cx.principal, input)
        })
        .summary("Check whether the caller is allowed to perform an action, and why.")
        .on(|_| Resource::cluster("principal", "self"))
}

fn answer(
    catalogue: &Catalogue,
    view: &View,
    principal: &Principal,
    input: CanI,
) -> Result<Answer> {
    let Meant { action, takes_tenant, kinds } = catalogue.find(&input.action)?;
    let OnWhat { kind, id, tenant } = input.resource;
    fits(&input.action, area(&action), &kinds, &kind)?;
    let tenant = match tenant {
        _ if !takes_tenant => String::new(),
        // Default to the caller's tenant, as every call that takes a tenant does.
        None => crate::signin_scope::default_tenant(view, principal)?,
        Some(named) => scope::stored(&named).to_owned(),
    };
    let kind = if kind.is_empty() { area(&action).to_owned() } else { kind };
    let on = Resource::of_tenant(&kind, &id, &tenant);
    let of = if tenant.is_empty() { String::new() } else { format!(" of tenant {tenant}") };
    let rights = Rights::of(view, principal)?;
    Ok(match access::authorize(view, principal, &action, &on) {
        Ok(()) => {
            let who = access::described(principal, &rights);
            let why = format!("{who} may {action} on {on}{of}");
            Answer { allowed: true, action, tenant, why, hint: None }
        }
        Err(refused) => {
            Answer { allowed: false, action, tenant, why: refused.detail, hint: refused.hint }
        }
    })
}

/// Rejects a resource kind that the action never applies to, because the answer would be meaningless.
fn fits(asked: &str, area: &str, kinds: &BTreeSet<String>, kind: &str) -> Result<()> {
    let is_known = kinds.contains(kind) || kind == area || Some(kind) == area.strip_suffix('s');
    if kind.is_empty() || is_known {
        return Ok(());
    }
    let kinds: Vec<&str> = kinds.iter().map(String::as_str).collect();
    let message = format!("{asked} applies to {}, not to {kind}", kinds.join(" or "));
    Err(Error::invalid(vec![Problem { pointer: "/resource/kind".to_owned(), message }]))
}

fn area(action: &str) -> &str {
    action.split(':').nth(1).unwrap_or_default()
}
