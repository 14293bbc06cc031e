//! The state of routes and certificates, in words.

use palisade_contract::{Context, Result};
use palisade_state::View;
use palisade_workloads::{routing::RouteStatus, spec::RouteEntry};

use crate::{
    backends::to_route,
    certificates, members,
    reach::Routers,
    records::{
        BACKENDS, BackendRow, CERTIFICATES, CertificateRow, PROTECTIONS, ProtectionRow,
        SettingsRow, get, scoped, wildcard_of,
    },
};

/// Unix milliseconds in RFC 3339, to the second.
pub fn time(ms: u64) -> String {
    let second = i64::try_from(ms / 1000).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(second).unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// `uploaded`, `local`, or the host of an ACME directory.
pub(crate) fn issuer_name(issuer: &str) -> &str {
    issuer.strip_prefix("https://").and_then(|rest| rest.split('/').next()).unwrap_or(issuer)
}

const ORDERING: &str = "its certificate is being ordered";
const STILL_PLAIN: &str = "it is still served over plain HTTP";
const RETIRING: &str = "the uploaded certificate is served until it has a successor";

/// Whether the first certificate of a name is on its way, and no attempt has failed.
fn is_being_ordered(settings: &SettingsRow, name: &str, row: &CertificateRow) -> bool {
    row.failure.is_none()
        && row.issued.is_none()
        && certificates::issuer_for(settings, name).is_some()
}

/// What is wrong with the certificate of a name, or what it waits for. Empty if nothing.
pub(crate) fn certificate_problem(
    settings: &SettingsRow,
    name: &str,
    row: &CertificateRow,
    wall_ms: u64,
) -> String {
    let has_expired = row.issued.as_ref().is_some_and(|issued| issued.not_after_ms <= wall_ms);
    let upload = "add one with `palisade route add-certificate`";
    match (&row.failure, &row.issued) {
        (Some(failure), issued) => {
            let what = match issued {
                None => "it has no certificate",
                Some(_) if has_expired => "its certificate has expired",
                Some(_) if row.retiring => RETIRING,
                Some(_) => "its certificate was not renewed",
            };
            format!("{what}: {}; next attempt at {}", failure.message, time(failure.retry_wall_ms))
        }
        (None, Some(_)) if has_expired => format!("its certificate has expired; {upload}"),
        (None, Some(_)) if row.retiring => RETIRING.to_owned(),
        (None, Some(_)) => String::new(),
        (None, None) if is_being_ordered(settings, name, row) => ORDERING.to_owned(),
        (None, None) if name.starts_with("*.") => {
            format!("it has no wildcard certificate; {upload}, or see `palisade ingress set-dns`")
        }
        (None, None) => format!(
            "it has no certificate; {upload}, or run `palisade ingress enable --acme-email ADDRESS`"
        ),
    }
}

/// Describes routes in one view.
pub struct Reader<'a> {
    cx: &'a Context,
    view: &'a View,
    settings: SettingsRow,
    routers: Routers,
    /// What keeps all routes from being served.
    blocker: &'static str,
}

impl<'a> Reader<'a> {
    pub fn new(cx: &'a Context, view: &'a View) -> Result<Self> {
        let settings = SettingsRow::read(view)?;
        let blocker = if !settings.enabled {
            "the ingress is off; an admin turns it on with `palisade ingress enable`"
        } else if members::active(cx, view)?.iter().all(|(_, report)| !report.listening) {
            "no ingress node is listening; `palisade ingress nodes` says why"
        } else {
            ""
        };
        Ok(Self { cx, view, settings, routers: Routers::read(cx, view)?, blocker })
    }

    pub fn url(&self, route: &RouteEntry) -> String {
        if route.tcp.is_some() {
            return route.address();
        }

        let (scheme, port, usual) = if route.has_tls() {
            ("https", self.settings.https_port, 443)
        } else {
            ("http", self.settings.http_port, 80)
        };
        let port = if port == usual { String::new() } else { format!(":{port}") };
        format!("{scheme}://{}{port}{}", route.host(), route.path())
    }

    /// The row whose certificate is served for a host, or else its own.
    fn certificate(&self, host: &str) -> Result<CertificateRow> {
        let own = get(&CERTIFICATES, self.view, host)?.unwrap_or_default();
        if own.issued.is_none()
            && let Some(wildcard) = wildcard_of(host)
            && let Some(shared) = get(&CERTIFICATES, self.view, &wildcard)?
            && shared.issued.is_some()
        {
            return Ok(CertificateRow { failure: own.failure.or(shared.failure), ..shared });
        }
        Ok(own)
    }

