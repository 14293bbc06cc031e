//! The `palisade ingress` and `palisade route` commands.

use std::{fs::File, io::Read};

use palisade_contract::{
    Open,
    cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, CliWait, Progress, text_file},
};
use serde_json::Value;

use crate::addresses::status::{IngressAddress, IngressAddressState};

const PEM_BYTES_MAX: u64 = 32 * 1024;

/// The text of a PEM file.
fn pem_file(path: &str) -> Result<Value, String> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(PEM_BYTES_MAX + 1).read_to_end(&mut bytes));
    match read.map_err(|error| format!("cannot read the file: {error}"))? {
        size if size as u64 > PEM_BYTES_MAX => Err("the file is larger than 32 KiB".to_owned()),
        _ if bytes.contains(&0) => {
            Err("the file is not PEM text; convert DER or PKCS#12 with openssl".to_owned())
        }
        _ => Ok(String::from_utf8_lossy(&bytes).into()),
    }
}

/// `a=b,c=d` as an object.
fn labels(text: &str) -> Result<Value, String> {
    let pair = |pair: &str| match pair.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), Value::from(value))),
        _ => Err("must be KEY=VALUE, or several of those joined by commas".to_owned()),
    };
    text.split(',').map(pair).collect::<Result<_, _>>().map(Value::Object)
}

fn items(record: &Value, field: &str) -> Vec<Value> {
    record[field].as_array().cloned().unwrap_or_default()
}

fn problems(node: &Value) -> String {
    let all = items(node, "problems");
    all.iter().filter_map(Value::as_str).collect::<Vec<_>>().join("; ")
}

/// Waits for the nodes that are connected.
fn started(ingress: &Value) -> Progress {
    let mut nodes = items(ingress, "nodes");
    nodes.retain(|node| node["connected"] == true && !problems(node).is_empty());
    let describe =
        |node: &Value| format!("{}: {}", node["name"].as_str().unwrap_or("?"), problems(node));
    match nodes.iter().find(|node| node["starting"] == true) {
        Some(node) => Progress::Waiting(describe(node)),
        None if nodes.is_empty() => Progress::Done,
        None => {
            let all = nodes.iter().map(describe).collect::<Vec<_>>().join("; ");
            Progress::Failed(format!("the settings are stored, but not all nodes can serve: {all}"))
        }
    }
}

fn tenant() -> CliArg {
    CliArg::flag("tenant", "The tenant").value_name("NAME")
}

fn node_table(command: CliCommand) -> CliCommand {
    command.rows(|record| items(record, "nodes")).columns([
        CliColumn::text("NODE", "/name"),
        CliColumn::text("ADDRESS", "/address"),
        CliColumn::new("CONNECTED", Cell::YesNo("/connected")),
        CliColumn::new("PROBLEM", Cell::Computed(problems)),
    ])
}

fn enable() -> CliCommand {
    let on_or_off = |text: &str| match text {
        "on" | "true" => Ok(Value::from(true)),
        "off" | "false" => Ok(Value::from(false)),
        _ => Err("must be on or off".to_owned()),
    };
    let command = CliCommand::new("enable", "ingress.enable")
        .about("Turn the ingress on, or change the settings that you name")
        .args([
            CliArg::flag(
                "selector",
                "Run it on the nodes with these labels, joined by commas [default: all nodes]",
            )
            .value_name("KEY=VALUE")
            .parser(labels),
            CliArg::flag("nodeNames", "Run it on this node; can be repeated")
                .long("node")
                .value_name("NAME"),
            CliArg::switch("allNodes", "Run it on all nodes again"),
            CliArg::flag(
                "acmeEmail",
                "Order certificates by ACME with this contact, and accept the CA's terms",
            )
            .value_name("ADDRESS"),
            CliArg::flag(
                "acmeDirectory",
                "A URL, letsencrypt (the default) or letsencrypt-staging",
            )
            .value_name("URL"),
            CliArg::flag("acmeCa", "Trust these certificates for the directory").file(pem_file),
            CliArg::switch("localCa", "Issue certificates from the cluster's own CA"),
            CliArg::flag("defaultCertificate", "The certificate for clients without SNI, or none")
                .value_name("HOST"),
            CliArg::flag(
                "listen",
                "all (the default), node for each node's address, or an IP address",
            )
            .value_name("ADDRESS"),
            CliArg::flag("httpPort", "The port for HTTP [default: 80]").value_name("PORT"),
            CliArg::flag("httpsPort", "The port for HTTPS [default: 443]").value_name("PORT"),
            CliArg::flag(
                "trustedProxies",
                "Take the client's address and scheme from this network; can be repeated, or none",
            )
            .long("trusted-proxy")
            .value_name("CIDR"),
            CliArg::flag(
                "trustedHeaders",
                "Also take this forwarding header from trusted proxies; can be repeated, or none",
            )
            .long("trusted-header")
            .value_name("NAME"),
            CliArg::flag(
                "proxyProtocol",
                "Require the PROXY protocol from this network; can be repeated, or none",
            )
            .value_name("CIDR"),
            CliArg::flag("accessLog", "Log each request on its ingress node")
                .value_name("on|off")
                .parser(on_or_off),
        ]);
    node_table(command)
        .wait(CliWait::new("show", started).help("Do not wait for the nodes to listen"))
}

