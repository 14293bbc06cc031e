//! Answers DNS queries from the plan. There is no I/O here.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use hickory_proto::{
    op::{Edns, Message, MessageType, Metadata, OpCode, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{PTR, SRV},
    },
    serialize::binary::{BinEncodable, BinEncoder},
};
use palisade_node_config::Service;

use super::{Member, Plan, port_names, reach::Reach, redirect::Subnet, resolv_conf::OWN_DOMAIN};

const ZONE: &str = "palisade";
/// The label in DNS names that stands for the cluster's own workloads.
const CLUSTER_LABEL: &str = "cluster";
/// The largest UDP response, which needs no IP fragmentation.
const UDP_BYTES_MAX: u16 = 1232;

/// Who is asking.
#[derive(Clone, Debug)]
pub(super) enum Client {
    /// A client of the node's own DNS address.
    Node { all_tenants: bool, is_loopback: bool },
    /// A container: its instance id, the subnet of its local addresses, and its own address.
    Container(String, Subnet, IpAddr),
}

/// What to do with a query.
pub(super) enum Outcome {
    Respond(Message),
    /// Ask the node's resolvers, and send this if they do not respond.
    Forward(Message),
}

/// What a name stands for.
enum Found<'a> {
    Address(IpAddr),
    /// A name of the cluster network.
    Addresses(Vec<Ipv4Addr>),
    /// A service, and the local address that stands in for its endpoints.
    Service(Option<&'a Service>, Option<Ipv4Addr>),
    /// It has no records, but names below it may have.
    Empty,
    Missing,
    Foreign,
}

impl Found<'_> {
    /// Whether it is a service that has no address now.
    fn is_down(&self) -> bool {
        matches!(self, Self::Empty)
            || matches!(self, Self::Service(service, None) if service.is_none_or(|one| one.endpoints.is_empty()))
    }
}

/// Decides about a query. `None`: it is not one, and gets no response.
pub(super) fn answer(
    plan: &Plan,
    reach: &Reach,
    client: &Client,
    bytes: &[u8],
    turn: usize,
) -> Option<Outcome> {
    let Ok(request) = Message::from_vec(bytes) else {
        let [high, low, flags, ..] = *bytes.first_chunk::<12>()?;
        let id = u16::from_be_bytes([high, low]);
        let error = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
        return (flags & 0x80 == 0).then_some(Outcome::Respond(error));
    };
    if request.metadata.message_type != MessageType::Query {
        return None;
    }
    // `PLAN-2`
    let may_forward = !matches!(client, Client::Node { is_loopback: false, .. });
    let mut response = Message::response(0, OpCode::Query);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.metadata.recursion_available = may_forward;
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(request.max_payload().min(UDP_BYTES_MAX));
        response.edns = Some(edns);
    }
    response.queries.extend(request.queries.first().cloned());
    response.metadata.response_code = match request.queries.as_slice() {
        _ if request.metadata.op_code != OpCode::Query => ResponseCode::NotImp,
        _ if request.version() > 0 => ResponseCode::BADVERS,
        [query] if query.query_class != DNSClass::IN => ResponseCode::Refused,
        [query] => {
            match resolve(plan, reach, client, (&query.name, query.query_type), turn, &mut response)
            {
                Some(code) => code,
                None if may_forward => {
                    response.metadata.response_code = ResponseCode::ServFail;
                    return Some(Outcome::Forward(response));
                }
                None => ResponseCode::Refused,
            }
        }
        _ => ResponseCode::FormErr,
    };
    Some(Outcome::Respond(response))
}

/// A response that is too long keeps the records that fit, and is marked as truncated.
pub(super) fn encode(response: &Message, is_udp: bool) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(if is_udp { response.max_payload() } else { u16::MAX });
    response.emit(&mut encoder).ok()?;
    Some(bytes)
}

