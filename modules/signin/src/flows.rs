//! The methods `signin.*`, which need no credential.

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_contract::{
    Check, Code, Endpoint, Error, Method, MethodContext, Open, Problems, Resource, Result,
    input::Nothing, method::PUBLIC,
};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    api,
    claims::{self, text},
    oauth::{Flow, Person, Polled},
    providers::{self, Kind, PROVIDERS},
    session::{self, LABELS, Request, SigninSession},
    verify::{self, Issuer, Issuers},
};

/// The maximum size of a token or a code.
const TOKEN_BYTES_MAX: usize = 32 * 1024;

/// The ways to sign in.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct SigninChoices {
    /// The identity providers.
    pub providers: Vec<SigninChoice>,
}

/// What anyone may know of an identity provider.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SigninChoice {
    /// The name.
    pub name: String,
    /// Who signs in through it.
    pub kind: Open<Kind>,
    /// The issuer URL.
    pub issuer: String,
    /// The `aud` claim that its tokens must have.
    pub audience: String,
    /// The console's address, if the console offers this provider.
    pub console_url: String,
}

/// Input of `signin.begin`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BeginSignin {
    /// The identity provider.
    pub provider: String,
    /// A random secret of 32 to 128 characters, which the client keeps until `signin.finish`.
    #[schemars(extend("writeOnly" = true))]
    pub flow: String,
    /// `http://localhost:PORT/callback`, or the console's address followed by `/signed-in`.
    pub redirect_uri: String,
}

impl BeginSignin {
    /// The request that finishes this sign-in, with what the browser has returned.
    #[must_use]
    pub fn finish(self, state: String, code: String, secret_sha256: String) -> FinishSignin {
        let Self { provider, flow, redirect_uri } = self;
        FinishSignin { provider, flow, redirect_uri, state, code, secret_sha256 }
    }
}

/// Where to send the browser.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct SigninAddress {
    /// The provider's sign-in page.
    pub url: String,
    /// The `state` with which the browser will return.
    pub state: String,
}

/// Input of `signin.finish`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FinishSignin {
    /// As for `signin.begin`.
    pub provider: String,
    /// As for `signin.begin`.
    #[schemars(extend("writeOnly" = true))]
    pub flow: String,
    /// As for `signin.begin`.
    pub redirect_uri: String,
    /// The `state` with which the browser returned.
    pub state: String,
    /// The `code` with which the browser returned.
    #[schemars(extend("writeOnly" = true))]
    pub code: String,
    /// SHA-256 of the 32 bytes that the client chose as the session's secret, in lower-case hex.
    pub secret_sha256: String,
}

/// Input of `signin.device`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginDeviceSignin {
    /// The identity provider.
    pub provider: String,
}

/// What a person needs to sign in on another device.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeviceSignin {
    /// The page to open.
    pub url: String,
    /// The code to enter there.
    pub user_code: String,
    /// The secret for `signin.poll`.
    pub device_code: String,
    /// The time to wait between polls.
    pub interval_seconds: u64,
    /// How long the codes are valid.
    pub expires_in_seconds: u64,
}

/// Input of `signin.poll`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PollSignin {
    /// The identity provider.
    pub provider: String,
    /// From `signin.device`.
    #[schemars(extend("writeOnly" = true))]
    pub device_code: String,
    /// SHA-256 of the 32 bytes that the client chose as the session's secret, in lower-case hex.
    pub secret_sha256: String,
}

/// The state of a sign-in on another device.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SigninProgress {
    /// The session. Null until the person has signed in.
    pub session: Option<SigninSession>,
    /// Whether to wait five seconds longer between polls from now on.
    pub slow_down: bool,
    /// Why the provider could not be asked this time. Keep polling.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Input of `signin.jwt`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct JwtSignin {
    /// The ID token that the CI system gave the job.
    #[schemars(extend("writeOnly" = true))]
    pub jwt: String,
    /// SHA-256 of the 32 bytes that the client chose as the session's secret, in lower-case hex.
    pub secret_sha256: String,
}

/// Input of `signin.logout`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EndSession {
    /// The session's token.
    #[schemars(extend("writeOnly" = true))]
    pub token: String,
}

/// The result of `signin.logout`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct SessionEnd {
    /// Whether the token was that of a valid session, which has now ended.
    pub revoked: bool,
}

fn check_size(text: &str, least: usize, most: usize, at: String, problems: &mut Problems) {
    if !(least..=most).contains(&text.len()) {
        problems.add(at, format!("must have {least} to {most} bytes"));
    }
}

fn check_hash(hash: &str, at: &str, problems: &mut Problems) {
    if hash.len() != 64 || !hash.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
        problems.add(format!("{at}/secretSha256"), "must be 64 lower-case hexadecimal digits");
    }
}

