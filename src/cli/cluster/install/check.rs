//! Finds what would stop an installation, before any machine is changed.

use std::net::IpAddr;

use palisade_cli::{
    commands::version::VERSION,
    output::{Exit, Failure, Outcome},
};

use super::{host::Facts, package::Package, records::Node, ssh::Machine, tools::Tool};
use crate::replica::init::NewReplica;

/// The replica that a machine should run.
#[derive(Clone, Debug)]
pub(super) struct Replica {
    /// Its host and ports, and the id that it would have in a new cluster.
    pub address: NewReplica,
    pub api_addr: String,
    /// `None` if it has yet to join.
    pub id: Option<u64>,
    /// The CA in its directory, if the machine has that.
    pub ca_pem: Option<String>,
    /// The dead member, or the unused enrolment, whose place it takes.
    pub replaces: Option<u64>,
    /// The machine has it, and it does not run.
    pub is_stopped: bool,
}

impl Replica {
    pub fn at(address: NewReplica) -> Self {
        Self {
            api_addr: address.member().api_addr,
            address,
            id: None,
            ca_pem: None,
            replaces: None,
            is_stopped: false,
        }
    }
}

/// A machine, what is on it, and what it should run.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub machine: Machine,
    pub facts: Facts,
    pub replica: Option<Replica>,
    pub runs_agent: bool,
    /// It gets no agent in later runs either.
    pub only_votes: bool,
    /// This run has installed something that its agent looks for when it starts.
    pub has_new_tools: bool,
    /// The dead node whose name its agent takes.
    pub replaces_node: Option<Node>,
}

impl Target {
    /// Whether it is listed as a replica's machine, and has that replica's directory.
    pub(crate) fn holds_replica(&self) -> bool {
        self.replica.is_some() && self.facts.replica_id.is_some()
    }

    /// A machine that already belongs to the cluster is left to `cluster upgrade`.
    pub(crate) fn needs_package(&self, package: &Package) -> bool {
        self.facts.version.is_none() || (!package.is_own() && !self.facts.is_member())
    }

    pub(crate) fn missing_tools(&self) -> Vec<Tool> {
        let mut missing = self.facts.missing.clone();
        missing.retain(|tool| self.runs_agent || tool.is_used_by_replica());
        missing
    }

    fn problem(&self, package: &Package, lineage: Option<&str>) -> Option<String> {
        let facts = &self.facts;
        let is_foreign = |found: &Option<String>| found.is_some() && found.as_deref() != lineage;
        if !facts.has_systemd {
            return Some("it does not run systemd".into());
        }
        if is_foreign(&facts.replica) {
            return Some(match &facts.cluster {
                Some(cluster) => format!(
                    "it has a replica of another cluster, {cluster}; leave it out, or list only that cluster's machines"
                ),
                None => "/var/lib/palisade holds other data; use another machine".into(),
            });
        }
        if is_foreign(&facts.agent) {
            return Some(
                "its agent has joined another cluster; leave it out, or list that cluster's replicas".into(),
            );
        }
        if self.only_votes && facts.agent.is_some() {
            return Some(
                "it is a node already; list it without --voter, and keep workloads off it with `palisade node drain`".into(),
            );
        }
        if let Some(problem) = package.problem(facts).filter(|_| self.needs_package(package)) {
            return Some(problem);
        }
        if let Some(replica) = &self.replica
            && replica.address.host != self.machine.address
        {
            return Some(format!(
                "its replica has the address {}, and this command does not move a replica; omit =IP",
                replica.address.host
            ));
        }

        let ip: IpAddr = self.machine.address.parse().ok()?;
        let will_listen =
            self.machine.is_private || (self.replica.is_some() && facts.replica.is_none());
        if will_listen && !facts.addresses.is_empty() && !facts.addresses.contains(&ip) {
            return Some(format!(
                "it cannot listen on {ip}; write {}=IP with an address of one of its interfaces",
                self.machine.destination
            ));
        }
        None
    }

    /// This program must not bring a second release into a cluster unasked.
    fn mixed_release(&self, package: &Package, targets: &[Self]) -> Option<String> {
        if !package.is_own() || !self.needs_package(package) {
            return None;
        }
        let replicas = targets.iter().filter(|target| target.facts.replica.is_some());
        let other = replicas
            .filter_map(|target| target.facts.version.as_deref())
            .find(|version| *version != VERSION)?;
        Some(format!(
            "it would get {VERSION}, but the cluster has {other}; pass that release as --package FILE, or upgrade first"
        ))
    }

    /// Compares its replica with the first that has the latest epoch of its lineage.
    fn other_cluster(&self, targets: &[Self]) -> Option<String> {
        let related = targets
            .iter()
            .filter(|other| other.holds_replica() && other.facts.replica == self.facts.replica);
        let latest = related.rev().max_by_key(|other| other.facts.epoch)?;
        if !self.holds_replica() || self.facts.cluster == latest.facts.cluster {
            return None;
        }

        let name = &latest.machine.destination;
        let mut problem = format!(
            "its replica and that of {name} are of different clusters, as after a restore; list only one of them"
        );
        if let Some(epoch) = self.facts.epoch.filter(|_| self.facts.epoch < latest.facts.epoch) {
            problem.push_str(&format!(
                ". Its own is the earlier one: if you have recovered the cluster on {name}, run `systemctl stop \
                 palisade && mv -T /var/lib/palisade /var/lib/palisade-epoch-{epoch}` as root on {}, and repeat \
                 this command to give it a new replica",
                self.machine.address
            ));
        }
        Some(problem)
    }

