//! The task that puts the wanted rules in force, and keeps them there.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use palisade_node_config::network::{Cidr, Plan};
use tokio::time::{Instant, timeout};

use super::{
    Network, Outcome, Wanted,
    conntrack::Targets,
    host, iptables, lock,
    nft::{self, Tables},
    ports::{self, Known},
    private, rules,
    table::Family,
};
use crate::system::links::{self, bridge_name};
use crate::{driver::docker, system::blocking};

/// How often a node that has rules checks whether any table has changed. That takes one system call.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// How often it checks what that does not show: routes, bridges, and the rules of legacy iptables.
const CHECK_EVERY: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(2);

pub(super) struct Worker {
    network: Arc<Network>,
    tables: Tables,
    private: Tables,
    ports: Known,
    /// What the conntrack entries are known to agree with.
    targets: Option<Targets>,
    /// The range for which the iptables rules were last seen.
    accepted: Option<Cidr>,
    outcome: Outcome,
}

fn failed(what: &str) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot {what}: {error}")
}

/// Removes what the agent in this directory has installed. It must not be running, and neither must its instances.
pub(crate) async fn remove(data_dir: &Path) -> Result<(), String> {
    let data_dir = std::path::absolute(data_dir).map_err(|error| error.to_string())?;
    let mut worker = Worker::new(Network::new(&data_dir, "", &[], Arc::default()));
    worker.apply_private(&Wanted::default(), &BTreeSet::new()).await?;
    if worker.tables.may_exist() && worker.network.claim().is_ok() {
        for bridge in links::bridges().map_err(failed("list the node's bridges"))? {
            docker::remove_network(&data_dir, &bridge.name)
                .await
                .map_err(|problem| problem.message)?;
        }
    }
    worker.leave().await
}

impl Worker {
    pub(super) fn new(network: Arc<Network>) -> Self {
        let dir = network.data_dir.join("network");
        Self {
            tables: Tables::new(network.rules_file()),
            private: Tables::new(dir.join("private-ports")),
            ports: Known::default(),
            targets: None,
            accepted: None,
            outcome: Outcome::default(),
            network,
        }
    }

    pub(super) async fn run(mut self) {
        let (mut due, mut generation) = (Instant::now(), None);
        loop {
            let has_rules = !lock(&self.network.wanted).is_empty();
            let pause = due.saturating_duration_since(Instant::now());
            let pause = if has_rules { pause.min(POLL_EVERY) } else { pause };
            let is_asked = timeout(pause, self.network.wake.notified()).await.is_ok();
            let is_due = Instant::now() >= due;
            if is_due {
                self.survey().await;
                due = Instant::now() + CHECK_EVERY;
            }
            // A start does not wait for this check, which engines cause with each port that they publish.
            let mut has_changed = false;
            if has_rules && !is_asked {
                let now = nft::generation().ok();
                has_changed = std::mem::replace(&mut generation, now) != now;
            }
            if is_due || has_changed {
                self.accepted = None;
            }
            if is_asked || is_due || has_changed {
                self.apply().await;
            }
            if self.outcome.network.is_some() || self.outcome.private.is_some() {
                due = due.min(Instant::now() + RETRY_AFTER);
            }
        }
    }

    /// Reads what the node reports with or without a plan.
    async fn survey(&mut self) {
        match blocking(links::routes).await.flatten() {
            Ok(routes) => self.outcome.routes = Some(Arc::new(routes)),
            Err(error) => {
                tracing::warn!(%error, "cannot read the node's routes");
                self.outcome.routes.get_or_insert_default();
            }
        }
        self.outcome.lacks = host::network_problem();
        if self.outcome.public_key.is_empty() && self.outcome.lacks.is_none() {
            let tunnel = self.network.tunnel.clone();
            match blocking(move || tunnel.public_key()).await.flatten() {
                Ok(key) => self.outcome.public_key = key,
                Err(error) => {
                    self.outcome.lacks = Some(failed("create the node's WireGuard key")(error))
                }
            }
        }
    }

    async fn apply(&mut self) {
        self.outcome.serial = self.network.serial.load(Ordering::SeqCst);
        let wanted = lock(&self.network.wanted).clone();
        let before = (self.outcome.network.take(), self.outcome.private.take());
        // Before the stored spec has been read, nothing is known to be unwanted.
        if wanted.is_known {
            let nodes = self.network.nodes.addresses(&wanted.plan.nodes).await;
            self.outcome.private = self.apply_private(&wanted, &nodes).await.err();
            self.outcome.network = match wanted.plan.range {
                Some(range) => self.apply_network(&wanted.plan, range, &nodes).await.err(),
                None => self.leave().await.err(),
            };
            self.outcome.wanted = wanted;
        }
        for (old, new) in [(before.0, &self.outcome.network), (before.1, &self.outcome.private)] {
            if let Some(reason) = new.as_ref().filter(|_| old != *new) {
                tracing::warn!(reason, "the network's rules are not in force");
            }
        }
        self.network.outcome.send_replace(self.outcome.clone());
    }