/// Adds the records of a name. `None`: the name is not ours.
fn resolve(
    plan: &Plan,
    reach: &Reach,
    client: &Client,
    (name, kind): (&Name, RecordType),
    turn: usize,
    response: &mut Message,
) -> Option<ResponseCode> {
    let lower = |label: &[u8]| String::from_utf8_lossy(label).to_ascii_lowercase();
    let labels: Vec<String> = name.iter().map(lower).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    if let Client::Container(id, ..) = client
        && let Some(address) = reversed(&labels)
        && plan.network.range.is_some_and(|range| range.contains(address))
    {
        response.metadata.authoritative = true;
        let found = plan.name_on_network(id, address);
        let Some(Ok(host)) = found.map(|host| Name::from_ascii(format!("{host}."))) else {
            return Some(ResponseCode::NXDomain);
        };
        if kind == RecordType::PTR {
            response.answers.push(record(name, RData::PTR(PTR(host))));
        }
        return Some(ResponseCode::NoError);
    }

    let (port, rest) = match labels.as_slice() {
        [port, "_tcp", rest @ ..] if port.starts_with('_') => (port.get(1..), rest),
        all => (None, all),
    };
    let found = match client {
        Client::Node { .. } => find(plan, client, rest),
        Client::Container(id, ..) => match plan.on_network(id, rest) {
            Some(addresses) => Found::Addresses(addresses),
            None => match find(plan, client, rest) {
                Found::Foreign if plan.is_internal(id) => Found::Missing,
                found => found,
            },
        },
    };
    response.metadata.authoritative = !matches!(found, Found::Foreign);
    let mut addresses = BTreeSet::new();
    match (found, port) {
        (Found::Foreign, _) => return None,
        (Found::Service(Some(service), _), _) if kind == RecordType::SRV => {
            add_locations(&reach.usable(service), name, port, response);
        }
        (Found::Service(..), Some(_)) | (Found::Empty, None) => {}
        (Found::Missing, _) | (_, Some(_)) => return Some(ResponseCode::NXDomain),
        (Found::Address(address), None) => addresses.extend([address]),
        (Found::Addresses(all), None) => addresses.extend(all.into_iter().map(IpAddr::V4)),
        (Found::Service(_, Some(local)), None) => addresses.extend([IpAddr::V4(local)]),
        (Found::Service(service, None), None) => {
            let service = service.map(|service| reach.usable(service));
            let endpoints = service.iter().flat_map(|service| &service.endpoints);
            addresses.extend(endpoints.filter_map(|one| one.address.parse::<IpAddr>().ok()));
        }
    }
    let records = addresses.into_iter().map(|address| record(name, address.into()));
    response.answers.extend(records.filter(|record| record.record_type() == kind));
    let first = turn.checked_rem(response.answers.len()).unwrap_or(0);
    response.answers.rotate_left(first);
    Some(ResponseCode::NoError)
}

/// The address that a reverse lookup asks about.
fn reversed(labels: &[&str]) -> Option<Ipv4Addr> {
    let [fourth, third, second, first, "in-addr", "arpa"] = labels else { return None };
    format!("{first}.{second}.{third}.{fourth}").parse().ok()
}

