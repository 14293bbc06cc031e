//! The REST methods.

use std::net::Ipv4Addr;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Nothing, Problems, Resource, Result, Verb,
    removal::{Removable, refuse_if_needed},
};
use palisade_node_config::network::{Cidr, DEFAULT_PORT};
use palisade_state::{Tx, View};
use palisade_workloads::network::Standing;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    layout::{self, PREFIXES},
    range,
    records::{
        BY_TOPIC, MEMBERS, NODES, ONLY, SERVICE, SERVICES, SETTINGS, Settings, get, split_key,
    },
    status::NetworkRecord,
    topics::{self, EVERY_NODE},
};

pub(crate) const READ: &str = "compute:network:read";
pub(crate) const WRITE: &str = "compute:network:write";
pub(crate) const ADDRESSES_READ: &str = "compute:addresses:read";

/// A field that is absent keeps its value.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct EnableNetwork {
    /// The addresses of the network: a private IPv4 range from /8 to /22. While it is in use, it can only be widened.
    /// Default: `10.208.0.0/12`, or another /12 if a node's route, a replica or the caller is there.
    range: Option<String>,
    /// The UDP port of WireGuard on every node. Default: 51820.
    #[schemars(range(min = 1, max = 65535))]
    port: Option<u16>,
    /// The MTU of containers, from 1280 to 8920. With 0, the default, each node chooses its own.
    #[schemars(range(min = 0, max = 8920))]
    mtu: Option<u16>,
}

