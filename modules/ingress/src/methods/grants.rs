//! `domains.list`, `domains.grant` and `domains.revoke`.

use std::collections::BTreeSet;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, Verb, Watched,
    id::{NAME_RULE, is_name},
    method::Records,
    removal::Loss,
};
use palisade_state::{Tx, View};
use palisade_workloads::spec::host_problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{INGRESS_WRITE, OfTenant, ROUTES_READ, of_tenant};
use crate::{
    backends, certificates,
    owners::domains_of,
    records::{CERTIFICATES, GRANTS, GrantRow, ROUTES, RouteRow, scoped, subject},
};

/// The most routes and certificates that one revocation ends.
const REVOKED_MAX: usize = 2000;

/// A domain or a TCP port that a tenant may route.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct DomainRecord {
    /// A domain, which includes all names below it, or `tcp:<port>`.
    id: String,
    /// The tenant.
    tenant: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GrantDomain {
    /// A domain, which includes all names below it, or `tcp:<port>`.
    domain: String,
    /// The tenant that gets it.
    to: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RevokeDomain {
    /// A domain or `tcp:<port>`, as it was granted.
    domain: String,
    /// Also stop serving its routes, and delete its certificates.
    #[serde(default)]
    force: bool,
}

impl Check for GrantDomain {
    fn check(&self, at: &str, problems: &mut Problems) {
        let is_port =
            |text: &str| text.parse::<u16>().is_ok_and(|n| n > 0 && n.to_string() == text);
        let problem = match self.domain.strip_prefix("tcp:") {
            Some(port) => (!is_port(port)).then_some("must have a port from 1 to 65535"),
            None if self.domain.starts_with("*.") => {
                Some("needs no `*.`: it includes all names below it")
            }
            None => host_problem(&self.domain),
        };

        if let Some(problem) = problem {
            problems.add(format!("{at}/domain"), problem);
        }
        if !is_name(&self.to) {
            problems.add(format!("{at}/to"), format!("must be {NAME_RULE}"));
        }
    }
}

impl Check for RevokeDomain {}

pub(crate) fn all() -> Vec<Method> {
    let on =
        |input: &Value| Resource::cluster("domain", input["domain"].as_str().unwrap_or_default());
    vec![
        Method::listing("domains", "list", ROUTES_READ, list)
            .summary("Lists the domains and TCP ports that tenants may route.")
            .rest(Verb::Get, "/domains")
            .watched(Watched::Records)
            .on(of_tenant("domain", "domain")),
        Method::mutation("domains", "grant", INGRESS_WRITE, grant)
            .summary("Lets a tenant route a domain or a TCP port.")
            .rest(Verb::Put, "/domains/{domain}")
            .on(on),
        Method::mutation("domains", "revoke", INGRESS_WRITE, revoke)
            .summary("Takes a domain or a TCP port from its tenant.")
            .rest(Verb::Delete, "/domains/{domain}")
            .destructive()
            .on(on),
    ]
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: OfTenant,
    after: &str,
) -> Result<Records<'a, DomainRecord>> {
    Ok(Box::new(GRANTS.behind(view, after).filter_map(move |found| {
        match found {
            Ok((id, row)) => input
                .has(&row.value.tenant)
                .then_some(Ok(DomainRecord { id, tenant: row.value.tenant })),
            Err(corrupt) => Some(Err(corrupt.into())),
        }
    })))
}

fn is_under(name: &str, domain: &str) -> bool {
    domains_of(name).any(|above| above == domain)
}

/// The routes in a domain. A route that is added meanwhile has read the grant, so only one of the two commits.
fn routes_under(tx: &mut Tx, domain: &str) -> Result<Vec<(String, RouteRow)>> {
    let mut routes = tx.scan(&ROUTES, b"")?;
    routes.retain(|(_, row)| is_under(&subject(&row.route), domain));
    Ok(routes)
}

