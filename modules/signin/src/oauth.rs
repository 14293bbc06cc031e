//! The OAuth 2.0 requests for people: the authorization code flow with PKCE, and the device flow.

use std::{pin::pin, time::Duration};

use futures::{
    StreamExt,
    channel::mpsc,
    future::{Either, pending, select},
};
use oauth2::{
    AuthUrl, AuthorizationCode, Client, ClientId, CsrfToken, DeviceAuthorizationUrl,
    ExtraTokenFields, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RequestTokenError, Scope,
    StandardDeviceAuthorizationResponse, StandardRevocableToken, StandardTokenResponse,
    TokenResponse, TokenUrl,
    basic::{
        BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
        BasicTokenType,
    },
    url::{ParseError, Url},
};
use palisade_contract::{Code, Error, Result};
use palisade_provider::http::is_allowed_url;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{
    claims::text,
    client_auth::{Failed, Transport},
    verify::{Issuer, refused},
};

/// Separates a device code from its PKCE verifier. The client keeps both, and a device code has no control character.
const VERIFIER: char = '\t';

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct IdToken {
    id_token: Option<String>,
}

impl ExtraTokenFields for IdToken {}

type Tokens = StandardTokenResponse<IdToken, BasicTokenType>;
type OidcClient = Client<
    BasicErrorResponse,
    Tokens,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
>;

/// A person whom the provider has authenticated.
pub(crate) struct Person {
    pub claims: Value,
    access_token: String,
}

/// The result of one poll of the device flow.
pub(crate) enum Polled {
    Done(Person),
    Pending {
        slow_down: bool,
    },
    /// The provider is unavailable, and the device code can still be used.
    Unavailable(Error),
}

/// One browser sign-in. Its state, nonce and PKCE verifier derive from a secret that only the client holds.
pub(crate) struct Flow<'a> {
    pub secret: &'a str,
    pub redirect_uri: &'a str,
}

impl Flow<'_> {
    /// Includes the provider, so that one provider's response is never sent to another.
    fn derive(&self, issuer: &Issuer, purpose: &str) -> String {
        let parts = json!([purpose, issuer.provider.name, self.redirect_uri, self.secret]);
        hex::encode(Sha256::digest(parts.to_string()))
    }

    pub fn state(&self, issuer: &Issuer) -> String {
        self.derive(issuer, "state")
    }

    /// The return address, if it is the caller's own machine or the configured console.
    fn redirect(&self, issuer: &Issuer) -> Result<RedirectUrl> {
        let console = &issuer.provider.console_url;
        let is_local = |url: &Url| {
            let (host, port) = (url.host_str().unwrap_or_default(), url.port().unwrap_or(80));
            matches!(host, "localhost" | "127.0.0.1" | "[::1]")
                && self.redirect_uri == format!("http://{host}:{port}/callback")
        };
        let is_console = !console.is_empty() && self.redirect_uri == format!("{console}/signed-in");
        let url = RedirectUrl::new(self.redirect_uri.to_owned()).ok();
        url.filter(|url| is_console || is_local(url.url())).ok_or_else(|| {
            let detail =
                "the return address is neither http://localhost:PORT/callback nor the console";
            Error::new(Code::InvalidInput, detail).hint(format!(
                "a cluster-admin sets the console's address with `palisade identity-provider set \
                 {} --console-url URL`",
                issuer.provider.name
            ))
        })
    }
}

impl Issuer {
    fn client(&self) -> OidcClient {
        OidcClient::new(ClientId::new(self.provider.audience.clone()))
    }

    fn endpoint<T>(
        &self,
        url: Option<&String>,
        what: &str,
        parse: impl Fn(String) -> Result<T, ParseError>,
    ) -> Result<T> {
        let url = url.filter(|url| is_allowed_url(url.split('?').next().unwrap_or_default()));
        url.and_then(|url| parse(url.clone()).ok())
            .ok_or_else(|| self.http.error(format!("it publishes no https:// address for {what}")))
    }

    fn scopes(&self) -> Vec<Scope> {
        let more = self.provider.scopes.iter().filter(|scope| *scope != "openid").cloned();
        std::iter::once("openid".to_owned()).chain(more).map(Scope::new).collect()
    }

    fn failed<T: oauth2::ErrorResponse>(
        &self,
        http: &Transport,
        error: RequestTokenError<Failed, T>,
    ) -> Error {
        if let Some(failure) = http.take_failure() {
            return failure;
        }
        let response = match error {
            RequestTokenError::ServerResponse(response) => json!(response),
            // SIGN-2: the library's message can quote the response.
            _ => return self.http.error("its response is not a valid OAuth response"),
        };
        let (code, words) = (text(&response, "error"), text(&response, "error_description"));
        let said = format!("it answered {code:.60}: {words:.300}").replace(char::is_control, " ");
        let error = self.http.error(said.trim_end_matches([':', ' ']));
        match code {
            "invalid_grant" | "expired_token" | "access_denied" | "authorization_declined" => {
                Error { code: Code::Unauthenticated, ..error }
                    .hint("the code has expired, was already used or was declined; sign in again")
            }
            _ => error.hint(
                "a cluster-admin must check the client ID, the client secret and the scopes, and \
                 that the provider allows this flow for the client",
            ),
        }
    }

