//! The methods on the certificates of routes.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Result, Verb, Watched, method::Records,
    removal::Loss, scope,
};
use palisade_state::{Tx, View};
use palisade_workloads::spec::host_problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{OfTenant, ROUTES_READ, ROUTES_WRITE, of_tenant};
use crate::{
    certificates::{self, keys},
    owners,
    records::{CERTIFICATES, CertificateRow, SettingsRow, UPLOADED, hosts_under, wildcard_of},
    status::{certificate_problem, issuer_name, time},
};

const CHAIN_BYTES_MAX: usize = 32 * 1024;
const KEY_BYTES_MAX: usize = 32 * 1024;
/// Each name has a copy of the chain and the key, and all are written in one transaction.
const TOTAL_BYTES_MAX: usize = 512 * 1024;
/// The most hosts whose certificates one call changes.
const HOSTS_MAX: usize = 2000;

/// The certificate of a name.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RouteCertificate {
    /// A host, or `*.` and a domain.
    id: String,
    /// The tenant that it belongs to; empty for the cluster's own.
    tenant: String,
    /// `uploaded`, `local`, or the host of an ACME directory. Empty until it is issued.
    issuer: String,
    /// When it expires.
    expires_at: Option<String>,
    /// When it will be renewed. Absent for an uploaded one.
    renews_at: Option<String>,
    /// What is wrong, or what it waits for. Empty if nothing is.
    problem: String,
}

/// The names for which an uploaded certificate is now served.
#[derive(Serialize, JsonSchema)]
struct AddedCertificates {
    /// One for each of its names that the tenant owns.
    certificates: Vec<RouteCertificate>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AddCertificate {
    /// The tenant whose domains it is for. Default: the caller's, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The certificate and then its issuers, as PEM.
    chain: String,
    /// Its private key, as PEM.
    key: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "OneRouteCertificate")]
