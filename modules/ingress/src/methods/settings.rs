//! `ingress.get`, `ingress.enable`, `ingress.disable` and `ingress.ca`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, Nothing, Problems, Resource, Result, Verb,
    effects::Effect, id::is_name,
};
use palisade_inventory::NodeQuestions;
use palisade_provider::http::is_allowed_url;
use palisade_state::{Tx, View};
use palisade_workloads::spec::host_problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{INGRESS_READ, INGRESS_WRITE, ROUTES_READ, of_tenant};
use crate::{
    addresses::{self, status::IngressAddress},
    api, backends,
    certificates::{self, keys},
    members, moving,
    records::{
        CERTIFICATES, CertificateRow, DnsDomain, ISSUERS, LOCAL, ONLY, ROUTES, SETTINGS,
        SettingsRow, get, wildcard_of,
    },
    spread,
};

const PROXIES_MAX: usize = 256;
const NAMES_MAX: usize = 256;
const LABELS_MAX: usize = 16;
const CA_BYTES_MAX: usize = 32 * 1024;
/// The most failed orders that a change of the settings tries again at once.
const RETRIES_MAX: usize = 50;
const DIRECTORIES: [(&str, &str); 2] = [
    ("letsencrypt", instant_acme::LetsEncrypt::Production.url()),
    ("letsencrypt-staging", instant_acme::LetsEncrypt::Staging.url()),
];

/// The ingress: its settings and its nodes.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct IngressRecord {
    /// Whether it is on.
    pub enabled: bool,
    /// The labels that make a node an ingress node. Empty: any node that belongs to no tenant.
    pub selector: BTreeMap<String, String>,
    /// The names of the ingress nodes. Empty: any node that matches the selector.
    pub node_names: BTreeSet<String>,
    /// The addresses that it listens on: `all`, `node` or an IP address.
    pub listen: String,
    /// The port for HTTP.
    pub http_port: u16,
    /// The port for HTTPS.
    pub https_port: u16,
    /// Addresses and networks that may name the client's address and the scheme.
    pub trusted_proxies: Vec<String>,
    /// The other forwarding headers that are taken from them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_headers: Vec<String>,
    /// Addresses and networks whose connections start with a header of the PROXY protocol.
    pub proxy_protocol: Vec<String>,
    /// Whether each request is logged.
    pub access_log: bool,
    /// Who issues certificates: the URL of an ACME directory, or `local`. Empty: users add their own.
    pub issuer: String,
    /// The contact of the ACME account.
    pub acme_email: String,
    /// The key id of the external account that the ACME account is bound to.
    pub eab_key_id: String,
    /// The host whose certificate a client without SNI gets. Empty: a self-signed one.
    pub default_certificate: String,
    /// The domains for which the cluster answers DNS challenges.
    pub dns: Vec<DnsDomain>,
    /// The ingress nodes.
    pub nodes: Vec<IngressNode>,
    /// The addresses that follow a healthy ingress node.
    pub addresses: Vec<IngressAddress>,
    /// The revision of the settings.
    pub revision: u64,
}

/// A node that runs the ingress.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct IngressNode {
    /// Its name.
    pub name: String,
    /// Its address in the cluster.
    pub address: String,
    /// Whether its agent is connected.
    pub connected: bool,
    /// What is wrong with it.
    pub problems: Vec<String>,
    /// Present if its only problem is that it has not applied the settings yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
}

/// The certificate of the local CA.
#[derive(Serialize, JsonSchema)]
struct LocalCa {
    /// As PEM.
    certificate: String,
}

