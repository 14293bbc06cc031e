//! `ingress.setEab`, `ingress.setDns` and `ingress.removeDns`. They are apart from `ingress.enable` because a method
//! that takes a secret cannot wait for approval.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, Verb, effects::Effect,
    removal::Loss,
};
use palisade_provider::http::is_allowed_url;
use palisade_state::Tx;
use palisade_workloads::spec::host_problem;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::{
    INGRESS_WRITE,
    settings::{IngressRecord, retry_failed, store, stored},
};
use crate::{
    certificates::{
        self,
        account::decode_key,
        dns::{bare, cloudflare, hook, rfc2136},
        keys,
    },
    records::{CERTIFICATES, DnsDomain, LOCAL, SettingsRow},
};

const DOMAINS_MAX: usize = 100;
const TOKEN_RULE: &str = "must be only the API token, of at most 1,024 characters";
const KEY_RULE: &str = "must be only the key in base64, of at most 1,024 characters";

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetExternalAccount {
    /// The key's id, from the CA.
    key_id: String,
    /// The HMAC key in base64, from the CA.
    key: String,
}

/// It replaces the domain's earlier settings. Set one of `cloudflareToken`, `server` and `hook`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetDnsDomain {
    /// A domain, which includes all names below it.
    domain: String,
    /// The DNS server that takes dynamic updates, as `HOST` or `HOST:PORT`.
    server: Option<String>,
    /// The name of the server's TSIG key.
    tsig_name: Option<String>,
    /// `hmac-sha256` (the default), `hmac-sha384` or `hmac-sha512`.
    tsig_algorithm: Option<String>,
    /// The TSIG key's secret in base64.
    tsig_secret: Option<String>,
    /// The name of a program in each replica's `dns-hooks` directory.
    hook: Option<String>,
    /// A Cloudflare API token that may read the zone and edit its DNS records.
    cloudflare_token: Option<String>,
    /// The URL of Cloudflare's API. Default: `https://api.cloudflare.com/client/v4`.
    cloudflare_url: Option<String>,
    /// The server to ask whether an address has moved, as `HOST` or `HOST:PORT`. Default: the zone's own.
    name_server: Option<String>,
    /// How long a record needs to reach all name servers of its zone. Default: 60.
    #[schemars(range(max = 3600))]
    wait_seconds: Option<u32>,
    /// Use DNS challenges for all hosts in the domain. Default: only for wildcards.
    #[serde(default)]
    all_hosts: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RemoveDnsDomain {
    /// The domain, as it was set.
    domain: String,
    /// Also if certificates of routes are renewed with it.
    #[serde(default)]
    force: bool,
}

fn is_key(text: &str) -> bool {
    text.len() <= 1024 && decode_key(text).is_some()
}

impl Check for SetExternalAccount {
    fn check(&self, at: &str, problems: &mut Problems) {
        let id = &self.key_id;
        if !(1..=256).contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_graphic()) {
            problems.add(format!("{at}/keyId"), "must be 1 to 256 ASCII characters without spaces");
        }
        if !is_key(&self.key) {
            problems.add(format!("{at}/key"), KEY_RULE);
        }
    }
}

impl Check for SetDnsDomain {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut require = |field: &str, holds: bool, rule: &str| {
            if !holds {
                problems.add(format!("{at}/{field}"), rule);
            }
        };

        let starred = self.domain.starts_with("*.");
        require("domain", !starred, "needs no `*.`: it includes all names below it");
        if let Some(rule) = host_problem(bare(&self.domain)) {
            require("domain", false, rule);
        }

        if let Some(server) = &self.name_server {
            require("nameServer", rfc2136::address(server).is_some(), "must be HOST or HOST:PORT");
        }
        if let Some(url) = &self.cloudflare_url {
            let rule = "must be an https URL of at most 256 characters, without a user or a query";
            require("cloudflareUrl", url.len() <= 256 && is_allowed_url(url), rule);
            require("cloudflareToken", self.cloudflare_token.is_some(), "is needed with a URL");
        }
        if let Some(token) = &self.cloudflare_token {
            let is_plain =
                token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~+/".contains(&byte));
            require("cloudflareToken", is_plain && (1..=1024).contains(&token.len()), TOKEN_RULE);
            let is_alone = self.server.is_none() && self.hook.is_none();
            require("cloudflareToken", is_alone, "cannot be used with a server or a hook");
        }

        let Some(server) = &self.server else {
            let rule =
                "must be the name of a file in the replicas' dns-hooks directory, not a path";
            require("hook", self.hook.as_deref().is_none_or(hook::is_name), rule);
            let has_other = self.hook.is_some() || self.cloudflare_token.is_some();
            require("server", has_other, "name a server, a hook or a Cloudflare token");
            let tsig = [&self.tsig_name, &self.tsig_algorithm, &self.tsig_secret];
            return require("server", tsig == [&None; 3], "is needed with a TSIG key");
        };

        require("hook", self.hook.is_none(), "cannot be used with a server");
        require("server", rfc2136::address(server).is_some(), "must be HOST or HOST:PORT");
        let name = self.tsig_name.as_deref().and_then(rfc2136::key_name);
        require("tsigName", name.is_some(), "must be the key's name on the server");
        require("tsigSecret", self.tsig_secret.as_deref().is_some_and(is_key), KEY_RULE);
        let is_known = self.tsig_algorithm.iter().all(|name| rfc2136::algorithm(name).is_some());
        require("tsigAlgorithm", is_known, "must be hmac-sha256, hmac-sha384 or hmac-sha512");
    }
}

