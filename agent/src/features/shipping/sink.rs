//! A receiver, whatever its protocol.

use std::{error::Error, time::Duration};

use palisade_history_wire::shipping::{Destination, Endpoint, Protocol};
use rustls::ClientConfig;

use super::{otlp::Otlp, queue::Batch, syslog::Syslog};
use crate::{driver::SecretValue, port::Rt};

/// What a receiver did with a batch.
pub(super) enum Outcome {
    /// It must not be sent again.
    Taken {
        /// The number of lines that the receiver will never accept.
        rejected: u64,
    },
    TooLarge,
}

/// Why a batch must be sent again.
pub(super) struct Failure {
    pub why: String,
    /// The pause that the receiver asked for.
    pub retry_after: Duration,
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self { why, retry_after: Duration::ZERO }
    }
}

impl Failure {
    /// Keeps only the innermost cause, since the outer ones repeat the address.
    pub fn of(error: impl Error + 'static) -> Self {
        palisade_https::proxy::cause(&error).into()
    }
}

pub(super) enum Sink {
    Otlp(Otlp),
    Syslog(Box<Syslog>),
}

impl Sink {
    /// It does not connect yet, but it can read the system's certificates.
    pub fn new(
        rt: &Rt,
        endpoint: &Endpoint,
        to: &Destination,
        authorization: Option<&SecretValue>,
        node: &str,
    ) -> Result<Self, String> {
        let tls =
            tls(to.ca_pem.as_deref()).map_err(|error| format!("cannot set up TLS: {error}"))?;
        match endpoint.protocol {
            Protocol::Otlp => {
                Otlp::new(rt, endpoint, tls, (to, authorization), node).map(Self::Otlp)
            }
            _ => Ok(Self::Syslog(Box::new(Syslog::new(rt, endpoint, tls, node)))),
        }
    }

    pub async fn send(&mut self, batch: &Batch) -> Result<Outcome, Failure> {
        match self {
            Self::Otlp(otlp) => otlp.send(batch).await,
            Self::Syslog(syslog) => {
                syslog.send(batch).await.map_err(Failure::of)?;
                Ok(Outcome::Taken { rejected: 0 })
            }
        }
    }

    /// Whether the receiver has read all that was sent.
    pub fn is_settled(&self) -> bool {
        match self {
            Self::Otlp(_) => true,
            Self::Syslog(syslog) => syslog.is_settled(),
        }
    }

    /// Waits until the receiver has read all that was sent.
    pub async fn settle(&mut self) -> Result<(), Failure> {
        match self {
            Self::Otlp(_) => Ok(()),
            Self::Syslog(syslog) => syslog.settle().await.map_err(Failure::of),
        }
    }

    /// Forgets a connection that has failed.
    pub fn reset(&mut self) {
        if let Self::Syslog(syslog) = self {
            syslog.reset();
        }
    }
}

fn tls(ca_pem: Option<&str>) -> Result<ClientConfig, rustls::Error> {
    palisade_https::tls(
        ca_pem
            .map_or_else(palisade_https::system_roots, |pem| palisade_https::roots(pem.as_bytes())),
    )
}