/// A field that is absent keeps its value.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct EnableIngress {
    /// The labels that make a node an ingress node. Default: every node that belongs to no tenant.
    selector: Option<BTreeMap<String, String>>,
    /// The names of the ingress nodes, in place of a selector.
    node_names: Option<BTreeSet<String>>,
    /// Clear the selector and the names.
    #[serde(default)]
    all_nodes: bool,
    /// `all` addresses (the default), each `node`'s address in the cluster, or one IP address.
    listen: Option<String>,
    /// The port for HTTP. Default: 80.
    #[schemars(range(min = 1, max = 65535))]
    http_port: Option<u16>,
    /// The port for HTTPS. Default: 443.
    #[schemars(range(min = 1, max = 65535))]
    https_port: Option<u16>,
    /// Addresses and networks, such as `10.0.0.0/8`, that may name the client's address and the scheme. `none` clears
    /// the list.
    trusted_proxies: Option<Vec<String>>,
    /// Other forwarding headers to take from them, such as `X-Forwarded-Host`. `none` clears the list.
    trusted_headers: Option<Vec<String>>,
    /// Addresses and networks of load balancers that must send the PROXY protocol. `none` clears the list.
    proxy_protocol: Option<Vec<String>>,
    /// Whether to log each request. Default: false.
    access_log: Option<bool>,
    /// The contact of the ACME account. Setting it accepts the CA's terms of service.
    acme_email: Option<String>,
    /// An ACME directory: its URL, `letsencrypt` or `letsencrypt-staging`. Default with `acmeEmail`: `letsencrypt`.
    acme_directory: Option<String>,
    /// PEM certificates to trust for the directory in place of the system's.
    acme_ca: Option<String>,
    /// Issue all certificates from the cluster's own CA.
    #[serde(default)]
    local_ca: bool,
    /// The host whose certificate a client without SNI gets, or `none` for a self-signed one (the default).
    default_certificate: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DisableIngress {
    /// Turn it off although workloads have routes.
    #[serde(default)]
    #[expect(dead_code, reason = "the harm check reads it")]
    force: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GetLocalCa {
    /// The tenant in which the caller may read routes.
    #[serde(default, rename = "tenant")]
    _tenant: String,
}

fn is_network(text: &str) -> bool {
    let (address, bits) = text.split_once('/').unwrap_or((text, "0"));
    let Ok(address) = address.parse::<IpAddr>() else { return false };
    let bits_max = if address.is_ipv4() { 32 } else { 128 };
    bits.parse::<u8>().is_ok_and(|bits| bits <= bits_max)
}

fn are_proxies(list: &[String]) -> bool {
    list.len() <= PROXIES_MAX && (list == ["none"] || list.iter().all(|proxy| is_network(proxy)))
}

fn are_forwarding_headers(list: &[String]) -> bool {
    let is_forwarding = |name: &String| {
        let name = name.to_ascii_lowercase();
        name == "forwarded" || name.strip_prefix("x-forwarded-").is_some_and(is_name)
    };
    list.len() <= PROXIES_MAX && (list == ["none"] || list.iter().all(is_forwarding))
}

/// The headers to store.
fn trusted_headers(names: &[String]) -> Vec<String> {
    names.iter().filter(|name| *name != "none").map(|name| name.to_ascii_lowercase()).collect()
}

fn directory_url(text: &str) -> &str {
    DIRECTORIES.iter().find(|(name, _)| *name == text).map_or(text, |(_, url)| url)
}

/// The host of a directory. `acmeCa` replaces the system's trust, so it must not pass on to another.
fn host_of(issuer: &str) -> &str {
    let name = crate::status::issuer_name(issuer);
    match name.rsplit_once(':') {
        Some((host, _)) if !name.ends_with(']') => host,
        _ => name,
    }
}

impl Check for EnableIngress {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut require = |field: &str, holds: bool, rule: &str| {
            if !holds {
                problems.add(format!("{at}/{field}"), rule);
            }
        };

        let labels = self.selector.iter().flatten();
        let is_short = labels.clone().all(|(key, value)| key.len().max(value.len()) <= 253);
        require(
            "selector",
            is_short && labels.count() <= LABELS_MAX,
            "must have at most 16 labels of 253 bytes",
        );
        let ways = [self.all_nodes, self.selector.is_some(), self.node_names.is_some()];
        require(
            "selector",
            ways.iter().filter(|is_chosen| **is_chosen).count() <= 1,
            "choose the nodes by labels, by names or all",
        );
        let names = self.node_names.iter().flatten();
        let are_names = names.clone().all(|name| name.len() <= 253) && names.count() <= NAMES_MAX;
        require("nodeNames", are_names, "must be at most 256 names of nodes");

        let is_listen =
            |text: &str| matches!(text, "all" | "node") || text.parse::<IpAddr>().is_ok();
        require(
            "listen",
            self.listen.as_deref().is_none_or(is_listen),
            "must be all, node or an IP address",
        );

        let rule = "must be at most 256 addresses or networks such as 10.0.0.0/8, or `none`";
        require("trustedProxies", self.trusted_proxies.as_deref().is_none_or(are_proxies), rule);
        require("proxyProtocol", self.proxy_protocol.as_deref().is_none_or(are_proxies), rule);
        require(
            "trustedHeaders",
            self.trusted_headers.as_deref().is_none_or(are_forwarding_headers),
            "must be `Forwarded`, names that begin with `X-Forwarded-`, or `none`",
        );

        let is_email = |text: &str| {
            let is_plain = |byte: u8| byte.is_ascii_graphic() && !b",?<>".contains(&byte);
            let parts =
                text.split_once('@').filter(|(user, host)| !user.is_empty() && host.contains('.'));
            parts.is_some() && text.len() <= 254 && text.bytes().all(is_plain)
        };
        require(
            "acmeEmail",
            self.acme_email.as_deref().is_none_or(is_email),
            "must be an e-mail address",
        );

        let is_url =
            |url: &str| url.starts_with("https://") && url.len() <= 500 && is_allowed_url(url);
        let rule = "must be an https:// URL, letsencrypt or letsencrypt-staging";
        require(
            "acmeDirectory",
            self.acme_directory.as_deref().map(directory_url).is_none_or(is_url),
            rule,
        );

        let is_pem =
            |pem: &str| pem.len() <= CA_BYTES_MAX && !keys::blocks(pem, "CERTIFICATE").is_empty();
        let rule = "must be certificates in PEM format, of at most 32 KiB";
        require("acmeCa", self.acme_ca.as_deref().is_none_or(is_pem), rule);

        if let Some(rule) = self.default_certificate.as_deref().and_then(host_problem) {
            require("defaultCertificate", false, rule);
        }
        let has_acme = self.acme_email.is_some() || self.acme_directory.is_some();
        require("localCa", !(self.local_ca && has_acme), "cannot be used with ACME");
    }
}