    /// The address at which the person signs in.
    pub(crate) async fn authorize_url(&self, flow: &Flow<'_>) -> Result<String> {
        let redirect = flow.redirect(self)?;
        let discovery = &self.published().await?.discovery;
        let url = self.endpoint(discovery.authorization_endpoint.as_ref(), "sign-in", AuthUrl::new);
        let verifier = PkceCodeVerifier::new(flow.derive(self, "verifier"));
        let client = self.client().set_auth_uri(url?).set_redirect_uri(redirect);
        let request = client
            .authorize_url(|| CsrfToken::new(flow.state(self)))
            .add_scopes(self.scopes())
            .add_extra_param("nonce", flow.derive(self, "nonce"))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier));
        Ok(request.url().0.into())
    }

    pub async fn exchange(
        &self,
        flow: &Flow<'_>,
        code: &str,
        secret: Option<String>,
    ) -> Result<Person> {
        let redirect = flow.redirect(self)?;
        let published = self.published().await?;
        let (discovery, http) = (&published.discovery, Transport::new(self, &published, secret));
        let url = self.endpoint(discovery.token_endpoint.as_ref(), "tokens", TokenUrl::new)?;
        let client = self.client().set_token_uri(url).set_redirect_uri(redirect);
        let request = client
            .exchange_code(AuthorizationCode::new(code.to_owned()))
            .set_pkce_verifier(PkceCodeVerifier::new(flow.derive(self, "verifier")));
        let tokens =
            request.request_async(&http).await.map_err(|error| self.failed(&http, error))?;
        let person = self.person(&tokens).await?;
        if text(&person.claims, "nonce") != flow.derive(self, "nonce") {
            return Err(refused("it belongs to another sign-in", "sign in again"));
        }
        Ok(person)
    }

    /// Begins the device flow. Returns the provider's response, and the code for [`Self::poll`].
    pub async fn device(
        &self,
        secret: Option<String>,
    ) -> Result<(StandardDeviceAuthorizationResponse, String)> {
        let published = self.published().await?;
        let (discovery, http) = (&published.discovery, Transport::new(self, &published, secret));
        let url = discovery.device_authorization_endpoint.as_ref();
        let url = self.endpoint(url, "the device flow", DeviceAuthorizationUrl::new)?;
        let client = self.client().set_device_authorization_url(url);
        let request = || client.exchange_device_code().add_scopes(self.scopes());
        let (mut result, mut suffix) = (request().request_async(&http).await, String::new());
        // PKCE is no part of the standard flow, and discovery does not say whether a client needs it there.
        if let Err(RequestTokenError::ServerResponse(refusal)) = &result
            && matches!(refusal.error().as_ref(), "invalid_request" | "invalid_grant")
        {
            let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
            suffix = format!("{VERIFIER}{}", verifier.secret());
            let request = request()
                .add_extra_param("code_challenge", challenge.as_str().to_owned())
                .add_extra_param("code_challenge_method", "S256");
            result = request.request_async(&http).await;
        }
        let details: StandardDeviceAuthorizationResponse =
            result.map_err(|error| self.failed(&http, error))?;
        let code = format!("{}{suffix}", details.device_code().secret());
        Ok((details, code))
    }

    /// Polls once. The client does the waiting, so that no replica keeps any state.
    pub async fn poll(&self, code: &str, secret: Option<String>) -> Result<Polled> {
        let (device_code, verifier) = code.split_once(VERIFIER).unwrap_or((code, ""));
        let published = match self.published().await {
            Err(error) if error.retryable => return Ok(Polled::Unavailable(error)),
            published => published?,
        };
        let (discovery, http) = (&published.discovery, Transport::new(self, &published, secret));
        let url = self.endpoint(discovery.token_endpoint.as_ref(), "tokens", TokenUrl::new)?;
        let client = self.client().set_token_uri(url);
        let details: StandardDeviceAuthorizationResponse = serde_json::from_value(json!({
            "device_code": device_code, "user_code": "", "expires_in": 60, "interval": 1,
            "verification_uri": self.provider.issuer,
        }))
        .map_err(Error::internal)?;
        let (sender, mut waits) = mpsc::unbounded();
        let wait = move |wait: Duration| {
            // The receiver outlives the request.
            let _ = sender.unbounded_send(wait);
            pending()
        };
        let mut request = client.exchange_device_access_token(&details);
        if !verifier.is_empty() {
            request = request.add_extra_param("code_verifier", verifier);
        }
        match select(pin!(request.request_async(&http, wait, None)), waits.next()).await {
            Either::Left((tokens, _)) => {
                let tokens = tokens.map_err(|error| self.failed(&http, error))?;
                Ok(Polled::Done(self.person(&tokens).await?))
            }
            Either::Right((wait, _)) => match http.take_failure() {
                Some(error) if error.retryable => Ok(Polled::Unavailable(error)),
                Some(error) => Err(error),
                None => Ok(Polled::Pending { slow_down: wait > Some(details.interval()) }),
            },
        }
    }

    async fn person(&self, tokens: &Tokens) -> Result<Person> {
        let token = tokens.extra_fields().id_token.as_ref();
        let token = token.ok_or_else(|| self.http.error("it returned no ID token"))?;
        let claims = self.verify(token).await?;
        if !["", &self.provider.audience].contains(&text(&claims, "azp")) {
            return Err(refused("it was issued to another client", "check the client ID"));
        }
        Ok(Person { claims, access_token: tokens.access_token().secret().clone() })
    }

    /// Adds the claims that the provider gives only at its UserInfo endpoint.
    pub async fn complete(&self, person: &mut Person) -> Result<()> {
        let published = self.published().await?;
        let Some(url) = &published.discovery.userinfo_endpoint else { return Ok(()) };
        let mut more: serde_json::Map<String, Value> =
            self.http.get(url, Some(&person.access_token)).await?;
        if more.get("sub") != person.claims.get("sub") {
            return Err(self.http.error("its UserInfo endpoint describes another subject"));
        }
        if person.claims.get("email").is_some_and(|own| Some(own) != more.get("email")) {
            more.remove("email_verified");
        }
        more.extend(person.claims.as_object().cloned().unwrap_or_default());
        person.claims = Value::Object(more);
        Ok(())
    }
}