    fn clash(&self, earlier: &[Self]) -> Option<String> {
        earlier.iter().find_map(|other| {
            let (name, other_name) = (&self.facts.hostname, &other.machine.destination);
            if other.machine.address == self.machine.address {
                return Some(format!("it is the same machine as {other_name}"));
            }
            (self.runs_agent && other.runs_agent && *name == other.facts.hostname).then(|| {
                format!("its host name {name:?} is also that of {other_name}; nodes need different names")
            })
        })
    }
}

/// Reports the first problem of each machine.
pub(super) fn check(targets: &[Target], package: &Package, lineage: Option<&str>) -> Outcome {
    let mut failure =
        Failure::new(Exit::Conflict, "cannot install the cluster; nothing was changed");
    for (index, target) in targets.iter().enumerate() {
        let problem = target
            .problem(package, lineage)
            .or_else(|| target.clash(&targets[..index]))
            .or_else(|| target.other_cluster(targets))
            .or_else(|| target.mixed_release(package, targets));
        if let Some(problem) = problem {
            failure = failure.note(format!("{}: {problem}", target.machine.destination));
        }
    }
    if failure.notes.is_empty() { Ok(()) } else { Err(failure) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn target(id: u8) -> Target {
        let address = format!("10.0.0.{id}");
        let facts = Facts {
            hostname: format!("host-{id}"),
            has_systemd: true,
            version: Some(VERSION.into()),
            addresses: vec![address.parse().unwrap()],
            ..Facts::default()
        };
        let replica = NewReplica::parse(&format!("{id}={address}:7411,7401")).unwrap();
        let machine = Machine {
            destination: format!("root@{address}"),
            address,
            is_private: false,
            config: None,
        };
        Target {
            machine,
            facts,
            replica: Some(Replica::at(replica)),
            replaces_node: None,
            runs_agent: true,
            only_votes: false,
            has_new_tools: false,
        }
    }

    #[test]
    fn each_problem_names_its_machine() {
        let problems = |change: fn(&mut Target)| {
            let mut targets = [target(1), target(2)];
            change(&mut targets[1]);
            check(&targets, &Package::open(None).unwrap(), None)
                .err()
                .map(|failure| failure.notes.join("\n"))
        };
        let says = |change, words: &str| {
            let text = problems(change).unwrap();
            assert!(text.starts_with("root@10.0.0.2: ") && text.contains(words), "{text}");
        };
        says(|one| one.facts.has_systemd = false, "systemd");
        says(|target| target.facts.version = None, "--package");
        says(|one| one.facts.replica = Some("ln_1".into()), "holds other data");
        says(|one| one.facts.agent = Some("ln_1".into()), "another cluster");
        says(|one| one.facts.hostname = "host-1".into(), "different names");
        says(|target| target.facts.addresses = vec![[192, 0, 2, 1].into()], "cannot listen");
        says(|target| target.machine.address = "192.0.2.1".into(), "does not move");
        says(|one| (one.replica, one.machine.address) = (None, "10.0.0.1".into()), "same machine");
        assert_eq!(problems(|_| ()), None);

        let by_name = |target: &mut Target| {
            target.machine.address = "host-2.test".into();
            target.replica = Some(Replica::at(NewReplica::parse("2=host-2.test:1,2").unwrap()));
        };
        assert_eq!(problems(by_name), None);
    }

    #[test]
    fn this_program_is_not_added_to_a_cluster_of_another_release() {
        let package = Package::open(None).unwrap();
        let mut targets = [target(1), target(2)];
        targets[0].facts.replica = Some("ln_1".into());
        targets[1].facts.version = None;
        assert_eq!(targets[1].mixed_release(&package, &targets), None);

        targets[0].facts.version = Some("0.4.0".into());
        assert!(targets[1].mixed_release(&package, &targets).unwrap().contains("has 0.4.0"));
    }

    #[test]
    fn only_replicas_of_an_earlier_epoch_are_told_to_make_way() {
        let targets = [(1, 1), (2, 2), (3, 1)].map(|(id, epoch)| {
            let mut holder = target(id);
            holder.facts.replica_id = Some(u64::from(id));
            holder.facts.cluster = Some(format!("cl_{epoch}"));
            holder.facts.epoch = Some(epoch);
            holder
        });
        assert_eq!(targets[1].other_cluster(&targets), None);
        for earlier in [&targets[0], &targets[2]] {
            assert!(earlier.other_cluster(&targets).unwrap().contains("palisade-epoch-1"));
        }
    }

    #[test]
    fn a_destination_cannot_be_an_option_or_a_command() {
        for good in ["a", "root@10.0.0.1", "me@corp@host.test", "root@fd00::1"] {
            assert!(super::super::ssh::destination(good).is_ok(), "{good}");
        }
        for bad in ["", "-oX=y", "-l@a", "root@", "@a", "a b", "a;b", "a:22", "ssh://a"] {
            assert!(super::super::ssh::destination(bad).is_err(), "{bad}");
        }
    }
}