fn key_file(path: &str) -> Result<Value, String> {
    text_file(path, 4096)
}

fn set_eab() -> CliCommand {
    CliCommand::new("set-eab", "ingress.setEab")
        .about("Bind the ACME account to your account at the CA (external account binding)")
        .args([
            CliArg::flag("keyId", "The key's id").value_name("ID").required(),
            CliArg::flag("key", "The HMAC key, in base64").file(key_file).required(),
        ])
}

fn dns_server(dns: &Value) -> String {
    let server = dns["cloudflareUrl"].as_str().or(dns["server"].as_str());
    server.filter(|server| !server.is_empty()).unwrap_or("-").to_owned()
}

fn dns_table(command: CliCommand) -> CliCommand {
    command.rows(|record| items(record, "dns")).columns([
        CliColumn::text("DOMAIN", "/domain"),
        CliColumn::new("SERVER", Cell::Computed(dns_server)),
        CliColumn::text("HOOK", "/hook"),
        CliColumn::new("PROPAGATION", Cell::Computed(|dns| format!("{}s", dns["waitSeconds"]))),
        CliColumn::new("ALL HOSTS", Cell::YesNo("/allHosts")),
    ])
}

fn dns_commands() -> [CliCommand; 3] {
    let domain = || CliArg::positional("domain", "A domain with all names below it");
    let named = |field, help| CliArg::flag(field, help).value_name("NAME");
    let set = CliCommand::new("set-dns", "ingress.setDns")
        .about("Let the cluster change DNS, for wildcard certificates and addresses")
        .args([
            domain(),
            CliArg::flag("cloudflareToken", "Use Cloudflare's DNS with this API token")
                .file(key_file),
            CliArg::flag(
                "cloudflareUrl",
                "Its API [default: https://api.cloudflare.com/client/v4]",
            )
            .value_name("URL"),
            CliArg::flag("server", "Send dynamic updates (RFC 2136) here")
                .value_name("HOST[:PORT]"),
            named("tsigName", "The name of the server's TSIG key"),
            CliArg::flag("tsigSecret", "Its secret, in base64").file(key_file),
            named("tsigAlgorithm", "Its algorithm [default: hmac-sha256]"),
            named(
                "hook",
                "In place of a server, run this file of the replicas' dns-hooks directory",
            ),
            CliArg::flag(
                "waitSeconds",
                "Time for a record to reach all name servers [default: 1m]",
            )
            .long("propagation")
            .seconds(),
            CliArg::flag("nameServer", "Ask it whether an address has moved [default: the zone's]")
                .value_name("HOST[:PORT]"),
            CliArg::switch("allHosts", "Also for hosts that are not wildcards"),
        ]);
    let remove = CliCommand::new("rm-dns", "ingress.removeDns")
        .about("Stop using DNS challenges in a domain")
        .args([domain(), CliArg::switch("force", "Also if certificates are renewed with them")]);
    let list = CliCommand::new("dns", "ingress.get").about("List the domains with DNS challenges");
    [set, remove, list.args([])].map(dns_table)
}

/// Waits until no address is moving.
fn arrived(ingress: &Value) -> Progress {
    let addresses: Vec<IngressAddress> =
        match palisade_state::json::from_value(&ingress["addresses"]) {
            Ok(addresses) => addresses,
            Err(error) => return Progress::Failed(format!("cannot read the addresses: {error}")),
        };

    let mut progress = Progress::Done;
    for IngressAddress { address, state, problem, .. } in addresses {
        match state {
            Open::Known(IngressAddressState::Active) => {}
            Open::Known(IngressAddressState::Moving) => {
                return Progress::Waiting(format!("{address} is moving"));
            }
            Open::Known(IngressAddressState::Failed) => {
                progress =
                    Progress::Failed(format!("{address} is stored, and is retried: {problem}"));
            }
            Open::Unknown(text) => return Progress::Waiting(format!("{address} is {text}")),
        }
    }
    progress
}

fn address_commands() -> [CliCommand; 3] {
    let address = || CliArg::positional("address", "An IP address or a DNS name");
    let provider = CliArg::flag("provider", "It is a floating IP of this provider account");
    let set = CliCommand::new("set-address", "ingress.setAddress")
        .about("Keep a public address on a healthy ingress node")
        .args([address(), provider.value_name("ACCOUNT")])
        .wait(CliWait::new("addresses", arrived).help("Do not wait for a node to have it"));
    let remove = CliCommand::new("rm-address", "ingress.removeAddress")
        .about("Take an IP address off the nodes, or stop updating a DNS name")
        .args([address()]);
    let list = CliCommand::new("addresses", "ingress.get").about("List the public addresses");

    [set, remove, list.args([])].map(|command| {
        command.rows(|record| items(record, "addresses")).columns([
            CliColumn::text("ADDRESS", "/address"),
            CliColumn::text("METHOD", "/method"),
            CliColumn::text("NODE", "/node"),
            CliColumn::text("STATE", "/state"),
            CliColumn::text("STANDBYS", "/standbys"),
            CliColumn::text("PROBLEM", "/problem"),
        ])
    })
}

