//! Sessions. The cookie holds the user's credential, encrypted with a key that is derived from the CA's, so any replica
//! can serve a session. The API checks the credential and the session on each request, and while a stream is open.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode, header};
use palisade_api::{
    BASE,
    site::{Api, ConsoleSession, Presented, SESSION_LIFETIME_MS},
};
use palisade_client::edge::random_bytes;
use palisade_contract::{Code, Error, Result, ports::Credential};
use ring::{aead, hkdf};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;
use subtle::ConstantTimeEq as _;

use crate::{
    providers,
    respond::{self, Response},
    visit::Visit,
};

pub(crate) const LIFETIME_MS: u64 = SESSION_LIFETIME_MS;
/// The header with the CSRF token. A page of another origin cannot send it, because no preflight succeeds.
pub(crate) const CSRF_HEADER: &str = "palisade-csrf";
/// Without a `Path`, a cookie applies to the directory that set it, whatever the prefix.
pub(crate) const ATTRIBUTES: &str = "HttpOnly; SameSite=Lax";

#[derive(Clone, Serialize, Deserialize)]
enum Proof {
    Token(String),
    Certificate { uri: String, key: String },
}

/// Where a session's credential comes from.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Source {
    /// The user has it too, so it outlives the session.
    #[default]
    User,
    /// It was created for this session, at a sign-in through an identity provider.
    Provider,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Session {
    proof: Proof,
    expires_ms: u64,
    pub(crate) csrf: String,
    #[serde(default)]
    epoch: Option<u64>,
    #[serde(default)]
    source: Source,
}

#[derive(Deserialize)]
struct SignIn {
    token: String,
}

impl Session {
    /// The session of a request's cookie. The API has yet to check it.
    pub(crate) fn of(api: &Api, headers: &HeaderMap) -> Result<Self> {
        unseal(api, "", headers)?.ok_or_else(ended)
    }

    pub(crate) fn presented(&self) -> Presented {
        let credential = match self.proof.clone() {
            Proof::Token(token) => Credential::Token(token),
            Proof::Certificate { uri, key } => Credential::Certificate { uri, key },
        };
        Presented { credential, session: Some(self.for_api()) }
    }

    fn for_api(&self) -> ConsoleSession {
        ConsoleSession { secret: self.csrf.clone(), expires_ms: self.expires_ms, epoch: self.epoch }
    }

    /// `UI-2`
    pub(crate) fn check_csrf(&self, headers: &HeaderMap, token: Option<&str>) -> Result<()> {
        check_same_origin(headers)?;
        let is_ours = token.unwrap_or_default().as_bytes().ct_eq(self.csrf.as_bytes());
        if is_ours.into() { Ok(()) } else { Err(cross_site()) }
    }
}

/// The content of the cookie whose name ends in `suffix`, if the request has a valid one.
pub(crate) fn unseal<T: DeserializeOwned>(
    api: &Api,
    suffix: &str,
    headers: &HeaderMap,
) -> Result<Option<T>> {
    let (name, key) = (cookie_name(api) + suffix, key(api)?);
    let open = |value: &str| {
        let mut bytes = URL_SAFE_NO_PAD.decode(value).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk_mut()?;
        let nonce = aead::Nonce::assume_unique_for_key(*nonce);
        serde_json::from_slice(key.open_in_place(nonce, aead::Aad::from(suffix), sealed).ok()?).ok()
    };
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    let pairs = lines.flat_map(|line| line.split(';')).filter_map(|pair| pair.split_once('='));
    Ok(pairs.filter(|(found, _)| found.trim() == name).find_map(|(_, value)| open(value.trim())))
}

/// An encrypted cookie whose name ends in `suffix`, as `name=value`.
pub(crate) fn seal(api: &Api, suffix: &str, content: &impl Serialize) -> Result<String> {
    let mut sealed = serde_json::to_vec(content).map_err(Error::internal)?;
    let random = random_bytes::<{ aead::NONCE_LEN }>();
    let nonce = aead::Nonce::assume_unique_for_key(random);
    key(api)?
        .seal_in_place_append_tag(nonce, aead::Aad::from(suffix), &mut sealed)
        .map_err(|_| Error::internal("cannot encrypt a cookie"))?;
    let value = URL_SAFE_NO_PAD.encode([&random[..], &sealed].concat());
    Ok(format!("{}{suffix}={value}", cookie_name(api)))
}

fn ended() -> Error {
    Error::new(Code::Unauthenticated, "there is no session, or it has expired").hint("sign in")
}

fn cross_site() -> Error {
    Error::new(Code::AccessDenied, "the request did not come from a page of this session")
        .hint("reload the page")
}

