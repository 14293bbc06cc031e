//! Who reaches whom: a client's probes and the replicas' own, in one table, and the findings that follow from it.
//!
//! A finding needs evidence. A replica that reports no links adds none.

mod wording;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::IpAddr};

use palisade_state::{
    planted,
    port::{Link, MemberStatus, PendingChange, Reach},
};

pub use self::wording::all_down;
use super::SERVERS_DOWN;
use crate::{Finding, host::host_of, released_text};

/// A follower counts as unreachable after this long without responding to the leader.
pub const SILENT_MS: u64 = 2_000;

/// Whether a replica takes part in the cluster.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
    schemars::JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum ReplicaHealth {
    /// It leads, responds to the leader, or is the responding replica.
    Responding,
    /// It has not responded to the leader for more than two seconds.
    Unreachable,
    /// The responding replica has no news of it from a leader.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ReplicaHealth {
    /// That of a follower which the leader has not heard from for so long.
    #[must_use]
    pub fn after_silence(silence_ms: Option<u64>) -> Self {
        match silence_ms {
            Some(silence_ms) if silence_ms > SILENT_MS => Self::Unreachable,
            Some(_) => Self::Responding,
            None => Self::Unknown,
        }
    }
}

/// The result of a client's request for a replica's readiness.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contact {
    /// It serves.
    Ready,
    /// It responds, and gives this reason why it does not serve.
    NotReady(String),
    /// Something responds, with a certificate of another CA.
    Untrusted(String),
    /// The request failed with this error.
    Failed(String),
}

/// What is known about one member.
#[derive(Clone, Debug)]
pub struct Row {
    /// Where the client has tried it.
    pub api_addr: String,
    /// Where its peers call it.
    pub peer_addr: String,
    /// It responds to the leader, but lacks entries.
    pub is_behind: bool,
    /// What the client's probe has found.
    pub contact: Contact,
    /// What its own probes of the other members have found.
    pub links: Vec<Link>,
}

/// Who reaches whom.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// The members, by id.
    pub replicas: BTreeMap<u64, Row>,
    /// The client's probes of addresses that belong to no known member.
    pub strangers: BTreeMap<String, Contact>,
    /// Whether a request that needs a quorum has succeeded, apart from the probes.
    pub has_served: bool,
    voters: Vec<u64>,
    change: Option<PendingChange>,
}

/// What a finding blames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Nothing reaches this replica or hears from it.
    Down(u64),
    /// Too few voters run for a quorum.
    NoQuorum {
        /// The replicas that are down. Empty if no member is known.
        down: Vec<u64>,
    },
    /// This replica runs, but the client cannot reach it.
    Unreachable(u64),
    /// Calls fail between replicas that run. A call needs both directions, so either of them may be broken.
    Links {
        /// How they fail.
        kind: Reach,
        /// Each caller, with the replica that it calls.
        pairs: Vec<(u64, u64)>,
    },
    /// This replica responds, but does not serve.
    NotReady(u64),
    /// A change of the voters waits for these replicas, which are down.
    ChangeWaits(Vec<u64>),
    /// No member serves at this address.
    Address(String),
}

/// A finding, and what it blames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnosis {
    /// What is broken.
    pub fault: Fault,
    /// What `doctor` says about it.
    pub finding: Finding,
}

impl Table {
    /// A table of the members in a replica's status, before any probe.
    #[must_use]
    pub fn new(members: &[MemberStatus], change: Option<&PendingChange>) -> Self {
        let row = |member: &MemberStatus| Row {
            api_addr: member.api_addr.clone(),
            peer_addr: member.peer_addr.clone(),
            is_behind: member.lag != Some(0)
                && member.last_ack_ms.is_some_and(|silence| silence <= SILENT_MS),
            contact: Contact::Failed("it was not asked".to_owned()),
            links: Vec::new(),
        };
        let voters = members.iter().filter(|member| member.voter);
        Self {
            replicas: members.iter().map(|member| (member.id.0, row(member))).collect(),
            voters: voters.map(|member| member.id.0).collect(),
            change: change.cloned(),
            ..Self::default()
        }
    }

    /// Each link that a replica has tested, after the id of that replica.
    pub fn links(&self) -> impl Iterator<Item = (u64, &Link)> {
        self.replicas.iter().flat_map(|(id, row)| row.links.iter().map(|link| (*id, link)))
    }

    fn links_to(&self, id: u64) -> impl Iterator<Item = &Link> {
        self.links().map(|(_, link)| link).filter(move |link| link.to.0 == id)
    }

    /// Whether the client or any peer has a sign of life from a replica.
    fn runs(&self, id: u64) -> bool {
        let contact = self.replicas.get(&id).map(|row| &row.contact);
        let is_heard = self.links_to(id).any(|link| link.is_heard)
            && !planted::named("unreached-replica-called-down");
        is_heard || matches!(contact, Some(Contact::Ready | Contact::NotReady(_)))
    }