impl Check for BeginSignin {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_size(&self.flow, 32, 128, format!("{at}/flow"), problems);
    }
}

impl Check for FinishSignin {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_size(&self.flow, 32, 128, format!("{at}/flow"), problems);
        check_size(&self.code, 1, TOKEN_BYTES_MAX, format!("{at}/code"), problems);
        check_hash(&self.secret_sha256, at, problems);
    }
}

impl Check for PollSignin {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_size(&self.device_code, 1, TOKEN_BYTES_MAX, format!("{at}/deviceCode"), problems);
        check_hash(&self.secret_sha256, at, problems);
    }
}

impl Check for JwtSignin {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_size(&self.jwt, 1, TOKEN_BYTES_MAX, format!("{at}/jwt"), problems);
        check_hash(&self.secret_sha256, at, problems);
    }
}

impl Check for BeginDeviceSignin {}
impl Check for EndSession {}

fn action<I, O, F>(
    issuers: &Arc<Issuers>,
    endpoint: Endpoint<I, O>,
    run: fn(Arc<Issuers>, MethodContext, I) -> F,
) -> Method
where
    I: DeserializeOwned + JsonSchema + Check + 'static,
    O: Serialize + JsonSchema + 'static,
    F: Future<Output = Result<O>> + Send + 'static,
{
    let issuers = issuers.clone();
    let name = endpoint.id.trim_start_matches("signin.");
    let handler = move |cx: MethodContext, input: I| -> BoxFuture<'static, Result<O>> {
        let from = cx.principal.name.clone();
        let work = run(issuers.clone(), cx, input);
        Box::pin(async move {
            // The replica has already repeated its calls to the provider.
            let settled = |error: Error| Error {
                retryable: error.retryable && error.code != Code::ProviderError,
                ..error
            };
            work.await
                .map_err(settled)
                .inspect_err(|error| tracing::warn!(%from, step = name, %error, "sign-in refused"))
        })
    };
    endpoint.action(PUBLIC, handler).on(|_| Resource::cluster("session", ""))
}

pub(crate) fn methods(issuers: &Arc<Issuers>) -> Vec<Method> {
    vec![
        api::GET_CHOICES.query(PUBLIC, choices)
            .summary("List the ways to sign in. Needs no credential.")
            .on(|_| Resource::cluster("session", "")),
        action(issuers, api::BEGIN, begin)
            .summary("Begin a sign-in with a browser. Needs no credential.")
            .secret(&["flow"]),
        action(issuers, api::FINISH, finish)
            .summary("Exchange the code that the browser returned for a session. Needs no credential.")
            .secret(&["flow", "code"]),
        action(issuers, api::BEGIN_ON_DEVICE, device)
            .summary("Begin a sign-in with a browser on another device. Needs no credential."),
        action(issuers, api::POLL, poll)
            .summary("Get a session once the person has signed in on another device. Needs no credential.")
            .secret(&["deviceCode"]),
        action(issuers, api::EXCHANGE_JWT, jwt)
            .summary("Exchange a CI job's ID token for a session. Needs no credential.")
            .secret(&["jwt"]),
        action(issuers, api::LOG_OUT, logout)
            .summary("End the session with the given token. Needs no other credential.")
            .secret(&["token"]),
    ]
}

fn choices(_: &MethodContext, view: &View, _: Nothing) -> Result<SigninChoices> {
    let choice = |provider: providers::Provider| SigninChoice {
        name: provider.name,
        kind: provider.kind.into(),
        issuer: provider.issuer,
        audience: provider.audience,
        console_url: provider.console_url,
    };
    Ok(SigninChoices { providers: providers::all(view)?.into_iter().map(choice).collect() })
}

/// A provider for people, and its client secret.
fn open(
    issuers: &Arc<Issuers>,
    cx: &MethodContext,
    name: &str,
) -> Result<(Issuer, Option<String>)> {
    let view = cx.context.store.view();
    let name: String = name.chars().take(64).collect();
    let provider = PROVIDERS.get(&view, &name)?.ok_or_else(|| providers::not_found(&name))?.value;
    if provider.kind != Kind::People {
        return Err(Error::new(Code::InvalidInput, format!("provider {name} is for CI jobs"))
            .hint("use `palisade login --jwt` in a job"));
    }
    let secret = provider.client_secret(cx, &view)?;
    Ok((issuers.open(&cx.context.rt, provider)?, secret))
}

async fn begin(
    issuers: Arc<Issuers>,
    cx: MethodContext,
    input: BeginSignin,
) -> Result<SigninAddress> {
    let (issuer, _) = open(&issuers, &cx, &input.provider)?;
    let flow = Flow { secret: &input.flow, redirect_uri: &input.redirect_uri };
    Ok(SigninAddress { url: issuer.authorize_url(&flow).await?, state: flow.state(&issuer) })
}

