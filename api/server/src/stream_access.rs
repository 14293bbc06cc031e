//! Rechecks the caller's permission while a stream or watch is open.
//!
//! # Invariants
//! - `STREAM-1` A stream delivers no bytes to a credential that lacks permission at that moment, and an idle stream
//!   ends within [`ALIVE`] after the permission is lost.

use std::sync::Arc;

use futures::{
    StreamExt,
    future::{Either, select},
    stream,
};
use palisade_contract::{
    Code, Context, Error, Principal, Resource, Result, app_access, method::ByteStream,
};
use palisade_state::View;
use serde_json::Value;

use crate::{envelope::Route, presented::Presented, watch::ALIVE};

/// An authorized action, with the principal and credential that it was granted to.
pub(crate) struct Right {
    pub(crate) credential: Presented,
    pub(crate) principal: Principal,
    pub(crate) action: String,
    pub(crate) resource: Resource,
    route: Arc<Route>,
    input: Value,
}

impl Right {
    /// The permission for a call whose input has its tenant filled in.
    pub(crate) fn new(
        credential: Presented,
        principal: Principal,
        route: Arc<Route>,
        input: Value,
    ) -> Self {
        let (action, resource) = (route.method.action.clone(), (route.method.resource)(&input));
        Self { credential, principal, action, resource, route, input }
    }

    /// Whether the call asks for a stream that stays open for new data.
    pub(crate) fn follows(&self) -> bool {
        self.input["follow"] == true
    }

    /// Whether the principal may go on in this view.
    fn authorize(&self, context: &Context, view: &View) -> Result<()> {
        let Self { principal, action, resource, route, input, .. } = self;
        let decided = context.ports.access.get()?.authorize(view, principal, action, resource);
        if decided.is_err()
            && app_access::still_allows(context, view, principal, &route.method, input)?
        {
            return Ok(());
        }
        decided
    }

    /// Whether the credential is still that principal's, with the same roles, and may do the action.
    pub(crate) fn holds(&self, context: &Context, view: &View) -> Result<()> {
        if self.credential.holder(context, view)? != self.principal {
            let detail = format!(
                "the permissions of {} have changed since this stream started",
                self.principal.name
            );
            return Err(Error::new(Code::AccessDenied, detail).hint("repeat the request"));
        }
        self.authorize(context, view)
    }

    /// `STREAM-1`: wraps a stream so that it fails once this permission no longer holds.
    pub(crate) fn guard(self, context: Context, bytes: ByteStream) -> ByteStream {
        Box::pin(stream::unfold(Some((self, context, bytes)), async |state| {
            let (right, context, mut bytes) = state?;
            loop {
                let chunk = match select(bytes.next(), context.rt.sleep(ALIVE)).await {
                    Either::Left((chunk, _)) => Some(chunk?),
                    Either::Right(_) => None,
                };
                if let Err(refused) = right.holds(&context, &context.store.view()) {
                    return Some((Err(refused), None));
                }
                if let Some(chunk) = chunk {
                    return Some((chunk, Some((right, context, bytes))));
                }
            }
        }))
    }
}
