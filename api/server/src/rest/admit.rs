//! Authenticates and rate-limits a caller before any work reaches the quorum.

use std::{net::IpAddr, time::Duration};

use palisade_contract::{Code, Principal, Result, ports::Credential};
use palisade_state::{StoreError, View, port::timeout};

use super::{Incoming, Rest, request};
use crate::{
    envelope::{Authenticated, Consistency},
    presented::Presented,
    rate::Pass,
};

/// How long a replica that is known to be cut off still tries to reach the quorum for a request.
const CUT_OFF_WAIT_MS: u64 = 500;

/// A connection's source address, carried in the extensions of each of its requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin(pub(crate) IpAddr);

/// A caller that is authenticated and within its rate limits.
pub(super) struct Admitted {
    pub(super) who: Authenticated,
    pub(super) credential: Presented,
    /// Counts the request until it completes.
    pub(super) pass: Pass,
}

impl Rest {
    /// Authenticates the caller and takes a token from its bucket.
    ///
    /// The local state is checked first, so that a flood from one principal, or of invalid credentials, never reaches
    /// the quorum. A second check then confirms the result at the requested consistency.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `RATE_LIMITED`, or the view is unavailable.
    pub(super) async fn admit(
        &self,
        incoming: &Incoming<'_>,
        consistency: Consistency,
    ) -> Result<Admitted> {
        // Only a site in this process can put a credential among the extensions.
        let credential = match incoming.parts.extensions.get::<Presented>() {
            Some(credential) => credential.clone(),
            None => request::credential(&incoming.parts.headers, incoming.peer)?.into(),
        };
        let rates = self.envelope.rates();
        let context = self.envelope.context();
        let pass = match credential.holder(context, &context.store.view()) {
            Ok(known) => Some(rates.admit(&known.name)?),
            Err(error) if error.code == Code::Unauthenticated => {
                if let Some(Origin(address)) = incoming.parts.extensions.get() {
                    rates.wrong(*address)?;
                }
                None
            }
            Err(_) => None,
        };
        let (view, spent) = self.view(consistency).await?;
        let who = Authenticated { principal: credential.holder(context, &view)?, view, spent };
        let pass = match pass {
            Some(pass) => pass,
            // The credential was just created, and was not in the local view yet.
            None => rates.admit(&who.principal.name)?,
        };
        let _ = incoming.revision.set(who.view.revision());
        Ok(Admitted { who, credential, pass })
    }

    /// A client tries its first replica again with each command, so one that stays cut off must send it on quickly.
    async fn view(&self, consistency: Consistency) -> Result<(View, Duration)> {
        let reading = self.envelope.view(consistency);
        if !self.gateway.cut_off.is_set() {
            return reading.await;
        }
        let limit = Duration::from_millis(CUT_OFF_WAIT_MS);
        let read = timeout(&*self.envelope.context().rt, limit, reading).await;
        read.unwrap_or_else(|| Err(StoreError::NoQuorum { waited_ms: CUT_OFF_WAIT_MS }.into()))
    }

    /// Admits a caller of a public method, within the limits of its address. Any credential is ignored.
    pub(super) async fn admit_anonymous(&self, incoming: &Incoming<'_>) -> Result<Admitted> {
        let name = match incoming.parts.extensions.get() {
            Some(Origin(address)) => format!("address/{}", crate::rate::origin(*address)),
            None => "anonymous".to_owned(),
        };
        let pass = self.envelope.rates().admit(&name)?;
        let (view, spent) = self.view(Consistency::Linearizable).await?;
        let principal = Principal { name, roles: vec![], tenant: String::new() };
        let who = Authenticated { principal, view, spent };
        Ok(Admitted { who, credential: Credential::Token(String::new()).into(), pass })
    }
}