impl Check for DisableIngress {}
impl Check for GetLocalCa {}

pub(crate) fn all() -> Vec<Method> {
    let on = |_: &Value| Resource::cluster("ingress", "");
    vec![
        api::GET_INGRESS
            .query(INGRESS_READ, show)
            .summary("Shows the settings and the nodes of the ingress.")
            .on(on),
        Method::mutation("ingress", "enable", INGRESS_WRITE, enable)
            .summary("Turns the ingress on, or changes its settings.")
            .rest(Verb::Put, "/ingress")
            .on(on),
        Method::mutation("ingress", "disable", INGRESS_WRITE, disable)
            .summary("Turns the ingress off, and keeps its settings and certificates.")
            .rest(Verb::Post, "/ingress/disable")
            .destructive()
            .on(on),
        Method::query("ingress", "ca", ROUTES_READ, local_ca)
            .summary("Shows the certificate of the local CA.")
            .rest(Verb::Get, "/ingress/ca")
            .on(of_tenant("route-certificate", "name")),
    ]
}

fn record(cx: &Context, view: &View, row: SettingsRow, revision: u64) -> Result<IngressRecord> {
    let obstacle = moving::delay(cx, view, &row)?;
    let mut nodes = Vec::new();
    for node in members::selected(cx, view, &row)? {
        let connected = node.can_be_asked();
        let problems = if row.leaving.contains(node.id.as_str()) && connected {
            vec![obstacle.clone().unwrap_or(members::Problem::Starting)]
        } else {
            members::problems(view, &row, &node)?
        };
        nodes.push(IngressNode {
            name: node.name,
            address: node.facts.address,
            connected,
            starting: problems == [members::Problem::Starting],
            problems: problems.iter().map(ToString::to_string).collect(),
        });
    }
    nodes.sort_by(|a, b| a.name.cmp(&b.name));

    Ok(IngressRecord {
        enabled: row.enabled,
        selector: row.selector,
        node_names: row.node_names,
        listen: row.listen,
        http_port: row.http_port,
        https_port: row.https_port,
        trusted_proxies: row.trusted_proxies,
        trusted_headers: row.trusted_headers,
        proxy_protocol: row.proxy_protocol,
        access_log: row.access_log,
        issuer: row.issuer,
        acme_email: row.acme_email,
        eab_key_id: row.eab_id,
        default_certificate: row.default_certificate,
        dns: row.dns,
        nodes,
        addresses: addresses::status::all(cx, view)?,
        revision,
    })
}

