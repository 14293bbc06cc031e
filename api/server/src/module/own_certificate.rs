//! What `doctor` reports about the operator's API certificate.

use palisade_contract::{Finding, Severity, time::rfc3339};

use crate::pki::Own;

/// ACME clients renew a certificate of 90 days 30 days before its end.
const WARNING_MS: u64 = 14 * 24 * 3600 * 1000;

/// An error if clients get no valid certificate, and a warning if they still do.
pub(super) fn finding(own: &Own, replica: u64, now_ms: u64) -> Option<Finding> {
    let ends_ms = own.certificate.as_ref().map(|certificate| certificate.not_after_ms());
    let message = match (&own.error, ends_ms) {
        (Some(error), None) => format!("cannot load its API certificate: {error}"),
        (Some(error), Some(ends_ms)) => format!(
            "cannot reload its API certificate, and serves the previous one, valid until {}: {error}",
            rfc3339(ends_ms)
        ),
        (None, Some(ends_ms)) if ends_ms.saturating_sub(now_ms) < WARNING_MS => {
            format!("has an API certificate that expires at {}", rfc3339(ends_ms))
        }
        (None, _) => return None,
    };
    let is_valid = ends_ms.is_some_and(|ends_ms| ends_ms > now_ms);
    Some(Finding {
        check: "api.certificate".to_owned(),
        severity: if is_valid { Severity::Warning } else { Severity::Error },
        message: format!("replica {replica} {message}"),
        fix:
            "replace the files that certFile and keyFile name in replica.toml; no restart is needed"
                .to_owned(),
        count: None,
    })
}
