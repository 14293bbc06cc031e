//! A cluster with its network turned on: three nodes with an engine each, and a machine that is not a node.
//!
//! ```text
//! replicas   node 1   node 2   outsider   NAT ── node 3
//!    └─────────┴────────┴─────────┴────────┘   10.77.0.0/24, with no route out
//! ```

use std::{
    ffi::OsString,
    fs,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
};

use anyhow::{Context, Result};
use futures::future::try_join_all;
use palisade_chaos_common::clock;
use serde_json::{Value, json};

use crate::{
    database::{
        engine::Engine,
        image::{IMAGE, Postgres},
    },
    enclosure,
    ingress::scenario::{LIMIT, until},
    net::Host,
    rig::{self, Binary, Disks, Folder, Launch, Member, Rig, node_name, spaces, tool, words},
};

pub(super) const NODES: usize = 3;
pub(super) const BEHIND_NAT: usize = 2;
/// The programs of the image besides PostgreSQL, each with its Debian package.
const PROGRAMS: [(&str, &str); 4] = [
    ("busybox", "busybox-static"),
    ("etcd", "etcd-server"),
    ("iperf3", "iperf3"),
    ("nginx", "nginx-light"),
];

/// Puts a home router between a node and the others. It clamps TCP, so a small MTU hits only the tunnel.
const NAT: &str = r#"
ip netns add nat
ip -n $node link set eth0 netns nat
ip -n nat link add inside up type veth peer name eth0 netns $node
ip -n nat address add $public/24 dev eth0
ip -n nat address add 192.168.7.1/24 dev inside
ip -n nat link set eth0 up
ip -n $node address add 192.168.7.2/24 dev eth0
ip -n $node link set eth0 up
ip -n $node route add default via 192.168.7.1
nsenter --net=/run/netns/nat sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
nsenter --net=/run/netns/nat nft 'table ip router {
    chain out { type nat hook postrouting priority 100; oif eth0 masquerade random; }
    chain in { type filter hook input priority 0; drop; }
    chain through { type filter hook forward priority 0; iif eth0 ct state new drop; tcp flags syn tcp option maxseg size set 1200; }
}'"#;

/// Somewhere to run a program.
#[derive(Clone, Debug)]
pub struct Place(Vec<OsString>);

impl Place {
    /// The network of a node, or of the [`Lab::OUTSIDER`].
    #[must_use]
    pub fn machine(index: usize) -> Self {
        Self(spaces::within(Host::Agent(index)))
    }

    pub(super) fn nat() -> Self {
        Self(words(&[&"nsenter", &"--net=/run/netns/nat", &"--"]))
    }

    /// The rig's own network, which has the switch.
    pub(super) fn switch() -> Self {
        Self(words(&[&"env"]))
    }

    fn shell(script: &str) -> Vec<OsString> {
        words(&[&"-ec", &format!("export PATH=$PATH:/usr/bin:/usr/sbin\n{script}")])
    }

    /// Runs a shell script, and returns what it printed.
    pub async fn run(&self, script: &str) -> Result<String> {
        let all = [&self.0[1..], &words(&[&"/bin/sh"]), &Self::shell(script)].concat();
        let args: Vec<_> = all.iter().map(|word| word as _).collect();
        let ran = clock::within(LIMIT, tool::run(&self.0[0].to_string_lossy(), &args)).await;
        Ok(ran.with_context(|| format!("`{script}` did not end"))??.trim().to_owned())
    }

    /// Starts a program that ends with the rig.
    pub fn start(&self, command: &str, log: PathBuf) -> Result<Member> {
        let (args, within) = (Self::shell(&format!("exec {command}")), self.0.clone());
        let launch = Launch { program: "/bin/sh".into(), args, within, env: vec![] };
        let member = Member::launched(command.to_owned(), launch, log);
        member.start().map(|()| member)
    }
}

/// A running container.
#[derive(Clone, Debug)]
pub struct Container {
    /// Its files and its network.
    pub inside: Place,
    /// Its network, with this machine's programs.
    pub network: Place,
    /// Its address.
    pub address: Ipv4Addr,
    pub(super) node: usize,
}

/// A test cluster with the cluster network enabled. Requires [`crate::block_on_isolated`].
pub struct Lab {
    /// The cluster.
    pub rig: Arc<Rig>,
    pub(super) engines: Vec<Engine>,
    pub(super) postgres: PathBuf,
}

pub(super) fn installed(program: &str, package: &str) -> Result<PathBuf> {
    enclosure::tool(program)
        .with_context(|| format!("{program} is not installed; install the package {package}"))
}

impl Lab {
    /// The index of the machine that is not a node.
    pub const OUTSIDER: usize = NODES;
    /// Has PostgreSQL, nginx, etcd, iperf3 and BusyBox.
    pub const IMAGE: &str = IMAGE;

