//! Errors of a request.

use std::time::Duration;

use palisade_values::duration;
use rustls::{AlertDescription, CertificateError};
use serde::Deserialize;
use serde_json::Value;

use crate::{address::Address, tries::Seen};

/// An error response from a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusal {
    /// HTTP status.
    pub status: u16,
    /// The error's code.
    pub code: String,
    /// What happened.
    pub detail: String,
    /// The input's problems: pointer and message.
    pub problems: Vec<(String, String)>,
    /// What the user can do about it.
    pub hint: Option<String>,
    /// The request's id.
    pub request_id: Option<String>,
    /// The same request may succeed later.
    pub retryable: bool,
    /// Whether the replica said that retrying is pointless.
    pub is_final: bool,
    /// The whole problem document.
    pub document: Option<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Wire {
    code: Option<String>,
    title: Option<String>,
    detail: Option<String>,
    #[serde(default)]
    errors: Vec<WireProblem>,
    hint: Option<String>,
    request_id: Option<String>,
    retryable: Option<bool>,
}

#[derive(Deserialize)]
struct WireProblem {
    #[serde(default)]
    pointer: String,
    #[serde(default)]
    message: String,
}

impl Refusal {
    /// Parses `application/problem+json`, with a fallback for any other body.
    #[must_use]
    pub fn parse(status: u16, request_id: Option<String>, body: &[u8]) -> Self {
        let Ok(wire) = serde_json::from_slice::<Wire>(body) else {
            return Self {
                status,
                code: code_of_status(status).to_owned(),
                detail: format!("the server returned HTTP {status} without a reason"),
                request_id,
                ..Self::default()
            };
        };
        Self {
            status,
            code: wire.code.unwrap_or_else(|| code_of_status(status).to_owned()),
            detail: wire
                .detail
                .or(wire.title)
                .unwrap_or_else(|| format!("the server returned HTTP {status}")),
            problems: wire.errors.into_iter().map(|p| (p.pointer, p.message)).collect(),
            hint: wire.hint,
            request_id: wire.request_id.or(request_id),
            retryable: wire.retryable.unwrap_or(false),
            is_final: wire.retryable == Some(false),
            document: serde_json::from_slice(body).ok(),
        }
    }
}

