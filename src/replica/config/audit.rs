//! `[audit]` in `replica.toml`: the built-in audit sinks.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Where audit records are sent, in addition to the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct AuditConfig {
    /// A file to append to. A relative path starts at the replica's directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
    /// The path of a local syslog socket, `udp://HOST:PORT` or `tcp://HOST:PORT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syslog: Option<String>,
    /// The syslog facility; `authpriv` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syslog_facility: Option<String>,
}

/// Where a syslog server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SyslogAddress {
    Socket(PathBuf),
    Udp(String),
    Tcp(String),
}

/// Facilities and their numbers in RFC 5424.
const FACILITIES: [(&str, u8); 12] = [
    ("user", 1),
    ("daemon", 3),
    ("auth", 4),
    ("authpriv", 10),
    ("local0", 16),
    ("local1", 17),
    ("local2", 18),
    ("local3", 19),
    ("local4", 20),
    ("local5", 21),
    ("local6", 22),
    ("local7", 23),
];

impl AuditConfig {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns what is wrong with the settings.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.file.as_ref().is_some_and(|file| file.file_name().is_none()) {
            return Err("file must name a file, such as /var/log/palisade/audit.ndjson".to_owned());
        }
        self.facility().and(self.syslog_address().map(drop))
    }

    pub(crate) fn facility(&self) -> Result<u8, String> {
        let name = self.syslog_facility.as_deref().unwrap_or("authpriv");
        let found = FACILITIES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, number)| *number).ok_or_else(|| {
            format!("syslogFacility must be user, daemon, auth, authpriv or local0 to local7, got {name:?}")
        })
    }

    pub(crate) fn syslog_address(&self) -> Result<Option<SyslogAddress>, String> {
        let Some(text) = &self.syslog else { return Ok(None) };
        let has_port = |address: &str| {
            address.rsplit_once(':').is_some_and(|(host, port)| {
                !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
            })
        };
        match text.split_once("://") {
            None if text.starts_with('/') => Ok(Some(SyslogAddress::Socket(text.into()))),
            Some(("udp", rest)) if has_port(rest) => Ok(Some(SyslogAddress::Udp(rest.to_owned()))),
            Some(("tcp", rest)) if has_port(rest) => Ok(Some(SyslogAddress::Tcp(rest.to_owned()))),
            _ => Err(format!(
                "syslog must be a socket such as /dev/log, udp://HOST:PORT or tcp://HOST:PORT, got {text:?}"
            )),
        }
    }
}