    async fn apply_private(
        &mut self,
        wanted: &Wanted,
        nodes: &BTreeSet<IpAddr>,
    ) -> Result<(), String> {
        let id = private::table_id(&self.network.data_dir);
        let ports: BTreeSet<_> = wanted.private.values().flatten().copied().collect();
        if ports.is_empty() {
            return self
                .private
                .remove(&[id])
                .await
                .map_err(failed("remove the rules of private ports"));
        }
        host::firewall_problem().map_or(Ok(()), Err)?;
        let installed = self.private.install(vec![private::table(id, &ports, nodes)]).await;
        installed.map(drop).map_err(failed("install the rules of private ports"))
    }

    /// The rules come first, so that a problem with a later step leaves running instances protected.
    async fn apply_network(
        &mut self,
        plan: &Plan,
        range: Cidr,
        nodes: &BTreeSet<IpAddr>,
    ) -> Result<(), String> {
        self.network.join(range)?;
        let reachable = lock(&self.network.reach).limit(plan);
        let plan = &*reachable;
        let bridges = links::bridges().map_err(failed("list the node's bridges"))?;
        let holders = ports::holders(plan, &self.network.attaching_drivers()).await;
        let known = self.ports.clone();
        let (found, bridges) = blocking(move || (known.updated(&holders, &bridges), bridges))
            .await
            .map_err(failed("find the ports of containers"))?;
        let found = found.map(|known| self.ports = known);
        let tables = vec![
            rules::traffic(plan, range, nodes, &self.network.nodes.known(&plan.ingress_hosts)),
            rules::bridge(plan, range, &self.ports.ports()),
        ];
        let had_rules = self.tables.may_exist();
        let installed = self.tables.install(tables).await;
        if installed.map_err(failed("install the network's nftables rules"))? {
            (self.targets, self.accepted) = (None, None);
        }
        found.map_err(failed("find the ports of containers"))?;
        if self.accepted != Some(range) {
            let was_missing = iptables::install(range)
                .await
                .map_err(failed("add the network's iptables rules"))?;
            // After a repair the router installs its own rules again, and each start waits for that.
            self.outcome.repairs += u64::from(was_missing && had_rules);
            self.accepted = Some(range);
        }
        self.forget_connections(Targets::of(plan))
            .await
            .map_err(failed("delete stale conntrack entries"))?;
        if !plan.subnets.is_empty() {
            host::prepare().await?;
        }
        self.keep_bridges(&plan.subnets, &bridges).await?;
        self.outcome
            .routes
            .as_ref()
            .and_then(|routes| host::overlap(range, routes))
            .map_or(Ok(()), Err)
    }

    async fn forget_connections(&mut self, new: Targets) -> io::Result<()> {
        if self.targets.as_ref().is_none_or(|old| new.outdates(old)) {
            let (new, old) = (new.clone(), self.targets.clone().unwrap_or_default());
            blocking(move || new.enforce(&old)).await??;
        }
        self.targets = Some(new);
        Ok(())
    }

    /// An engine that restarts creates its bridges again, without filtering. The bridge of a subnet that the node no
    /// longer has would hide that subnet on another node.
    async fn keep_bridges(
        &self,
        subnets: &[Cidr],
        bridges: &[links::Bridge],
    ) -> Result<(), String> {
        let wanted: BTreeSet<_> = subnets.iter().copied().map(bridge_name).collect();
        for bridge in bridges {
            let name = &bridge.name;
            if !wanted.contains(name) {
                for driver in self.network.attaching_drivers() {
                    driver.remove_network(name).await.map_err(|problem| problem.message)?;
                }
                links::delete(name).map_err(failed(&format!("delete the bridge {name}")))?;
            } else if !bridge.is_filtered {
                links::filter(name)
                    .map_err(failed(&format!("turn on filtering for the bridge {name}")))?;
            }
        }
        Ok(())
    }

    /// Removes what this agent or an earlier one in its directory has installed. The rules stay while a container does.
    async fn leave(&mut self) -> Result<(), String> {
        if self.tables.may_exist() && self.network.claim().is_ok() {
            let bridges = links::bridges().map_err(failed("list the node's bridges"))?;
            self.keep_bridges(&[], &bridges).await?;
            iptables::remove().await.map_err(failed("remove the network's iptables rules"))?;
            let ids = [Family::Inet, Family::Bridge].map(rules::table_id);
            self.tables
                .remove(&ids)
                .await
                .map_err(failed("remove the network's nftables rules"))?;
        }
        self.network.release();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use palisade_test_support::has_programs;

    use super::*;

    #[tokio::test]
    async fn only_rules_that_were_there_count_as_repaired() {
        if !has_programs(&["nft", "iptables"]) {
            return;
        }
        let Some(node) = palisade_test_support::Network::enter_new() else { return };
        let dir = tempfile::tempdir().unwrap();
        let mut worker = Worker::new(Network::new(dir.path(), "192.0.2.1", &[], Arc::default()));
        let range: Cidr = "10.210.0.0/16".parse().unwrap();
        let plan: Plan = serde_json::from_value(serde_json::json!({"range": range})).unwrap();

        worker.apply_network(&plan, range, &BTreeSet::new()).await.unwrap();
        assert_eq!(worker.outcome.repairs, 0);

        node.run("nft flush ruleset; iptables -F");
        worker.apply_network(&plan, range, &BTreeSet::new()).await.unwrap();
        assert_eq!(worker.outcome.repairs, 1);
    }
}
