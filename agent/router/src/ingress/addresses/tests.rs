//! Two nodes and a visitor, in network namespaces that lead nowhere else. The tests set the holders' time.

use std::net::IpAddr;

use palisade_test_support::{Bridge, Need, Network, has};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::*;

fn has_address(node: &Network, ip: IpAddr) -> bool {
    node.run("ip address").contains(&format!(" {ip}/"))
}

/// Whether the holder reports that it has the address.
fn tick(node: &Network, holder: &mut Holder, now: Instant) -> Option<bool> {
    let report = node.within(|| holder.tick(now))?;
    assert_eq!(report.problem, None);
    Some(report.is_held)
}

/// The bridge, which is in the visitor's namespace, and the two nodes.
fn network() -> Option<(Bridge, [Network; 2])> {
    let bridge = Bridge::new(Network::new()?, "192.0.2", 3);
    let [first, second] = [Network::new()?, Network::new()?];
    bridge.attach(&first, 1);
    bridge.attach(&second, 2);
    if has_ipv6() {
        for (number, host) in [(1, &first), (2, &second), (3, bridge.network())] {
            host.run(&format!("ip address add 2001:db8::{number}/64 dev eth0 nodad"));
        }
    }
    Some((bridge, [first, second]))
}

fn has_ipv6() -> bool {
    std::path::Path::new("/proc/net/if_inet6").exists()
}

fn claiming(ip: IpAddr, revision: u64) -> Holder {
    Holder::new(PublicAddress::announced(ip, Some(Claim::new(1, revision))))
}

fn await_frame(holder: &Holder) {
    let mut sockets = [PollFd::new(&holder.link.as_ref().unwrap().socket, PollFlags::IN)];
    let limit = Timespec { tv_sec: 60, tv_nsec: 0 };
    assert_eq!(rustix::io::retry_on_intr(|| poll(&mut sockets, Some(&limit))), Ok(1));
}

fn hand_over(ip: IpAddr, neighbour: &str) {
    let Some((bridge, [first, second])) = network() else { return };
    let visitor = bridge.network();
    let start = Instant::now();
    visitor.run(&format!("ip neighbour add {ip} lladdr 02:00:00:00:00:99 dev eth0 nud stale"));
    let entry = format!("ip neighbour show {ip}");

    let mut old = claiming(ip, 1);
    assert_eq!(tick(&first, &mut old, start), None);
    assert!(!has_address(&first, ip), "ING-10");
    assert_eq!(tick(&first, &mut old, start + LISTEN), Some(true));
    assert!(has_address(&first, ip));
    assert!(!first.run(&format!("ip route get {neighbour}")).contains(&format!("src {ip}")));
    visitor.until_prints(&entry, "02:00:00:00:00:01");

    let mut new = claiming(ip, 2);
    tick(&second, &mut new, start);
    assert_eq!(tick(&second, &mut new, start + LISTEN), Some(true));
    visitor.until_prints(&entry, "02:00:00:00:00:02");
    await_frame(&old);
    assert_eq!(tick(&first, &mut old, start + LISTEN), Some(false));
    assert!(!has_address(&first, ip), "ING-10");

    let mut rebooted = claiming(ip, 1);
    tick(&first, &mut rebooted, start);
    assert_eq!(tick(&second, &mut new, start + LISTEN + RENEW), Some(true));
    await_frame(&rebooted);
    assert_eq!(tick(&first, &mut rebooted, start + LISTEN), Some(false));
    assert!(!has_address(&first, ip), "ING-10");

    let mut next_router = claiming(ip, 2);
    tick(&second, &mut next_router, start);
    assert!(has_address(&second, ip));
    next_router.address.claim = None;
    assert_eq!(tick(&second, &mut next_router, start), Some(false));
    assert!(!has_address(&second, ip));
}

#[test]
fn an_ipv4_address_goes_to_the_newest_holder() {
    hand_over("192.0.2.100".parse().unwrap(), "192.0.2.3");
}

#[test]
fn an_ipv6_address_goes_to_the_newest_holder() {
    if has(Need::Machine("IPv6"), has_ipv6()) {
        hand_over("2001:db8::100".parse().unwrap(), "2001:db8::3");
    }
}

#[test]
fn only_a_routed_address_may_be_outside_the_subnet_and_a_configured_one_stays() {
    let Some((_bridge, [node, _other])) = network() else { return };
    let now = Instant::now();
    let [own, outside] = ["192.0.2.1", "203.0.113.7"].map(|ip| ip.parse::<IpAddr>().unwrap());
    for (ip, why) in [(own, "own network configuration"), (outside, "subnet")] {
        let report = node.within(|| Holder::new(PublicAddress::announced(ip, None)).tick(now));
        assert!(report.unwrap().problem.unwrap().contains(why));
    }

    node.run("ip route add default via 192.0.2.3");
    for ip in [own, outside] {
        assert_eq!(tick(&node, &mut Holder::new(PublicAddress::routed(ip)), now), Some(true));
        assert!(has_address(&node, ip));
        node.within(|| Assigned::read(ip).unwrap().release().unwrap());
    }
    assert!(has_address(&node, own) && !has_address(&node, outside));
}
