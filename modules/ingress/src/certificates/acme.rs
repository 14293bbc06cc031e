//! The calls to an ACME directory. They change nothing in the cluster's state.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, header};
use http_body_util::{BodyExt, Full, Limited};
use instant_acme::{
    Account, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse,
    CertificateIdentifier, ChallengeStatus, ChallengeType, Error, ExternalAccountKey, HttpClient,
    Identifier, NewAccount, NewOrder, Order, OrderStatus,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::Value;

const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// How much of an account's order list is searched for an order whose URL was not stored.
const PAGES_MAX: usize = 100;
const ORDERS_MAX: usize = 20;

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub message: String,
    pub kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The CA did not respond, or failed itself. The order is still good.
    Unreachable,
    /// The same, and it has said when to return.
    Busy(Duration),
    /// The CA asks to wait, perhaps for a stated time. The order is still good.
    Limited(Option<Duration>),
    /// The order is over.
    Rejected,
    /// The CA does not know the account.
    NoAccount,
}

impl Refusal {
    pub(crate) fn rejected(message: impl Into<String>) -> Self {
        Self { message: message.into(), kind: Kind::Rejected }
    }
}

/// How the cluster proves that it controls a name.
#[derive(Clone, Copy)]
pub(crate) enum Proof<'a> {
    Http,
    /// With the value of the TXT record that is in place.
    Dns(Option<&'a str>),
}

/// Where an order stands.
pub(crate) enum Progress {
    Waiting,
    /// It needs a TXT record with this value.
    NeedsRecord(String),
    /// With the chain as PEM.
    Issued(String),
}

/// Sends requests, and keeps the last response, since the library exposes only parts of it.
#[derive(Clone)]
pub(crate) struct Client {
    http: reqwest::Client,
    last: Arc<Mutex<(HeaderMap, Bytes)>>,
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let Self { http, last } = self.clone();
        Box::pin(async move {
            *last.lock().unwrap_or_else(PoisonError::into_inner) = Default::default();
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = http.request(head.method, head.uri.to_string()).headers(head.headers);
            let response = request.body(body.to_bytes()).send().await;
            let response = response.map_err(|error| Error::Other(error.into()))?;
            let (head, body) = Response::from(response).into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(Error::Other)?.to_bytes();
            *last.lock().unwrap_or_else(PoisonError::into_inner) =
                (head.headers.clone(), body.clone());
            if head.status.is_server_error() {
                return Err(Error::Other(format!("it responded with {}", head.status).into()));
            }
            Ok(Response::from_parts(head, Full::new(body)).into())
        })
    }
}

impl Client {
    pub(crate) fn new(http: reqwest::Client) -> Self {
        Self { http, last: Arc::default() }
    }

    fn last(&self) -> (HeaderMap, Bytes) {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The wait that the last response asked for, in seconds or as a date.
    fn retry_after(&self) -> Option<Duration> {
        let (headers, _) = self.last();
        let text = |name| headers.get(name)?.to_str().ok();
        let date =
            |name| jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text(name)?).ok();
        let until =
            || date(header::RETRY_AFTER)?.duration_since(date(header::DATE)?).try_into().ok();
        text(header::RETRY_AFTER)?.trim().parse().ok().map(Duration::from_secs).or_else(until)
    }

    fn refusal(&self, error: Error) -> Refusal {
        let Error::Api(problem) = error else {
            let first: &dyn std::error::Error = &error;
            let causes = std::iter::successors(Some(first), |error| error.source());
            let causes = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
            return Refusal {
                message: format!("the CA is not available: {causes}"),
                kind: self.retry_after().map_or(Kind::Unreachable, Kind::Busy),
            };
        };

        let kind = problem.r#type.as_deref().unwrap_or_default().rsplit(':').next();
        let detail = problem.detail.as_deref().or(kind).unwrap_or_default();
        let (kind, what) = match kind {
            Some("rateLimited") => {
                (Kind::Limited(self.retry_after()), "the CA's rate limit is reached")
            }
            Some("badNonce" | "serverInternal" | "orderNotReady") => {
                (Kind::Unreachable, "the CA failed")
            }
            Some("accountDoesNotExist") => (Kind::NoAccount, "the CA does not know our account"),
            Some("externalAccountRequired") => {
                (Kind::Rejected, "the CA needs an external account; see `palisade ingress set-eab`")
            }
            _ => (Kind::Rejected, "the CA refused"),
        };
        Refusal { message: format!("{what}: {detail}"), kind }
    }

