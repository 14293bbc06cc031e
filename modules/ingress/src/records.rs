//! The module's tables.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{NodeId, Result};
use palisade_node_config::ingress::{Backend, Report, Route};
use palisade_state::{Declared, Index, Table, View};
use palisade_workloads::spec::RouteEntry;
use serde::{Deserialize, Serialize};

use crate::{addresses::AddressRow, holding::Interruption};

pub(crate) const BY_WORKLOAD: &str = "workload";
pub(crate) const BY_HOST: &str = "host";
pub(crate) const BY_PARENT: &str = "parent";
pub(crate) const BY_NODE: &str = "node";
/// By the addresses of [`BackendRow::kept`].
pub(crate) const BY_KEPT: &str = "kept";
/// By the names of the secrets of basic auth, without their tenant.
pub(crate) const BY_SECRET: &str = "secret";
/// By the address of a forward auth that is in force or requested.
pub(crate) const BY_AUTH: &str = "auth";
/// The routes that [have rules](RouteEntry::has_rules), under [`ONLY`].
pub(crate) const WITH_RULES: &str = "rules";

/// The key of a table that has one row.
pub(crate) const ONLY: &str = "cluster";

/// The settings, under [`ONLY`].
pub(crate) const SETTINGS: Table<String, SettingsRow> = Table::new("ingress_settings", &[]);

/// The account at each ACME directory, by its URL, and the local CA under [`LOCAL`].
pub(crate) const ISSUERS: Table<String, IssuerRow> = Table::new("ingress_issuers", &[]);

/// What tenants may route, by domain or `tcp:<port>`.
pub(crate) const GRANTS: Table<String, GrantRow> = Table::new("ingress_grants", &[]);

/// Who has each route, by [`RouteEntry::address`].
pub(crate) const ROUTES: Table<String, RouteRow> = Table::new(
    "ingress_routes",
    &[
        Index { name: BY_WORKLOAD, keys: |row| vec![scoped(&row.tenant, &row.workload)] },
        Index { name: BY_HOST, keys: |row| vec![subject(&row.route)] },
        Index { name: BY_PARENT, keys: |row| Vec::from_iter(wildcard_of(&row.route.host())) },
        Index {
            name: WITH_RULES,
            keys: |row| Vec::from_iter(row.route.has_rules().then(|| ONLY.to_owned())),
        },
    ],
);

/// The [protections](crate::protections) of each address that has any.
pub(crate) const PROTECTIONS: Table<String, ProtectionRow> = Table::new(
    "ingress_protections",
    &[
        Index { name: BY_WORKLOAD, keys: |row| vec![scoped(&row.tenant, &row.holder)] },
        Index { name: BY_AUTH, keys: forward_auths },
    ],
);

fn forward_auths(row: &ProtectionRow) -> Vec<String> {
    let routes = row.requests.values().flatten().chain([&row.route]);
    let addresses = routes.filter_map(|route| Some(route.forward_auth.as_ref()?.address()));
    BTreeSet::from_iter(addresses).into_iter().collect()
}

/// What ingress nodes get of each workload, by [`scoped`] name.
pub(crate) const BACKENDS: Table<String, BackendRow> = Table::new(
    "ingress_backends",
    &[
        Index { name: BY_NODE, keys: |row| row.addresses.keys().map(NodeId::key).collect() },
        Index {
            name: BY_KEPT,
            keys: |row| row.kept.iter().map(crate::restored::address).collect(),
        },
        Index { name: BY_SECRET, keys: |row| Vec::from_iter(secrets_of(&row.backend)) },
    ],
);

pub(crate) fn secrets_of(backend: &Backend) -> BTreeSet<String> {
    let all = backend.routes.iter().filter_map(|route| route.rules.basic_auth.as_ref());
    all.map(|auth| auth.secret.clone()).collect()
}

/// By the name that they are served for.
pub(crate) const CERTIFICATES: Table<String, CertificateRow> =
    Table::new("ingress_certificates", &[]);

/// The TXT records that may exist for each name's orders. They outlive the name's certificate.
pub(crate) const CHALLENGES: Table<String, ChallengeRow> = Table::new("ingress_challenges", &[]);

/// The newest report of each ingress node, by its id.
pub(crate) const REPORTS: Table<String, Report> = Table::new("ingress_reports", &[]);

/// The public addresses, by IP address or DNS name.
pub(crate) const ADDRESSES: Table<String, AddressRow> = Table::new("ingress_addresses", &[]);

pub(crate) fn all() -> Vec<Declared> {
    vec![
        SETTINGS.declared(),
        ISSUERS.declared(),
        GRANTS.declared(),
        ROUTES.declared(),
        PROTECTIONS.declared(),
        BACKENDS.declared(),
        CERTIFICATES.declared(),
        CHALLENGES.declared(),
        REPORTS.declared(),
        ADDRESSES.declared(),
    ]
}