fn code_of_status(status: u16) -> &'static str {
    match status {
        401 => "UNAUTHENTICATED",
        403 => "ACCESS_DENIED",
        404 => "NOT_FOUND",
        409 => "CONFLICT",
        412 => "PRECONDITION_FAILED",
        413 | 431 => "TOO_LARGE",
        429 => "RATE_LIMITED",
        503 | 504 => "UNAVAILABLE",
        400..=499 => "INVALID_INPUT",
        _ => "INTERNAL",
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// A replica rejected the request.
    #[error("{}", .0.detail)]
    Refused(Box<Refusal>),
    /// A request could not be encoded.
    #[error("cannot send the request of {method}: {reason}")]
    Unsendable {
        /// The method.
        method: &'static str,
        /// What is wrong with the request.
        reason: String,
    },
    /// A response does not have its method's type.
    #[error("cannot read the replica's response to {method}: {reason}")]
    Unreadable {
        /// The method.
        method: &'static str,
        /// What is wrong with the response.
        reason: String,
    },
    /// No replica could be reached.
    #[error("cannot reach {address}: {reason}")]
    Unreachable {
        /// The replica tried last.
        address: String,
        /// The connection error.
        reason: String,
    },
    /// The server does not belong to this cluster.
    #[error("{address} is not a replica of this cluster: {reason}")]
    Untrusted {
        /// The server.
        address: String,
        /// The TLS error.
        reason: String,
    },
    /// A replica accepted the request but did not respond.
    #[error("{address} did not respond within {}", duration::timeout(*limit))]
    Silent {
        /// The replica.
        address: String,
        /// The timeout.
        limit: Duration,
    },
    /// The request's time budget ran out.
    #[error("no replica (of {replicas}) responded within {}; last error: {last}", duration::timeout(*budget))]
    Spent {
        /// How many replicas were tried.
        replicas: usize,
        /// The time budget.
        budget: Duration,
        /// The last error.
        last: Box<ClientError>,
    },
    /// The response did not complete in time.
    #[error("the response did not complete within {}", duration::timeout(*budget))]
    Slow {
        /// The time budget.
        budget: Duration,
    },
    /// The connection failed during the response.
    #[error("the connection was lost during the response")]
    Broken(#[source] reqwest::Error),
    /// The response is not JSON.
    #[error("the response is not JSON: is this a Palisade replica?")]
    NotJson(#[source] serde_json::Error),
    /// The response is not a list.
    #[error("the response is not a list")]
    NotAList,
    /// A list has more pages than the client reads.
    #[error("the list has more than {parts} pages: narrow it with --filter")]
    Endless {
        /// How many pages were read.
        parts: usize,
    },
    /// The client certificate cannot be used.
    #[error("the client certificate cannot be used: {0}")]
    Identity(String),
    /// A replica does not trust the client certificate's issuer.
    #[error(
        "{address} rejected the client certificate: it was not issued by a CA that this cluster trusts"
    )]
    Foreign {
        /// The replica.
        address: String,
    },
    /// There is no address.
    #[error("no replica addresses are known")]
    NoAddress,
    /// The CA cannot be used.
    #[error("the cluster's CA cannot be used: {0}")]
    Ca(String),
    /// The client could not be built.
    #[error("cannot create the HTTP client")]
    Build(#[source] reqwest::Error),
    /// No SSH server of the route can be used. It has what `ssh` reported for each.
    #[error("cannot reach the cluster through SSH: {0}")]
    Ssh(String),
}

/// Sends a request, and classifies its error.
pub(super) async fn send(
    address: &Address,
    request: reqwest::RequestBuilder,
) -> Result<reqwest::Response, ClientError> {
    palisade_https::proxy::send_to_cluster(request).await.map_err(|unsent| {
        let mut error = sending(address, unsent.error);
        if let (ClientError::Unreachable { reason, .. }, Some(proxy)) = (&mut error, unsent.proxy) {
            *reason = format!("{reason}; {proxy}");
        }
        error
    })
}

/// The error for a timeout that DNS has caused.
fn unresolved(address: &Address) -> Option<ClientError> {
    use palisade_https::names::{UNRESOLVED, is_unresolved};
    is_unresolved(address.host_port()).then(|| ClientError::Unreachable {
        address: address.to_string(),
        reason: UNRESOLVED.into(),
    })
}

pub(super) fn silent(address: &Address, limit: Duration) -> ClientError {
    unresolved(address)
        .unwrap_or_else(|| ClientError::Silent { address: address.to_string(), limit })
}

pub(super) fn sending(address: &Address, error: reqwest::Error) -> ClientError {
    if let Some(unresolved) = unresolved(address).filter(|_| error.is_timeout()) {
        return unresolved;
    }
    let address = address.to_string();
    match of_tls(&error) {
        Some(rustls::Error::InvalidCertificate(reason)) => {
            let reason = match reason {
                CertificateError::UnknownIssuer => {
                    "its certificate was not issued by this context's CA".into()
                }
                other => format!("its certificate was rejected ({other})"),
            };
            ClientError::Untrusted { address, reason }
        }
        // `DecryptError` means that the certificate is from another CA with the same name.
        Some(rustls::Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError,
        )) => ClientError::Foreign { address },
        _ if error.is_timeout() => {
            ClientError::Unreachable { address, reason: "it is not responding".into() }
        }
        _ => ClientError::Unreachable { address, reason: innermost(&error) },
    }
}

fn innermost(error: &(dyn std::error::Error + 'static)) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// The TLS error in the chain of causes, if there is one.
fn of_tls<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a rustls::Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        // An I/O error exposes its inner error through `get_ref`, not `source`.
        let inner = error.downcast_ref::<std::io::Error>().and_then(|io| io.get_ref());
        let tls = error.downcast_ref::<rustls::Error>().or_else(|| inner?.downcast_ref());
        if tls.is_some() {
            return tls;
        }
        next = match inner {
            Some(inner) => Some(inner as &(dyn std::error::Error + 'static)),
            None => error.source(),
        };
    }
    None
}

impl ClientError {
    /// The same request may succeed later, with nothing changed here.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.retryable,
            Self::Spent { last, .. } => last.may_pass(),
            Self::Unreachable { .. }
            | Self::Silent { .. }
            | Self::Slow { .. }
            | Self::Ssh(_)
            | Self::Broken(_) => true,
            _ => false,
        }
    }

    /// Trying longer will not help.
    pub(super) fn is_hopeless(&self) -> bool {
        match self {
            Self::Untrusted { .. } | Self::Foreign { .. } => true,
            Self::Refused(refusal) => refusal.is_final,
            _ => false,
        }
    }

    /// What this failed attempt shows about the cluster.
    pub(super) fn seen(&self) -> Seen {
        match self {
            Self::Unreachable { .. } => Seen::Unreachable,
            _ if self.is("NO_QUORUM") => Seen::NoQuorum,
            _ => Seen::Other,
        }
    }

    /// The error to report once the time budget has run out across `replicas`.
    pub(super) fn after(self, budget: Duration, replicas: usize) -> Self {
        match self {
            Self::Unreachable { .. } | Self::Silent { .. } => {
                Self::Spent { replicas, budget, last: Box::new(self) }
            }
            other => other,
        }
    }

    /// The refusal, if a replica refused.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Whether a replica refused with this code.
    #[must_use]
    pub fn is(&self, code: &str) -> bool {
        self.refusal().is_some_and(|refusal| refusal.code == code)
    }
}

/// An error and its causes, outermost first, none repeated.
#[must_use]
pub fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