fn show(cx: &MethodContext, view: &View, _: Nothing) -> Result<IngressRecord> {
    let found = SETTINGS.get(view, &ONLY.to_owned())?;
    let revision = found.as_ref().map_or(0, |row| row.stamp.modified_rev);
    record(&cx.context, view, found.map(|row| row.value).unwrap_or_default(), revision)
}

pub(super) fn stored(cx: &MethodContext, tx: &mut Tx) -> Result<SettingsRow> {
    let found = tx.get_versioned(&SETTINGS, &ONLY.to_owned())?;
    cx.check_if_match(found.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    Ok(found.map(|row| row.value).unwrap_or_default())
}

pub(super) fn store(
    cx: &MethodContext,
    tx: &mut Tx,
    row: SettingsRow,
    event: &str,
) -> Result<IngressRecord> {
    tx.put(&SETTINGS, &ONLY.to_owned(), &row)?;
    spread::wake(tx)?;
    addresses::wake(tx)?;
    palisade_capacity::reserved::changed(tx)?;
    tx.publish(event, "", "ingress".to_owned(), &json!({ "by": cx.principal.name }));
    record(&cx.context, tx.view(), row, 0)
}

fn issuer(before: &SettingsRow, input: &EnableIngress) -> Result<String> {
    if input.local_ca {
        return Ok(LOCAL.to_owned());
    }

    let issuer = match (input.acme_directory.as_deref(), before.issuer.as_str()) {
        (Some(directory), _) => directory_url(directory),
        (None, "") if input.acme_email.is_some() => directory_url("letsencrypt"),
        (None, LOCAL) if input.acme_email.is_some() => {
            return Err(Error::new(Code::InvalidState, "the ingress uses the cluster's own CA")
                .hint("to change to Let's Encrypt, add `--acme-directory letsencrypt`"));
        }
        (None, issuer) => issuer,
    };
    Ok(issuer.to_owned())
}

fn enable(cx: &MethodContext, tx: &mut Tx, input: EnableIngress) -> Result<IngressRecord> {
    let before = stored(cx, tx)?;

    let issuer = issuer(&before, &input)?;
    let acme_ca = match input.acme_ca {
        Some(pem) => keys::blocks(&pem, "CERTIFICATE"),
        None if host_of(&issuer) == host_of(&before.issuer) => before.acme_ca.clone(),
        None => String::new(),
    };
    let (selector, node_names) = match (input.selector, input.node_names) {
        (None, None) if !input.all_nodes => (before.selector.clone(), before.node_names.clone()),
        (selector, names) => (selector.unwrap_or_default(), names.unwrap_or_default()),
    };
    let mut row = SettingsRow {
        enabled: true,
        selector,
        node_names,
        listen: input.listen.unwrap_or_else(|| before.listen.clone()),
        http_port: input.http_port.unwrap_or(before.http_port),
        https_port: input.https_port.unwrap_or(before.https_port),
        trusted_proxies: input.trusted_proxies.unwrap_or_else(|| before.trusted_proxies.clone()),
        proxy_protocol: input.proxy_protocol.unwrap_or_else(|| before.proxy_protocol.clone()),
        access_log: input.access_log.unwrap_or(before.access_log),
        acme_email: input.acme_email.unwrap_or_else(|| before.acme_email.clone()),
        acme_ca,
        issuer,
        leaving: BTreeSet::new(),
        sample: BTreeSet::new(),
        ..before.clone()
    };

    if let Some(names) = &input.trusted_headers {
        row.trusted_headers = trusted_headers(names);
    }
    if let Some(host) = input.default_certificate {
        row.default_certificate = default_certificate(tx.view(), host.to_ascii_lowercase())?;
    }
    if row.issuer != before.issuer && !row.eab_id.is_empty() {
        row.eab_id.clear();
        keys::discard(&cx.context, tx, keys::EAB)?;
    }
    row.trusted_proxies.retain(|proxy| proxy != "none");
    row.proxy_protocol.retain(|proxy| proxy != "none");
    super::addresses::check_settings(tx, &row)?;
    check(&cx.context, tx, &before, &row)?;

    moving::begin(&cx.context, tx, &mut row)?;
    if (&row.issuer, &row.acme_ca, &row.acme_email)
        != (&before.issuer, &before.acme_ca, &before.acme_email)
    {
        retry_failed(tx, |_| true)?;
    }
    backends::wake_incomplete(tx)?;
    store(cx, tx, row, "ingress.enabled")
}

/// Ends the wait of failed orders, because new settings may have fixed their cause.
pub(super) fn retry_failed(tx: &mut Tx, concerns: impl Fn(&str) -> bool) -> Result<()> {
    let mut all = CERTIFICATES.all(tx.view())?;
    all.retain(|(name, row)| row.value.failure.is_some() && concerns(name));
    for (name, row) in all.into_iter().take(RETRIES_MAX) {
        tx.put(&CERTIFICATES, &name, &CertificateRow { failure: None, ..row.value })?;
    }
    Ok(())
}

fn default_certificate(view: &View, host: String) -> Result<String> {
    if host == "none" {
        return Ok(String::new());
    }

    let mut names = wildcard_of(&host).into_iter().chain([host.clone()]);
    let exists = names.any(|name| view.row(CERTIFICATES.name(), name.as_bytes()).is_some());
    if !exists && certificates::wanted_by(view, &host)?.is_none() {
        return Err(Error::not_found("certificate", &host)
            .hint("`palisade route certificates` lists them; add the host's route first"));
    }
    Ok(host)
}

/// Refuses settings with which routes would stop being served.
fn check(cx: &Context, tx: &mut Tx, before: &SettingsRow, row: &SettingsRow) -> Result<()> {
    if row.http_port == row.https_port {
        let detail = format!("HTTP and HTTPS cannot both use port {}", row.http_port);
        return Err(Error::new(Code::InvalidState, detail).hint("choose two ports"));
    }
    for port in [row.http_port, row.https_port] {
        if let Some(taken) = tx.get(&ROUTES, &format!("tcp:{port}"))? {
            let detail = format!("workload {} has a TCP route on port {port}", taken.workload);
            return Err(Error::new(Code::Conflict, detail).hint("choose another port"));
        }
    }

    for name in row.node_names.difference(&before.node_names) {
        let node = cx.ports.nodes.get()?.find(tx.view(), name)?;
        if !node.is_some_and(|node| members::selects(row, &node)) {
            return Err(Error::not_found("node", name)
                .hint("name nodes that belong to no tenant; `palisade node ls` lists them"));
        }
    }

    // With no node at all, the ingress is being set up before its machines.
    let is_unmatched = !row.selector.is_empty()
        && (row.selector != before.selector || !before.enabled)
        && members::selected(cx, tx.view(), row)?.is_empty()
        && !cx.ports.nodes.get()?.list(tx.view())?.is_empty();
    if is_unmatched {
        let labels = row.selector.iter().map(|(key, value)| format!("{key}={value}"));
        let labels = labels.collect::<Vec<_>>();
        let (flags, labels) = (labels.join(" --label "), labels.join(", "));
        return Err(Error::new(
            Code::InvalidState,
            format!("no node of the cluster has the labels {labels}"),
        )
        .hint(format!("label the ingress nodes first: `palisade node set NODE --label {flags}`")));
    }
    Ok(())
}

fn disable(cx: &MethodContext, tx: &mut Tx, _: DisableIngress) -> Result<IngressRecord> {
    let before = stored(cx, tx)?;
    let addresses = Vec::from_iter(ROUTES.all(tx.view())?.into_iter().map(|(address, _)| address));
    let served = serde_json::json!({ "routes": addresses });
    Effect::new("stop", "ingress".to_owned())
        .changing(&served, &serde_json::Value::Null)
        .record(tx);
    store(cx, tx, SettingsRow { enabled: false, ..before }, "ingress.disabled")
}

fn local_ca(_: &MethodContext, view: &View, _: GetLocalCa) -> Result<LocalCa> {
    let missing = || {
        Error::new(Code::NotFound, "the cluster has no local CA yet").hint(
            "it is created with the first certificate that it issues; see `palisade route ls`",
        )
    };
    Ok(LocalCa { certificate: get(&ISSUERS, view, LOCAL)?.ok_or_else(missing)?.certificate })
}