fn check_same_origin(headers: &HeaderMap) -> Result<()> {
    let site = headers.get("sec-fetch-site");
    if site.is_none_or(|site| site == "same-origin") { Ok(()) } else { Err(cross_site()) }
}

/// Cookies ignore ports, so the name keeps apart the clusters on one host.
pub(crate) fn cookie_name(api: &Api) -> String {
    let authority = api.authority();
    let lineage = authority.lineage().chars().filter(char::is_ascii_alphanumeric);
    format!("palisade-{}", lineage.collect::<String>())
}

fn key(api: &Api) -> Result<aead::LessSafeKey> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&api.authority().key_der());
    let key = secret.expand(&[b"palisade console session 1"], &aead::CHACHA20_POLY1305);
    let key = key.map_err(|_| Error::internal("cannot derive the session key"))?;
    Ok(aead::LessSafeKey::new(key.into()))
}

/// The cookie of a new session, or the API's refusal of the credential.
pub(crate) async fn start(
    api: &Api,
    credential: Credential,
    source: Source,
) -> Result<Result<String, Response>> {
    let consistency = if crate::visit::has_quorum(api).await { "linearizable" } else { "local" };
    let whoami = Request::get(format!("{BASE}/auth/whoami?consistency={consistency}"));
    let whoami = whoami.body(Bytes::new()).map_err(Error::internal)?;
    let response = api.call(credential.clone().into(), whoami).await;
    // A user without roles has a valid credential, and the pages say that it has no role.
    if !matches!(response.status(), StatusCode::OK | StatusCode::FORBIDDEN) {
        return Ok(Err(response));
    }
    let mut expires_ms = api.envelope().context().rt.wall_ms() + LIFETIME_MS;
    let proof = match credential {
        Credential::Token(token) => Proof::Token(token),
        Credential::Certificate { uri, key } => {
            expires_ms = expires_ms.min(api.peer().map_or(0, |peer| peer.not_after_ms));
            Proof::Certificate { uri, key }
        }
    };
    let csrf = hex::encode(random_bytes::<16>());
    let view = api.envelope().context().store.view();
    let epoch = view.formation().map(|formation| formation.epoch);
    seal(api, "", &Session { proof, expires_ms, csrf, epoch, source }).map(Ok)
}

/// Exchanges a token for a cookie.
pub(crate) async fn sign_in(api: &Api, request: &Request<Bytes>) -> Result<Response> {
    check_same_origin(request.headers())?;
    if !request.headers().contains_key(CSRF_HEADER) {
        return Err(cross_site());
    }
    let SignIn { token } = serde_json::from_slice(request.body())
        .map_err(|_| Error::new(Code::InvalidInput, "the body must be {\"token\": \"pal_…\"}"))?;
    Ok(match start(api, Credential::Token(token.trim().to_owned()), Source::User).await? {
        Ok(cookie) => with_cookie(&cookie, LIFETIME_MS / 1000),
        Err(refusal) => refusal,
    })
}

/// Gives `palisade ui` a cookie for its browser, in exchange for a bearer token or a client certificate.
pub(crate) async fn hand_off(api: &Api, request: &Request<Bytes>) -> Result<Response> {
    // A browser presents its certificate for any site's request, and always says so in a POST.
    if request.headers().contains_key(header::ORIGIN) {
        return Err(cross_site());
    }
    let started = start(api, api.presented(request.headers())?, Source::User).await?;
    Ok(started.map_or_else(|refusal| refusal, |cookie| respond::json(&json!({ "cookie": cookie }))))
}

/// Ends the session everywhere, and then removes the cookie. After a failure the cookie stays, because the user needs it
/// to try again.
pub(crate) async fn sign_out(visit: &Visit) -> Result<Response> {
    let Visit { api, session, principal, .. } = visit;
    session.for_api().sign_out(visit.context(), principal).await.map_err(|error| {
        error.hint("you are still signed in; try again, or delete this site's cookies")
    })?;

    if let (Source::Provider, Proof::Token(token)) = (session.source, &session.proof) {
        providers::revoke(api, token).await;
    }
    Ok(with_cookie(&format!("{}=", cookie_name(api)), 0))
}

fn with_cookie(cookie: &str, seconds: u64) -> Response {
    let mut response = respond::json(&json!({}));
    respond::set(&mut response, header::SET_COOKIE, &cookie_line(cookie, seconds));
    response
}

pub(crate) fn cookie_line(cookie: &str, seconds: u64) -> String {
    format!("{cookie}; Max-Age={seconds}; {ATTRIBUTES}; Secure")
}