    /// Counts the targets of all versions of a route, and returns what is wrong with them, and whether one of those
    /// problems is that the route is still served over plain HTTP.
    fn count_targets(
        &self,
        (key, row): (&str, &BackendRow),
        entry: &RouteEntry,
        protection: Option<ProtectionRow>,
        status: &mut RouteStatus,
    ) -> (Vec<String>, bool) {
        let mut wanted = to_route(entry);
        let mut outdated = 0;
        let mut is_plain = false;
        for route in &row.backend.routes {
            if (&route.host, &route.path, route.tcp) == (&wanted.host, &wanted.path, wanted.tcp) {
                wanted.port.clone_from(&route.port);
                if entry.has_tls() {
                    wanted.plain = route.plain;
                    is_plain |= route.plain;
                }
                let count = row
                    .backend
                    .targets
                    .iter()
                    .filter(|target| target.ports.contains_key(&route.port))
                    .count();
                status.targets += count;
                if *route != wanted {
                    outdated += count;
                }
            }
        }

        let failures = self.routers.failures(key, row);
        let mut problems = Vec::new();
        if let Some((node, failure)) = failures.values().flatten().next() {
            let which = match failures.len() {
                1 => "an instance".to_owned(),
                count => format!("one of {count} unreachable instances"),
            };
            problems.push(format!(
                "the ingress on {node} cannot connect to {which} at {}",
                failure.reason
            ));
        }
        problems.extend(entry.tcp.and_then(|port| self.routers.listen_failure(port)));
        if entry.is_guarded() {
            problems.extend(crate::confirm::unprotected(&self.routers, key, row));
        }
        if is_plain {
            problems.push(STILL_PLAIN.to_owned());
        }

        if row.kept.iter().any(|kept| crate::backends::same_address(kept, &wanted)) {
            problems.push("it keeps a protection that its restored spec lacks".to_owned());
        } else if outdated > 0
            && let Some(kept) = protection.filter(|kept| kept.source != kept.holder)
        {
            problems.push(format!(
                "it keeps the protections that it had in workload {} until you change its own, or its `moveTo`",
                kept.source
            ));
        } else if outdated > 0 {
            let all = status.targets;
            problems.push(format!("{outdated} of {all} targets keep an earlier version's settings until they are updated"));
        }
        (problems, is_plain)
    }

    pub fn route(&self, tenant: &str, workload: &str, route: &RouteEntry) -> Result<RouteStatus> {
        let mut status = RouteStatus { url: self.url(route), ..Default::default() };
        let backend = get(&BACKENDS, self.view, &scoped(tenant, workload))?.unwrap_or_default();
        let protection =
            get(&PROTECTIONS, self.view, &route.address())?.filter(|row| row.tenant == tenant);
        let (troubles, is_plain) = self.count_targets(
            (&scoped(tenant, workload), &backend),
            route,
            protection,
            &mut status,
        );

        let mut problems = vec![self.blocker.to_owned()];
        let mut is_ordering = false;
        if route.has_tls() {
            let (host, wall_ms) = (route.host(), self.view.clock().wall_ms);
            let row = self.certificate(&host)?;
            if self.blocker.is_empty() {
                problems.push(certificate_problem(&self.settings, &host, &row, wall_ms));
                is_ordering = is_being_ordered(&self.settings, &host, &row);
            }
            if let Some(issued) = row.issued {
                issuer_name(&issued.issuer).clone_into(&mut status.certificate);
                status.expires_at = Some(time(issued.not_after_ms));
            }
        }
        problems.extend(crate::rules::problems(self.cx, self.view, tenant, route)?);
        if status.targets == 0 && route.redirect.is_none() {
            problems.push("it has no healthy instance".to_owned());
        }
        problems.extend(troubles);

        if let Some(auth) = &route.basic_auth {
            let current =
                crate::rules::secret_versions(self.cx, self.view, tenant, &backend.backend)?;
            if current != backend.secret_versions
                || !crate::confirm::is_protected(&self.routers, &scoped(tenant, workload), &backend)
            {
                status.unconfirmed_secret = Some(auth.secret.clone());
                problems.push(format!(
                    "the secret {} is not yet confirmed by every ingress node",
                    auth.secret
                ));
            }
        }

        problems.retain(|problem| !problem.is_empty());
        // Plain HTTP ends by itself when the certificate arrives, so it does not count as a second problem.
        status.awaits_certificate = is_ordering && problems.len() == 1 + usize::from(is_plain);
        if status.awaits_certificate {
            problems.truncate(1);
        }
        status.problem = problems.join("; ");
        Ok(status)
    }
}