impl Check for RemoveDnsDomain {}

pub(crate) fn all() -> Vec<Method> {
    let on = |_: &Value| Resource::cluster("ingress", "");
    vec![
        Method::mutation("ingress", "setEab", INGRESS_WRITE, set_eab)
            .summary("Binds the cluster's ACME account to an external account at the CA.")
            .rest(Verb::Put, "/ingress/eab")
            .secret(&["key"])
            .on(on),
        Method::mutation("ingress", "setDns", INGRESS_WRITE, set_dns)
            .summary("Sets how the cluster changes DNS records in a domain.")
            .rest(Verb::Put, "/ingress/dns/{domain}")
            .secret(&["tsigSecret", "cloudflareToken"])
            .on(on),
        Method::mutation("ingress", "removeDns", INGRESS_WRITE, remove_dns)
            .summary("Stops answering DNS challenges for a domain, and deletes its key.")
            .rest(Verb::Delete, "/ingress/dns/{domain}")
            .destructive()
            .on(on),
    ]
}

fn set_eab(cx: &MethodContext, tx: &mut Tx, input: SetExternalAccount) -> Result<IngressRecord> {
    let row = stored(cx, tx)?;
    if matches!(row.issuer.as_str(), "" | LOCAL) {
        return Err(Error::new(Code::InvalidState, "the ingress has no ACME directory").hint(
            "first run `palisade ingress enable --acme-directory URL --acme-email ADDRESS`",
        ));
    }

    keys::keep(&cx.context, tx, keys::EAB, &input.key)?;
    retry_failed(tx, |_| true)?;
    store(cx, tx, SettingsRow { eab_id: input.key_id, ..row }, "ingress.changed")
}

fn set_dns(cx: &MethodContext, tx: &mut Tx, input: SetDnsDomain) -> Result<IngressRecord> {
    let mut row = stored(cx, tx)?;
    let domain = bare(&input.domain).to_ascii_lowercase();

    row.dns.retain(|dns| dns.domain != domain);
    if row.dns.len() >= DOMAINS_MAX {
        let detail = format!("{DOMAINS_MAX} domains have DNS settings, which is the limit");
        return Err(Error::new(Code::InvalidState, detail).hint("name a domain above several"));
    }
    if let Some(name) = &input.hook {
        hook::find(&cx.context, name).map_err(|why| {
            Error::new(Code::InvalidState, why)
                .hint("install it with mode 755 in dns-hooks, beside each replica's replica.toml")
        })?;
    }

    for (name, secret) in [
        (keys::tsig(&domain), &input.tsig_secret),
        (keys::cloudflare(&domain), &input.cloudflare_token),
    ] {
        match secret {
            Some(secret) => keys::keep(&cx.context, tx, &name, secret)?,
            None => keys::discard(&cx.context, tx, &name)?,
        }
    }
    let usual_url = input.cloudflare_token.map(|_| cloudflare::URL.to_owned());
    let usual = input.server.as_ref().map(|_| "hmac-sha256".to_owned());
    row.dns.push(DnsDomain {
        domain: domain.clone(),
        server: input.server.unwrap_or_default(),
        tsig_name: input.tsig_name.unwrap_or_default(),
        tsig_algorithm: input.tsig_algorithm.or(usual).unwrap_or_default(),
        hook: input.hook.unwrap_or_default(),
        cloudflare_url: input.cloudflare_url.or(usual_url),
        name_server: input.name_server,
        wait_seconds: input.wait_seconds.unwrap_or(60),
        all_hosts: input.all_hosts,
    });
    row.dns.sort_by(|a, b| a.domain.cmp(&b.domain));

    retry_failed(tx, |name| crate::owners::domains_of(name).any(|above| above == domain))?;
    store(cx, tx, row, "ingress.changed")
}

fn remove_dns(cx: &MethodContext, tx: &mut Tx, input: RemoveDnsDomain) -> Result<IngressRecord> {
    let (before, domain) = (stored(cx, tx)?, bare(&input.domain).to_ascii_lowercase());
    let mut row = before.clone();
    row.dns.retain(|dns| dns.domain != domain);
    if row == before {
        return Err(Error::not_found("domain", &domain).hint("`palisade ingress dns` lists them"));
    }
    super::addresses::check_settings(tx, &row)?;

    let mut users = Vec::new();
    for (name, one) in CERTIFICATES.all(tx.view())? {
        let loses = before.dns_for(&name).is_some() && row.dns_for(&name).is_none();
        if loses && !one.value.is_pinned() && certificates::wanted_by(tx.view(), &name)?.is_some() {
            users.push(name);
        }
    }
    for name in &users {
        Effect::new("stop renewing", format!("certificate/{name}")).record(tx);
    }
    if let Some(users) = Loss::of("certificate", users).filter(|_| !input.force) {
        let detail = format!("the DNS settings of {domain} renew {users}");
        return Err(Error::new(Code::InvalidState, detail)
            .hint("remove those routes first, or add --force"));
    }
    keys::discard(&cx.context, tx, &keys::tsig(&domain))?;
    keys::discard(&cx.context, tx, &keys::cloudflare(&domain))?;
    store(cx, tx, row, "ingress.changed")
}