/// `PLAN-1`
fn find<'a>(plan: &'a Plan, client: &Client, labels: &[&str]) -> Found<'a> {
    let (member, tenant): (Option<&Member>, _) = match client {
        Client::Node { .. } => (None, Some("")),
        Client::Container(id, ..) => {
            let member = plan.members.get(id).map(|member| &**member);
            (member, member.map(|member| member.tenant.as_str()))
        }
    };
    let of = |tenant: &str, workload: &str| {
        let key = plan.names.get(tenant)?.get(workload)?;
        Some(Found::Service(Some(Arc::as_ref(plan.services.get(key)?)), None))
    };
    let short = |name: &str| {
        let (Some(member), Client::Container(_, subnet, own)) = (member, client) else {
            return None;
        };
        let found = match member.links.keys().find(|link| link.eq_ignore_ascii_case(name)) {
            Some(link) => Found::Service(
                plan.linked(member, link).map(|service| &**service),
                member.addresses.get(link).map(|address| subnet.of_link(*address)),
            ),
            None => of(&member.tenant, name)?,
        };
        // With local addresses it connects to containers' ports. On a node's address, those can be another service's.
        Some(match (found, own) {
            (found, _) if member.addresses.is_empty() => found,
            (Found::Service(service, None), IpAddr::V4(own))
                if name == member.workload && !service.is_some_and(has_same_ports_on_nodes) =>
            {
                Found::Service(service, Some(*own))
            }
            (Found::Service(Some(service), None), _)
                if !has_link(member, name) && port_names(service).is_empty() =>
            {
                Found::Empty
            }
            (found, _) => found,
        })
    };
    match *labels {
        [name, ref domain @ ..] if domain == OWN_DOMAIN => short(name).unwrap_or(Found::Missing),
        [ZONE] => Found::Empty,
        [label, ZONE] => address_in(label).map_or(Found::Empty, Found::Address),
        [workload, label, ZONE] => {
            let is_own = |own: &&str| *own == label || (own.is_empty() && label == CLUSTER_LABEL);
            let own = tenant.filter(is_own).and_then(|tenant| of(tenant, workload));
            let sees_all = matches!(client, Client::Node { all_tenants: true, .. });
            own.or_else(|| of(label, workload).filter(|_| sees_all)).unwrap_or(Found::Missing)
        }
        [.., ZONE] => Found::Missing,
        [name] => short(name).unwrap_or(Found::Foreign),
        // In an app, the name of a link can have dots.
        _ if member.is_some_and(|member| has_link(member, &labels.join("."))) => {
            short(&labels.join(".")).unwrap_or(Found::Missing)
        }
        // A resolver that gets no record for a short name tries the node's domains, where it could find another host.
        [name, ref domain @ ..] if plan.search.contains(&domain.join(".")) => {
            short(name).filter(Found::is_down).unwrap_or(Found::Foreign)
        }
        _ => Found::Foreign,
    }
}

fn has_link(member: &Member, name: &str) -> bool {
    member.links.keys().any(|link| link.eq_ignore_ascii_case(name))
}

/// Whether it has endpoints, and each port has its usual number on their nodes.
fn has_same_ports_on_nodes(service: &Service) -> bool {
    let is_same = |ports: &BTreeMap<String, u16>| {
        service.ports.iter().all(|(name, usual)| *usual == 0 || ports.get(name) == Some(usual))
    };
    !service.endpoints.is_empty() && service.endpoints.iter().all(|one| is_same(&one.ports))
}

/// Adds an SRV record for each endpoint. Without a port's name it is the first in alphabetical order.
fn add_locations(service: &Service, name: &Name, port: Option<&str>, response: &mut Message) {
    let is_asked = |name: &&str| port.is_none_or(|port| port.eq_ignore_ascii_case(name));
    let Some(port) = port_names(service).into_iter().find(is_asked) else { return };
    let mut seen = BTreeSet::new();
    for endpoint in &service.endpoints {
        let address = endpoint.address.parse::<IpAddr>().ok();
        let target = address.map_or_else(|| format!("{}.", endpoint.address), name_of);
        let Some((number, target)) = endpoint.ports.get(port).zip(Name::from_ascii(target).ok())
        else {
            continue;
        };
        if let Some(address) = address.filter(|address| seen.insert(*address)) {
            response.additionals.push(record(&target, address.into()));
        }
        response.answers.push(record(name, RData::SRV(SRV::new(0, 1, *number, target))));
    }
}

/// Nothing may be cached, because health changes at any time.
fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), 0, data)
}

fn name_of(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("ip-{}.{ZONE}.", address.to_string().replace('.', "-")),
        IpAddr::V6(address) => format!("ip-{:032x}.{ZONE}.", address.to_bits()),
    }
}

