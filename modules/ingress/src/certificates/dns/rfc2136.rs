//! Changes DNS records with a dynamic update (RFC 2136) over TCP. Requests and responses are signed (TSIG).
#![allow(clippy::disallowed_methods, reason = "DNS servers are never simulated")]

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use hickory_proto::{
    op::{Message, OpCode, Query, ResponseCode, update_message},
    rr::{
        DNSClass, Name, RData, Record, RecordType, TSigner,
        rdata::{
            TXT,
            tsig::{TsigAlgorithm, TsigError},
        },
    },
};
use palisade_contract::Context;
use palisade_workloads::spec::host_problem;

use super::{Change, Outcome, Pointed, bare, lookup};
use crate::{certificates::account::decode_key, records::DnsDomain};

const LIMIT: Duration = Duration::from_secs(20);
pub(crate) const TTL_SECONDS: u32 = 30;
const CLOCK_SKEW_SECONDS: u16 = 300;
const ALIASES_MAX: usize = 8;

/// The host and port in `HOST` or `HOST:PORT`.
pub(crate) fn address(server: &str) -> Option<(String, u16)> {
    let socket =
        server.parse().or_else(|_| server.parse().map(|ip: IpAddr| SocketAddr::new(ip, 53)));
    let (host, port) = server.split_once(':').unwrap_or((server, "53"));
    let (host, port) = match socket {
        Ok(socket) => (socket.ip().to_string(), socket.port()),
        Err(_) if host.starts_with('*') || host_problem(bare(host)).is_some() => return None,
        Err(_) => (host.to_owned(), port.parse().ok()?),
    };
    (port > 0).then_some((host, port))
}

pub(crate) fn algorithm(name: &str) -> Option<TsigAlgorithm> {
    Some(TsigAlgorithm::from_name(Name::from_ascii(name).ok()?)).filter(TsigAlgorithm::supported)
}

pub(crate) fn key_name(name: &str) -> Option<Name> {
    Some(Name::from_ascii(name).ok()?.to_lowercase()).filter(|name| name.num_labels() > 0)
}

pub(super) async fn change(
    cx: &Context,
    dns: &DnsDomain,
    secret: &str,
    change: Change,
    (name, value): (&str, &str),
) -> Result<(), String> {
    let update = async {
        let server = Server::new(cx, dns, secret).ok_or("its settings are not valid")?;
        let name = Name::from_ascii(name)?;
        let name = server.target(name).await?;
        let zone = server.zone_of(&name).await?;
        let text = RData::TXT(TXT::try_from(value.to_owned())?);
        // Other values of the name stay: they may belong to another order.
        let set = Record::from_rdata(name, TTL_SECONDS, text).into();
        let request = match change {
            Change::Add => update_message::append(set, zone, false, false),
            Change::Delete => update_message::delete_by_rdata(set, zone, false),
        };
        server.exchange(request).await.map(drop)
    };
    in_time(dns, update).await
}

/// One update deletes the old records and adds the new ones, so the name always has some.
pub(super) async fn set_addresses(
    cx: &Context,
    dns: &DnsDomain,
    secret: &str,
    name: &str,
    addresses: &[IpAddr],
) -> Result<Pointed, String> {
    let update = async {
        let server = Server::new(cx, dns, secret).ok_or("its settings are not valid")?;
        let name = Name::from_ascii(name)?;
        let zone = server.zone_of(&name).await?;

        let deletion = |kind: RecordType| {
            let mut record = Record::from_rdata(name.clone(), 0, RData::Update0(kind));
            record.dns_class = DNSClass::ANY;
            record
        };
        let mut request = Message::query();
        request.metadata.op_code = OpCode::Update;
        request.metadata.recursion_desired = false;
        // An update has its zone in the question section, and its changes in the authority section.
        request.add_query(Query::query(zone, RecordType::SOA));
        request.authorities = vec![deletion(RecordType::A), deletion(RecordType::AAAA)];
        for address in addresses {
            let data = RData::from(*address);
            request.authorities.push(Record::from_rdata(name.clone(), TTL_SECONDS, data));
        }
        server.exchange(request).await?;

        // A server silently ignores an update of an alias.
        if server.ask(&name, RecordType::CNAME).await?.is_some() {
            return Err("the name has a CNAME record; delete it, or use its target".into());
        }
        let mut records = server.ask_all(&name, RecordType::A).await?;
        records.extend(server.ask_all(&name, RecordType::AAAA).await?);
        Ok(Vec::from_iter(records.iter().filter_map(RData::ip_addr)))
    };
    let found = in_time(dns, update).await?;
    Ok(match dns.name_server {
        Some(_) => lookup::confirm(dns, &[], bare(name), addresses).await,
        None => lookup::compare(&format!("name server {}", dns.server), &found, addresses),
    })
}

