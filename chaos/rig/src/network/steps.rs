//! The faults of the network scenario.

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process};

use super::{
    checks::View,
    lab::{BEHIND_NAT, Lab, NODES, Place},
    scenario::Scenario,
};
use crate::{
    fault::Fault,
    ingress::{
        nodes::{all_routers, stop},
        scenario::until,
    },
    rig::{node_name, spaces, words},
};

/// The router gets an MTU of 1,300 in both directions, and reports nothing.
const NARROW: &str = "ip route replace 192.168.7.0/24 dev inside mtu lock 1300
ip route replace 10.77.0.0/24 dev eth0 mtu lock 1300
nft 'table ip fault { chain c { type filter hook output priority 0; ip protocol icmp drop; }; }'";
const WIDEN: &str =
    "ip route replace 192.168.7.0/24 dev inside; ip route replace 10.77.0.0/24 dev eth0";
/// The kernel's WireGuard lets routers fragment its packets, which would hide the small MTU.
const NO_FRAGMENTS: &str =
    "nft 'table ip fault { chain c { type filter hook prerouting priority -500;
    iif eth0 ip frag-off & 0x3fff != 0 drop; }; }'";
const END_FAULT: &str = "nft delete table ip fault";

/// Clears the kernel state that a node loses in a reboot.
const FORGET: &str = r"nft flush ruleset
echo 0 >/proc/sys/net/ipv4/ip_forward
for device in $(ip -brief link | cut -d' ' -f1 | grep -v -e '^lo$' -e @); do ip link delete $device; done";

