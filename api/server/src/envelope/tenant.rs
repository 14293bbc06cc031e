//! The tenant of a call, and whether that tenant allows writes.
//!
//! # Invariants
//! - `TEN-9` A caller that acts through a permission held in a tenant cannot write while that tenant is not active,
//!   regardless of the method's module.

use palisade_contract::{Context, MethodKind, Result, scope};
use palisade_state::{Tx, View};
use serde_json::Value;

use super::{Authenticated, Envelope, Route};

/// Whether a method's input has a tenant.
pub(super) fn is_taken(route: &Route) -> bool {
    route.fields.contains_key("tenant")
}

impl Envelope {
    /// Fills in the tenant in which a call is authorized. See [`scope::resolve`].
    pub(crate) fn within(
        &self,
        route: &Route,
        mut input: Value,
        who: &Authenticated,
    ) -> Result<Value> {
        let default = scope::take_default(&mut input)?;
        if is_taken(route) {
            let caller = (&who.principal, default);
            scope::resolve(&self.context, &who.view, caller, &route.method, &mut input)?;
        }
        Ok(input)
    }
}

/// Checks that the tenant's state allows a method of this kind.
///
/// # Errors
/// `INVALID_STATE`, or the tenant does not exist.
pub(super) fn lets(context: &Context, kind: MethodKind, tenant: &str, view: &View) -> Result<()> {
    match kind {
        MethodKind::Query | MethodKind::Stream => Ok(()),
        MethodKind::Mutation | MethodKind::Destructive => {
            context.ports.tenant_writable(&mut Tx::new(view.clone()), tenant)
        }
    }
}