pub(crate) fn ingress() -> CliGroup {
    let domain = || CliArg::positional("domain", "A domain with all names below it, or tcp:PORT");
    let disable = CliCommand::new("disable", "ingress.disable")
        .about("Turn the ingress off")
        .args([CliArg::switch("force", "Also if workloads have routes")]);
    let grant = CliCommand::new("grant", "domains.grant")
        .about("Let a tenant route a domain or a TCP port")
        .args([domain(), CliArg::flag("to", "The tenant").value_name("TENANT").required()]);
    let revoke = CliCommand::new("revoke", "domains.revoke")
        .about("Take a domain or a TCP port from its tenant")
        .args([
            domain(),
            CliArg::switch("force", "Also end its routes and delete its certificates"),
        ]);
    let domains = CliCommand::new("domains", "domains.list").about("List what tenants may route");
    let columns = || [CliColumn::text("DOMAIN", "/id"), CliColumn::text("TENANT", "/tenant")];
    let ca =
        CliCommand::new("ca", "ingress.ca").about("Print the certificate of the cluster's own CA");
    let [set_dns, remove_dns, dns] = dns_commands();
    let [set_address, remove_address, addresses] = address_commands();
    CliGroup::new("ingress")
        .about("Set up the ingress, which serves routes over HTTPS")
        .command(enable())
        .command(disable)
        .command(CliCommand::new("show", "ingress.get").about("Show the settings").args([]))
        .command(node_table(
            CliCommand::new("nodes", "ingress.get").about("List the ingress nodes").args([]),
        ))
        .command(grant.columns(columns()))
        .command(revoke.columns(columns()))
        .command(domains.args([tenant()]).columns(columns()))
        .command(ca.args([tenant()]).text("/certificate"))
        .command(set_eab())
        .command(set_dns)
        .command(remove_dns)
        .command(dns)
        .command(set_address)
        .command(remove_address)
        .command(addresses)
}

pub(crate) fn route() -> CliGroup {
    let name = || CliArg::positional("name", "The host, or *.DOMAIN");
    let table = |command: CliCommand| {
        command.columns([
            CliColumn::text("NAME", "/id"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("ISSUER", "/issuer"),
            CliColumn::text("EXPIRES", "/expiresAt"),
            CliColumn::text("RENEWS", "/renewsAt"),
            CliColumn::text("PROBLEM", "/problem"),
        ])
    };
    let list = CliCommand::new("ls", "routes.list").about("List routes").alias("list");
    let certificates =
        CliCommand::new("certificates", "routes.certificates").about("List certificates");
    let file = |field, help| CliArg::flag(field, help).file(pem_file).required();
    let add = CliCommand::new("add-certificate", "routes.addCertificate")
        .about("Serve your own certificate for its names")
        .args([
            file("chain", "The certificate and then its issuers, as PEM").long("cert"),
            file("key", "Its private key, as PEM"),
            tenant(),
        ])
        .rows(|record| items(record, "certificates"));
    let remove = CliCommand::new("rm-certificate", "routes.removeCertificate")
        .about("Delete a certificate that you added, once its routes have automatic ones")
        .args([name(), tenant(), CliArg::switch("force", "Delete it now, even if HTTPS stops")]);
    let renew = CliCommand::new("renew", "routes.renewCertificate")
        .about("Order a new certificate now, in place of an order that has failed or is stuck");
    CliGroup::new("route")
        .about("List routes, and manage their certificates")
        .alias("routes")
        .columns([
            CliColumn::text("URL", "/url"),
            CliColumn::text("WORKLOAD", "/workload"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("TARGETS", "/targets"),
            CliColumn::text("CERTIFICATE", "/certificate"),
            CliColumn::text("EXPIRES", "/expiresAt"),
            CliColumn::text("PROBLEM", "/problem"),
        ])
        .command(list.args([tenant()]))
        .command(table(certificates.args([tenant()])))
        .command(table(add))
        .command(
            remove.done("gives up its uploaded certificate; see `palisade route certificates`"),
        )
        .command(
            renew.args([name(), tenant()]).done("gets a new certificate; see `palisade route ls`"),
        )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_starting_node_is_known_by_its_field() {
        let waits = |mut node: Value| {
            node["connected"] = json!(true);
            matches!(started(&json!({ "nodes": [node] })), Progress::Waiting(_))
        };
        assert!(waits(json!({"problems": ["reworded"], "starting": true})));
        assert!(!waits(json!({"problems": ["cannot listen for HTTP on port 80"]})));
    }
}