fn address_in(label: &str) -> Option<IpAddr> {
    let text = label.strip_prefix("ip-")?;
    match text.len() {
        32 => u128::from_str_radix(text, 16).ok().map(|bits| Ipv6Addr::from_bits(bits).into()),
        _ => text.replace('-', ".").parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;
    use serde_json::json;

    use super::*;

    const NODE: Client = Client::Node { all_tenants: false, is_loopback: true };

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

    fn plan() -> Plan {
        let at = |address: &str, port: u16| json!({"address": address, "ports": {"http": port}});
        let many: Vec<_> = (1..=200).map(|host| at(&format!("10.1.0.{host}"), 80)).collect();
        let plan = json!({
            "services": {
                "web.": {"endpoints": [at("10.0.0.1", 81), at("10.0.0.1", 82), at("fd00::1", 83)]},
                "many.": {"endpoints": many},
                "web.acme": {"tenant": "acme", "endpoints": [at("10.0.0.2", 80)]},
                "down.acme": {"tenant": "acme"},
                "api.acme": {"tenant": "acme", "ports": {"http": 80}, "endpoints": [at("10.0.0.2", 20000)]},
                "worker.acme": {"tenant": "acme", "endpoints": [{"address": "10.0.0.2"}]},
                "web.other": {"tenant": "other", "endpoints": [at("10.0.0.3", 80)]},
            },
            "names": {
                "": {"web": "web.", "many": "many."},
                "acme": {"web": "web.acme", "down": "down.acme", "api": "api.acme", "worker": "worker.acme"},
                "other": {"web": "web.other"},
            },
            "search": ["corp.example"],
            "members": {"a": {"tenant": "acme", "workload": "api", "isBridged": true, "addresses": {"db": "127.64.0.9"}, "links": {
                "site": {"service": "web.acme"}, "db": {"service": "none.acme", "local": true},
                "cache": {"service": "none.acme"}, "api": {"service": "api.acme"},
            }}},
        });
        serde_json::from_value(plan).unwrap()
    }

    fn query(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::query();
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message.to_vec().unwrap()
    }

    fn ask(client: &Client, name: &str, kind: RecordType) -> String {
        match answer(&plan(), &Reach::default(), client, &query(name, kind), 0).unwrap() {
            Outcome::Forward(_) => "forward".to_owned(),
            Outcome::Respond(message) if message.answers.is_empty() => {
                format!("{:?}", message.metadata.response_code)
            }
            Outcome::Respond(message) => {
                let all: Vec<_> = message.answers.iter().map(|one| one.data.to_string()).collect();
                all.join(", ")
            }
        }
    }

    #[test]
    fn services_have_addresses_and_locations() {
        let v6 = "ip-fd000000000000000000000000000001.palisade.";
        let all =
            format!("0 1 81 ip-10-0-0-1.palisade., 0 1 82 ip-10-0-0-1.palisade., 0 1 83 {v6}");
        for (name, kind, expected) in [
            ("Web.Cluster.Palisade.", RecordType::A, "10.0.0.1"),
            ("web.cluster.palisade.", RecordType::AAAA, "fd00::1"),
            ("web.cluster.palisade.", RecordType::MX, "NoError"),
            ("web.cluster.palisade.", RecordType::SRV, &all),
            ("_http._tcp.web.cluster.palisade.", RecordType::SRV, &all),
            ("_ftp._tcp.web.cluster.palisade.", RecordType::SRV, "NoError"),
            ("ip-10-0-0-1.palisade.", RecordType::A, "10.0.0.1"),
            (v6, RecordType::AAAA, "fd00::1"),
            ("typo.cluster.palisade.", RecordType::A, "NXDomain"),
            ("a.web.cluster.palisade.", RecordType::A, "NXDomain"),
            ("example.org.", RecordType::A, "forward"),
        ] {
            assert_eq!(ask(&NODE, name, kind), expected, "{name} {kind}");
        }
    }

    #[test]
    fn each_client_sees_only_what_is_its_own() {
        let container = |id: &str| Client::Container(id.to_owned(), Subnet(7), OWN);
        let operator = Client::Node { all_tenants: true, is_loopback: true };
        let remote = Client::Node { all_tenants: false, is_loopback: false };
        for (client, name, expected) in [
            (&container("a"), "web.acme.palisade.", "10.0.0.2"),
            (&container("a"), "web.", "10.0.0.2"),
            (&container("a"), "site.", "10.0.0.2"),
            (&container("a"), "down.", "NoError"),
            (&container("a"), "api.", "172.17.0.2"),
            (&container("a"), "worker.", "NoError"),
            (&container("a"), "many.", "forward"),
            (&container("a"), "web.other.palisade.", "NXDomain"),
            (&container("a"), "web.cluster.palisade.", "NXDomain"),
            (&container("without-entry"), "web.cluster.palisade.", "NXDomain"),
            (&NODE, "web.acme.palisade.", "NXDomain"),
            (&operator, "web.acme.palisade.", "10.0.0.2"),
            (&remote, "web.cluster.palisade.", "10.0.0.1"),
            (&remote, "example.org.", "Refused"),
        ] {
            assert_eq!(
                ask(client, name, RecordType::A),
                expected,
                "PLAN-1, PLAN-2: {client:?} {name}"
            );
        }
        assert!(ask(&container("a"), "db.", RecordType::A).starts_with("198.18.7."));
    }

    #[test]
    fn a_required_name_never_leads_to_a_host_in_a_search_domain() {
        let container = Client::Container("a".to_owned(), Subnet(7), OWN);
        for (name, expected) in [
            ("site.in.instance.palisade.", "10.0.0.2"),
            ("db.in.instance.palisade.", "198.18.7.9"),
            // musl tries the next domain only after NXDOMAIN, and glibc also after an empty response.
            ("printer.in.instance.palisade.", "NXDomain"),
            ("printer.corp.example.", "forward"),
            ("cache.in.instance.palisade.", "NoError"),
            ("cache.corp.example.", "NoError"),
            ("down.Corp.Example.", "NoError"),
            ("site.corp.example.", "forward"),
            ("cache.other.example.", "forward"),
        ] {
            assert_eq!(ask(&container, name, RecordType::A), expected, "{name}");
        }
        assert_eq!(ask(&container, "_sql._tcp.cache.corp.example.", RecordType::SRV), "NoError");
        assert_eq!(ask(&NODE, "site.in.instance.palisade.", RecordType::A), "NXDomain");
    }

    #[test]
    fn long_responses_are_truncated_over_udp_only() {
        let bytes = query("many.cluster.palisade.", RecordType::A);
        let Some(Outcome::Respond(response)) = answer(&plan(), &Reach::default(), &NODE, &bytes, 0)
        else {
            panic!()
        };
        let short = encode(&response, true).unwrap();
        let read = Message::from_vec(&short).unwrap();
        assert!(short.len() <= 512 && read.metadata.truncation && read.answers.len() > 20);
        assert_eq!(read.to_vec().unwrap().len(), short.len(), "nothing follows the last record");
        let read = Message::from_vec(&encode(&response, false).unwrap()).unwrap();
        assert_eq!((read.metadata.truncation, read.answers.len()), (false, 200));
    }

    #[test]
    fn malformed_queries_get_an_error_and_responses_get_nothing() {
        let (plan, mut bytes) = (plan(), query("web.cluster.palisade.", RecordType::A));
        for length in 0..bytes.len() {
            let code =
                answer(&plan, &Reach::default(), &NODE, &bytes[..length], 0).map(|outcome| {
                    match outcome {
                        Outcome::Respond(message) | Outcome::Forward(message) => {
                            message.metadata.response_code
                        }
                    }
                });
            assert_eq!(code, (length >= 12).then_some(ResponseCode::FormErr));
        }
        bytes[2] |= 0x80;
        assert!(answer(&plan, &Reach::default(), &NODE, &bytes, 0).is_none());
    }
}
