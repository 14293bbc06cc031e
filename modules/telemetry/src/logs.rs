//! The settings for instances' logs: their checks, and who may ship logs.

use std::ops::RangeInclusive;

use palisade_contract::{
    Code, Context, Error, MethodContext, NodeId, Problems, Resource, Result, SecretRef, node_spec,
    secrets::SecretUsers,
};
use palisade_history_wire::{
    logs::RETENTION_DAYS_MAX,
    shipping::{Destination, Endpoint, Protocol, header, header_name},
};
use palisade_state::{Tx, View};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use crate::rules::{RULES, Rule, Settings};

/// Needed besides `compute:telemetry:write`, because shipping sends every tenant's logs out of the cluster.
pub(crate) const SHIP: &str = "compute:log-shipping:write";
/// The address with which a rule exempts its nodes from a less specific rule.
pub(crate) const OFF: &str = "off";
pub(crate) const CA_BYTES_MAX: usize = 32 * 1024;

const RETENTION_SECONDS: RangeInclusive<u64> = 3600..=RETENTION_DAYS_MAX * 86_400;
const BUDGET_BYTES_MIN: u64 = 64 << 20;
const HEADERS_MAX: usize = 16;

/// Checks the log settings of a request.
pub(crate) fn check(settings: &Settings, at: &str, problems: &mut Problems) {
    let mut refuse = |field: &str, why: &str| problems.add(format!("{at}/{field}"), why.to_owned());
    if settings.log_retention_seconds.is_some_and(|one| !RETENTION_SECONDS.contains(&one)) {
        refuse("logRetentionSeconds", "must be between 1 hour and 30 days");
    }
    if settings.log_budget_bytes.is_some_and(|bytes| bytes < BUDGET_BYTES_MIN) {
        refuse("logBudgetBytes", "must be at least 64 MiB");
    }
    let Some(to) = &settings.log_shipping else { return };
    let endpoint = match to.url.parse::<Endpoint>() {
        Ok(endpoint) => Some(endpoint),
        Err(_) if to.url == OFF => None,
        Err(why) => return refuse("shipLogs", why),
    };
    if let Some(pem) = &to.ca_pem {
        if !endpoint.as_ref().is_some_and(|one| one.is_tls) {
            refuse("shipCa", "needs an address with https:// or syslog+tls://");
        } else if let Err(why) = check_ca(pem) {
            refuse("shipCa", why);
        }
    }
    if let Some(Err(why)) = to.auth_header.as_deref().map(header_name) {
        refuse("shipAuthHeader", why);
    } else if to.auth_header.is_some() && to.auth_secret.is_none() {
        refuse("shipAuthHeader", "needs --ship-auth-secret");
    }
    if to.headers.len() > HEADERS_MAX {
        refuse("shipHeaders", "can have at most 16 headers");
    }
    for text in to.headers.iter().take(HEADERS_MAX) {
        match header(text) {
            Err(why) => refuse("shipHeaders", why),
            Ok((name, _)) if name == "authorization" => {
                refuse("shipHeaders", "cannot hold credentials; use --ship-auth-secret")
            }
            Ok(_) if endpoint.as_ref().is_some_and(|one| one.protocol == Protocol::Otlp) => {}
            Ok(_) => refuse("shipHeaders", "needs an OTLP address"),
        }
    }
    if let Some(name) = &to.auth_secret {
        let is_safe =
            |one: &Endpoint| one.protocol == Protocol::Otlp && (one.is_tls || one.is_loopback());
        if !palisade_contract::id::is_name(name) {
            refuse("shipAuthSecret", "must be the name of a secret, not its value");
        } else if !endpoint.as_ref().is_some_and(is_safe) {
            refuse("shipAuthSecret", "needs an address with https://, or with http:// on loopback");
        }
    }
}

pub(crate) fn check_ca(pem: &str) -> Result<(), &'static str> {
    if pem.len() > CA_BYTES_MAX {
        return Err("must be at most 32 KiB; give only the CA of the receiver");
    }
    if pem.contains("PRIVATE KEY") {
        return Err("holds a private key; give only the CA's certificate");
    }
    let mut roots = rustls::RootCertStore::empty();
    let are_valid = CertificateDer::pem_slice_iter(pem.as_bytes())
        .all(|found| found.is_ok_and(|der| roots.add(der).is_ok()));
    if are_valid && !roots.is_empty() {
        Ok(())
    } else {
        Err("must hold certificates in PEM format")
    }
}

/// Refuses a caller who may not create, change or remove this rule.
pub(crate) fn authorize(cx: &MethodContext, view: &View, rule: &Rule) -> Result<()> {
    if rule.settings.log_shipping.is_none() {
        return Ok(());
    }
    let (access, on) = (cx.context.ports.access.get()?, Resource::cluster("telemetry", &rule.name));
    access.authorize(view, &cx.principal, SHIP, &on).map_err(|error| {
        error.hint("only a cluster-admin can create, change or remove a rule that has --ship-logs")
    })
}

fn secret_of(settings: &Settings) -> Option<SecretRef> {
    settings.log_shipping.as_ref()?.auth_secret.clone().map(|secret| SecretRef { secret })
}

/// Refuses settings whose secret no agent could get.
pub(crate) fn admit(cx: &MethodContext, tx: &mut Tx, settings: &Settings) -> Result<()> {
    let Some(secret) = secret_of(settings) else { return Ok(()) };
    let secrets = cx.context.ports.secrets.get()?;
    secrets.require(tx, "", &secret)?;
    if secrets.is_control_plane_only(tx.view(), "", &secret)? {
        let detail = format!("secret {} is for the control plane only", secret.secret);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("agents send the header, so create a secret without that restriction"));
    }
    Ok(())
}

/// A node's destination as its agent gets it.
pub(crate) fn for_agent(
    cx: &Context,
    view: &View,
    settings: &Settings,
) -> Result<Option<Destination>> {
    let Some(mut to) = settings.log_shipping.clone().filter(|to| to.url != OFF) else {
        return Ok(None);
    };
    if let Some(secret) = secret_of(settings) {
        to.auth_revision =
            cx.ports.secrets.get()?.facts(view, "", &secret)?.map(|one| one.revision);
    }
    Ok(Some(to))
}

/// The rules that use a secret of the cluster. Any node may be theirs.
pub(crate) fn secret_users(tx: &mut Tx, secret: &SecretRef) -> Result<SecretUsers> {
    let rules = tx.scan(&RULES, b"")?.into_iter().map(|(_, rule)| rule);
    let using = rules.filter(|rule| secret_of(&rule.settings).as_ref() == Some(secret));
    let by = using.map(|rule| format!("telemetry/{}", rule.name)).collect();
    let mut users = SecretUsers { by, ..SecretUsers::default() };
    if !users.by.is_empty() {
        users.nodes.extend(node_spec::nodes(tx.view()).iter().filter_map(|id| NodeId::parse(id)));
    }
    Ok(users)
}