    /// Whether enough voters run for a quorum. During a change, both the old and the new voters need a majority.
    #[must_use]
    pub fn majority_runs(&self) -> bool {
        let is_majority =
            |ids: &[u64]| ids.iter().filter(|id| self.runs(**id)).count() * 2 > ids.len();
        let Some(change) = &self.change else { return is_majority(&self.voters) };
        [&change.from, &change.to]
            .into_iter()
            .filter(|voters| !voters.is_empty())
            .all(|voters| is_majority(&Vec::from_iter(voters.iter().map(|id| id.0))))
    }

    fn has_quorum(&self) -> bool {
        self.has_served || self.replicas.values().any(|row| row.contact == Contact::Ready)
    }

    /// Whether a finding of the self-check calls the server of a running replica down. The self-check knows only what
    /// one replica hears, and its steps would replace that server.
    #[must_use]
    pub fn refutes(&self, check: &str, message: &str) -> bool {
        check == SERVERS_DOWN && released_text::down_replicas(message).any(|id| self.runs(id))
    }

    /// The links that fail although both of their ends run.
    fn broken_links(&self) -> BTreeMap<Reach, Vec<(u64, u64)>> {
        let mut broken = BTreeMap::<Reach, Vec<_>>::new();
        for (from, link) in self.links() {
            if link.reach != Reach::Ok && self.runs(link.to.0) {
                broken.entry(link.reach).or_default().push((from, link.to.0));
            }
        }
        broken
    }
}

/// All findings about who reaches whom.
#[must_use]
pub fn diagnose(table: &Table) -> Vec<Diagnosis> {
    let mut found =
        Vec::from_iter(table.replicas.iter().filter_map(|(id, row)| member(table, *id, row)));
    for (address, contact) in &table.strangers {
        found.extend(wording::address(address, contact, !table.replicas.is_empty()));
    }
    for (kind, pairs) in table.broken_links() {
        found.extend(wording::links(table, kind, pairs));
    }

    let down = Vec::from_iter(found.iter().filter_map(|one| match one.fault {
        Fault::Down(id) => Some(id),
        _ => None,
    }));
    found.extend(waiting_change(table, &down));
    found.extend(lost_quorum(table, down));
    found
}

fn member(table: &Table, id: u64, row: &Row) -> Option<Diagnosis> {
    match &row.contact {
        Contact::Ready => None,
        Contact::NotReady(reason) => Some(not_ready(table, id, row, reason)),
        Contact::Untrusted(_) => wording::address(&row.api_addr, &row.contact, true),
        Contact::Failed(error) if table.runs(id) => Some(wording::unreachable(id, row, error)),
        Contact::Failed(error) => {
            let is_port_closed = table.links_to(id).any(|link| link.reach == Reach::Refused);
            Some(wording::down(id, row, error, is_port_closed))
        }
    }
}

/// A replica says "no quorum" whenever it cannot confirm a read in time. If others can, the cause is its own.
fn not_ready(table: &Table, id: u64, row: &Row, reason: &str) -> Diagnosis {
    let mut broken = table.broken_links().into_values().flatten();
    let is_cut_off = broken.any(|(from, to)| from == id || to == id);
    let cause = if !table.has_quorum() || !released_text::lacks_quorum(reason) {
        wording::Cause::AsReported(reason)
    } else if row.is_behind && !is_cut_off {
        wording::Cause::Behind
    } else {
        wording::Cause::CutOff
    };
    wording::not_ready(id, row, cause)
}

fn waiting_change(table: &Table, down: &[u64]) -> Option<Diagnosis> {
    let change = table.change.as_ref()?;
    let is_involved = |id: &u64| change.from.iter().chain(&change.to).any(|voter| voter.0 == *id);
    let awaited = Vec::from_iter(down.iter().copied().filter(is_involved));
    (!awaited.is_empty()).then(|| wording::change_waits(awaited))
}

/// The cluster cannot report this itself.
fn lost_quorum(table: &Table, down: Vec<u64>) -> Option<Diagnosis> {
    if table.has_quorum() || table.majority_runs() {
        return None;
    }
    if table.replicas.is_empty() {
        let is_lost = |(address, contact): (&String, &Contact)| {
            matches!(contact, Contact::Failed(_)) && !is_this_machine(host_of(address))
        };
        let are_all_lost = !table.strangers.is_empty() && table.strangers.iter().all(is_lost);
        return are_all_lost
            .then(|| Diagnosis { fault: Fault::NoQuorum { down }, finding: all_down() });
    }

    let lost = down.iter().filter_map(|id| table.replicas.get(id));
    let hosts = lost.map(|row| host_of(&row.api_addr)).filter(|host| !is_this_machine(host));
    let hosts = Vec::from_iter(hosts);
    let (_, survivor) = table.replicas.iter().find(|(id, _)| table.runs(**id))?;
    (!hosts.is_empty()).then(|| Diagnosis {
        finding: wording::no_quorum(&hosts, host_of(&survivor.api_addr)),
        fault: Fault::NoQuorum { down },
    })
}

/// A replica on the client's machine, as that of `palisade dev`, has no server to lose.
fn is_this_machine(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}
