//! Fills the table of who reaches whom: this machine probes each replica, and each replica its peers.

use std::time::Duration;

use futures::future::{join, join_all};
use palisade_client::{Address, BASE, Call, Client, ClientError};
use palisade_contract::doctor::links::{Contact, Row, Table};
use palisade_state::port::{Link, MemberStatus, PendingChange};
use serde::Deserialize;
use serde_json::Value;

use super::survey::{ReplicaProbe, Survey, survey};
use crate::output::{failure::chain, text};

/// With the default timers, a replica tests its links within 2 s.
const LINKS_LIMIT: Duration = Duration::from_secs(5);

/// What one address has returned.
type Probed = (Contact, Vec<Link>);

/// The status of each replica, and the table.
#[derive(Debug, Default)]
pub(crate) struct Examined {
    pub seen: Survey,
    pub table: Table,
}

/// The part of a status from which the table starts.
#[derive(Default, Deserialize)]
struct Membership {
    members: Vec<MemberStatus>,
    change: Option<PendingChange>,
}

/// Probes the client's replicas, and whichever members they name. The client then starts at a replica that serves.
pub(crate) async fn examine(client: &mut Client) -> Examined {
    let given = join_all(client.addresses().iter().map(|address| probe(client, address)));
    let (seen, mut probed) = join(survey(client), given).await;
    let discovered = seen.0.iter().filter(|one| !one.is_given);
    probed.extend(join_all(discovered.map(|one| probe(client, &one.address))).await);

    let examined = Examined { table: table(&seen, probed), seen };
    if let Some(ready) = examined.ready() {
        client.start_at(ready);
    }
    examined
}

impl Examined {
    /// A replica that serves. The leader comes first, because only it knows the others' progress.
    pub(crate) fn ready(&self) -> Option<&Address> {
        let leader =
            self.seen.best().and_then(ReplicaProbe::status).and_then(|status| status.leader);
        let ready = self.table.replicas.iter().filter(|(_, row)| row.contact == Contact::Ready);
        let (_, row) = ready.max_by_key(|(id, _)| Some(**id) == leader)?;
        self.seen.0.iter().map(|one| &one.address).find(|at| at.host_port() == row.api_addr)
    }
}

async fn probe(client: &Client, address: &Address) -> Probed {
    let call = Call::get(format!("{BASE}/cluster/links")).local();
    let (readiness, tested) =
        join(client.ask(address, "/readyz"), client.call_at(address, &call, LINKS_LIMIT)).await;
    // The links of a replica that does not respond stay unknown.
    let links = tested.ok().and_then(|answer| Vec::deserialize(answer.body.get("links")?).ok());
    (contact(readiness), links.unwrap_or_default())
}

fn contact(readiness: Result<(u16, String), ClientError>) -> Contact {
    match readiness {
        Ok((200, _)) => Contact::Ready,
        Ok((status, body)) => {
            let parsed = serde_json::from_str::<Value>(&body).unwrap_or_default();
            Contact::NotReady(match text(&parsed, "/reason").or_else(|| text(&parsed, "/detail")) {
                Some(reason) => reason.to_owned(),
                None => format!("HTTP {status}: {:.200}", body.trim()),
            })
        }
        Err(error @ ClientError::Untrusted { .. }) => Contact::Untrusted(chain(&error)),
        Err(error) => Contact::Failed(chain(&error)),
    }
}

/// `probed` has an entry for each address of the survey, in its order.
fn table(seen: &Survey, probed: Vec<Probed>) -> Table {
    let best = seen.best();
    let membership = best.and_then(|best| Membership::deserialize(&best.status()?.body).ok());
    let Membership { members, change } = membership.unwrap_or_default();
    let mut table = Table::new(&members, change.as_ref());

    // A member may respond at another address than its recorded one.
    let cluster = best.and_then(ReplicaProbe::cluster);
    let member_at = |one: &ReplicaProbe| match one.replica() {
        Some(id) => (one.cluster() == cluster).then_some(id),
        None => {
            let recorded = members.iter().find(|member| member.api_addr == one.address.host_port());
            recorded
                .map(|member| member.id.0)
                .filter(|id| !seen.answered(cluster.unwrap_or_default(), *id))
        }
    };

    let mut unprobed = std::mem::take(&mut table.replicas);
    for (one, (contact, links)) in seen.0.iter().zip(probed) {
        let address = one.address.host_port().to_owned();
        match member_at(one).and_then(|id| unprobed.remove_entry(&id)) {
            Some((id, row)) => {
                table.replicas.insert(id, Row { api_addr: address, contact, links, ..row });
            }
            None => {
                table.strangers.insert(address, contact);
            }
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::survey::tests::{address, seen, silent};

    fn examined(probes: Vec<(ReplicaProbe, Contact)>) -> Examined {
        let (probes, probed): (_, Vec<Probed>) =
            probes.into_iter().map(|(one, contact)| (one, (contact, vec![]))).unzip();
        let seen = Survey(probes);
        Examined { table: table(&seen, probed), seen }
    }

    fn failed() -> Contact {
        Contact::Failed("refused".to_owned())
    }

    #[test]
    fn an_address_belongs_to_the_member_that_responds_there_or_else_to_the_recorded_one() {
        let mut named = seen(1, "c", Some(1), &[1, 2]);
        named.address = Address::parse("replica-1.example:7401").unwrap();
        let all = vec![(named, Contact::Ready), (silent(2), failed()), (silent(3), failed())];
        let table = examined(all).table;
        assert_eq!(table.replicas[&1].api_addr, "replica-1.example:7401");
        assert_eq!(table.replicas[&2].contact, failed());
        assert_eq!(Vec::from_iter(table.strangers.keys()), ["127.0.0.1:7403"]);
    }

    #[test]
    fn a_replica_that_serves_is_asked_in_place_of_one_that_is_cut_off() {
        let ready = |contacts: [Contact; 3]| {
            let probes = [1, 2, 3].map(|id| seen(id, "c", Some(1), &[1, 2, 3]));
            examined(probes.into_iter().zip(contacts).collect()).ready().cloned()
        };
        let cut_off = || Contact::NotReady("no quorum".to_owned());
        assert_eq!(ready([Contact::Ready, Contact::Ready, Contact::Ready]), Some(address(1)));
        assert_eq!(ready([cut_off(), Contact::Ready, cut_off()]), Some(address(2)));
        assert_eq!(ready([cut_off(), cut_off(), cut_off()]), None);
    }
}
