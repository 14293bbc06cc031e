//! Sends the client secret in the way that the provider accepts.
//!
//! Discovery lists the methods of the provider, but not the one with which a client is registered.

use std::sync::{Mutex, PoisonError};

use futures::future::BoxFuture;
use oauth2::{AsyncHttpClient, HttpRequest, HttpResponse, url::form_urlencoded};
use palisade_contract::{Error, Result};

use crate::{
    http::error_code,
    verify::{Issuer, Published},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    /// `client_secret_post`
    Post,
    /// `client_secret_basic`
    Basic,
    /// The same without the form encoding of RFC 6749, which some providers do not undo.
    PlainBasic,
}

/// The transport of the OAuth library, which writes its requests as a client without a secret.
pub(crate) struct Transport<'a> {
    issuer: &'a Issuer,
    published: &'a Published,
    secret: Option<String>,
    /// The last failure. The library's device flow would hide it.
    failure: Mutex<Option<Error>>,
}

fn encoded(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

fn refuses_client(response: &HttpResponse) -> bool {
    match error_code(response).as_str() {
        "invalid_client" | "unauthorized_client" => true,
        "" => matches!(response.status().as_u16(), 401 | 403),
        _ => response.status() == 401,
    }
}

impl<'a> Transport<'a> {
    pub fn new(issuer: &'a Issuer, published: &'a Published, secret: Option<String>) -> Self {
        Self { issuer, published, secret, failure: Mutex::default() }
    }

    pub(crate) fn take_failure(&self) -> Option<Error> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// The methods to try, starting with the one that worked last.
    fn methods(&self, secret: &str) -> Vec<Method> {
        let listed = &self.published.discovery.token_endpoint_auth_methods_supported;
        let id = self.issuer.provider.audience.as_str();
        let mut all = vec![];
        // Providers disagree on how a secret is encoded in the header, but not on the body.
        all.extend(listed.iter().any(|one| one == "client_secret_post").then_some(Method::Post));
        all.push(Method::Basic);
        all.extend((encoded(id) != id || encoded(secret) != secret).then_some(Method::PlainBasic));
        let last = *self.published.accepted.lock().unwrap_or_else(PoisonError::into_inner);
        all.sort_by_key(|method| Some(*method) != last);
        all
    }

    fn with_secret(
        &self,
        mut request: HttpRequest,
        method: Method,
        secret: &str,
    ) -> (HttpRequest, Option<(String, String)>) {
        let id = &self.issuer.provider.audience;
        let fields = form_urlencoded::parse(request.body());
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.extend_pairs(fields.filter(|(name, _)| name != "client_id"));
        let basic = match method {
            Method::Post => {
                form.append_pair("client_id", id).append_pair("client_secret", secret);
                None
            }
            Method::Basic => Some((encoded(id), encoded(secret))),
            Method::PlainBasic => Some((id.clone(), secret.to_owned())),
        };
        *request.body_mut() = form.finish().into_bytes();
        (request, basic)
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse> {
        let http = &self.issuer.http;
        let Some(secret) = &self.secret else { return http.send(request, None).await };
        let mut refusal = None;
        for method in self.methods(secret) {
            let (request, basic) = self.with_secret(request.clone(), method, secret);
            let response = http.send(request, basic).await?;
            if !refuses_client(&response) {
                if response.status().is_success() {
                    *self.published.accepted.lock().unwrap_or_else(PoisonError::into_inner) =
                        Some(method);
                }
                return Ok(response);
            }
            refusal.get_or_insert(response);
        }
        refusal.filter(|response| !error_code(response).is_empty()).ok_or_else(|| {
            http.error("it refuses the client ID or the client secret, or this flow for the client")
        })
    }
}

/// A request of the OAuth library has failed. [`Transport::take_failure`] says why.
#[derive(Debug, thiserror::Error)]
#[error("the request failed")]
pub(crate) struct Failed;

impl<'c> AsyncHttpClient<'c> for Transport<'_> {
    type Error = Failed;
    type Future = BoxFuture<'c, Result<HttpResponse, Failed>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            self.send(request).await.map_err(|error| {
                *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
                Failed
            })
        })
    }
}