    /// Creates an account, and returns it with its credentials as JSON.
    pub(crate) async fn register(
        &self,
        directory: &str,
        email: &str,
        binding: Option<&ExternalAccountKey>,
    ) -> Result<(Account, String), Refusal> {
        let contact = format!("mailto:{email}");
        let contact = Vec::from_iter((!email.is_empty()).then_some(contact.as_str()));
        let new = NewAccount {
            contact: &contact,
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let builder = Account::builder_with_http(Box::new(self.clone()));
        let created = builder.create(&new, directory.to_owned(), binding).await;
        let (account, credentials) = created.map_err(|error| self.refusal(error))?;
        let credentials = serde_json::to_string(&credentials);
        Ok((account, credentials.map_err(|error| self.refusal(error.into()))?))
    }

    pub(crate) async fn open(self, credentials: &str) -> Result<Session, Refusal> {
        let damaged =
            |_| Refusal { message: "the account's key is damaged".into(), kind: Kind::NoAccount };
        let credentials: AccountCredentials = serde_json::from_str(credentials).map_err(damaged)?;
        let builder = Account::builder_with_http(Box::new(self.clone()));
        let account =
            builder.from_credentials(credentials).await.map_err(|error| self.refusal(error))?;
        Ok(Session { client: self, account })
    }
}

/// An account at a directory.
pub(crate) struct Session {
    client: Client,
    account: Account,
}

impl Session {
    pub(crate) async fn set_email(&self, email: &str) -> Result<(), Refusal> {
        let updated = self.account.update_contacts(&[&format!("mailto:{email}")]).await;
        updated.map_err(|error| self.client.refusal(error))
    }

    /// Places an order, and returns its URL. `replaces` is the chain that it renews (RFC 9773).
    pub(crate) async fn order(
        &self,
        name: &str,
        replaces: Option<&str>,
    ) -> Result<String, Refusal> {
        let names = [Identifier::Dns(name.to_owned())];
        if let Some(id) = replaces.and_then(identifier) {
            match self.account.new_order(&NewOrder::new(&names).replaces(id)).await {
                Ok(order) => return Ok(order.url().to_owned()),
                Err(Error::Unsupported(_)) => {}
                Err(error) => {
                    // The library refuses an order in which the CA has not repeated the field.
                    let (headers, _) = self.client.last();
                    let url = headers.get(header::LOCATION).and_then(|url| url.to_str().ok());
                    if let (Error::Other(_), Some(url)) = (&error, url) {
                        return Ok(url.to_owned());
                    }

                    let refusal = self.client.refusal(error);
                    if refusal.kind != Kind::Rejected {
                        return Err(refusal);
                    }
                    // An order that was dropped has claimed it, or it is another account's.
                    tracing::info!(name, reason = refusal.message, "ordering without `replaces`");
                }
            }
        }

        let order = self.account.new_order(&NewOrder::new(&names)).await;
        Ok(order.map_err(|error| self.client.refusal(error))?.url().to_owned())
    }

    /// Any resource of the account. The library reads only orders, so the response is taken from the client.
    async fn read(&self, url: &str) -> Result<(HeaderMap, Value), Refusal> {
        match self.account.order(url.to_owned()).await {
            Ok(_) | Err(Error::Json(_)) => {
                let (headers, body) = self.client.last();
                Ok((headers, serde_json::from_slice(&body).unwrap_or_default()))
            }
            Err(error) => Err(self.client.refusal(error)),
        }
    }

    /// An order for this name that has not been finalized. A CA that lists no orders, such as Let's Encrypt, returns such
    /// an order in place of a new one.
    pub(crate) async fn find_order(&self, name: &str) -> Result<Option<String>, Refusal> {
        let (_, account) = self.read(self.account.id()).await?;
        let (mut page, mut urls) = (account["orders"].as_str().map(str::to_owned), Vec::new());
        for _ in 0..PAGES_MAX {
            let Some(url) = page.take().filter(|url| !url.is_empty()) else { break };
            let (headers, list) = match self.read(&url).await {
                Err(Refusal { kind: Kind::Rejected, .. }) => break,
                other => other?,
            };
            let listed = list["orders"].as_array().into_iter().flatten();
            urls.extend(listed.filter_map(Value::as_str).map(str::to_owned));
            page = next_page(&headers);
        }
        for url in urls.into_iter().rev().take(ORDERS_MAX) {
            let (_, order) = self.read(&url).await?;
            let is_open = order["status"] == "pending" || order["status"] == "ready";
            if is_open && order["identifiers"][0]["value"] == name {
                return Ok(Some(url));
            }
        }
        Ok(None)
    }

