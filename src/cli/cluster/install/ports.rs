//! Checks that the machines reach each other's ports, and says how to open those that they do not.

use palisade_cli::output::{self, Exit, Failure, Outcome};
use palisade_provider::bootstrap::quote;
use serde_json::json;

use super::{
    check::Target,
    host::value_of,
    probe::{Endpoint, FINDINGS, Finding, Protocol},
};

/// Where agents send the standby copies of volumes.
const FAILOVER_PORT: u16 = 7421;

/// The ports that the machines use between them.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub peer: u16,
    pub api: u16,
    /// `None` without a cluster network.
    pub wireguard: Option<u16>,
}

/// One machine's attempt to reach a port of another.
struct Attempt {
    from: String,
    to: Endpoint,
    finding: Finding,
}

/// What a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Replica,
    Network,
    Failover,
}

impl Ports {
    fn purpose(self, endpoint: &Endpoint) -> Purpose {
        match endpoint.protocol {
            Protocol::Udp => Purpose::Network,
            Protocol::Tcp if [self.peer, self.api].contains(&endpoint.port) => Purpose::Replica,
            Protocol::Tcp => Purpose::Failover,
        }
    }

    fn served_by(self, target: &Target) -> Vec<Endpoint> {
        let endpoint =
            |protocol, port| Endpoint { protocol, host: target.machine.address.clone(), port };
        let mut served = Vec::new();
        if target.replica.is_some() {
            served.extend([endpoint(Protocol::Tcp, self.peer), endpoint(Protocol::Tcp, self.api)]);
        }
        if let Some(port) = self.wireguard
            && target.runs_agent
        {
            served.push(endpoint(Protocol::Udp, port));
        }
        if target.runs_agent && ![self.peer, self.api].contains(&FAILOVER_PORT) {
            served.push(endpoint(Protocol::Tcp, FAILOVER_PORT));
        }
        served
    }

    fn is_needed_by(self, target: &Target, endpoint: &Endpoint) -> bool {
        match self.purpose(endpoint) {
            _ if endpoint.host == target.machine.address => false,
            Purpose::Replica => endpoint.port == self.api || target.replica.is_some(),
            Purpose::Network | Purpose::Failover => target.runs_agent,
        }
    }
}

fn script(flags: &str, endpoints: &[Endpoint]) -> String {
    format!("exec palisade cluster probe-ports {flags} {}", quote(&json!(endpoints).to_string()))
}

fn findings(target: &Target, text: &str) -> Outcome<Vec<Finding>> {
    serde_json::from_str(text).map_err(|error| {
        Failure::caused(format!("cannot check the ports of {}", target.machine.destination), &error)
    })
}

/// Fails if a replica cannot be reached, and notes where the cluster network or failover would not work.
pub(super) async fn check(targets: &mut [Target], ports: Ports) -> Outcome {
    if targets.len() == 1 {
        return Ok(());
    }

    output::say("checking the ports between the machines");
    let attempts = try_all(targets, ports).await?;
    let blocked = blocked(&attempts);
    let notes: Vec<String> = targets.iter().flat_map(|target| advice(target, &blocked)).collect();
    let is_blocked = |purpose| blocked.iter().any(|attempt| ports.purpose(&attempt.to) == purpose);
    if is_blocked(Purpose::Replica) {
        let failure = Failure::new(Exit::Unavailable, "the machines cannot reach each other");
        return Err(Failure { notes, ..failure });
    }
    for Attempt { from, to, .. } in &blocked {
        if ports.purpose(to) == Purpose::Network
            && let Some(target) =
                targets.iter_mut().find(|target| target.machine.address == to.host)
        {
            target.facts.network_problem =
                Some(format!("{from} cannot reach its port {}/udp", to.port));
        }
    }
    if is_blocked(Purpose::Failover) {
        output::say(format!(
            "note: only volumes with failover need port {FAILOVER_PORT}/tcp, which is closed"
        ));
    }
    notes.iter().for_each(output::say);
    Ok(())
}