struct OneCertificate {
    /// A host, or `*.` and a domain.
    name: String,
    /// Its tenant. Default: the caller's, or the cluster.
    #[serde(default)]
    tenant: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RemoveRouteCertificate")]
struct RemoveCertificate {
    /// A host, or `*.` and a domain.
    name: String,
    /// Its tenant. Default: the caller's, or the cluster.
    #[serde(default)]
    tenant: String,
    /// Delete it now, even if routes then have no certificate.
    #[serde(default)]
    force: bool,
}

impl Check for RemoveCertificate {}

impl Check for AddCertificate {
    fn check(&self, at: &str, problems: &mut Problems) {
        for (field, text, most) in
            [("chain", &self.chain, CHAIN_BYTES_MAX), ("key", &self.key, KEY_BYTES_MAX)]
        {
            if text.len() > most {
                problems.add(format!("{at}/{field}"), format!("must have at most {most} bytes"));
            }
        }
    }
}

impl Check for OneCertificate {}

pub(crate) fn all() -> Vec<Method> {
    let on = of_tenant("route-certificate", "name");
    vec![
        Method::listing("routes", "certificates", ROUTES_READ, list)
            .summary("Lists the certificates of routes.")
            .rest(Verb::Get, "/route-certificates")
            .watched(Watched::Records)
            .on(on),
        Method::mutation("routes", "addCertificate", ROUTES_WRITE, add)
            .summary("Serves your own certificate for its names, in place of any other.")
            .rest(Verb::Post, "/route-certificates")
            .secret(&["key", "chain"])
            .on(on),
        Method::mutation("routes", "removeCertificate", ROUTES_WRITE, remove)
            .summary(
                "Deletes an uploaded certificate and its key, once its routes have automatic ones.",
            )
            .rest(Verb::Delete, "/route-certificates/{name}")
            .destructive()
            .pinned("/expiresAt")
            .on(on),
        Method::mutation("routes", "renewCertificate", ROUTES_WRITE, renew)
            .summary("Orders a new certificate now, in place of an order that is under way.")
            .rest(Verb::Post, "/route-certificates/{name}/renew")
            .on(on),
    ]
}

fn record(
    settings: &SettingsRow,
    view: &View,
    id: String,
    row: CertificateRow,
) -> RouteCertificate {
    let (issued, wall_ms) = (row.issued.as_ref(), view.clock().wall_ms);
    let renewal = issued.filter(|_| !row.is_uploaded());
    RouteCertificate {
        problem: certificate_problem(settings, &id, &row, wall_ms),
        issuer: issued.map_or("", |issued| issuer_name(&issued.issuer)).to_owned(),
        expires_at: issued.map(|issued| time(issued.not_after_ms)),
        renews_at: renewal
            .filter(|issued| issued.renew_at_ms > 0)
            .map(|issued| time(issued.renew_at_ms)),
        tenant: row.tenant,
        id,
    }
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: OfTenant,
    after: &str,
) -> Result<Records<'a, RouteCertificate>> {
    let settings = SettingsRow::read(view)?;
    Ok(Box::new(CERTIFICATES.behind(view, after).filter_map(move |found| match found {
        Ok((id, row)) => {
            input.has(&row.value.tenant).then(|| Ok(record(&settings, view, id, row.value)))
        }
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

fn invalid(detail: impl Into<String>) -> Error {
    Error::new(Code::InvalidInput, detail)
}

fn add(cx: &MethodContext, tx: &mut Tx, input: AddCertificate) -> Result<AddedCertificates> {
    let AddCertificate { tenant, chain, key } = input;
    cx.context.ports.tenant_open(tx, &tenant)?;

    let (issued, mut names) = keys::inspect(&chain, &key, UPLOADED).map_err(invalid)?;
    if !(issued.not_before_ms..issued.not_after_ms).contains(&cx.context.rt.wall_ms()) {
        let (from, to) = (time(issued.not_before_ms), time(issued.not_after_ms));
        return Err(invalid(format!("the certificate is valid only from {from} to {to}")));
    }

    names.retain(|name| host_problem(name).is_none());
    names.sort();
    names.dedup();
    let key = keys::blocks(&key, "PRIVATE KEY");
    if names.len() * (issued.chain.len() + 2 * key.len()) > TOTAL_BYTES_MAX {
        return Err(invalid(format!(
            "a certificate of this size cannot have {} names",
            names.len()
        ))
        .hint("use a wildcard, or several certificates"));
    }

    let mut owned = Vec::new();
    let mut denial = None;
    for name in names {
        match owners::denial(tx, &tenant, &name)? {
            Some(error) => denial = denial.or(Some(error)),
            None => owned.push(name),
        }
    }
    if owned.is_empty() {
        return Err(denial
            .unwrap_or_else(|| invalid("the certificate has no DNS name in its subjectAltName")));
    }
    crate::shares::admit_hosts(&cx.context, tx, &tenant, &owned)?;

    let settings = SettingsRow::read(tx.view())?;
    let mut certificates = Vec::new();
    for name in owned {
        certificates::install(&cx.context, tx, (&tenant, &name), issued.clone(), &key)?;
        replace_automatic(cx, tx, &name)?;
        let row = CertificateRow {
            tenant: tenant.clone(),
            issued: Some(issued.clone()),
            ..Default::default()
        };
        certificates.push(record(&settings, tx.view(), name, row));
    }
    Ok(AddedCertificates { certificates })
}

/// Deletes the automatic certificates that would hide a wildcard, and that nothing would renew.
fn replace_automatic(cx: &MethodContext, tx: &mut Tx, wildcard: &str) -> Result<()> {
    if !wildcard.starts_with("*.") {
        return Ok(());
    }

    let mut covered = tx.scan(&CERTIFICATES, b"")?;
    covered
        .retain(|(name, row)| wildcard_of(name).as_deref() == Some(wildcard) && !row.is_pinned());
    if covered.len() > HOSTS_MAX {
        return Err(invalid(format!("it would replace more than {HOSTS_MAX} certificates")));
    }

    for (name, _) in &covered {
        certificates::remove(&cx.context, tx, name)?;
    }
    Ok(())
}

fn find(tx: &mut Tx, input: &OneCertificate) -> Result<(String, CertificateRow)> {
    let name = input.name.to_ascii_lowercase();
    let row = tx.get(&CERTIFICATES, &name)?.filter(|row| row.tenant == input.tenant);
    let missing = || {
        Error::not_found("certificate", &name)
            .hint("`palisade route certificates` lists them; for a tenant's, add --tenant")
    };
    Ok((name.clone(), row.ok_or_else(missing)?))
}

/// Refuses unless each of these hosts can get an automatic certificate.
fn require_successors(view: &View, mut hosts: Vec<String>, tenant: &str) -> Result<()> {
    let settings = SettingsRow::read(view)?;
    hosts.retain(|host| certificates::issuer_for(&settings, host).is_none());
    if let Some(hosts) = Loss::of("host", hosts) {
        let setup = if settings.issuer.is_empty() { "enable --acme-email" } else { "set-dns" };
        let detail = format!("{hosts} would lose HTTPS: the cluster cannot order a successor");
        return Err(Error::new(Code::InvalidState, detail).hint(format!(
            "see `palisade ingress {setup}` or `palisade route add-certificate --tenant {}`, or \
             add --force",
            scope::label(tenant)
        )));
    }
    Ok(())
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: RemoveCertificate) -> Result<RouteCertificate> {
    let (name, mut row) = find(tx, &OneCertificate { name: input.name, tenant: input.tenant })?;
    if !row.is_uploaded() {
        return Err(Error::new(
            Code::InvalidState,
            format!("the certificate of {name} is automatic"),
        )
        .hint(format!(
            "to replace it, run `palisade route renew '{name}' --tenant {}`",
            scope::label(&row.tenant)
        )));
    }

    let hosts = certificates::dependents(tx.view(), &name, cx.context.rt.wall_ms())?;
    row.retiring = !input.force && !hosts.is_empty() && SettingsRow::read(tx.view())?.enabled;
    if row.retiring {
        require_successors(tx.view(), hosts, &row.tenant)?;
        tx.put(&CERTIFICATES, &name, &row)?;
    } else {
        certificates::remove(&cx.context, tx, &name)?;
    }

    certificates::wake(tx, &name)?;
    let covered = hosts_under(tx.view(), &name)?;
    if covered.len() > HOSTS_MAX {
        crate::spread::wake(tx)?;
    } else {
        for host in &covered {
            certificates::wake(tx, host)?;
        }
    }

    tx.publish(
        "certificate.removed",
        &row.tenant,
        format!("certificate/{name}"),
        &json!({ "name": name }),
    );
    Ok(record(&SettingsRow::read(tx.view())?, tx.view(), name, row))
}

fn renew(cx: &MethodContext, tx: &mut Tx, input: OneCertificate) -> Result<RouteCertificate> {
    let (name, mut row) = find(tx, &input)?;
    if row.is_pinned() {
        return Err(Error::new(
            Code::InvalidState,
            format!("the certificate of {name} was uploaded"),
        )
        .hint(format!(
            "upload its successor, or change to an automatic one without a gap: \
             `palisade route rm-certificate '{name}' --tenant {}`",
            scope::label(&row.tenant)
        )));
    }

    if row.order.take().is_some() {
        certificates::end_order(&cx.context, tx, &name)?;
    }
    if let Some(issued) = &mut row.issued {
        issued.renew_at_ms = 0;
    }
    let clock = tx.view().clock();
    if let Some(failure) = &mut row.failure {
        failure.retry_at_ms = clock.now_ms;
        failure.retry_wall_ms = clock.wall_ms;
    }

    tx.put(&CERTIFICATES, &name, &row)?;
    certificates::wake(tx, &name)?;
    Ok(record(&SettingsRow::read(tx.view())?, tx.view(), name, row))
}
