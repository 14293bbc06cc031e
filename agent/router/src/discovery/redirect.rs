//! Brings the DNS queries and local connections of containers to the router.
//!
//! Each router on a machine takes one /24 of 198.18.0.0/15, which is never routed on the internet. Two `iptables` rules
//! redirect it to the router's sockets. So the addresses work before a container starts, and take no port from the node
//! or from the container. The source address tells which container is asking.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    process::Command,
    time::{Instant, sleep},
};

use super::{
    CHECK_EVERY, Inner, Member, Phase, Plan, Problem, Status,
    balance::Port,
    dns::Audience,
    handshake::{Gate, REFUSED},
    hash,
    queue::Flow,
};
use crate::{lock, sockets::Key};

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The range of the addresses at which containers reach a router.
pub const LOCAL_ADDRESSES: &str = "198.18.0.0/15";
const SUBNETS: u16 = 512;
const IDENTIFY_LIMIT: Duration = Duration::from_secs(10);

/// The number of a router's /24.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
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

/// A subnet, and the ports that it is redirected to.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Ports {
    subnet: Subnet,
    udp: u16,
    tcp: u16,
}

pub(super) struct Redirect {
    ports: Ports,
    /// Without it, every connection to a local address is accepted.
    gate: io::Result<Gate>,
    /// When the rules were last known to be there.
    checked: Option<Instant>,
    /// [`Plan::repairs`] at that time.
    repairs: u64,
    /// This router or its predecessor has added the rules.
    has_rules: bool,
}

impl Inner {
    /// Serves the sockets that the previous router's rules lead to.
    pub(super) fn resume_redirect(self: &Arc<Self>) {
        let Some(ports) = lock(&self.chosen).redirect else { return };
        let Ok(mut slot) = self.redirect.try_lock() else { return };
        match self.claim(ports.subnet).and_then(|()| self.serve_containers(ports)) {
            Ok(redirect) => *slot = Some(Redirect { has_rules: true, ..redirect }),
            Err(error) => tracing::warn!(%error, "cannot take over the sockets of containers"),
        }
    }

    /// Sets up the redirection if a container needs it.
    pub(super) async fn maintain_redirect(self: &Arc<Self>, plan: &Plan, status: &mut Status) {
        let bridged = plan.members.iter().filter(|(_, member)| member.is_bridged);
        if bridged.clone().next().is_none() && plan.network.instances.is_empty() {
            return;
        }
        match self.redirect(plan).await {
            Ok(subnet) => status.container_dns = Some(subnet.dns()),
            Err(error) => {
                let why = format!(
                    "containers cannot find services by name: {error}; run the agent as root, with iptables installed"
                );
                let problem = Problem::new("PLAN_CONTAINER_DNS_UNAVAILABLE", why);
                let local = bridged.filter(|(_, member)| !member.addresses.is_empty());
                let ids = local.map(|(id, _)| id).chain(plan.network.instances.keys());
                status.refused.extend(ids.map(|id| (id.clone(), problem.clone())));
                status.problems.push(problem);
            }
        }
    }

    async fn redirect(self: &Arc<Self>, plan: &Plan) -> io::Result<Subnet> {
        let mut slot = self.redirect.lock().await;
        let redirect = match slot.take() {
            Some(redirect) => slot.insert(redirect),
            None => slot.insert(self.open_redirect(plan)?),
        };
        let is_due = redirect.checked.is_none_or(|at| at.elapsed() >= CHECK_EVERY);
        if is_due || redirect.repairs != plan.repairs {
            redirect.install().await?;
            redirect.repairs = plan.repairs;
            (redirect.checked, redirect.has_rules) = (Some(Instant::now()), true);
        }
        Ok(redirect.ports.subnet)
    }

    fn claim(&self, subnet: Subnet) -> io::Result<()> {
        self.sockets.claim(format!("palisade-subnet-{}", subnet.0))
    }

