//! Real tunnels between network namespaces: two nodes, and a machine between them that routes, filters or translates.
//!
//! Where the kernel has WireGuard, the first node uses it and the second does not. `EXPECT_KERNEL=1` requires that.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests with real time and sockets"
)]

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use palisade_node_config::network::Cidr;
use palisade_test_support::{Need, Network, has, has_programs, has_root};
use palisade_wireguard::{
    Config, Implementation, Peer, PeerStatus, State, Status, Tunnel, public_key,
};
use tokio::sync::watch;

const LIMIT: Duration = Duration::from_secs(120);
const PORT: u16 = 51820;

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

/// A network namespace, with a `/run` of its own.
struct Machine(Process);

impl Machine {
    fn new() -> Self {
        let script = "export PATH=$PATH:/usr/sbin; mount -t tmpfs tmpfs /run && ip link set lo up && echo && exec cat";
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-c", script]);
        let mut holder =
            Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        holder.0.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        Self(holder)
    }

    fn network(&self) -> Network {
        Network::of_process(self.pid())
    }

    fn pid(&self) -> u32 {
        self.0.0.id()
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        let script = format!("export PATH=$PATH:/usr/sbin; {script}");
        command.args(["-t", &self.pid().to_string(), "--net", "--mount", "sh", "-ec", &script]);
        command
    }

    fn run(&self, script: &str) -> String {
        let output = self.command(script).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.network().within(work)
    }
}

/// Node N has 10.0.N.2 outside the tunnel, and 10.210.0.N inside.
struct Node {
    machine: Machine,
    config: Config,
    running: Option<(Tunnel, watch::Receiver<Status>)>,
    _dir: tempfile::TempDir,
}

fn inner(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 210, 0, number)
}

fn outer(number: u8) -> SocketAddr {
    ([10, 0, number, 2], PORT).into()
}

fn network() -> Option<(Node, Machine, Node)> {
    let can_run = has_programs(&["ip", "nft", "wg", "wireguard-go"])
        && has_root()
        && has(Need::Machine("/dev/net/tun"), Path::new("/dev/net/tun").exists());
    if !can_run {
        return None;
    }
    let middle = Machine::new();
    let [mut one, mut two] = [1, 2].map(|n| {
        let (machine, dir) = (Machine::new(), tempfile::tempdir().unwrap());
        middle.network().link(&format!("to{n}"), &machine.network());
        middle.run(&format!(
            "ip address add 10.0.{n}.1/24 dev to{n}; echo 1 > /proc/sys/net/ipv4/ip_forward"
        ));
        machine.run(&format!(
            "ip address add 10.0.{n}.2/24 dev eth0; ip route add default via 10.0.{n}.1"
        ));
        let mut config = Config::new(dir.path().into(), Cidr::new(inner(0), 16), inner(n), PORT);
        config.userspace = n == 2;
        Node { machine, config, running: None, _dir: dir }
    });
    one.set_peer(public_key(&two.config.dir).unwrap(), 2);
    two.set_peer(public_key(&one.config.dir).unwrap(), 1);
    Some((one, middle, two))
}

impl Node {
    fn set_peer(&mut self, key: String, number: u8) {
        let subnets = vec![Cidr::new([10, 210, number, 0].into(), 24)];
        self.config
            .peers
            .insert("peer".into(), Peer::new(key, inner(number), subnets, vec![outer(number)]));
    }

    /// As in a handover, the previous tunnel ends only after this one has started.
    fn start(&mut self) {
        let (status, receiver) = watch::channel(Status::default());
        let tunnel = self.machine.within(|| Tunnel::start(self.config.clone(), status)).unwrap();
        self.running = Some((tunnel, receiver));
    }

    fn wait_for(&mut self, holds: impl Fn(&Status) -> bool) -> Status {
        let (_, status) = self.running.as_mut().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let waiting = async {
            tokio::time::timeout(LIMIT, status.wait_for(holds))
                .await
                .map(|found| found.unwrap().clone())
        };
        runtime.block_on(waiting).unwrap_or_else(|_| panic!("it stays {:#?}", *status.borrow()))
    }

    fn reach(&mut self) -> PeerStatus {
        let status =
            self.wait_for(|status| status.peers.values().any(|peer| peer.state == State::Ok));
        if std::env::var_os("EXPECT_KERNEL").is_some() && !self.config.userspace {
            assert_eq!(status.implementation, Some(Implementation::Kernel));
        }
        status.peers["peer"].clone()
    }

    fn check(&mut self) -> Status {
        self.config.check += 1;
        let check = self.config.check;
        self.running.as_ref().unwrap().0.follow(self.config.clone());
        self.wait_for(|status| status.checked == check)
    }

    fn connect(&self, other: &Self) -> (TcpStream, TcpStream) {
        let listener =
            other.machine.within(|| TcpListener::bind((other.config.address, 0))).unwrap();
        let address = listener.local_addr().unwrap();
        let client = self.machine.within(|| TcpStream::connect_timeout(&address, LIMIT)).unwrap();
        (client, listener.accept().unwrap().0)
    }
}

/// Sends 2 MB each way.
fn transfer((client, server): &(TcpStream, TcpStream)) {
    let sent = b"0123456".repeat(300_000);
    for (mut from, mut to) in [(client, server), (server, client)] {
        let mut received = vec![0; sent.len()];
        from.set_write_timeout(Some(LIMIT)).and(to.set_read_timeout(Some(LIMIT))).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| from.write_all(&sent).unwrap());
            to.read_exact(&mut received).unwrap();
        });
        assert!(received == sent, "the bytes differ");
    }
}

