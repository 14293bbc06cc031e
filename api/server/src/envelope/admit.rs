//! The steps before a handler runs: find the tenant, authorize and validate.

use palisade_contract::{
    Result,
    app_access::{self, Permit},
    scope,
    tenants::whose_leave,
};
use serde_json::Value;

use super::{Authenticated, Call, CallOptions, Envelope, Route, action, tenant};
use crate::propose::WRITE_BUDGET;

/// A call that may run.
pub(super) struct Admitted<'a> {
    pub call: Call<'a>,
    pub input: Value,
    /// The input before a search added its tenant. A retry has the same, even if the search would now find nothing.
    pub unsearched: Option<Value>,
    /// The tenant that must be writable.
    pub by_leave_of: String,
    /// The caller gets only the records of its own apps.
    pub is_filtered: bool,
}

impl Envelope {
    pub(super) async fn admit<'a>(
        &self,
        route: &'a Route,
        input: Value,
        who: Authenticated,
        options: CallOptions,
    ) -> Result<Admitted<'a>> {
        let method = &route.method;
        let mut input = self.within(route, input, &who)?;
        let resource = (method.resource)(&input);
        let Authenticated { principal, view, spent } = who;
        let deadline = self.context.rt.now() + WRITE_BUDGET.saturating_sub(spent);
        let access = &**self.context.ports.access.get()?;
        let by_leave_of = whose_leave(access, &view, &principal, &method.action, &resource);
        // In the past, a name may have been another app's.
        let authorized = if options.at.is_some() {
            access.authorize(&view, &principal, &method.action, &resource).map(|()| Permit::Whole)
        } else {
            app_access::authorize(&self.context, &view, &principal, method, &mut input)
        };
        let is_filtered = !matches!(authorized, Ok(Permit::Whole));
        // Validation can be costly, so only a caller with permission gets that far.
        if authorized.is_ok() {
            (method.validate)(&input)?;
            action::check_conditions(method, &options)?;
        }
        let allowed =
            authorized.and_then(|_| tenant::lets(&self.context, method.kind, &by_leave_of, &view));
        let mut call = Call { route, principal, resource, view, options, deadline };
        if allowed.is_err() && call.is_recorded() {
            self.rates.deny(&call.principal.name)?;
        }
        // Who has a name now says nothing about the past.
        let searches = tenant::is_taken(route) && call.options.at.is_none();
        let found = allowed.and_then(|()| match searches {
            true => scope::search(&self.context, &call.view, method, &input),
            false => Ok(None),
        });
        let mut unsearched = None;
        match found {
            Err(refused) => {
                // Free the input before waiting for the audit record.
                drop(input);
                // Box the rare paths, or their kilobytes would be part of every call's future.
                Box::pin(self.audit_refusal(&call, &refused)).await;
                return Err(refused);
            }
            Ok(Some(tenant)) => {
                unsearched = Some(input.clone());
                input["tenant"] = tenant.as_str().into();
                call.resource.tenant = tenant;
            }
            Ok(None) => {}
        }
        Ok(Admitted { call, input, unsearched, by_leave_of, is_filtered })
    }
}