    fn open_redirect(self: &Arc<Self>, plan: &Plan) -> io::Result<Redirect> {
        if !rustix::process::geteuid().is_root() {
            return Err(io::Error::other("the agent is not root"));
        }
        let first = hash(&[&plan.data_dir]) % u64::from(SUBNETS);
        let numbers = (0..SUBNETS).cycle().skip(usize::try_from(first).unwrap_or(0));
        let mut subnets = numbers.take(SUBNETS.into()).map(Subnet);
        let subnet =
            subnets.find(|one| self.claim(*one).is_ok()).ok_or(io::ErrorKind::AddrInUse)?;
        self.serve_containers(Ports { subnet, udp: 0, tcp: 0 })
    }

    fn serve_containers(
        self: &Arc<Self>,
        Ports { subnet, udp, tcp }: Ports,
    ) -> io::Result<Redirect> {
        // The address of the engine's bridge is not known, and may not exist yet.
        let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let udp = self.sockets.udp(any(udp))?;
        let address = udp.local_addr()?;
        let tcp =
            self.sockets.tcp(any(tcp)).inspect_err(|_| self.sockets.forget(&Key::Udp(address)))?;
        let ports = Ports { subnet, udp: address.port(), tcp: tcp.local_addr()?.port() };
        self.spawn_until(
            Phase::Finishing,
            self.clone().serve_udp(udp, Audience::Containers(subnet)),
        );
        self.accept(tcp, move |this, stream, peer| async move {
            this.serve_container(stream, peer, subnet).await;
        });
        lock(&self.chosen).redirect = Some(ports);
        Ok(Redirect {
            ports,
            gate: self.open_gate(subnet),
            checked: None,
            repairs: 0,
            has_rules: false,
        })
    }

    async fn serve_container(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        subnet: Subnet,
    ) -> Option<()> {
        let wanted = rustix::net::sockopt::ip_original_dst(&stream).ok()?;
        if (*wanted.ip(), wanted.port()) == (subnet.dns(), 53) {
            self.identify(peer.ip()).await?;
            self.serve_stream(stream, peer.ip(), Audience::Containers(subnet)).await;
            return Some(());
        }
        let SocketAddr::V4(peer) = peer else { return None };
        let (id, member, link) = self.link_of((peer, wanted), subnet).await?;
        let server = self.take_connected(&(peer, wanted), &id);
        self.balance(stream, server, (&id, &member), &link, &Port::Usual(wanted.port())).await;
        Some(())
    }

    /// `PLAN-1` The id and the plan of the instance that connects, and the link that it wants.
    pub(super) async fn link_of(
        &self,
        (peer, wanted): Flow,
        subnet: Subnet,
    ) -> Option<(String, Arc<Member>, String)> {
        let id = self.identify((*peer.ip()).into()).await?;
        let member = self.plan().members.get(&id)?.clone();
        let (link, _) =
            member.addresses.iter().find(|(_, one)| subnet.of_link(**one) == *wanted.ip())?;
        Some((id, member.clone(), link.clone()))
    }

