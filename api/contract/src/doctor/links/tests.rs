use palisade_state::{ReplicaId, StoreError};

use super::*;
use crate::Severity;

fn member(id: u64) -> MemberStatus {
    MemberStatus {
        id: ReplicaId(id),
        peer_addr: format!("s{id}:7411"),
        api_addr: format!("s{id}:7401"),
        voter: true,
        leader: id == 1,
        matched_index: Some(9),
        lag: Some(0),
        last_ack_ms: (id != 1).then_some(10),
        reported_silence_ms: None,
        drained: false,
        phase: None,
        version: None,
        format_max: None,
    }
}

/// All members are ready, and reach each other.
fn healthy_of(members: &[MemberStatus], change: Option<&PendingChange>) -> Table {
    let mut table = Table::new(members, change);
    for (id, row) in &mut table.replicas {
        let peers = members.iter().filter(|peer| peer.id.0 != *id);
        row.contact = Contact::Ready;
        row.links =
            peers.map(|peer| Link { to: peer.id, reach: Reach::Ok, is_heard: true }).collect();
    }
    table
}

/// Three replicas, of which the first leads.
fn healthy() -> Table {
    healthy_of(&[1, 2, 3].map(member), None)
}

impl Table {
    fn row(&mut self, id: u64) -> &mut Row {
        self.replicas.get_mut(&id).unwrap()
    }

    fn set_link(&mut self, from: u64, to: u64, reach: Reach, is_heard: bool) {
        let link = self.row(from).links.iter_mut().find(|link| link.to.0 == to);
        *link.unwrap() = Link { to: ReplicaId(to), reach, is_heard };
    }

    /// Neither the client nor any peer can call a replica.
    fn hide(&mut self, id: u64, reach: Reach, is_heard: bool) {
        let links = self.replicas.values_mut().flat_map(|row| &mut row.links);
        for link in links.filter(|link| link.to.0 == id) {
            *link = Link { to: link.to, reach, is_heard };
        }
        self.row(id).contact = Contact::Failed("cannot reach it".to_owned());
        self.row(id).links.clear();
    }

    fn faults(&self) -> Vec<Fault> {
        diagnose(self).into_iter().map(|one| one.fault).collect()
    }

    fn text(&self) -> String {
        let line = |Diagnosis { finding, .. }| {
            format!("{}: {}: {}\n", finding.check, finding.message, finding.fix)
        };
        diagnose(self).into_iter().map(line).collect()
    }
}

fn without_quorum() -> Contact {
    Contact::NotReady(StoreError::NoQuorum { waited_ms: 1000 }.to_string())
}

/// The client reaches replica 3, and its peers do not.
fn with_one_cut_off() -> Table {
    let mut table = healthy();
    for peer in [1, 2] {
        table.set_link(peer, 3, Reach::Dropped, false);
        table.set_link(3, peer, Reach::Dropped, false);
    }
    table.row(3).contact = without_quorum();
    table
}

fn called_down(id: u64) -> String {
    format!("server s{id} is down{}", released_text::down_contents(&[id], Some("a, b and 2 more")))
}

#[test]
fn a_healthy_cluster_has_no_finding() {
    assert_eq!(healthy().faults(), []);
}

#[test]
fn a_server_that_the_client_reaches_is_not_down() {
    let table = with_one_cut_off();
    let pairs = vec![(1, 3), (2, 3), (3, 1), (3, 2)];
    assert_eq!(table.faults(), [Fault::NotReady(3), Fault::Links { kind: Reach::Dropped, pairs }]);
    assert!(table.refutes(SERVERS_DOWN, &called_down(3)));
}

#[test]
fn a_server_that_nothing_reaches_is_down() {
    let mut table = healthy();
    table.hide(3, Reach::Dropped, false);
    assert_eq!(table.faults(), [Fault::Down(3)]);
    assert!(!table.refutes(SERVERS_DOWN, &called_down(3)));
    assert!(!table.refutes(SERVERS_DOWN, "server node-1 is down"));
    assert!(!table.text().contains("start the replica"), "{}", table.text());
}

#[test]
fn one_replica_that_is_cut_off_is_no_lack_of_a_quorum() {
    let text = with_one_cut_off().text();
    assert!(!text.contains("quorum"), "{text}");
    assert!(text.contains("from replica 1, 2 to replica 3 (s3:7411)"), "{text}");
}

#[test]
fn a_replica_that_receives_a_snapshot_is_catching_up() {
    for lag in [Some(50_000), None] {
        let mut table =
            healthy_of(&[member(1), member(2), MemberStatus { lag, ..member(3) }], None);
        table.row(3).contact = without_quorum();
        let text = table.text();
        assert_eq!(table.faults(), [Fault::NotReady(3)]);
        assert!(text.contains("catching up") && !text.contains("quorum"), "{text}");

        table.set_link(1, 3, Reach::LosesLarge, true);
        assert!(!table.text().contains("catching up"), "it never will");
    }
}