    /// Takes an order one step further, from whatever state the CA has it in.
    pub(crate) async fn advance(
        &self,
        url: &str,
        name: &str,
        key: &str,
        proof: Proof<'_>,
    ) -> Result<Progress, Refusal> {
        let refusal = |error| self.client.refusal(error);
        let mut order = self.account.order(url.to_owned()).await.map_err(refusal)?;
        match order.state().status {
            OrderStatus::Pending | OrderStatus::Invalid => {
                return self.validate(&mut order, name, proof).await;
            }
            OrderStatus::Ready => {
                order.finalize_csr(&request(name, key)?).await.map_err(refusal)?
            }
            OrderStatus::Processing | OrderStatus::Valid => {
                if let Some(chain) = order.certificate().await.map_err(refusal)? {
                    return Ok(Progress::Issued(chain));
                }
            }
        }
        Ok(Progress::Waiting)
    }

    /// Asks for the challenge unless that was done, or reports why it failed.
    async fn validate(
        &self,
        order: &mut Order,
        name: &str,
        proof: Proof<'_>,
    ) -> Result<Progress, Refusal> {
        let (kind, word, advice) = match proof {
            Proof::Http => (
                ChallengeType::Http01,
                "HTTP",
                "its DNS records must point only to ingress nodes, and their port 80 must be open",
            ),
            Proof::Dns(_) => (
                ChallengeType::Dns01,
                "DNS",
                "all name servers of its zone must have the TXT record; an admin can raise \
                 --propagation of `palisade ingress set-dns`",
            ),
        };

        let refusal = |error| self.client.refusal(error);
        let is_invalid = order.state().status == OrderStatus::Invalid;
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(refusal)?;
            let mut errors =
                authorization.challenges.iter().filter_map(|challenge| challenge.error.as_ref());
            if authorization.status == AuthorizationStatus::Invalid
                && let Some(error) = errors.next()
            {
                return Err(Refusal::rejected(format!(
                    "the CA could not validate {name} ({}); {advice}",
                    error.detail.as_deref().unwrap_or("no reason given")
                )));
            }

            if authorization.status == AuthorizationStatus::Pending && !is_invalid {
                let challenge = authorization.challenge(kind.clone());
                let mut challenge = challenge.ok_or_else(|| {
                    Refusal::rejected(format!("the CA offers no {word} challenge"))
                })?;
                if challenge.status == ChallengeStatus::Pending {
                    let value = challenge.key_authorization().dns_value();
                    if matches!(proof, Proof::Dns(present) if present != Some(&value)) {
                        return Ok(Progress::NeedsRecord(value));
                    }
                    challenge.set_ready().await.map_err(refusal)?;
                }
            }
        }

        if !is_invalid {
            return Ok(Progress::Waiting);
        }
        let detail = order.state().error.as_ref().and_then(|error| error.detail.as_deref());
        Err(Refusal::rejected(format!(
            "the CA ended the order: {}",
            detail.unwrap_or("it has expired")
        )))
    }

    /// The window in which the CA wants a certificate renewed, in Unix milliseconds. Nothing if it gives no advice.
    pub(crate) async fn advice(&self, chain: &str) -> Result<Option<(u64, u64)>, Refusal> {
        let Some(id) = identifier(chain) else { return Ok(None) };
        let window = match self.account.renewal_info(&id).await {
            Ok((info, _)) => info.suggested_window,
            Err(Error::Unsupported(_)) => return Ok(None),
            Err(error) => return Err(self.client.refusal(error)),
        };
        let [start, end] = [window.start, window.end]
            .map(|time| u64::try_from(time.unix_timestamp()).unwrap_or(0) * 1000);
        Ok(Some((start, end)))
    }
}

fn identifier(chain: &str) -> Option<CertificateIdentifier<'static>> {
    let leaf = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    Some(CertificateIdentifier::try_from(&leaf).ok()?.into_owned())
}

fn next_page(headers: &HeaderMap) -> Option<String> {
    let links = headers.get_all(header::LINK).iter().filter_map(|value| value.to_str().ok());
    let link =
        links.flat_map(|value| value.split(',')).find(|link| link.contains("rel=\"next\""))?;
    Some(link.split_once('<')?.1.split_once('>')?.0.to_owned())
}

/// A certificate signing request as DER.
fn request(name: &str, key: &str) -> Result<Vec<u8>, Refusal> {
    let build = || {
        let mut params = CertificateParams::new(vec![name.to_owned()])?;
        params.distinguished_name = DistinguishedName::new();
        Ok(params.serialize_request(&KeyPair::from_pem(key)?)?.der().to_vec())
    };
    build().map_err(|error: rcgen::Error| {
        Refusal::rejected(format!("cannot sign the request: {error}"))
    })
}
