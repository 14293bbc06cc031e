//! Brings the DNS queries and local connections of containers to the agent.
//!
//! Each agent on a machine takes one /24 of 198.18.0.0/15, which is never routed on the internet. Two `iptables` rules
//! redirect it to the agent's sockets. So the addresses work before a container starts, and take no port from the node
//! or from the container. The source address tells which container is asking.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr as UnixAddr, UnixDatagram},
    },
    process::Stdio,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    process::Command,
    time::{Instant, sleep},
};

use super::{
    CHECK_EVERY, Inner,
    balance::Port,
    dns::Audience,
    hash,
    listeners::{bind_tcp, bind_udp},
    lock,
};
use crate::driver::{PATH_DEFAULT, Problem};

const SUBNETS: u16 = 512;
const IDENTIFY_LIMIT: Duration = Duration::from_secs(10);

/// The number of an agent's /24.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subnet(pub(super) u16);

impl Subnet {
    fn host(self, host: u8) -> Ipv4Addr {
        let [high, low] = self.0.to_be_bytes();
        Ipv4Addr::new(198, 18 + high, low, host)
    }

    pub(super) fn dns(self) -> Ipv4Addr {
        self.host(1)
    }

    /// Where a container finds the link that has this address in its `Member`.
    pub(super) fn of_link(self, address: Ipv4Addr) -> Ipv4Addr {
        self.host(address.octets()[3])
    }
}

pub(super) struct Redirect {
    subnet: Subnet,
    udp_port: u16,
    tcp_port: u16,
    /// When the rules were last known to be there.
    checked: Option<Instant>,
    /// Keeps other agents in this network namespace from taking the subnet.
    _claim: UnixDatagram,
}

impl Inner {
    /// Sets up the redirection if that has not been done.
    pub(super) async fn redirect(self: &Arc<Self>) -> Result<Subnet, Problem> {
        let mut slot = self.redirect.lock().await;
        let set_up = async {
            let redirect = match slot.take() {
                Some(redirect) => slot.insert(redirect),
                None => slot.insert(self.open_redirect()?),
            };
            if redirect.checked.is_none_or(|at| at.elapsed() >= CHECK_EVERY) {
                redirect.install().await?;
                redirect.checked = Some(Instant::now());
            }
            io::Result::Ok(redirect.subnet)
        };
        set_up.await.map_err(|error| {
            let why = format!(
                "containers cannot find services by name: {error}; run the agent as root, with iptables installed"
            );
            Problem::new("PLAN_CONTAINER_DNS_UNAVAILABLE", why)
        })
    }

    /// Returns whether containers that need the redirection have it.
    pub(super) async fn maintain_redirect(self: &Arc<Self>) -> bool {
        let is_needed = lock(&self.view).members.values().any(|member| member.is_bridged);
        let problem = if is_needed { self.redirect().await.err() } else { None };
        let is_whole = problem.is_none();
        self.report("containers", problem);
        is_whole
    }

    fn open_redirect(self: &Arc<Self>) -> io::Result<Redirect> {
        if !rustix::process::geteuid().is_root() {
            return Err(io::Error::other("the agent is not root"));
        }
        let first = hash(&[&self.data_dir.to_string_lossy()]) % u64::from(SUBNETS);
        let numbers = (0..SUBNETS).cycle().skip(usize::try_from(first).unwrap_or(0));
        let claim = |number: u16| {
            let name = UnixAddr::from_abstract_name(format!("palisade-subnet-{number}")).ok()?;
            Some((Subnet(number), UnixDatagram::bind_addr(&name).ok()?))
        };
        let (subnet, claim) =
            numbers.take(SUBNETS.into()).find_map(claim).ok_or(io::ErrorKind::AddrInUse)?;
        // The address of the engine's bridge is not known, and may not exist yet.
        let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let (udp, tcp) = (bind_udp(any)?, bind_tcp(any)?);
        let (udp_port, tcp_port) = (udp.local_addr()?.port(), tcp.local_addr()?.port());
        self.spawn(self.clone().serve_udp(udp, Audience::Containers(subnet)));
        self.spawn(self.clone().accept(tcp, move |this, stream, peer| async move {
            this.serve_container(stream, peer.ip(), subnet).await;
        }));
        Ok(Redirect { subnet, udp_port, tcp_port, checked: None, _claim: claim })
    }

    /// `PLAN-1`
    async fn serve_container(&self, stream: TcpStream, peer: IpAddr, subnet: Subnet) -> Option<()> {
        let wanted = rustix::net::sockopt::ip_original_dst(&stream).ok()?;
        if (*wanted.ip(), wanted.port()) == (subnet.dns(), 53) {
            self.identify(peer).await?;
            self.serve_stream(stream, peer, Audience::Containers(subnet)).await;
            return Some(());
        }
        let id = self.identify(peer).await?;
        let member = lock(&self.view).members.get(&id)?.clone();
        let (link, _) =
            member.addresses.iter().find(|(_, one)| subnet.of_link(**one) == *wanted.ip())?;
        self.balance(stream, &member, link, &Port::Usual(wanted.port())).await;
        Some(())
    }

    /// The id of the instance that has this address.
    pub(super) fn container_at(&self, address: IpAddr) -> Option<String> {
        self.drivers.values().find_map(|driver| driver.instance_at(address))
    }

    /// The same, but it waits for starts that are under way: a container runs before its driver learns its address.
    pub(super) async fn identify(&self, address: IpAddr) -> Option<String> {
        let begin = Instant::now();
        loop {
            let is_final = self.starting.load(Ordering::SeqCst) == 0;
            let found = self.container_at(address);
            if found.is_some() || is_final || begin.elapsed() > IDENTIFY_LIMIT {
                return found;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Redirect {
    fn chain(&self) -> String {
        format!("PALISADE-{}", self.subnet.0)
    }

    /// Replaces whatever an earlier agent left in the chain.
    async fn install(&self) -> io::Result<()> {
        let (chain, dns, net) = (self.chain(), self.subnet.dns(), self.subnet.host(0));
        let is_linked =
            run("iptables", &["-t", "nat", "-C", "PREROUTING", "-j", &chain], "").await.is_ok();
        let link = if is_linked { String::new() } else { format!("-I PREROUTING -j {chain}\n") };
        let rules = format!(
            "*nat\n:{chain} - [0:0]\n\
             -A {chain} -d {dns} -p udp --dport 53 -j REDIRECT --to-ports {}\n\
             -A {chain} -d {net}/24 -p tcp -j REDIRECT --to-ports {}\n\
             {link}COMMIT\n",
            self.udp_port, self.tcp_port
        );
        run("iptables-restore", &["--noflush"], &rules).await
    }

    pub(super) async fn remove(self) {
        let chain = self.chain();
        let rules = format!("*nat\n-D PREROUTING -j {chain}\n-F {chain}\n-X {chain}\nCOMMIT\n");
        if self.checked.is_some()
            && let Err(error) = run("iptables-restore", &["--noflush"], &rules).await
        {
            tracing::warn!(chain, %error, "cannot remove the firewall rules");
        }
    }
}

async fn run(program: &str, args: &[&str], input: &str) -> io::Result<()> {
    let mut child = Command::new(program)
        .args(["--wait", "5"])
        .args(args)
        .env("PATH", PATH_DEFAULT)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
    let written = match child.stdin.take() {
        Some(mut stdin) => stdin.write_all(input.as_bytes()).await,
        None => Ok(()),
    };
    let output = child.wait_with_output().await?;
    if output.status.success() {
        return written;
    }
    Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