impl Scenario<'_> {
    pub(super) async fn perform(&mut self, fault: Fault) -> Result<()> {
        match fault {
            Fault::RestartAgents => self.restart_agents().await,
            Fault::KillAll => self.lose_control_plane().await,
            Fault::UpgradeRouter => self.upgrade_routers().await,
            Fault::KillRouter => self.kill_routers().await,
            Fault::KillEngine => self.restart_engines().await,
            Fault::FlushRules => self.flush_rules().await,
            Fault::SmallMtu => self.narrow_link().await,
            Fault::BlockPort => self.block_port().await,
            Fault::BadRange => self.widen_while_cut_off().await,
            Fault::MoveNode => self.move_node().await,
            Fault::Reboot => self.reboot().await,
            Fault::RemoveNode => self.remove_node().await,
            other => bail!("{} is not a step of this scenario", other.name()),
        }
    }

    /// An open connection continues, and new ones work by name.
    async fn still_serves(&self) -> Result<()> {
        self.flows().await?;
        View::of(self.lab).await?.names().await
    }

    async fn start_agents(&self) -> Result<()> {
        self.lab.rig.agents.iter().try_for_each(|agent| agent.start())?;
        for name in (0..NODES).map(node_name) {
            until(async || self.lab.palisade(&["node", "ping", &name]).await).await?;
        }
        Ok(())
    }

    /// Whether `network check` passes, and all that it prints.
    async fn network_check(&self) -> Result<(bool, String)> {
        let (rig, args) = (&self.lab.rig, words(&[&"network", &"check"]));
        let output = rig.binary.output(&rig.context_file(), &args).await?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok((output.status.success(), text))
    }

    async fn until_check_passes(&self) -> Result<()> {
        until(async || self.lab.palisade(&["network", "check"]).await).await.map(drop)
    }

    async fn restart_agents(&self) -> Result<()> {
        let (before, agents) = (all_routers()?, &self.lab.rig.agents);
        stop(&agents[0]).await?;
        agents[1..].iter().try_for_each(|agent| agent.kill().map(drop))?;
        self.still_serves().await.context("while the agents are down")?;
        self.start_agents().await?;
        let after = all_routers()?;
        ensure!(after == before, "the routers were {before:?}, and are {after:?}");
        Ok(())
    }

    fn kill_replicas(&self) -> Result<()> {
        let mut running = self.lab.rig.replicas.iter().filter(|replica| replica.pid().is_some());
        running.try_for_each(|replica| replica.kill().map(drop))
    }

    async fn lose_control_plane(&self) -> Result<()> {
        self.kill_replicas()?;
        self.still_serves().await.context("without replicas")?;
        for agent in &self.lab.rig.agents {
            agent.kill().and_then(|_| agent.start())?;
        }
        self.still_serves().await.context("after the agents restarted without replicas")
    }

    async fn until_routers_differ(&self, before: &[Vec<u32>]) -> Result<()> {
        until(async || {
            let after = all_routers()?;
            let is_new = |(old, new): (&Vec<u32>, &Vec<u32>)| new.len() == 1 && old != new;
            ensure!(
                before.iter().zip(&after).all(is_new),
                "the routers were {before:?}, and are {after:?}"
            );
            Ok(())
        })
        .await
    }

    /// Restarts the agents from a copy of the binary, which they take for another release.
    async fn upgrade_routers(&self) -> Result<()> {
        let (before, next) = (all_routers()?, self.lab.rig.dir.join("palisade"));
        tokio::fs::copy(self.lab.rig.binary.path(), &next)
            .await
            .context("cannot copy the binary")?;
        for agent in &self.lab.rig.agents {
            stop(agent).await?;
            agent.relaunch(|launch| launch.program.clone_from(&next));
        }
        self.start_agents().await?;
        self.until_routers_differ(&before).await
    }

    async fn kill_routers(&self) -> Result<()> {
        let before = all_routers()?;
        kill(&before)?;
        self.until_routers_differ(&before).await
    }

    /// With live restore, the containers keep running.
    async fn restart_engines(&self) -> Result<()> {
        for engine in &self.lab.engines {
            engine.dockerd.kill()?;
        }
        self.flows().await.context("while the engines are down")?;
        try_join_all(self.lab.engines.iter().map(|engine| engine.start(true))).await.map(drop)
    }

    /// Flushes the rules, as a firewall reload does. This resets connections to virtual addresses. It also removes
    /// Docker's rules, so the engines restart afterwards.
    async fn flush_rules(&mut self) -> Result<()> {
        self.end_transfer()?;
        let script = "nft flush ruleset; echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables";
        for node in 0..NODES {
            Place::machine(node).run(script).await?;
        }
        until(async || View::of(self.lab).await?.names().await).await?;
        until(async || View::of(self.lab).await?.closed(&self.nodes).await).await?;
        self.start_transfer().await?;
        self.restart_engines().await
    }

    async fn narrow_link(&self) -> Result<()> {
        let nodes = Vec::from_iter((0..NODES).map(Place::machine));
        try_join_all(nodes.iter().map(|node| node.run(NO_FRAGMENTS))).await?;
        Place::nat().run(NARROW).await?;
        let outcome = async {
            View::of(self.lab).await?.download().await?;
            until(async || {
                let (_, text) = self.network_check().await?;
                ensure!(
                    text.contains("MTU of 1232"),
                    "network check does not name the MTU: {text}"
                );
                Ok(())
            })
            .await?;
            self.flows().await
        };
        let outcome = outcome.await;
        try_join_all(nodes.iter().map(|node| node.run(END_FAULT))).await?;
        Place::nat().run(&format!("{WIDEN}; {END_FAULT}")).await.and(outcome)
    }

    async fn block_port(&self) -> Result<()> {
        let block = "nft 'table ip fault { chain c { type filter hook forward priority 0; ip protocol udp drop; }; }'";
        Place::nat().run(block).await?;
        let checked = self.network_check().await;
        Place::nat().run(END_FAULT).await?;
        let (passes, text) = checked?;
        let names =
            ["firewall", "51820", &node_name(BEHIND_NAT)].iter().all(|word| text.contains(word));
        ensure!(!passes && names, "network check does not name the firewall: {text}");
        self.until_check_passes().await
    }

    /// `RULE-4` The node's open session still brings it the change, and carries its report.
    async fn widen_while_cut_off(&self) -> Result<()> {
        let (node, hub) = (Place::machine(0), spaces::HUB);
        let rule =
            format!("type filter hook output priority 0; ip daddr {hub} tcp flags == syn drop;");
        self.until_check_passes().await?;
        node.run(&format!("nft 'table ip fault {{ chain c {{ {rule} }}; }}'")).await?;
        let outcome = async {
            self.lab.palisade(&["network", "enable", "--range", "10.192.0.0/11"]).await?;
            until(async || {
                let (_, text) = self.network_check().await?;
                ensure!(text.contains("has undone"), "RULE-4: the node keeps the range: {text}");
                Ok(())
            })
            .await?;
            until(async || self.still_serves().await).await
        };
        let outcome = outcome.await;
        node.run(END_FAULT).await.and(outcome)?;
        self.until_check_passes().await
    }

    /// The node behind the NAT can reach the moved one only if it learns the new address from the control plane.
    async fn move_node(&mut self) -> Result<()> {
        let (address, hub) = (Lab::address(10), spaces::HUB);
        let script = format!(
            "ip address flush eth0; ip address add {address}/24 dev eth0; ip route replace default via {hub}"
        );
        Place::machine(1).run(&script).await?;
        self.nodes[1] = address;
        self.until_check_passes().await
    }

    /// Kills the control plane and all on the nodes but containerd, and starts only the engines and the agents.
    async fn reboot(&mut self) -> Result<()> {
        self.end_transfer()?;
        self.kill_replicas()?;
        self.lab.rig.agents.iter().try_for_each(|agent| agent.kill().map(drop))?;
        kill(&all_routers()?)?;
        let reboot = async |node: usize| {
            let engine = &self.lab.engines[node];
            let ids = engine.docker(&["ps", "--quiet"]).await?;
            engine
                .docker(&Vec::from_iter(["kill"].into_iter().chain(ids.split_whitespace())))
                .await?;
            engine.dockerd.kill()?;
            Place::machine(node).run(FORGET).await?;
            engine.start(false).await?;
            self.lab.rig.agents[node].start()
        };
        try_join_all((0..NODES).map(reboot)).await?;
        until(async || View::of(self.lab).await?.names().await).await?;
        until(async || View::of(self.lab).await?.closed(&self.nodes).await).await
    }

    /// The node's agent is stopped, so its router keeps its peers. The others must drop it.
    async fn remove_node(&self) -> Result<()> {
        let view = View::of(self.lab).await?;
        ensure!(view.reaches_web().await?, "the node cannot be reached before its removal");
        stop(&self.lab.rig.agents[BEHIND_NAT]).await?;
        self.lab.palisade(&["node", "rm", "--force", &node_name(BEHIND_NAT)]).await?;
        until(async || {
            ensure!(!view.reaches_web().await?, "a removed node is still a peer");
            Ok(())
        })
        .await
    }
}

fn kill(routers: &[Vec<u32>]) -> Result<()> {
    let mut pids =
        routers.iter().flatten().filter_map(|pid| Pid::from_raw((*pid).try_into().ok()?));
    pids.try_for_each(|pid| kill_process(pid, Signal::KILL).context("cannot kill a router"))
}
