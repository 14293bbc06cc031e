//! Fetches a provider's discovery document and keys, and verifies its tokens. `SIGN-1`

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation, errors::ErrorKind, jwk::Jwk};
use palisade_contract::{Code, Error, Result};
use palisade_provider::http::SystemHttp;
use palisade_state::Rt;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    claims::{GOOGLE, text},
    client_auth,
    http::Http,
    providers::Provider,
};

/// How long a document is cached, and so how long a withdrawn key is still accepted.
const CACHED: Duration = Duration::from_secs(300);
/// The least time between two fetches that tokens with unknown keys cause.
const REFETCH: Duration = Duration::from_secs(5);
/// The maximum number of sign-ins in progress for one provider, so that one that hangs cannot occupy a replica.
const IN_PROGRESS_MAX: usize = 32;
/// The maximum number of keys that are tried for a token without a key ID.
const TRIED_MAX: usize = 8;

/// The fields that we use of a discovery document.
#[derive(Deserialize)]
pub(crate) struct Discovery {
    issuer: String,
    jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub device_authorization_endpoint: Option<String>,
    pub userinfo_endpoint: Option<String>,
    #[serde(default)]
    pub token_endpoint_auth_methods_supported: Vec<String>,
}

#[derive(Deserialize)]
struct KeySet {
    /// A set can have keys of types that the library does not know.
    keys: Vec<Value>,
}

/// What a provider publishes.
pub(crate) struct Published {
    pub discovery: Discovery,
    /// How the provider last accepted the client secret.
    pub accepted: Mutex<Option<client_auth::Method>>,
    keys: Vec<Jwk>,
    fetched: Duration,
    /// Whether a token with an unknown key caused the fetch.
    is_refetch: bool,
}

#[derive(Default)]
struct Cached {
    published: Option<Arc<Published>>,
    in_progress: Arc<()>,
}

/// This replica's cache, by issuer and trusted certificates.
#[derive(Default)]
pub(crate) struct Issuers {
    clients: SystemHttp,
    cached: Mutex<BTreeMap<(String, String), Cached>>,
}

/// One provider, for the time of one call.
pub(crate) struct Issuer {
    issuers: Arc<Issuers>,
    rt: Rt,
    pub provider: Provider,
    pub http: Http,
}

impl Issuers {
    fn with<T>(&self, provider: &Provider, then: impl FnOnce(&mut Cached) -> T) -> T {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        then(cached.entry((provider.issuer.clone(), provider.ca_pem.clone())).or_default())
    }

    pub fn open(self: &Arc<Self>, rt: &Rt, provider: Provider) -> Result<Issuer> {
        let counted = self.with(&provider, |cached| cached.in_progress.clone());
        if Arc::strong_count(&counted) > IN_PROGRESS_MAX + 1 {
            let detail = format!("too many sign-ins are waiting for provider {}", provider.name);
            return Err(Error::new(Code::Unavailable, detail).hint("try again in a few seconds"));
        }
        let client = self.clients.client(&provider.ca_pem, None).map_err(Error::internal)?;
        let http =
            Http { provider: provider.name.clone(), client, rt: rt.clone(), _counted: counted };
        Ok(Issuer { issuers: self.clone(), rt: rt.clone(), provider, http })
    }
}

pub(crate) fn refused(why: impl std::fmt::Display, hint: impl Into<String>) -> Error {
    Error::new(Code::Unauthenticated, format!("the provider's token is refused: {why}")).hint(hint)
}

/// A token's header, if it names a public-key algorithm.
pub(crate) fn header(token: &str) -> Result<Header> {
    let header = jsonwebtoken::decode_header(token).map_err(|_| {
        let hint = "pass the ID token itself, signed with RS256 or another public-key algorithm";
        refused("it is not a JWT, is unsigned, or has an unknown algorithm", hint)
    })?;
    if header.alg.family() == AlgorithmFamily::Hmac {
        let hint = "have the provider sign with RS256 or another public-key algorithm";
        return Err(refused(format!("its algorithm is {:?}", header.alg), hint));
    }
    Ok(header)
}

/// A token's claims without any check, to choose its provider and to explain a refusal.
pub(crate) fn unverified(token: &str) -> Value {
    jsonwebtoken::dangerous::insecure_decode_claims(token).unwrap_or_default()
}

impl Published {
    /// The keys that may have signed a token.
    fn keys_for(&self, header: &Header) -> Vec<DecodingKey> {
        let named = |key: &&Jwk| header.kid.is_none() || key.common.key_id == header.kid;
        let keys = self.keys.iter().filter(named).flat_map(DecodingKey::from_jwk);
        keys.take(TRIED_MAX).collect()
    }
}