#[test]
fn wireguard_go_is_a_peer_until_it_is_removed() {
    let Some((mut one, _middle, two)) = network() else { return };
    let mut command = two.machine.command("exec wireguard-go --foreground wg0");
    let _go = Process(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let (dir, key) = (two.config.dir.display(), &two.config.peers["peer"].public_key);
    let derived = two.machine.run(&format!(
        "timeout 60 sh -c 'until wg show wg0 >/dev/null 2>&1; do sleep 0.1; done'
         wg set wg0 listen-port {PORT} private-key {dir}/private.key peer {key} allowed-ips 10.210.0.1/32
         ip address add 10.210.0.2/16 dev wg0; ip link set wg0 up; wg pubkey < {dir}/private.key"
    ));
    assert_eq!(derived.trim(), one.config.peers["peer"].public_key);
    one.start();
    let peer = one.reach();
    assert_eq!((peer.mtu, peer.endpoint, peer.is_translated), (1420, Some(outer(2)), false));
    transfer(&one.connect(&two));

    one.config.peers.clear();
    assert!(one.check().peers.is_empty());
    let listener = one.machine.within(|| TcpListener::bind((inner(1), 0))).unwrap();
    let connect =
        || TcpStream::connect_timeout(&listener.local_addr().unwrap(), Duration::from_secs(1));
    assert!(two.machine.within(connect).is_err());

    let (tunnel, mut status) = one.running.take().unwrap();
    tunnel.remove();
    while futures::executor::block_on(status.changed()).is_ok() {}
    assert!(!one.machine.run("ip link; ip route").contains("palisade-wg"));
}

#[test]
fn a_connection_through_nat_survives_restarts_a_deleted_device_and_a_new_address() {
    let Some((mut one, middle, mut two)) = network() else { return };
    middle.run(
        "nft 'table ip t { chain nat { type nat hook postrouting priority 100; oif to1 masquerade random; }
                chain in { type filter hook forward priority 0; iif to1 ct state new drop; }; }'",
    );
    one.start();
    two.start();
    assert!(one.reach().is_translated && !two.reach().is_translated);
    let connection = one.connect(&two);
    for node in [&mut one, &mut two] {
        node.start();
        transfer(&connection);
        node.reach();
        node.machine.run("ip link delete palisade-wg");
        node.check();
        node.reach();
        transfer(&connection);
    }
    let before = one.reach().endpoint;
    two.machine.run(
        "ip address flush eth0; ip address add 10.0.2.3/24 dev eth0; ip route replace default via 10.0.2.1",
    );
    transfer(&connection);
    assert_ne!(one.check().peers["peer"].endpoint, before);
}

#[test]
fn a_path_that_silently_drops_large_packets_gets_a_lower_mtu() {
    let Some((mut one, middle, mut two)) = network() else { return };
    middle.run(
        "ip route replace 10.0.1.0/24 dev to1 mtu lock 1300; ip route replace 10.0.2.0/24 dev to2 mtu lock 1300
         nft 'table ip t { chain out { type filter hook output priority 0; ip protocol icmp drop; }; }'",
    );
    for node in [&mut one, &mut two] {
        node.machine.run(
            "nft 'table ip t { chain in { type filter hook prerouting priority -500;
                    iif eth0 ip frag-off & 0x3fff != 0 drop; }; }'",
        );
        node.start();
    }
    for node in [&mut one, &mut two] {
        let status = node.wait_for(|status| status.peers.values().any(|peer| peer.mtu == 1232));
        assert_eq!(status.peers["peer"].state, State::SmallMtu);
        assert!(status.peers["peer"].message.contains("MTU of 1232"));
    }
    assert!(one.machine.run("ip route show 10.210.2.0/24").contains("mtu 1232"));
    transfer(&one.connect(&two));

    middle.run("ip route replace 10.0.1.0/24 dev to1; ip route replace 10.0.2.0/24 dev to2");
    assert_eq!(one.reach().mtu, 1420);
    assert_eq!(one.machine.run("ip route show 10.210.2.0/24"), "");
}

#[test]
fn a_blocked_port_is_named() {
    let Some((mut one, middle, mut two)) = network() else { return };
    one.start();
    two.start();
    one.reach();
    middle.run("nft 'table ip t { chain c { type filter hook forward priority 0; drop; }; }'");
    let peer = &one.check().peers["peer"];
    assert_eq!(peer.state, State::NoHandshake);
    assert!(peer.message.contains("a firewall blocks UDP port 51820"), "{}", peer.message);
}

#[test]
fn dropped_echoes_are_not_taken_for_a_blocked_port() {
    let Some((mut one, _middle, mut two)) = network() else { return };
    two.machine.run("echo 1 > /proc/sys/net/ipv4/icmp_echo_ignore_all");
    one.start();
    two.start();
    let status =
        one.wait_for(|status| status.peers.values().any(|peer| peer.state == State::NoReply));
    assert!(status.peers["peer"].message.contains("drops ICMP echoes"));
}

#[test]
fn a_port_in_use_a_second_tunnel_and_a_cloned_key_are_named() {
    let Some((mut one, _middle, _two)) = network() else { return };
    let names = |text: &'static str| move |status: &Status| status.problems.concat().contains(text);
    let other = one.machine.within(|| std::net::UdpSocket::bind(("0.0.0.0", PORT))).unwrap();
    one.set_peer(public_key(&one.config.dir).unwrap(), 2);
    one.start();
    one.wait_for(names("stop the program that has UDP port 51820"));
    drop(other);
    assert!(one.wait_for(names("another node has the same WireGuard key")).peers.is_empty());
    let _first = one.running.take();
    one.start();
    one.wait_for(names("another agent on this machine uses it"));
}