async fn finish(
    issuers: Arc<Issuers>,
    cx: MethodContext,
    input: FinishSignin,
) -> Result<SigninSession> {
    let (issuer, secret) = open(&issuers, &cx, &input.provider)?;
    let flow = Flow { secret: &input.flow, redirect_uri: &input.redirect_uri };
    if input.state != flow.state(&issuer) {
        return Err(Error::new(Code::Unauthenticated, "the state belongs to another sign-in")
            .hint("start a new sign-in, and finish it in the same browser"));
    }
    let request =
        Request { method: "finish", once: &input.flow, secret_sha256: &input.secret_sha256 };
    if let Some(session) = request.started(&cx.context.store.view(), vec![])? {
        return Ok(session);
    }
    let person = issuer.exchange(&flow, &input.code, secret).await?;
    admit(&cx, &issuer, &request, person).await
}

async fn admit(
    cx: &MethodContext,
    issuer: &Issuer,
    request: &Request<'_>,
    mut person: Person,
) -> Result<SigninSession> {
    let used = session::used_claims(&cx.context.store.view(), &issuer.provider.name)?;
    let lacks_claim = used.iter().any(|name| {
        claims::unusable(&person.claims, name).is_some()
            && !claims::is_left_out(&person.claims, name)
    });
    let mut warning = None;
    if (lacks_claim || LABELS.iter().all(|name| person.claims.get(name).is_none()))
        && let Err(error) = issuer.complete(&mut person).await
    {
        if !session::suffices(cx.context.store.view(), &issuer.provider, &person.claims)? {
            return Err(error);
        }
        warning = Some(format!("only the ID token's claims were used: {}", error.detail));
    }
    let mut session = request.start(cx, &issuer.provider, &person.claims).await?;
    session.warnings.extend_harmless(warning);
    Ok(session)
}

async fn device(
    issuers: Arc<Issuers>,
    cx: MethodContext,
    input: BeginDeviceSignin,
) -> Result<DeviceSignin> {
    let (issuer, secret) = open(&issuers, &cx, &input.provider)?;
    let (details, device_code) = issuer.device(secret).await?;
    Ok(DeviceSignin {
        url: details.verification_uri().url().to_string(),
        user_code: details.user_code().secret().replace(char::is_control, ""),
        device_code,
        interval_seconds: details.interval().as_secs(),
        expires_in_seconds: details.expires_in().as_secs(),
    })
}

async fn poll(
    issuers: Arc<Issuers>,
    cx: MethodContext,
    input: PollSignin,
) -> Result<SigninProgress> {
    let (issuer, secret) = open(&issuers, &cx, &input.provider)?;
    let once = format!("{} {}", input.provider, input.device_code);
    let request = Request { method: "poll", once: &once, secret_sha256: &input.secret_sha256 };
    let session = match request.started(&cx.context.store.view(), vec![])? {
        Some(session) => session,
        None => match issuer.poll(&input.device_code, secret).await? {
            Polled::Done(person) => admit(&cx, &issuer, &request, person).await?,
            Polled::Pending { slow_down } => {
                return Ok(SigninProgress { session: None, slow_down, warning: None });
            }
            Polled::Unavailable(error) => {
                let warning = Some(error.detail);
                return Ok(SigninProgress { session: None, slow_down: true, warning });
            }
        },
    };
    Ok(SigninProgress { session: Some(session), slow_down: false, warning: None })
}

async fn jwt(issuers: Arc<Issuers>, cx: MethodContext, input: JwtSignin) -> Result<SigninSession> {
    verify::header(&input.jwt)?;
    let named = verify::unverified(&input.jwt);
    let mut all = providers::all(&cx.context.store.view())?.into_iter();
    let provider = all.find(|one| one.kind == Kind::Ci && one.issuer == text(&named, "iss"));
    let provider = provider.ok_or_else(|| {
        let issuer = format!("{:.200}", text(&named, "iss"));
        verify::refused(
            format!("no provider for CI jobs has its issuer, {issuer:?}"),
            "a cluster-admin can add one: `palisade identity-provider set NAME --issuer URL \
             --audience AUDIENCE`",
        )
    })?;
    let issuer = issuers.open(&cx.context.rt, provider)?;
    let claims = issuer.verify(&input.jwt).await?;
    let (provider, hash) = (issuer.provider.clone(), &input.secret_sha256);
    drop(issuer);
    let once = format!("{hash} {}", input.jwt);
    Request { method: "jwt", once: &once, secret_sha256: hash }.start(&cx, &provider, &claims).await
}

async fn logout(_: Arc<Issuers>, cx: MethodContext, input: EndSession) -> Result<SessionEnd> {
    Ok(SessionEnd { revoked: session::end(&cx, &input.token).await? })
}
