//! `ingress.setAddress` and `ingress.removeAddress`.

use std::net::IpAddr;

use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, Problems, Resource, Result, Verb,
};
use palisade_inventory::NodeQuestions;
use palisade_provider::FloatingIps;
use palisade_state::{Tx, View};
use palisade_workloads::spec::host_problem;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::{
    INGRESS_WRITE,
    settings::{IngressRecord, store, stored},
};
use crate::{
    addresses::{self, ADDRESSES_MAX, AddressRow, Delivery, addresses_of, status},
    certificates::dns::bare,
    records::{ADDRESSES, SettingsRow},
};

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetIngressAddress {
    /// A free IP address in the ingress nodes' subnet, a floating IP, or a DNS name.
    address: String,
    /// The provider account that has the floating IP.
    #[serde(default)]
    provider: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RemoveIngressAddress {
    /// The IP address or DNS name.
    address: String,
}

impl Check for SetIngressAddress {
    fn check(&self, at: &str, problems: &mut Problems) {
        let address = canonical(&self.address);
        let ip = address.parse::<IpAddr>().ok();
        if !ip.map_or_else(|| host_problem(&address).is_none(), is_unicast) {
            let rule = "must be a DNS name, or an IP address that other machines can reach, \
                        without a prefix length";
            problems.add(format!("{at}/address"), rule);
        } else if ip.is_none() && !self.provider.is_empty() {
            problems.add(format!("{at}/provider"), "cannot be used with a DNS name");
        }
    }
}

impl Check for RemoveIngressAddress {}

fn is_unicast(ip: IpAddr) -> bool {
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())
}

fn canonical(address: &str) -> String {
    match bare(address).parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string(),
        Err(_) => bare(address).to_ascii_lowercase(),
    }
}

pub(crate) fn all() -> Vec<Method> {
    let on = |_: &Value| Resource::cluster("ingress", "");
    vec![
        Method::mutation("ingress", "setAddress", INGRESS_WRITE, set)
            .summary("Keeps an IP address or a DNS name on a healthy ingress node.")
            .rest(Verb::Put, "/ingress/addresses/{address}")
            .on(on),
        Method::mutation("ingress", "removeAddress", INGRESS_WRITE, remove)
            .summary("Takes an IP address off the nodes, or stops updating a DNS name.")
            .rest(Verb::Delete, "/ingress/addresses/{address}")
            .destructive()
            .on(on),
    ]
}

fn set(cx: &MethodContext, tx: &mut Tx, input: SetIngressAddress) -> Result<IngressRecord> {
    let settings = stored(cx, tx)?;
    if !settings.enabled {
        return Err(Error::new(Code::InvalidState, "the ingress is off")
            .hint("first run `palisade ingress enable`"));
    }
    let address = canonical(&input.address);
    let known = tx.get(&ADDRESSES, &address)?;
    tx.guard_table(&ADDRESSES);
    if known.is_none() && tx.view().count(ADDRESSES.name()) >= ADDRESSES_MAX {
        let detail = format!("the ingress has {ADDRESSES_MAX} addresses, which is the limit");
        return Err(Error::new(Code::InvalidState, detail)
            .hint("give other names a CNAME record that points to one of them"));
    }

    // Setting it again moves nothing, and retries at once.
    let kept = known.filter(|row| row.provider == input.provider).unwrap_or_default();
    let row = AddressRow {
        address,
        provider: input.provider,
        due_ms: 0,
        attempts: 0,
        problem: None,
        unconfirmed_since_ms: None,
        ..kept
    };
    if let Some(error) = unmet_need(&settings, &row) {
        return Err(error);
    }
    refuse_own(&cx.context, tx.view(), &row)?;
    if !row.provider.is_empty() {
        cx.context.service::<dyn FloatingIps>()?.check(&cx.context, &row.provider)?;
    }

    tx.put(&ADDRESSES, &row.address, &row)?;
    tx.enqueue(addresses::KIND, &row.address)?;
    let mut record = store(cx, tx, settings, "ingress.changed")?;
    record.addresses.retain(|other| other.address != row.address);
    record.addresses.push(status::of(&cx.context, tx.view(), &row)?);
    Ok(record)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: RemoveIngressAddress) -> Result<IngressRecord> {
    let settings = stored(cx, tx)?;
    let address = canonical(&input.address);
    if tx.get(&ADDRESSES, &address)?.is_none() {
        return Err(
            Error::not_found("address", &address).hint("`palisade ingress addresses` lists them")
        );
    }

    tx.delete(&ADDRESSES, &address)?;
    if !settings.leaving.is_empty() {
        tx.enqueue(crate::moving::KIND, crate::records::ONLY)?;
    }
    let mut record = store(cx, tx, settings, "ingress.changed")?;
    record.addresses.retain(|other| other.address != address);
    Ok(record)
}

/// Moving a node's own address would cut that node off.
fn refuse_own(cx: &Context, view: &View, row: &AddressRow) -> Result<()> {
    for node in cx.ports.nodes.get()?.list(view)? {
        let is_own = match row.delivery() {
            Delivery::Network(ip) => addresses_of(&node).contains(&ip),
            // A floating IP may be configured on each machine.
            Delivery::Provider(_) | Delivery::Dns => canonical(&node.facts.address) == row.address,
        };
        if is_own && node.is_member() {
            let detail = format!("{} is an address of node {}", row.address, node.name);
            return Err(Error::new(Code::Conflict, detail).hint("choose one that no machine uses"));
        }
    }
    Ok(())
}

fn unmet_need(settings: &SettingsRow, row: &AddressRow) -> Option<Error> {
    let (is_met, need, hint) = match row.delivery() {
        Delivery::Dns => (
            settings.dns_domain(&row.address).is_some(),
            "DNS settings for its domain",
            "add them with `palisade ingress set-dns`",
        ),
        Delivery::Network(_) | Delivery::Provider(_) => (
            settings.listen == "all",
            "an ingress that listens on all addresses",
            "first run `palisade ingress enable --listen all`",
        ),
    };
    let detail = format!("the public address {} needs {need}", row.address);
    (!is_met).then(|| Error::new(Code::InvalidState, detail).hint(hint))
}

/// Refuses settings with which an address would stop working.
pub(super) fn check_settings(tx: &mut Tx, settings: &SettingsRow) -> Result<()> {
    for (address, row) in tx.scan(&ADDRESSES, b"")? {
        if let Some(error) = unmet_need(settings, &row) {
            return Err(error.hint(format!("first run `palisade ingress rm-address '{address}'`")));
        }
    }
    Ok(())
}
