//! Sign-in through an identity provider. A short-lived cookie ties the provider's response to the browser that asked.

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use palisade_api::{
    BASE,
    site::{Api, http_method},
};
use palisade_client::secret::NewSecret;
use palisade_contract::{Code, Endpoint, Error, Nothing, Result, ports::Credential};
use palisade_signin::api::{
    BEGIN, BeginSignin, EndSession, FINISH, GET_CHOICES, LOG_OUT, SigninChoice,
};
use serde::{Deserialize, Serialize};

use crate::{
    format::Fields as _,
    layout,
    respond::{self, Response},
    session::{self, Source},
    typed::fields,
    visit::{Fetched, Location, Problem, has_quorum, url},
};

/// The suffix of the cookie's name.
const COOKIE: &str = "-sign-in";
const LIFETIME_SECONDS: u64 = 15 * 60;

/// A sign-in in progress.
#[derive(Serialize, Deserialize)]
struct Begun {
    input: BeginSignin,
    next: String,
}

/// Calls a method that needs no credential.
async fn call<I, O>(api: &Api, endpoint: Endpoint<I, O>, input: &I) -> Fetched<O> {
    let body =
        if endpoint.is_query { Bytes::new() } else { fields(endpoint, input)?.to_string().into() };
    let request = Request::builder()
        .method(http_method(endpoint.verb))
        .uri(format!("{BASE}{}", endpoint.path))
        .header(header::CONTENT_TYPE, "application/json")
        .body(body);
    let none = Credential::Token(String::new());
    let (head, body) = api.call(none.into(), request.map_err(Error::internal)?).await.into_parts();
    let body = body.collect().await.map_err(Error::internal)?.to_bytes();
    let value = serde_json::from_slice(&body).map_err(Error::internal)?;
    if !head.status.is_success() {
        return Err(Problem(value));
    }
    Ok(endpoint.response(&value).map_err(Error::internal)?)
}

/// The providers that the console offers.
async fn offered(api: &Api) -> Fetched<Vec<SigninChoice>> {
    let mut all = call(api, GET_CHOICES, &Nothing {}).await?.providers;
    all.retain(|provider| !provider.console_url.is_empty());
    Ok(all)
}

/// The sign-in page. Tokens work without a quorum, and providers do not.
pub(crate) async fn page(api: &Api, at: &Location, problem: Option<Problem>) -> Response {
    let found = if has_quorum(api).await { offered(api).await } else { Ok(vec![]) };
    let status = problem.as_ref().map_or(StatusCode::OK, Problem::status);
    let problem = problem.or_else(|| found.clone().err());
    let link = |provider: &SigninChoice| {
        let name = provider.name.as_str();
        let path = url(&["sign-in-with"], &[("provider", name), ("next", at.param("next"))]);
        (name.to_owned(), format!("{}/{path}", provider.console_url))
    };
    let links: Vec<(String, String)> = found.iter().flatten().map(link).collect();
    respond::html(status, layout::sign_in(at, &links, problem.as_ref()))
}

async fn or_page(api: &Api, at: &Location, result: Fetched<Response>) -> Response {
    match result {
        Ok(response) => response,
        Err(problem) => page(api, at, Some(problem)).await,
    }
}

/// Sends the browser to the provider.
pub(crate) async fn begin(api: &Api, at: &Location) -> Response {
    let begin = async {
        let name = at.param("provider");
        let provider = offered(api).await?.into_iter().find(|one| one.name == name);
        let provider = provider.ok_or_else(|| Error::not_found("identity provider", name))?;
        let input = BeginSignin {
            provider: provider.name,
            flow: NewSecret::generate().reveal(),
            redirect_uri: format!("{}/signed-in", provider.console_url),
        };
        let mut response = respond::redirect(&call(api, BEGIN, &input).await?.url);
        let cookie = session::seal(api, COOKIE, &Begun { input, next: at.next() })?;
        set_cookie(&mut response, &cookie, LIFETIME_SECONDS)?;
        Ok(response)
    };
    or_page(api, at, begin.await).await
}

/// Starts a session for a browser that returns from the provider.
pub(crate) async fn finish(api: &Api, at: &Location, request: &Request<Bytes>) -> Response {
    let finish = async {
        let refused =
            |detail: String| Error::new(Code::Unauthenticated, detail).hint("sign in again");
        let Some(Begun { input, next }) = session::unseal(api, COOKIE, request.headers())? else {
            return Err(refused("this browser has no sign-in in progress".to_owned()).into());
        };
        if at.param("code").is_empty() {
            let (error, words) = (at.param("error"), at.param("error_description"));
            let detail =
                format!("the identity provider refused the sign-in: {error:.60} {words:.400}");
            return Err(refused(detail).into());
        }
        let secret = NewSecret::generate();
        let input =
            input.finish(at.param("state").into(), at.param("code").into(), secret.sha256());
        let token = format!("pal_{}_{}", call(api, FINISH, &input).await?.id, secret.reveal());
        let cookie = match session::start(api, Credential::Token(token), Source::Provider).await? {
            Ok(cookie) => cookie,
            Err(refusal) => return Ok(refusal),
        };
        let mut response = respond::redirect(&format!("./{next}"));
        set_cookie(&mut response, &cookie, session::LIFETIME_MS / 1000)?;
        set_cookie(&mut response, &format!("{}{COOKIE}=", session::cookie_name(api)), 0)?;
        Ok(response)
    };
    or_page(api, at, finish.await).await
}

fn set_cookie(response: &mut Response, cookie: &str, seconds: u64) -> Result<()> {
    let line = HeaderValue::try_from(session::cookie_line(cookie, seconds));
    response.headers_mut().append(header::SET_COOKIE, line.map_err(Error::internal)?);
    Ok(())
}

/// Revokes the token of a session that has signed out.
pub(crate) async fn revoke(api: &Api, token: &str) {
    if let Err(Problem(problem)) = call(api, LOG_OUT, &EndSession { token: token.to_owned() }).await
    {
        // Only the cookie held the token, so nobody can use it any more.
        tracing::warn!(detail = problem.text("/detail"), "cannot revoke a console session's token");
    }
}