/// The issuer of the certificates that the cluster signs itself.
pub(crate) const LOCAL: &str = "local";
/// The issuer of the certificates that users bring.
pub(crate) const UPLOADED: &str = "uploaded";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SettingsRow {
    pub enabled: bool,
    pub selector: BTreeMap<String, String>,
    /// Empty: any node that matches the selector.
    pub node_names: BTreeSet<String>,
    /// `all`, `node` or an IP address.
    pub listen: String,
    pub http_port: u16,
    pub https_port: u16,
    pub trusted_proxies: Vec<String>,
    /// What is taken from them besides the client's address and the scheme.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_headers: Vec<String>,
    /// The load balancers that send the PROXY protocol.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub proxy_protocol: Vec<String>,
    pub access_log: bool,
    /// [`LOCAL`], the URL of an ACME directory, or empty if only uploaded certificates are served.
    pub issuer: String,
    pub acme_email: String,
    /// PEM certificates to trust for the directory in place of the system's.
    pub acme_ca: String,
    /// The key id of the external account at the directory. The key is a secret.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub eab_id: String,
    /// The host whose certificate a client without SNI gets.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub default_certificate: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<DnsDomain>,
    /// The ids of nodes that are no longer chosen, and serve until a chosen one can. See [`crate::moving`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub leaving: BTreeSet<String>,
    /// The backends that the routers test meanwhile.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub sample: BTreeSet<String>,
}

/// How DNS challenges are answered for a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DnsDomain {
    /// The domain, which includes all names below it.
    pub domain: String,
    /// The DNS server that takes dynamic updates, or empty.
    pub server: String,
    /// The name of the server's TSIG key.
    pub tsig_name: String,
    /// The algorithm of that key.
    pub tsig_algorithm: String,
    /// The program in each replica's `dns-hooks` directory, or empty.
    pub hook: String,
    /// The URL of Cloudflare's API, if the zone is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloudflare_url: Option<String>,
    /// The server that is asked whether an address has moved, in place of the zone's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_server: Option<String>,
    /// How long a record needs to reach all name servers.
    pub wait_seconds: u32,
    /// Whether hosts use it too, and not only wildcards.
    pub all_hosts: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChallengeRow {
    pub records: Vec<TxtRecord>,
}

/// Times are logical milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TxtRecord {
    /// The [`DnsDomain`] that creates and deletes it.
    pub domain: String,
    /// The URL of the order that needs it.
    pub order: String,
    pub value: String,
    /// Absent until it is known to exist.
    pub created_at_ms: Option<u64>,
    /// Failed attempts to delete it.
    pub failures: u32,
    /// The time of the next one.
    pub due_ms: u64,
}

impl Default for SettingsRow {
    fn default() -> Self {
        Self {
            enabled: false,
            selector: BTreeMap::new(),
            node_names: BTreeSet::new(),
            listen: "all".to_owned(),
            http_port: 80,
            https_port: 443,
            trusted_proxies: Vec::new(),
            trusted_headers: Vec::new(),
            proxy_protocol: Vec::new(),
            access_log: false,
            issuer: String::new(),
            acme_email: String::new(),
            acme_ca: String::new(),
            eab_id: String::new(),
            default_certificate: String::new(),
            dns: Vec::new(),
            leaving: BTreeSet::new(),
            sample: BTreeSet::new(),
        }
    }
}

impl SettingsRow {
    /// How a name's DNS records are changed. The longest domain decides.
    pub(crate) fn dns_domain(&self, name: &str) -> Option<&DnsDomain> {
        let mut domains = crate::owners::domains_of(name);
        domains.find_map(|domain| self.dns.iter().find(|dns| dns.domain == domain))
    }

    /// The settings for a name's DNS challenges, unless it uses HTTP.
    pub(crate) fn dns_for(&self, name: &str) -> Option<&DnsDomain> {
        self.dns_domain(name).filter(|dns| dns.all_hosts || name.starts_with("*."))
    }

    pub(crate) fn read(view: &View) -> Result<Self> {
        Ok(get(&SETTINGS, view, ONLY)?.unwrap_or_default())
    }
}

