//! Responses, and the headers that protect them.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use maud::Markup;
use palisade_api::{problem, site::Body};
use palisade_contract::Error;
use serde_json::Value;

use crate::format::visible;

pub(crate) type Response = http::Response<Body>;

macro_rules! policy {
    ($styles:literal) => {
        HeaderValue::from_static(concat!(
            "default-src 'none'; script-src 'self'; img-src 'self'; connect-src 'self'; ",
            "base-uri 'self'; form-action 'self'; frame-ancestors 'none'; style-src ",
            $styles
        ))
    };
}

pub(crate) fn bytes(status: StatusCode, media: &'static str, body: impl Into<Bytes>) -> Response {
    let body = Full::new(body.into()).map_err(|never| match never {}).boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    set(&mut response, header::CONTENT_TYPE, media);
    response
}

pub(crate) fn html(status: StatusCode, markup: Markup) -> Response {
    bytes(status, "text/html; charset=utf-8", visible(markup.into_string()))
}

pub(crate) fn json(value: &Value) -> Response {
    bytes(StatusCode::OK, "application/json", value.to_string())
}

pub(crate) fn problem(error: &Error, path: &str) -> Response {
    problem::log(error, "console", "");
    let status = problem::status_of(error.code);
    bytes(status, problem::MEDIA_TYPE, problem::document(error, status, path, ""))
}

/// `location` is relative to the request.
pub(crate) fn redirect(location: &str) -> Response {
    let mut response = bytes(StatusCode::SEE_OTHER, "text/plain", "");
    set(&mut response, header::LOCATION, location);
    response
}

pub(crate) fn set(response: &mut Response, name: HeaderName, value: &str) {
    match HeaderValue::from_str(value) {
        Ok(value) => drop(response.headers_mut().insert(name, value)),
        Err(error) => tracing::warn!(%name, %error, "left out an invalid header"),
    }
}

/// xterm.js creates style elements.
pub(crate) fn allow_inline_styles(response: &mut Response) {
    let policy = policy!("'self' 'unsafe-inline'");
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
}

pub(crate) fn protect(mut response: Response) -> Response {
    response.headers_mut().entry(header::CONTENT_SECURITY_POLICY).or_insert(policy!("'self'"));
    set(&mut response, header::REFERRER_POLICY, "same-origin");
    for name in ["cross-origin-opener-policy", "cross-origin-resource-policy"] {
        set(&mut response, HeaderName::from_static(name), "same-origin");
    }
    response
}