fn grant(cx: &MethodContext, tx: &mut Tx, input: GrantDomain) -> Result<DomainRecord> {
    let (domain, tenant) = (input.domain.to_ascii_lowercase(), input.to);
    cx.context.ports.tenant_open(tx, &tenant)?;

    let overlaps = |other: &str| is_under(other, &domain) || is_under(&domain, other);
    let grants = tx.scan(&GRANTS, b"")?;
    if let Some((other, row)) =
        grants.iter().find(|(other, row)| row.tenant != tenant && overlaps(other))
    {
        return Err(Error::new(
            Code::Conflict,
            format!("{other} belongs to tenant {}", row.tenant),
        )
        .hint(format!(
            "two tenants' domains cannot overlap; see `palisade ingress revoke {other}`"
        )));
    }

    let taken = routes_under(tx, &domain)?.into_iter().filter(|(_, row)| row.tenant != tenant);
    if let Some(routes) = Loss::of("route", taken.map(|(address, _)| address)) {
        return Err(Error::new(
            Code::Conflict,
            format!("other workloads have {routes} in {domain}"),
        )
        .hint("remove those routes first, or grant a name below that domain"));
    }
    if let Some(port) = domain.strip_prefix("tcp:").and_then(|port| port.parse().ok()) {
        crate::shares::require_free_port(&cx.context, tx.view(), &tenant, port)?;
    }

    tx.put(&GRANTS, &domain, &GrantRow { tenant: tenant.clone() })?;

    // Certificates outlive their routes, so an earlier owner may have left some.
    let mut left = tx.scan(&CERTIFICATES, b"")?;
    left.retain(|(name, row)| is_under(name, &domain) && row.tenant != tenant);
    let uploaded = left.iter().filter(|(_, row)| row.is_uploaded()).map(|(name, _)| name.clone());
    if let Some(uploaded) = Loss::of("uploaded certificate", uploaded) {
        let detail = format!("tenant {tenant} could then replace {uploaded}");
        return Err(Error::new(Code::Conflict, detail).hint(
            "remove them with `palisade route rm-certificate`, and add them again with --tenant after the grant",
        ));
    }
    for (name, _) in left.iter().take(REVOKED_MAX) {
        certificates::remove(&cx.context, tx, name)?;
    }

    backends::wake_incomplete(tx)?;
    tx.publish("domain.granted", &tenant, format!("domain/{domain}"), &json!({ "domain": domain }));
    Ok(DomainRecord { id: domain, tenant })
}

fn revoke(cx: &MethodContext, tx: &mut Tx, input: RevokeDomain) -> Result<DomainRecord> {
    let domain = input.domain.to_ascii_lowercase();
    let missing =
        || Error::not_found("domain", &domain).hint("`palisade ingress domains` lists them");
    let GrantRow { tenant } = tx.get(&GRANTS, &domain)?.ok_or_else(missing)?;

    let others: BTreeSet<String> =
        tx.scan(&GRANTS, b"")?.into_iter().map(|(other, _)| other).collect();
    let is_kept =
        |name: &str| domains_of(name).any(|above| above != domain && others.contains(above));
    let mut routes = routes_under(tx, &domain)?;
    routes.retain(|(_, row)| !is_kept(&subject(&row.route)));
    let mut owned = tx.scan(&CERTIFICATES, b"")?;
    owned.retain(|(name, row)| row.tenant == tenant && is_under(name, &domain) && !is_kept(name));

    let uploaded = owned.iter().filter(|(_, row)| row.is_uploaded()).map(|(name, _)| name.clone());
    let addresses = routes.iter().map(|(address, _)| address.clone());
    let losses =
        Loss::of("route", addresses).into_iter().chain(Loss::of("uploaded certificate", uploaded));
    let mut described = Vec::new();
    for loss in losses {
        loss.record(tx);
        described.push(loss.to_string());
    }
    let losses = described.join(" and ");

    let is_too_many = routes.len() + owned.len() > REVOKED_MAX;
    if !losses.is_empty() && (!input.force || is_too_many) {
        let hint = match is_too_many {
            true => "remove them first: there are too many for --force",
            false => "remove them first, or add --force",
        };
        let detail = format!("tenant {tenant} has {losses} in {domain}");
        return Err(Error::new(Code::InvalidState, detail).hint(hint));
    }

    for (address, row) in &routes {
        tx.delete(&ROUTES, address)?;
        tx.enqueue(backends::KIND, &scoped(&row.tenant, &row.workload))?;
    }
    for (name, _) in owned.iter().take(REVOKED_MAX) {
        certificates::remove(&cx.context, tx, name)?;
    }
    tx.delete(&GRANTS, &domain)?;
    palisade_capacity::reserved::changed(tx)?;
    tx.publish("domain.revoked", &tenant, format!("domain/{domain}"), &json!({ "domain": domain }));
    Ok(DomainRecord { id: domain, tenant })
}