/// An ACME account or the local CA. Its key is a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct IssuerRow {
    /// The name of the secret.
    pub secret: String,
    /// The account's URL.
    pub account: String,
    pub thumbprint: String,
    /// The contact that the account has.
    pub email: String,
    /// The external account that it is bound to.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub eab_id: String,
    /// The local CA's certificate as PEM.
    pub certificate: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GrantRow {
    pub tenant: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteRow {
    pub tenant: String,
    pub workload: String,
    /// With the name of its port filled in.
    pub route: RouteEntry,
    /// Only an earlier version of the workload has it, so another of the tenant may ask for it.
    #[serde(default, rename = "isLeaving", skip_serializing_if = "std::ops::Not::not")]
    pub is_leaving: bool,
    /// The workload that may take it over, besides the one in `moveTo`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub successor: String,
    /// The workload that it was taken over from.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub predecessor: String,
    /// Those that had it before that one, latest first. Their specs may still list it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<String>,
}

impl RouteRow {
    /// The other workloads that may want it.
    pub(crate) fn partners(&self) -> impl Iterator<Item = &String> {
        let all = [&self.route.move_to, &self.successor, &self.predecessor];
        all.into_iter().filter(|name| !name.is_empty())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendRow {
    pub backend: Backend,
    /// The addresses that its targets' nodes had.
    pub addresses: BTreeMap<NodeId, String>,
    /// Whether a route of its spec could not be reserved.
    #[serde(default, rename = "isIncomplete")]
    pub is_incomplete: bool,
    /// The names of the candidates that all routers have reached. Absent in a row of 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached: Option<BTreeSet<String>>,
    /// The ports and protocols of the newest spec's routes when it was written.
    #[serde(default, rename = "routedPorts", skip_serializing_if = "BTreeSet::is_empty")]
    pub routed_ports: BTreeSet<String>,
    /// A digest of those routes.
    #[serde(default, rename = "routesDigest", skip_serializing_if = "String::is_empty")]
    pub routes_digest: String,
    /// The [versions of its secrets](crate::rules::secret_versions) when it was written.
    #[serde(default, rename = "secretVersions", skip_serializing_if = "BTreeSet::is_empty")]
    pub secret_versions: BTreeSet<String>,
    /// Logical milliseconds since which connected routers have been asked about the same candidates.
    #[serde(default, rename = "awaitedSinceMs", skip_serializing_if = "Option::is_none")]
    pub awaited_since_ms: Option<u64>,
    /// A job has drained it, in order to stop and start it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interruption: Option<Interruption>,
    /// Its spec's routes have not changed since the cluster was restored.
    #[serde(default, rename = "isRestored", skip_serializing_if = "std::ops::Not::not")]
    pub is_restored: bool,
    /// The protections that ingress nodes had then, and those routes lack.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<Route>,
    /// Only rows that 0.4.0 stored have this. See [`crate::protections::stored`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited: Vec<Inherited>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProtectionRow {
    pub tenant: String,
    /// The workload that has the address.
    pub holder: String,
    /// The workload whose spec has set the protections. It differs if the address fell to the holder unasked.
    pub source: String,
    /// A route at the address, with the protections that are in force.
    pub route: RouteEntry,
    /// By workload, the route that a user wants it to have there. Null if it is to give the address up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub requests: BTreeMap<String, Option<RouteEntry>>,
}

/// The protections that a route had in another workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inherited {
    /// That workload.
    pub from: String,
    pub route: Route,
    /// Of the `moveTo` and the protections in this workload's spec at that time.
    pub digest: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct CertificateRow {
    /// The tenant whose route needs it, or who uploaded it.
    pub tenant: String,
    /// What ingress nodes serve.
    pub issued: Option<Issued>,
    /// The order that is under way.
    pub order: Option<OrderRow>,
    /// Why the last attempt failed.
    pub failure: Option<Failure>,
    /// A user has removed this uploaded certificate. It is served until no route needs it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub retiring: bool,
    /// It has expired or is about to, so its wildcard is served in its place.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub withheld: bool,
}

impl CertificateRow {
    /// Whether it was uploaded, and no automatic certificate may replace it.
    pub(crate) fn is_pinned(&self) -> bool {
        self.is_uploaded() && !self.retiring
    }

    pub(crate) fn is_uploaded(&self) -> bool {
        self.issued.as_ref().is_some_and(|issued| issued.issuer == UPLOADED)
    }
}

/// Times are Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Issued {
    pub chain: String,
    /// [`LOCAL`], [`UPLOADED`] or the URL of an ACME directory.
    pub issuer: String,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
    pub renew_at_ms: u64,
    /// When to ask the CA again for its advice on renewal. Absent if it gives none.
    pub ask_at_ms: Option<u64>,
}

/// It is stored, with the next key, before the CA is asked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct OrderRow {
    pub directory: String,
    /// Empty until the CA's response is stored.
    pub url: String,
    /// Logical milliseconds.
    pub began_at_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Failure {
    pub message: String,
    /// Failures in a row.
    pub count: u32,
    /// Logical milliseconds of the next attempt.
    pub retry_at_ms: u64,
    /// The same moment in Unix milliseconds, for display.
    pub retry_wall_ms: u64,
}

pub(crate) fn get<V: Serialize + serde::de::DeserializeOwned + 'static>(
    table: &Table<String, V>,
    view: &View,
    key: &str,
) -> Result<Option<V>> {
    Ok(table.get(view, &key.to_owned())?.map(|row| row.value))
}

/// `<tenant>/<workload>`.
pub(crate) fn scoped(tenant: &str, workload: &str) -> String {
    format!("{tenant}/{workload}")
}

/// What a grant must cover for a route: its host, or `tcp:<port>`.
pub(crate) fn subject(route: &RouteEntry) -> String {
    if route.tcp.is_some() { route.address() } else { route.host() }
}

/// The wildcard name that covers a host.
pub(crate) fn wildcard_of(host: &str) -> Option<String> {
    let (label, domain) = host.split_once('.')?;
    (label != "*").then(|| format!("*.{domain}"))
}

/// The hosts of the routes that a certificate for `name` can serve.
pub(crate) fn hosts_under(view: &View, name: &str) -> Result<BTreeSet<String>> {
    let rows = ROUTES.by_index(view, BY_PARENT, name)?.into_iter();
    Ok(rows.map(|(_, row)| row.value.route.host()).collect())
}
