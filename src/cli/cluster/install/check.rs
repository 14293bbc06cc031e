//! Finds what would stop an installation, before any machine is changed.

use std::net::IpAddr;

use palisade_cli::output::{Exit, Failure, Outcome};

use super::{
    host::{Facts, Package},
    ssh::Machine,
    state::State,
};

/// A machine, what is on it, and what it should run.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub machine: Machine,
    pub facts: Facts,
    /// The id of its replica.
    pub replica: Option<u64>,
    pub runs_agent: bool,
}

impl Target {
    /// A machine that already belongs to the cluster is not upgraded, because that would restart its services.
    pub fn needs_package(&self) -> bool {
        !self.facts.is_installed || (self.facts.replica.is_none() && self.facts.agent.is_none())
    }

    fn problem(&self, package: Option<&Package>, state: Option<&State>) -> Option<String> {
        let facts = &self.facts;
        let is_foreign = |lineage: &Option<String>| {
            lineage.is_some() && lineage.as_ref() != state.map(|state| &state.record.lineage)
        };
        if !facts.has_systemd {
            return Some("it does not run systemd".into());
        }
        if is_foreign(&facts.replica) {
            return Some(
                "/var/lib/palisade holds other data; use another machine, or move it away".into(),
            );
        }
        if is_foreign(&facts.agent) {
            return Some(
                "its agent has joined another cluster; see /var/lib/palisade-agent".into(),
            );
        }
        match package {
            None if !facts.is_installed => {
                return Some(
                    "Palisade or its systemd units are not installed; pass --package FILE".into(),
                );
            }
            Some(package) if package.is_deb && !facts.has_apt && self.needs_package() => {
                return Some("it has no apt-get; pass the .tar.gz as --package".into());
            }
            _ => {}
        }
        let id = self.replica.filter(|_| facts.replica.is_none())?;
        if state.is_some_and(|state| !state.has_replica(id)) {
            return Some(format!(
                "it has lost the data of replica {id}, which must not start again without it; \
                 run `palisade cluster join --replace {id}` there"
            ));
        }
        let ip: IpAddr = self.machine.address.parse().ok()?;
        (!facts.addresses.is_empty() && !facts.addresses.contains(&ip)).then(|| {
            format!("its replica cannot listen on {ip}; use an address of one of its interfaces, or a host name")
        })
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
pub(super) fn check(
    targets: &[Target],
    package: Option<&Package>,
    state: Option<&State>,
) -> Outcome {
    let mut failure =
        Failure::new(Exit::Conflict, "cannot install the cluster; nothing was changed");
    for (index, target) in targets.iter().enumerate() {
        if let Some(problem) =
            target.problem(package, state).or_else(|| target.clash(&targets[..index]))
        {
            failure = failure.note(format!("{}: {problem}", target.machine.destination));
        }
    }
    if failure.notes.is_empty() { Ok(()) } else { Err(failure) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(id: u8) -> Target {
        let address = format!("10.0.0.{id}");
        let facts = Facts {
            hostname: format!("host-{id}"),
            has_systemd: true,
            is_installed: true,
            addresses: vec![address.parse().unwrap()],
            ..Facts::default()
        };
        let machine = Machine { destination: format!("root@{address}"), address, config: None };
        Target { machine, facts, replica: Some(id.into()), runs_agent: true }
    }

    #[test]
    fn each_problem_names_its_machine() {
        let problems = |change: fn(&mut Target)| {
            let mut targets = [target(1), target(2)];
            change(&mut targets[1]);
            check(&targets, None, None).err().map(|failure| failure.notes.join("\n"))
        };
        let says = |change, words: &str| {
            let text = problems(change).unwrap();
            assert!(text.starts_with("root@10.0.0.2: ") && text.contains(words), "{text}");
        };
        says(|one| one.facts.has_systemd = false, "systemd");
        says(|one| one.facts.is_installed = false, "--package");
        says(|one| one.facts.replica = Some("ln_1".into()), "holds other data");
        says(|one| one.facts.agent = Some("ln_1".into()), "another cluster");
        says(|one| one.facts.hostname = "host-1".into(), "different names");
        says(|one| one.machine.address = "192.0.2.1".into(), "cannot listen");
        says(|one| (one.replica, one.machine.address) = (None, "10.0.0.1".into()), "same machine");
        assert_eq!(problems(|_| ()), None);
        assert_eq!(problems(|one| one.machine.address = "host-2.test".into()), None);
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