async fn try_all(targets: &[Target], ports: Ports) -> Outcome<Vec<Attempt>> {
    let mut listeners = Vec::new();
    let mut listening = Vec::new();
    for target in targets {
        let served = ports.served_by(target);
        let listen = script("--listen", &served);
        let (listener, printed) =
            target.machine.start("listen on the ports", &listen, FINDINGS).await?;
        listeners.push(listener);

        for (endpoint, finding) in served.into_iter().zip(findings(target, &printed)?) {
            match (finding.error, ports.purpose(&endpoint)) {
                // WireGuard ignores these probes. Nodes that run it probe each other.
                (Some(_), Purpose::Network) => {}
                // An agent has the port, or will take another. Each pair reports whether it connects.
                (Some(_), Purpose::Failover) => {}
                (Some(error), Purpose::Replica) if target.facts.replica.is_none() => {
                    let Endpoint { host, port, .. } = endpoint;
                    let detail =
                        format!("a replica cannot listen on port {port} of {host}: {error}");
                    return Err(Failure::new(Exit::Conflict, detail));
                }
                _ => listening.push(endpoint),
            }
        }
    }

    let mut attempts = Vec::new();
    for target in targets {
        let mut needed = listening.clone();
        needed.retain(|endpoint| ports.is_needed_by(target, endpoint));
        let printed = target.machine.run("check the ports", &script("", &needed), &[]).await?;
        let found = findings(target, value_of(&printed, FINDINGS).unwrap_or_default())?;
        for (to, finding) in needed.into_iter().zip(found) {
            attempts.push(Attempt { from: target.machine.address.clone(), to, finding });
        }
    }

    for listener in listeners {
        listener.stop().await?;
    }
    Ok(attempts)
}

/// The failures that matter. WireGuard needs only one direction, as with a node behind NAT.
fn blocked(attempts: &[Attempt]) -> Vec<&Attempt> {
    let (mut failed, passed): (Vec<&Attempt>, Vec<&Attempt>) =
        attempts.iter().partition(|attempt| attempt.finding.error.is_some());
    failed.retain(|attempt| {
        let works_in_reverse = passed.iter().any(|other| {
            other.to.protocol == Protocol::Udp
                && other.from == attempt.to.host
                && other.to.host == attempt.from
        });
        attempt.to.protocol == Protocol::Tcp || !works_in_reverse
    });
    failed
}

/// What does not reach a machine, and how to let it in.
fn advice(target: &Target, blocked: &[&Attempt]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut commands = Vec::new();
    for Attempt { from, to, finding } in blocked.iter().copied() {
        if to.host != target.machine.address {
            continue;
        }
        let error = finding.error.as_deref().unwrap_or_default();
        lines.push(format!(
            "{from} cannot reach {} on port {}/{}: {error}",
            to.host,
            to.port,
            to.protocol.name()
        ));
        if let Some(firewall) = target.facts.firewall
            && finding.source.is_some()
        {
            commands.push(format!("  {}", firewall.allow(to.protocol, to.port, finding.source)));
        }
    }

    let name = &target.machine.destination;
    if let Some(firewall) = target.facts.firewall
        && !commands.is_empty()
    {
        lines.push(format!("{name} has a firewall; {}", firewall.instruction()));
        lines.append(&mut commands);
    } else if !lines.is_empty() {
        lines.push(format!("check the address of {name}, and your provider's firewall"));
    }
    lines
}

/// Prints how to open TCP ports to clients outside the cluster, if the machine has a firewall.
pub(super) fn advise_public(target: &Target, purpose: &str, ports: &[u16]) {
    let Some(firewall) = target.facts.firewall else { return };
    let name = &target.machine.destination;
    output::say(format!(
        "{name} has a firewall; unless it is open for {purpose}, {}",
        firewall.instruction()
    ));
    for port in ports {
        output::say(format!("  {}", firewall.allow(Protocol::Tcp, *port, None)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_agents_port_for_failover_is_not_taken_for_a_replicas() {
        assert_eq!(FAILOVER_PORT, palisade_node_config::failover::DEFAULT_PORT);
        let endpoint = Endpoint { protocol: Protocol::Tcp, host: "a".into(), port: FAILOVER_PORT };
        let ports = Ports { peer: 7411, api: 7401, wireguard: None };
        assert_eq!(ports.purpose(&endpoint), Purpose::Failover);
        assert_eq!(Ports { api: FAILOVER_PORT, ..ports }.purpose(&endpoint), Purpose::Replica);
    }

    #[test]
    fn only_wireguard_works_with_one_direction_closed() {
        let count = |protocol, reverse_error: Option<&str>| {
            let attempt = |from: &str, to: &str, error: Option<&str>| Attempt {
                from: from.into(),
                to: Endpoint { protocol, host: to.into(), port: 1 },
                finding: Finding { error: error.map(str::to_owned), source: None },
            };
            let attempts = [attempt("a", "b", Some("timed out")), attempt("b", "a", reverse_error)];
            blocked(&attempts).len()
        };
        assert_eq!(count(Protocol::Udp, None), 0);
        assert_eq!(count(Protocol::Udp, Some("timed out")), 2);
        assert_eq!(count(Protocol::Tcp, None), 1);
    }
}