impl Check for EnableNetwork {
    fn check(&self, at: &str, problems: &mut Problems) {
        let message = self.range.as_ref().and_then(|text| match text.parse::<Cidr>() {
            Err(message) => Some(message),
            Ok(range) if !PREFIXES.contains(&range.prefix()) => {
                Some("must have a prefix length from 8 to 22".to_owned())
            }
            Ok(range) => (!layout::is_private(range)).then(|| {
                "must be within 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 or 100.64.0.0/10"
                    .to_owned()
            }),
        });
        if let Some(message) = message {
            problems.add(format!("{at}/range"), message);
        }
        if self.mtu.is_some_and(|mtu| (1..1280).contains(&mtu)) {
            problems.add(format!("{at}/mtu"), "must be from 1280 to 8920, or 0");
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ListAddresses {
    /// Only those of this tenant.
    #[serde(default)]
    tenant: Option<String>,
}

impl Check for ListAddresses {}

/// A virtual address of a workload, or the address of one of its instances.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct AddressRecord {
    /// The address.
    id: String,
    /// The name of the workload or the instance.
    name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    tenant: String,
    /// The workload's name.
    workload: String,
    /// The name of the instance's node. Empty for a virtual address.
    node: String,
    /// Whether the instance gets the connections to the virtual address, or whether any instance does.
    ready: bool,
}

pub(crate) fn all() -> Vec<Method> {
    let on = |_: &Value| Resource::cluster("network", "");
    let of_tenant = |input: &Value| {
        Resource::of_tenant("address", "", input["tenant"].as_str().unwrap_or_default())
    };
    vec![
        Method::query("network", "get", READ, show)
            .summary("Shows the settings, the nodes and the problems of the cluster network.")
            .rest(Verb::Get, "/network")
            .on(on),
        Method::mutation("network", "enable", WRITE, enable)
            .summary("Turns the cluster network on, or changes its settings.")
            .rest(Verb::Put, "/network")
            .on(on),
        Method::mutation("network", "disable", WRITE, disable)
            .summary("Turns the cluster network off, if nothing is on it.")
            .rest(Verb::Post, "/network/disable")
            .on(on),
        Method::mutation("network", "check", WRITE, check)
            .summary("Has each node probe its peers.")
            .rest(Verb::Post, "/network/check")
            .on(on),
        Method::query("addresses", "list", ADDRESSES_READ, addresses)
            .summary("Lists the addresses of workloads and instances on the cluster network.")
            .rest(Verb::Get, "/addresses")
            .list()
            .on(of_tenant),
    ]
}

fn show(cx: &MethodContext, view: &View, _: Nothing) -> Result<NetworkRecord> {
    let found = SETTINGS.get(view, &ONLY.to_owned())?;
    let record = NetworkRecord::read(&cx.context, view, found.as_ref().map(|row| &row.value))?;
    Ok(NetworkRecord { revision: found.map_or(0, |row| row.stamp.modified_rev), ..record })
}

fn store(cx: &MethodContext, tx: &mut Tx, settings: &Settings) -> Result<NetworkRecord> {
    tx.put(&SETTINGS, &ONLY.to_owned(), settings)?;
    NetworkRecord::read(&cx.context, tx.view(), Some(settings))
}

fn enable(cx: &MethodContext, tx: &mut Tx, input: EnableNetwork) -> Result<NetworkRecord> {
    let found = tx.get_versioned(&SETTINGS, &ONLY.to_owned())?;
    cx.check_if_match(found.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    let (before, view) = (found.map(|row| row.value), tx.view().clone());
    let asked = input.range.and_then(|text| text.parse::<Cidr>().ok());
    let mut settings = match before.clone() {
        Some(settings) => settings,
        None => {
            let layout = range::first_layout(&cx.context, tx, asked)?;
            Settings::new(layout, input.port.unwrap_or(DEFAULT_PORT))
        }
    };
    if let Some(range) = asked.filter(|range| *range != settings.layout.range) {
        settings.layout = range::next_layout(&cx.context, tx, &settings.layout, range)?;
    }
    settings.is_provisional &= asked.is_none();
    settings.port_failure = None;
    if let Some(port) = input.port.filter(|port| *port != settings.port) {
        crate::port::change(tx, &mut settings, port)?;
    }
    settings.mtu = input.mtu.or(settings.mtu).filter(|mtu| *mtu > 0);
    if before.as_ref() == Some(&settings) {
        return NetworkRecord::read(&cx.context, &view, Some(&settings));
    }
    topics::wake_members(tx, EVERY_NODE)?;
    let data = json!({ "by": cx.principal.name, "range": settings.layout.range });
    tx.publish("network.enabled", "", "network".to_owned(), &data);
    store(cx, tx, &settings)
}

/// Addresses that are held stay so, until the nodes have applied their empty plans.
fn disable(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<NetworkRecord> {
    let found = tx.get_versioned(&SETTINGS, &ONLY.to_owned())?;
    cx.check_if_match(found.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    if let Some(row) = found {
        refuse_while_needed(cx, tx)?;
        tx.delete(&SETTINGS, &ONLY.to_owned())?;
        topics::wake_members(tx, EVERY_NODE)?;
        let data = json!({ "by": cx.principal.name, "range": row.value.layout.range });
        tx.publish("network.disabled", "", "network".to_owned(), &data);
    }
    NetworkRecord::read(&cx.context, tx.view(), None)
}

fn refuse_while_needed(cx: &MethodContext, tx: &mut Tx) -> Result<()> {
    let what = Removable::Network;
    refuse_if_needed(what, &cx.context.dependents(tx, what)?)
        .map_err(|error| error.hint("remove them, or give them `network: node`; an app stays on the network until it is down"))?;
    let members = tx.scan(&MEMBERS, &[])?;
    let running = members.iter().find(|(_, one)| one.policy.on_network && one.ended_ms.is_none());
    let Some((key, _)) = running else { return Ok(()) };
    let (node, instance) = split_key(key);
    let node = get(&NODES, tx.view(), node)?.unwrap_or_default().name;
    let detail = format!("instance {instance} on node {node} is still on the cluster network");
    Err(Error::new(Code::InvalidState, detail)
        .hint("wait until it has stopped; if its node is lost, bring that back or remove it"))
}

fn check(cx: &MethodContext, tx: &mut Tx, _: Nothing) -> Result<NetworkRecord> {
    let Some(mut settings) = tx.get(&SETTINGS, &ONLY.to_owned())? else {
        return Err(Error::new(Code::InvalidState, "the cluster has no network")
            .hint("run `palisade network enable`"));
    };
    settings.start_check(tx.view());
    topics::wake_plans(tx, EVERY_NODE)?;
    store(cx, tx, &settings)
}

fn addresses(_: &MethodContext, view: &View, input: ListAddresses) -> Result<Vec<AddressRecord>> {
    let prefix = input.tenant.map(|tenant| format!("{tenant}/")).unwrap_or_default();
    let mut all = Vec::new();
    for (key, row) in SERVICES.with_prefix(view, prefix.as_bytes())? {
        let (tenant, workload) = split_key(&key);
        let record = |address: Ipv4Addr, name, node, ready| AddressRecord {
            id: address.to_string(),
            name,
            tenant: tenant.to_owned(),
            workload: workload.to_owned(),
            node,
            ready,
        };
        let mut has_ready = false;
        for (key, row) in MEMBERS.by_index(view, BY_TOPIC, &format!("{SERVICE}{key}"))? {
            let (member, node) = (row.value, get(&NODES, view, split_key(&key).0)?);
            let (name, ready) =
                (format!("{workload}-{}", member.number), member.standing == Standing::Ready);
            let node = node.unwrap_or_default().name;
            all.extend(member.address.map(|address| record(address, name, node, ready)));
            has_ready |= ready;
        }
        let address = row.value.live_address();
        all.extend(address.map(|one| record(one, workload.to_owned(), String::new(), has_ready)));
    }
    Ok(all)
}