#[test]
fn any_other_reason_for_not_being_ready_is_passed_on() {
    let mut table = healthy();
    table.row(3).contact = Contact::NotReady("its log is damaged".to_owned());
    assert!(table.text().contains("not ready: its log is damaged"), "{}", table.text());
}

#[test]
fn a_replica_behind_a_firewall_is_not_to_be_started() {
    for kind in [Reach::Dropped, Reach::Refused] {
        let mut table = healthy();
        table.hide(3, kind, true);
        let text = table.text();
        let links = Fault::Links { kind, pairs: vec![(1, 3), (2, 3)] };
        assert_eq!(table.faults(), [Fault::Unreachable(3), links]);
        assert!(text.contains("firewall") && !text.contains("start"), "{text}");
        assert!(table.refutes(SERVERS_DOWN, &called_down(3)));
    }
}

#[test]
fn a_replica_that_is_silent_behind_a_closed_port_is_to_be_started() {
    let mut table = healthy();
    table.hide(3, Reach::Refused, false);
    assert_eq!(
        table.text(),
        "replica s3:7401: cannot reach it: start the replica, or check its log\n"
    );
}

#[test]
fn an_mtu_hole_is_not_blamed_on_a_firewall() {
    let mut table = healthy();
    for peer in [2, 3] {
        table.set_link(1, peer, Reach::LosesLarge, true);
    }
    // The hole can swallow the TLS handshake of a call in the other direction.
    table.set_link(2, 1, Reach::Stalled, true);

    let stalled = Fault::Links { kind: Reach::Stalled, pairs: vec![(2, 1)] };
    let large = Fault::Links { kind: Reach::LosesLarge, pairs: vec![(1, 2), (1, 3)] };
    assert_eq!(table.faults(), [stalled, large]);
    for line in table.text().lines() {
        assert!(line.contains("MTU") && !line.contains("firewall"), "{line}");
    }
}

#[test]
fn a_frozen_replica_is_not_blamed_on_its_links() {
    let mut table = healthy();
    table.hide(3, Reach::Stalled, false);
    assert_eq!(table.faults(), [Fault::Down(3)]);
}

#[test]
fn missing_and_unknown_results_are_no_evidence() {
    let mut table = healthy();
    table.row(1).links.clear();
    let later = r#"{"to": 3, "reach": "somethingNew", "heard": true}"#;
    table.row(2).links = vec![serde_json::from_str(later).unwrap()];
    table.row(3).links.clear();
    assert_eq!(table.faults(), []);

    // Replicas without links cannot say whether the one that the client misses runs.
    table.hide(2, Reach::Dropped, false);
    table.hide(3, Reach::Dropped, false);
    assert_eq!(table.faults(), [Fault::Down(2), Fault::Down(3)]);
    assert!(!table.text().contains("start the replica"), "{}", table.text());
}

#[test]
fn only_a_majority_that_is_down_leads_to_the_steps_of_a_recovery() {
    let mut table = healthy();
    table.row(1).contact = without_quorum();
    table.hide(2, Reach::Dropped, true);
    table.hide(3, Reach::Dropped, false);
    assert!(!table.text().contains("cluster recover"), "replica 2 runs");

    table.hide(2, Reach::Dropped, false);
    let last = diagnose(&table).pop().unwrap();
    assert_eq!(last.fault, Fault::NoQuorum { down: vec![2, 3] });
    assert_eq!(last.finding.message, "the servers s2, s3 are down, so the replicas have no quorum");
    assert!(last.finding.fix.contains("on s1, run"), "{}", last.finding.fix);

    table.has_served = true;
    assert!(!table.text().contains("cluster recover"), "the probes were wrong");
}

#[test]
fn a_change_of_the_voters_needs_a_majority_of_each_set() {
    let ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
    let change = PendingChange { from: ids(&[1, 2, 3]), to: ids(&[1, 3]) };
    let mut table = healthy_of(&[1, 2, 3].map(member), Some(&change));
    assert!(table.majority_runs() && table.faults().is_empty());

    table.hide(3, Reach::Refused, false);
    assert!(!table.majority_runs());
    assert_eq!(table.faults(), [Fault::Down(3), Fault::ChangeWaits(vec![3])]);
}

#[test]
fn an_address_without_a_member_is_an_error_only_if_no_member_is_known() {
    let failed =
        |address: &str| BTreeMap::from([(address.to_owned(), Contact::Failed("no".into()))]);
    let findings = |table: Table| {
        Vec::from_iter(
            diagnose(&table).into_iter().map(|one| (one.finding.check, one.finding.severity)),
        )
    };
    let stale = Table { strangers: failed("old:1"), ..healthy() };
    assert_eq!(findings(stale), [("replica old:1".to_owned(), Severity::Warning)]);

    let lost = findings(Table { strangers: failed("old:1"), ..Table::default() });
    let checks = ["replica old:1", SERVERS_DOWN].map(|check| (check.to_owned(), Severity::Error));
    assert_eq!(lost, checks);

    let here = findings(Table { strangers: failed("127.0.0.1:1"), ..Table::default() });
    assert_eq!(here, [("replica 127.0.0.1:1".to_owned(), Severity::Error)]);
}