    /// Starts everything. With `outsider_engine`, the outsider has an engine too.
    pub async fn start(binary: &Binary, folder: &Folder, outsider_engine: bool) -> Result<Self> {
        let postgres = Postgres::find()?;
        let programs = PROGRAMS.iter().map(|(program, package)| installed(program, package));
        let programs: Vec<_> = programs.chain([Ok(postgres.psql())]).collect::<Result<_>>()?;
        let options = rig::Options { replicas: 3, agents: NODES + 1 };
        let mut rig = Rig::start_wired(binary, folder.path(), &options, Disks::Shared).await?;
        if let Some(Err(why)) = rig.wires.as_ref().map(|wires| &wires.means.packets) {
            anyhow::bail!("cannot give each node its own network: {why}");
        }
        wire().await?;
        let count = NODES + usize::from(outsider_engine);
        let engines = try_join_all((0..count).map(|node| Engine::create(folder, node))).await?;
        postgres.install(&engines, &programs).await?;
        rig.join_agents_with(NODES, |node, launch| {
            engines[node].configure_agent(launch);
            // If the kernel has WireGuard, this tests it against the userspace implementation.
            if node == BEHIND_NAT {
                launch.env.push(("PALISADE_WIREGUARD".into(), "userspace".into()));
            }
        })
        .await?;
        let postgres = postgres.psql().parent().context("psql has no directory")?.to_owned();
        let lab = Self { rig: Arc::new(rig), engines, postgres };
        // It waits for the nodes' routes.
        until(async || lab.palisade(&["network", "enable"]).await).await?;
        Ok(lab)
    }

    /// The address of a machine on the switch, when the lab starts.
    #[must_use]
    pub fn address(index: usize) -> IpAddr {
        spaces::address(Host::Agent(index))
    }

    /// A workload on the cluster network whose containers run a shell script on one node.
    #[must_use]
    pub fn spec(name: &str, node: usize, script: &str) -> Value {
        json!({
            "name": name,
            "network": "cluster",
            "task": {"image": IMAGE, "container": {"pull": "never"}, "command": ["/bin/sh", "-ec", script]},
            "placement": {"includes": [node_name(node)]},
            "update": {"minHealthy": "1s"},
            "stopGrace": "1s",
        })
    }

    /// Runs the CLI, and returns what it printed.
    pub async fn palisade(&self, args: &[&str]) -> Result<String> {
        let words: Vec<OsString> = args.iter().map(Into::into).collect();
        clock::within(3 * LIMIT, self.rig.binary.run(&self.rig.context_file(), &words))
            .await
            .with_context(|| format!("palisade {} did not end", args.join(" ")))?
    }

    /// Runs a command that takes a file of specs, such as `up` or `workload apply`.
    pub async fn deploy(&self, command: &[&str], specs: &[Value]) -> Result<()> {
        let file = self.rig.dir.join(format!("{}.yaml", command.join("_")));
        let text = Vec::from_iter(specs.iter().map(Value::to_string)).join("\n---\n");
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        self.palisade(&[command, &["-f", &file.to_string_lossy()]].concat()).await.map(drop)
    }

    /// Runs the `docker` client against a machine's engine.
    pub async fn docker(&self, machine: usize, args: &[&str]) -> Result<String> {
        self.engines.get(machine).context("that machine has no engine")?.docker(args).await
    }

    /// The running containers of all engines, each with its label `palisade.workload`.
    pub async fn containers(&self) -> Result<Vec<(String, Container)>> {
        let of_node = async |(node, engine): (usize, &Engine)| {
            let ids = engine.docker(&["ps", "--quiet"]).await?;
            if ids.trim().is_empty() {
                return Ok(Vec::new());
            }
            let args: Vec<_> = ["inspect"].into_iter().chain(ids.split_whitespace()).collect();
            let all: Vec<Value> = serde_json::from_str(&engine.docker(&args).await?)?;
            anyhow::Ok(all.iter().filter_map(|one| container(node, one)).collect())
        };
        Ok(try_join_all(self.engines.iter().enumerate().map(of_node)).await?.concat())
    }
}

fn container(node: usize, inspected: &Value) -> Option<(String, Container)> {
    let pid = inspected["State"]["Pid"].as_u64().filter(|pid| *pid != 0)?.to_string();
    let network = inspected["NetworkSettings"]["Networks"].as_object()?.values().next()?;
    let container = Container {
        inside: Place(words(&[&"nsenter", &"--target", &pid, &"--net", &"--mount", &"--"])),
        network: Place(words(&[&"nsenter", &"--target", &pid, &"--net", &"--"])),
        address: network["IPAddress"].as_str()?.parse().ok()?,
        node,
    };
    Some((inspected["Config"]["Labels"]["palisade.workload"].as_str()?.to_owned(), container))
}

/// Every machine gets a default route, so a packet that misses the tunnel shows on the switch.
async fn wire() -> Result<()> {
    spaces::connect((0..=NODES).map(Host::Agent)).await?;
    for machine in (0..=NODES).filter(|machine| *machine != BEHIND_NAT) {
        Place::machine(machine).run(&format!("ip route add default via {}", spaces::HUB)).await?;
    }
    let (file, public) = (spaces::file(Host::Agent(BEHIND_NAT)), Lab::address(BEHIND_NAT));
    let node = file.rsplit('/').next().unwrap_or_default();
    Place::switch().run(&format!("node={node} public={public}{NAT}")).await.map(drop)
}
