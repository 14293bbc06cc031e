//! Bounded HTTP calls to an identity provider. `SIGN-4`

use std::{sync::Arc, time::Duration};

use oauth2::{HttpRequest, HttpResponse};
use palisade_contract::{Code, Error, Result};
use palisade_provider::http::is_allowed_url;
use palisade_state::Rt;
use serde::de::DeserializeOwned;

const TIME_LIMIT: Duration = Duration::from_secs(5);
const BYTES_MAX: usize = 1 << 20;
/// The pauses before a request is repeated. None begins after [`TIME_LIMIT`].
const PAUSES_MS: [u64; 3] = [250, 1000, 2000];

/// The client for one sign-in.
pub(crate) struct Http {
    pub provider: String,
    pub client: reqwest::Client,
    pub rt: Rt,
    /// Counts the sign-ins in progress.
    pub _counted: Arc<()>,
}

/// The `error` of an OAuth response, or the empty string.
pub(crate) fn error_code(response: &HttpResponse) -> String {
    let body = serde_json::from_slice(response.body()).unwrap_or_default();
    crate::claims::text(&body, "error").to_owned()
}

fn is_busy(response: &HttpResponse) -> bool {
    response.status().is_server_error()
        || response.status() == 429 && error_code(response) != "slow_down"
}

impl Http {
    /// An error that is the provider's fault, or that of its settings.
    pub fn error(&self, what: impl std::fmt::Display) -> Error {
        let name = &self.provider;
        let error = Error::new(Code::ProviderError, format!("identity provider {name}: {what}"));
        Error { retryable: false, ..error }.hint(format!(
            "a cluster-admin can check `palisade identity-provider show {name}`; API tokens and \
             certificates work without the provider"
        ))
    }

    /// The same for a failure that may pass. Only these errors are retryable.
    fn outage(&self, what: String) -> Error {
        Error { retryable: true, ..self.error(what) }
    }

    /// Sends a request, with a user and password for HTTP Basic, and repeats it during a short outage.
    pub async fn send(
        &self,
        request: HttpRequest,
        basic: Option<(String, String)>,
    ) -> Result<HttpResponse> {
        let end = self.rt.now() + TIME_LIMIT;
        for pause in PAUSES_MS.map(Duration::from_millis) {
            match self.send_once(request.clone(), basic.as_ref()).await {
                Err(error) if error.retryable && self.rt.now() + pause < end => {
                    self.rt.sleep(pause).await;
                }
                result => return result,
            }
        }
        self.send_once(request, basic.as_ref()).await
    }

    async fn send_once(
        &self,
        request: HttpRequest,
        basic: Option<&(String, String)>,
    ) -> Result<HttpResponse> {
        let url = request.uri().to_string();
        let url = url.split('?').next().unwrap_or_default();
        if !is_allowed_url(url) {
            return Err(self.error(format!("{url:.200} is not an https:// URL")));
        }
        let failed = |error: reqwest::Error| {
            if error.is_timeout() {
                return self.outage(format!("{url:.200} did not answer within {TIME_LIMIT:?}"));
            }
            let error: &dyn std::error::Error = &error.without_url();
            let cause = std::iter::successors(Some(error), |error| error.source()).last();
            self.outage(format!("cannot reach {url:.200}: {}", cause.unwrap_or(error)))
        };
        let request = reqwest::Request::try_from(request).map_err(failed)?;
        let mut request = reqwest::RequestBuilder::from_parts(self.client.clone(), request);
        if let Some((user, password)) = basic {
            request = request.basic_auth(user, Some(password));
        }
        let mut received = request.timeout(TIME_LIMIT).send().await.map_err(failed)?;
        let mut response = HttpResponse::default();
        *response.status_mut() = received.status();
        *response.headers_mut() = received.headers().clone();
        while let Some(chunk) = received.chunk().await.map_err(failed)? {
            if response.body().len() + chunk.len() > BYTES_MAX {
                return Err(self.error(format!("the response of {url:.200} is larger than 1 MiB")));
            }
            response.body_mut().extend_from_slice(&chunk);
        }
        if is_busy(&response) {
            return Err(self.outage(format!("{url:.200} answered {}", response.status())));
        }
        Ok(response)
    }

    /// Gets a JSON document. The parser's message is left out, because it can quote the response.
    pub async fn get<T: DeserializeOwned>(&self, url: &str, bearer: Option<&str>) -> Result<T> {
        let mut request = http::Request::get(url).header("accept", "application/json");
        if let Some(token) = bearer {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(vec![]);
        let response = self.send(request.map_err(|error| self.error(error))?, None).await?;
        if !response.status().is_success() {
            return Err(self.error(format!("{url:.200} answered {}", response.status())));
        }
        serde_json::from_slice(response.body())
            .map_err(|_| self.error(format!("{url:.200} did not return the expected JSON")))
    }
}
