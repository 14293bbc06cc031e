//! Finds the machines of a cluster's replicas and nodes. The identity on a machine's disk says which it has.

use std::collections::BTreeSet;

use palisade_cli::output::{self, Exit, Failure, Outcome};
use palisade_client::ssh::Route;
use palisade_values::release::is_older;

use super::offline::Offline;
use crate::cli::cluster::install::{
    host::Facts,
    known::KnownMachines,
    package::Package,
    records::{Cluster, Node},
    ssh::{self, Machine},
};

const NAME_THEM: &str =
    "name the machines, as in `palisade cluster upgrade --apply admin@10.0.0.1`";
const SKIP_IT: &str = "if the machine is off, leave it out with --skip-offline";

/// A machine of the cluster, as it was when the command began.
pub(super) struct Host {
    pub machine: Machine,
    pub facts: Facts,
    pub replica: Option<u64>,
    replica_version: Option<String>,
    pub node: Option<Node>,
    /// It has a copy of the package that is not installed yet.
    pub is_staged: bool,
}

impl Host {
    async fn inspect(
        destination: &str,
        known: &KnownMachines,
        cluster: &Cluster,
        nodes: &[Node],
    ) -> Outcome<Self> {
        ssh::destination(destination)
            .map_err(|why| Failure::usage(format!("{destination}: {why}")))?;
        let machine = Machine::resolve(destination, known.ssh_config.as_deref()).await?;
        let facts = machine.inspect().await?;

        let is_of_cluster = facts.cluster.as_ref() == Some(&cluster.id);
        let member = facts.replica_id.filter(|_| is_of_cluster).and_then(|id| cluster.member(id));
        let node = nodes.iter().find(|node| facts.node.as_ref() == Some(&node.id)).cloned();
        if member.is_none() && node.is_none() {
            let detail =
                format!("{destination} has no replica or agent of this cluster in /var/lib");
            return Err(Failure::new(Exit::Conflict, detail));
        }
        Ok(Self {
            machine,
            facts,
            replica: member.map(|member| member.id),
            replica_version: member.and_then(|member| member.version.clone()),
            node,
            is_staged: false,
        })
    }

    /// Prints what it runs, and fails if it cannot take the package.
    pub fn check(&self, package: &Package) -> Outcome {
        let name = &self.machine.destination;
        let problem = match self.facts.version {
            Some(_) => package.problem(&self.facts),
            None => Some("Palisade or its systemd units are not installed".to_owned()),
        };
        if let Some(problem) = problem {
            return Err(Failure::new(Exit::Conflict, format!("cannot upgrade {name}: {problem}")));
        }

        if let (Some(id), Some(version)) = (self.replica, &self.replica_version) {
            output::say(format!("{name}: replica {id} runs {version}"));
        }
        if let Some(node) = &self.node {
            output::say(format!("{name}: the agent of {} runs {}", node.name, node.agent_version));
        }
        if self.facts.uses_deb && !package.is_deb_for(&self.facts) {
            output::say(format!(
                "{name}: without a .deb as --package, a new release goes to /usr/local and overrides the Debian package"
            ));
        }
        Ok(())
    }

    /// Whether its replica or its agent needs the upgrade.
    pub(crate) fn is_older_than(&self, version: &str) -> bool {
        let has_old_replica = self.replica.is_some()
            && self.replica_version.as_ref().is_none_or(|runs| is_older(runs, version));
        has_old_replica
            || self.node.as_ref().is_some_and(|node| is_older(&node.agent_version, version))
    }

    /// Installs the staged package, if there is one.
    pub(crate) async fn activate(&mut self) -> Outcome {
        if self.is_staged {
            self.machine.activate().await?;
            self.is_staged = false;
        }
        Ok(())
    }
}

/// Adds a machine, unless it is there under another name.
fn add(hosts: &mut Vec<Host>, host: Host) {
    if !hosts
        .iter()
        .any(|other| other.replica == host.replica && other.facts.node == host.facts.node)
    {
        hosts.push(host);
    }
}

/// Remembers which replicas the context's SSH servers have, on a workstation that knows no machine yet.
pub(super) async fn learn_from_route(known: &mut KnownMachines, route: Route, cluster: &Cluster) {
    let ssh_config = known.ssh_config.clone().or(route.config);
    let settings = KnownMachines { ssh_config, ..KnownMachines::default() };
    for destination in &route.destinations {
        // A server may be only a jump host. `find` reports each replica that stays out of reach.
        if let Ok(host) = Host::inspect(destination, &settings, cluster, &[]).await {
            known.add(&host.machine, host.replica, None);
        }
    }
}

/// The machines that the user names, those of all replicas, and those of the known nodes.
///
/// It takes those that respond to SSH out of `offline`: the new release may be why their services are down.
pub(super) async fn find(
    named: &[String],
    known: &KnownMachines,
    cluster: &Cluster,
    nodes: &[Node],
    offline: &mut Offline,
) -> Outcome<Vec<Host>> {
    let mut unreachable = BTreeSet::new();
    let mut hosts: Vec<Host> = Vec::new();
    for destination in named {
        let host = Host::inspect(destination, known, cluster, nodes).await?;
        add(&mut hosts, host);
    }

    for member in &cluster.members {
        if hosts.iter().any(|host| host.replica == Some(member.id)) {
            continue;
        }
        let destination = known
            .replicas
            .get(&member.id)
            .cloned()
            .unwrap_or_else(|| format!("root@{}", member.host()));
        let host = match Host::inspect(&destination, known, cluster, nodes).await {
            Ok(host) => host,
            Err(failure)
                if failure.exit == Exit::Unavailable && offline.replicas.contains(&member.id) =>
            {
                unreachable.insert(destination);
                continue;
            }
            Err(failure) => return Err(failure.hint(format!("{NAME_THEM}; {SKIP_IT}"))),
        };
        if host.replica != Some(member.id) {
            let detail = format!("{destination} does not have replica {}", member.id);
            return Err(Failure::new(Exit::Conflict, detail).hint(NAME_THEM));
        }
        add(&mut hosts, host);
    }

    for node in nodes {
        let is_found = hosts.iter().any(|host| host.facts.node.as_ref() == Some(&node.id));
        let Some(destination) = known.nodes.get(&node.id).filter(|_| !is_found) else { continue };
        if unreachable.contains(destination) {
            continue;
        }
        match Host::inspect(destination, known, cluster, nodes).await {
            Ok(host) => add(&mut hosts, host),
            Err(failure)
                if failure.exit == Exit::Unavailable && offline.nodes.contains(&node.id) => {}
            Err(failure) => {
                let hint = format!("if node {} has moved, {NAME_THEM}; {SKIP_IT}", node.name);
                return Err(failure.hint(hint));
            }
        }
    }

    offline.replicas.retain(|id| hosts.iter().all(|host| host.replica != Some(*id)));
    offline.nodes.retain(|id| hosts.iter().all(|host| host.facts.node.as_ref() != Some(id)));

    // A node that failed in an earlier run comes first, so that a release that breaks agents breaks only one.
    hosts.sort_by_key(|host| host.node.as_ref().and_then(Node::problem).is_none());
    Ok(hosts)
}