    /// The id of the instance that has this address. It waits for starts that are under way: a container runs before
    /// the agent learns its address.
    pub(super) async fn identify(&self, address: IpAddr) -> Option<String> {
        if let Some(id) = self.plan().instance_on_network(address) {
            return Some(id.clone());
        }
        let begin = Instant::now();
        loop {
            let Some(holder) = (self.identify)(address).await else {
                let plan = self.plan();
                let found = plan.members.iter().find(|(_, member)| member.source == Some(address));
                return found.map(|(id, _)| id.clone());
            };
            if holder.instance.is_some() || !holder.may_change || begin.elapsed() > IDENTIFY_LIMIT {
                return holder.instance;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Redirect {
    fn chain(&self) -> String {
        format!("PALISADE-{}", self.ports.subnet.0)
    }

    /// Replaces whatever an earlier router left in the chain.
    async fn install(&self) -> io::Result<()> {
        let Ports { subnet, udp, tcp } = self.ports;
        let (chain, dns, net) = (self.chain(), subnet.dns(), subnet.host(0));
        let link = missing_link("-I", "nat", "PREROUTING", &chain).await;
        let input = missing_link("-I", "filter", "INPUT", &chain).await;
        // The sockets listen on every address of the node, and are only for what was redirected to them.
        let direct = "-m conntrack --ctstate NEW -m conntrack ! --ctstate DNAT -j DROP";
        let redirected = format!("-m conntrack --ctstate DNAT --ctorigdst {net}/24 -j ACCEPT");
        let rules = |refuse: &str| {
            format!(
                "*nat\n:{chain} - [0:0]\n\
             -A {chain} -d {dns} -p udp --dport 53 -j REDIRECT --to-ports {udp}\n\
             {refuse}\
             -A {chain} -d {net}/24 -p tcp -j REDIRECT --to-ports {tcp}\n\
             {link}COMMIT\n\
             *filter\n:{chain} - [0:0]\n\
             -A {chain} -p udp --dport {udp} {direct}\n\
             -A {chain} -p tcp --dport {tcp} {direct}\n\
             -A {chain} -p udp --dport {udp} {redirected}\n\
             -A {chain} -p tcp --dport {tcp} {redirected}\n\
             {input}COMMIT\n"
            )
        };
        let gated = async {
            let gate = self.gate.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
            let Gate { queue, closed_port, .. } = gate;
            let refuse = format!(
                "-A {chain} -d {net}/24 -p tcp -m mark --mark {REFUSED} -j REDIRECT --to-ports {closed_port}\n"
            );
            // Last, because a packet that leaves the queue skips the rest of its table.
            let link = missing_link("-A", "mangle", "PREROUTING", &chain).await;
            let hold = format!(
                "*mangle\n:{chain} - [0:0]\n\
                 -A {chain} -d {dns} -j RETURN\n\
                 -A {chain} -d {net}/24 -p tcp --syn -j NFQUEUE --queue-num {queue} --queue-bypass\n\
                 {link}COMMIT\n"
            );
            run("iptables-restore", &["--noflush"], &(hold + &rules(&refuse))).await
        };
        let Err(error) = gated.await else { return Ok(()) };
        run("iptables-restore", &["--noflush"], &rules("")).await?;
        if self.checked.is_none() {
            tracing::warn!(
                %error,
                "local addresses accept connections even while nothing listens behind them; the kernel needs the \
                 modules nfnetlink_queue, xt_NFQUEUE and xt_mark"
            );
        }
        Ok(())
    }

    pub(super) async fn remove(self) {
        let chain = self.chain();
        let delete = format!("-j {chain}\n-F {chain}\n-X {chain}\nCOMMIT\n");
        if !self.has_rules {
            return;
        }
        let mut rules = format!("*nat\n-D PREROUTING {delete}*filter\n-D INPUT {delete}");
        if missing_link("-A", "mangle", "PREROUTING", &chain).await.is_empty() {
            rules = format!("{rules}*mangle\n-D PREROUTING {delete}");
        }
        if let Err(error) = run("iptables-restore", &["--noflush"], &rules).await {
            tracing::warn!(chain, %error, "cannot remove the firewall rules");
        }
    }
}

/// The line that leads from a built-in chain to `chain`. Empty if that rule exists.
async fn missing_link(verb: &str, table: &str, from: &str, chain: &str) -> String {
    let is_linked = run("iptables", &["-t", table, "-C", from, "-j", chain], "").await.is_ok();
    if is_linked { String::new() } else { format!("{verb} {from} -j {chain}\n") }
}

/// Returns the output of a firewall program that succeeds.
pub(super) async fn run(program: &str, args: &[&str], input: &str) -> io::Result<String> {
    let mut child = Command::new(program)
        .args(["--wait", "5"])
        .args(args)
        .env("PATH", PATH)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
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
        return written.map(|()| String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