async fn in_time<T>(
    dns: &DnsDomain,
    update: impl Future<Output = Outcome<T>>,
) -> Result<T, String> {
    let outcome = tokio::time::timeout(LIMIT, update).await;
    let outcome = outcome.unwrap_or_else(|_| Err("it did not respond in time".into()));
    outcome.map_err(|error| format!("DNS server {}: {error}", dns.server))
}

struct Server {
    address: (String, u16),
    signer: TSigner,
    now_seconds: u64,
}

impl Server {
    fn new(cx: &Context, dns: &DnsDomain, secret: &str) -> Option<Self> {
        let (algorithm, name) = (algorithm(&dns.tsig_algorithm)?, key_name(&dns.tsig_name)?);
        let signer = TSigner::new(decode_key(secret)?, algorithm, name, CLOCK_SKEW_SECONDS).ok()?;
        Some(Self { address: address(&dns.server)?, signer, now_seconds: cx.rt.wall_ms() / 1000 })
    }

    /// The record of a type that a name has.
    async fn ask(&self, name: &Name, kind: RecordType) -> Outcome<Option<RData>> {
        Ok(self.ask_all(name, kind).await?.pop())
    }

    async fn ask_all(&self, name: &Name, kind: RecordType) -> Outcome<Vec<RData>> {
        let mut request = Message::query();
        request.metadata.recursion_desired = false;
        request.add_query(Query::query(name.clone(), kind));
        Ok(lookup::records(self.exchange(request).await?, name, kind))
    }

    /// Follows aliases, because a server silently ignores an update of one.
    async fn target(&self, mut name: Name) -> Outcome<Name> {
        for _ in 0..ALIASES_MAX {
            let alias = self.ask(&name, RecordType::CNAME).await?;
            let Some(RData::CNAME(target)) = &alias else { return Ok(name) };
            // A wildcard's alias also matches the name, but only until the name has a record.
            let wildcard = name.clone().into_wildcard();
            if self.ask(&wildcard, RecordType::CNAME).await? == alias {
                return Ok(name);
            }
            name = target.0.clone();
        }
        Err("the name has too many CNAME records in a row".into())
    }

    async fn zone_of(&self, name: &Name) -> Outcome<Name> {
        let mut zone = name.clone();
        while !zone.is_root() {
            if self.ask(&zone, RecordType::SOA).await?.is_some() {
                return Ok(zone);
            }
            zone = zone.base_name();
        }
        Err(format!("it has no zone for {name}").into())
    }

    async fn exchange(&self, mut request: Message) -> Outcome<Message> {
        let verifier = request.finalize(&self.signer, self.now_seconds)?;
        let bytes = lookup::send(self.address.clone(), &request).await?;
        let response = Message::from_vec(&bytes)?;

        let code = response.metadata.response_code;
        match response.signature().and_then(|record| record.data.error) {
            Some(TsigError::BadTime) => Err("its clock and the replica's differ too much".into()),
            Some(_) => Err("it refused the TSIG key; check the key's name, algorithm and secret, \
                            and that the key may update this name"
                .into()),
            None if !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) => Err(format!(
                "{code}; check that it is the zone's primary, and that the key may update this name"
            )
            .into()),
            None => {
                let verified = verifier.ok_or("the request was not signed")?.verify(&bytes);
                verified.map_err(|error| format!("its response has no valid signature: {error}"))?;
                Ok(response)
            }
        }
    }
}
