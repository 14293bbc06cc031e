//! Where an agent sends log lines: the entry [`KEY`] of the `telemetry` section of its node's spec.

use std::{collections::BTreeMap, net::IpAddr, str::FromStr};

use http::{HeaderName, HeaderValue, Uri};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The key of a [`Destination`] in the section.
pub const KEY: &str = "logShipping";

const HEADER_BYTES_MAX: usize = 1024;
const URL_BYTES_MAX: usize = 1024;
const FORMS: &str = "must be an OTLP address (https://HOST:PORT or http://HOST:PORT) or a syslog address \
                     (syslog+tls://HOST:PORT, syslog+tcp://HOST:PORT or syslog+udp://HOST:PORT)";

/// A receiver of log lines. It holds no secret value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Destination {
    /// An [`Endpoint`].
    pub url: String,
    /// Certificates to trust instead of the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_pem: Option<String>,
    /// The name of the cluster's secret that holds the `Authorization` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_secret: Option<String>,
    /// The revision at which that secret was last set, so that agents fetch each new value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_revision: Option<u64>,
    /// The header that gets the secret's value, if that is not `Authorization`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_header: Option<String>,
    /// More headers, each as `NAME=VALUE`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
}

/// Reads the name of a header that a user may set.
///
/// # Errors
/// It is invalid, or the agent sets it.
pub fn header_name(text: &str) -> Result<HeaderName, &'static str> {
    let name: HeaderName =
        text.trim().parse().map_err(|_| "must have a header name such as X-Scope-OrgID")?;
    let is_own = name.as_str().starts_with("content-")
        || ["host", "connection", "transfer-encoding", "upgrade", "te"].contains(&name.as_str());
    if is_own {
        Err("cannot set a header that describes the body or the connection")
    } else {
        Ok(name)
    }
}

/// Reads `NAME=VALUE`.
///
/// # Errors
/// It is invalid. The error does not quote it.
pub fn header(text: &str) -> Result<(HeaderName, HeaderValue), &'static str> {
    let parts = text.split_once('=').filter(|_| text.len() <= HEADER_BYTES_MAX);
    let (name, value) = parts.ok_or("must be NAME=VALUE, in at most 1024 bytes")?;
    Ok((header_name(name)?, value.trim().parse().map_err(|_| "must have a value of one line")?))
}

impl Destination {
    /// The destination in a `telemetry` section.
    ///
    /// # Errors
    /// The entry has another shape.
    pub fn of(section: &BTreeMap<String, Value>) -> serde_json::Result<Option<Self>> {
        section.get(KEY).map(Self::deserialize).transpose()
    }
}

/// How lines travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// OTLP over HTTP.
    Otlp,
    /// Syslog over TCP.
    SyslogTcp,
    /// Syslog over UDP.
    SyslogUdp,
}

/// A receiver's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The protocol.
    pub protocol: Protocol,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
    /// A name, or an IP address without brackets.
    pub host: String,
    /// The port.
    pub port: u16,
    /// The whole address. For OTLP it has a path.
    pub url: String,
}

impl Endpoint {
    /// Whether connections to it stay on the node.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }
}

/// An error never quotes the text, which could hold a password.
impl FromStr for Endpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > URL_BYTES_MAX {
            return Err("must have at most 1024 bytes");
        }
        if text.contains(['@', '?', '#']) {
            return Err(
                "cannot have a user, a password or a query; put credentials in a secret, and pass --ship-auth-secret",
            );
        }
        let uri: Uri = text.parse().map_err(|_| FORMS)?;
        let (scheme, authority) = uri.scheme_str().zip(uri.authority()).ok_or(FORMS)?;
        let (protocol, is_tls, default_port) = match scheme {
            "http" => (Protocol::Otlp, false, 80),
            "https" => (Protocol::Otlp, true, 443),
            "syslog+tcp" => (Protocol::SyslogTcp, false, 514),
            "syslog+tls" => (Protocol::SyslogTcp, true, 6514),
            "syslog+udp" => (Protocol::SyslogUdp, false, 514),
            _ => return Err(FORMS),
        };
        let host = authority.host().trim_start_matches('[').trim_end_matches(']');
        let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
        if host.is_empty() || !(host.chars().all(is_of_name) || host.parse::<IpAddr>().is_ok()) {
            return Err("must have a host name or an IP address");
        }
        let port = match authority.port_u16() {
            None if authority.as_str() == authority.host() => default_port,
            None | Some(0) => return Err("must have a port from 1 to 65535"),
            Some(port) => port,
        };
        let path = match (protocol, uri.path()) {
            (Protocol::Otlp, "" | "/") => "/v1/logs",
            (Protocol::Otlp, path) => path,
            (_, "" | "/") => "",
            _ => return Err("cannot have a path with syslog"),
        };
        let url = format!("{scheme}://{authority}{path}");
        Ok(Self { protocol, is_tls, host: host.to_owned(), port, url })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_gets_the_usual_port_and_path() {
        for (text, host, port, url) in [
            ("https://logs.test", "logs.test", 443, "https://logs.test/v1/logs"),
            ("http://[::1]:4318/otlp/v1/logs", "::1", 4318, "http://[::1]:4318/otlp/v1/logs"),
            ("syslog+tls://logs.test", "logs.test", 6514, "syslog+tls://logs.test"),
            ("syslog+udp://127.0.0.1:5/", "127.0.0.1", 5, "syslog+udp://127.0.0.1:5"),
        ] {
            let found: Endpoint = text.parse().unwrap();
            assert_eq!((&*found.host, found.port, &*found.url), (host, port, url));
        }
    }

    #[test]
    fn an_address_with_credentials_or_of_another_form_is_refused() {
        let bad = "logs.test:4318 ftp://a https://u:p@a https://a/?key=1 http://a:0 http://a:70000 http://:1 \
                   syslog+tcp://a/path";
        for text in bad.split(' ').chain(["", "http://a\r\nb"]) {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }
}