impl Issuer {
    pub async fn published(&self) -> Result<Arc<Published>> {
        let cached = self.issuers.with(&self.provider, |cached| cached.published.clone());
        match cached.filter(|cached| self.rt.now() < cached.fetched + CACHED) {
            Some(cached) => Ok(cached),
            None => self.fetch(false).await,
        }
    }

    async fn fetch(&self, is_refetch: bool) -> Result<Arc<Published>> {
        let issuer = &self.provider.issuer;
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let discovery: Discovery = self.http.get(&url, None).await?;
        if discovery.issuer != *issuer {
            let own = format!("{:.200}", discovery.issuer);
            return Err(self.http.error(format!("it calls its issuer {own:?}, not {issuer:?}")));
        }
        let set: KeySet = self.http.get(&discovery.jwks_uri, None).await?;
        let signing = set.keys.into_iter().filter(|key| text(key, "use") != "enc");
        let keys = signing.flat_map(serde_json::from_value).collect();
        let (accepted, fetched) = (Mutex::default(), self.rt.now());
        let published = Arc::new(Published { discovery, accepted, keys, fetched, is_refetch });
        self.issuers.with(&self.provider, |cached| cached.published = Some(published.clone()));
        Ok(published)
    }

    /// Verifies a token and returns its claims.
    pub async fn verify(&self, token: &str) -> Result<Value> {
        let header = header(token)?;
        let published = self.published().await?;
        let mut verified = self.check(token, &header, &published);
        let may_refetch = !published.is_refetch || self.rt.now() >= published.fetched + REFETCH;
        if may_refetch && matches!(verified, None | Some(Err(ErrorKind::InvalidSignature))) {
            verified = self.check(token, &header, &*self.fetch(true).await?);
        }
        let hint = "use a token from this provider; after a key rotation, try again in 5 seconds";
        let verified =
            verified.ok_or_else(|| refused("the provider does not publish its key", hint))?;
        let claims = verified.map_err(|kind| self.explain(token, &kind))?;
        if text(&claims, "sub").is_empty() {
            return Err(refused("it has no subject", "have the provider send the claim sub"));
        }
        Ok(claims)
    }

    /// The result for the key that signed the token, or else for the last one. `None` if there is no key to try.
    fn check(
        &self,
        token: &str,
        header: &Header,
        published: &Published,
    ) -> Option<Result<Value, ErrorKind>> {
        let mut validation = Validation::new(header.alg);
        match self.provider.issuer.as_str() {
            issuer if GOOGLE.contains(&issuer) => validation.set_issuer(&GOOGLE),
            issuer => validation.set_issuer(&[issuer]),
        }
        validation.set_audience(&[&self.provider.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.validate_nbf = true;
        let mut last = None;
        for key in published.keys_for(header) {
            if key.family() != header.alg.family() {
                last = last.or(Some(Err(ErrorKind::InvalidAlgorithm)));
                continue;
            }
            let decoded = jsonwebtoken::decode::<Value>(token, &key, &validation);
            last = Some(decoded.map(|data| data.claims).map_err(|error| error.into_kind()));
            if !matches!(last, Some(Err(ErrorKind::InvalidSignature))) {
                break;
            }
        }
        last
    }

    fn explain(&self, token: &str, kind: &ErrorKind) -> Error {
        let claims = unverified(token);
        let claim = |name: &str| format!("{:.200}", claims[name].to_string());
        let Provider { issuer, audience, .. } = &self.provider;
        let clocks = "get a new token, and check the clocks of the replicas and the provider";
        let other = "use a token from this provider, unchanged";
        match kind {
            ErrorKind::ExpiredSignature => refused("it has expired", clocks),
            ErrorKind::ImmatureSignature => refused("it is not valid yet", clocks),
            ErrorKind::InvalidIssuer => {
                refused(format!("its issuer is {}, not {issuer:?}", claim("iss")), other)
            }
            ErrorKind::InvalidAudience => refused(
                format!("its audience is {}, not {audience:?}", claim("aud")),
                format!("request the token with the audience {audience}"),
            ),
            ErrorKind::MissingRequiredClaim(name) | ErrorKind::InvalidClaimFormat(name) => {
                refused(format!("its claim {name} is missing or malformed"), other)
            }
            ErrorKind::InvalidAlgorithm => refused("its algorithm does not fit its key", other),
            _ => refused("its signature is not valid", other),
        }
    }
}
