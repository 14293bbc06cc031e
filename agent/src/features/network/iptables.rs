//! Lets the cluster network's traffic past the iptables rules of the engine and the host.
//!
//! An `accept` in one table does not override a `drop` in another, so these rules must be in iptables' own tables. They
//! only accept. The rules in [`super::rules`] decide what is dropped.

use std::{fmt::Write as _, io};

use palisade_node_config::network::Cidr;
use palisade_router::discovery::LOCAL_ADDRESSES;
use palisade_wireguard::DEVICE;

use super::program;
use crate::system::links::BRIDGE_PREFIX;

/// A chain of ours, and the built-in chain that leads to it.
struct Hook {
    table: &'static str,
    from: &'static str,
    chain: &'static str,
    /// As `iptables-save` prints them.
    rules: Vec<String>,
}

const FORWARD: (&str, &str, &str) = ("filter", "FORWARD", "PALISADE-FORWARD");
/// It does the work of the engine's own rule, which a firewall reload removes. So it comes after all other rules.
const OUTBOUND: (&str, &str, &str) = ("filter", "FORWARD", "PALISADE-OUTBOUND");
/// The bridges of the engines' other networks, to which [`OUTBOUND`] opens no way.
const OTHER_BRIDGES: [&str; 4] = ["docker+", "br-+", "podman+", "cni-podman+"];
const INPUT: (&str, &str, &str) = ("filter", "INPUT", "PALISADE-INPUT");
const RAW: (&str, &str, &str) = ("raw", "PREROUTING", "PALISADE-RAW");
/// Docker keeps this chain first in `FORWARD`, and leaves its rules alone.
const DOCKER_USER: &str = "DOCKER-USER";

fn hooks(range: Cidr) -> [Hook; 4] {
    let hook = |(table, from, chain), accepted: Vec<String>| {
        let rules = accepted.iter().map(|rule| format!("{rule} -j ACCEPT")).collect();
        Hook { table, from, chain, rules }
    };
    let bridges = format!("{BRIDGE_PREFIX}+");
    let forward = vec![
        format!("-o {bridges}"),
        format!("-i {bridges} -o {DEVICE}"),
        format!("-i {bridges} -m conntrack --ctstate DNAT"),
    ];
    let input = vec![
        format!("-i {bridges} -m conntrack --ctstate DNAT --ctorigdst {LOCAL_ADDRESSES}"),
        format!("-i {DEVICE}"),
    ];
    // Docker 28 drops packets for a container that do not come from its own bridge.
    let raw = vec![format!("-d {range} -i {DEVICE}"), format!("-d {range} -i {bridges}")];
    let mut outbound = hook(OUTBOUND, vec![format!("-i {bridges}")]);
    outbound.rules.splice(..0, OTHER_BRIDGES.map(|name| format!("-o {name} -j RETURN")));
    [hook(FORWARD, forward), outbound, hook(INPUT, input), hook(RAW, raw)]
}

/// The lines of one table in the output of `iptables-save`.
pub(super) fn lines_of<'a>(saved: &'a str, table: &str) -> Vec<&'a str> {
    let lines = saved.lines().skip_while(|line| line.strip_prefix('*') != Some(table));
    lines.take_while(|line| *line != "COMMIT").collect()
}

/// Whether a rule has no condition, and so stands for a policy.
fn refuses_all(rule: &str) -> bool {
    let rest =
        rule.strip_prefix("-m comment --comment ").and_then(|rest| match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once("\" "),
            None => rest.split_once(' '),
        });
    let mut words = rest.map_or(rule, |(_, rest)| rest).split(' ');
    words.next() == Some("-j") && matches!(words.next(), Some("DROP" | "REJECT"))
}

impl Hook {
    /// The input of `iptables-restore` that adds what is missing. Empty if nothing is.
    fn repair(&self, saved: &str) -> String {
        let (Self { table, chain, .. }, mut script) = (self, String::new());
        let lines = lines_of(saved, table);
        let rules_of = |chain: &str| {
            let prefix = format!("-A {chain} ");
            lines.iter().filter_map(|line| line.strip_prefix(&prefix)).collect::<Vec<_>>()
        };
        if rules_of(chain) != self.rules {
            let _ = writeln!(script, ":{chain} - [0:0]");
            self.rules.iter().for_each(|rule| _ = writeln!(script, "-A {chain} {rule}"));
        }
        let is_last = *chain == OUTBOUND.2;
        let has_docker =
            !is_last && rules_of(self.from).contains(&format!("-j {DOCKER_USER}").as_str());
        let from = if has_docker { DOCKER_USER } else { self.from };
        let (present, jump) = (rules_of(from), format!("-j {chain}"));
        if !present.contains(&jump.as_str()) {
            // The operator's own rules in Docker's chain still come first.
            let earlier = present.iter().take_while(|rule| match is_last {
                true => !refuses_all(rule),
                false => has_docker && **rule != "-j RETURN",
            });
            let _ = writeln!(script, "-I {from} {} {jump}", earlier.count() + 1);
        }
        if script.is_empty() { script } else { format!("*{table}\n{script}COMMIT\n") }
    }
}

async fn restore(script: &str) -> io::Result<()> {
    program::run("iptables-restore", &["--wait", "5", "--noflush"], script).await.map(drop)
}

/// Adds the rules that are missing, and returns whether any was.
pub(super) async fn install(range: Cidr) -> io::Result<bool> {
    let saved = program::run("iptables-save", &[], "").await?;
    let [forward, outbound, input, raw] = hooks(range).map(|hook| hook.repair(&saved));
    if !raw.is_empty()
        && let Err(error) = restore(&raw).await
    {
        // A kernel can lack this table, and then it has no rule that is in the way.
        if !lines_of(&saved, RAW.0).is_empty() {
            return Err(error);
        }
        tracing::debug!(%error, "cannot use the raw table of iptables");
    }
    // The position of the outbound jump does not count the other one.
    let script = outbound + &forward + &input;
    if !script.is_empty() {
        restore(&script).await?;
    }
    Ok(!script.is_empty())
}

pub(super) async fn remove() -> io::Result<()> {
    let (saved, mut script) = (program::run("iptables-save", &[], "").await?, String::new());
    for (table, _, chain) in [FORWARD, OUTBOUND, INPUT, RAW] {
        let lines = lines_of(&saved, table);
        if lines.iter().any(|line| line.starts_with(&format!(":{chain} "))) {
            let jumps = lines.iter().filter(|line| line.ends_with(&format!(" -j {chain}")));
            let jumps: String = jumps.map(|line| line.replacen("-A", "-D", 1) + "\n").collect();
            let _ = write!(script, "*{table}\n{jumps}-F {chain}\n-X {chain}\nCOMMIT\n");
        }
    }
    if script.is_empty() { Ok(()) } else { restore(&script).await }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outbound_traffic_passes_after_the_operators_rules_and_before_a_final_refusal() {
        let [_, outbound, ..] = hooks("10.208.0.0/12".parse().unwrap());
        for last in
            ["", "-A FORWARD -j REJECT\n", "-A FORWARD -m comment --comment \"the rest\" -j DROP\n"]
        {
            let script = outbound
                .repair(&format!("*filter\n-A FORWARD -d 192.0.2.9/32 -j DROP\n{last}COMMIT\n"));
            assert!(script.contains("-I FORWARD 2 -j PALISADE-OUTBOUND\n"), "{script}");
            assert_eq!(outbound.repair(&script.replace("-I FORWARD 2", "-A FORWARD")), "");
        }
    }

    #[test]
    fn the_jump_follows_the_operators_rules_in_dockers_chain() {
        let [forward, ..] = hooks("10.208.0.0/12".parse().unwrap());
        let docker = "*filter\n-A FORWARD -j DOCKER-USER\n-A DOCKER-USER -s 192.0.2.9/32 -j DROP\n\
                      -A DOCKER-USER -j RETURN\nCOMMIT\n";
        assert!(forward.repair(docker).contains("-I DOCKER-USER 2 -j PALISADE-FORWARD\n"));
        let plain = forward.repair("*filter\n-A FORWARD -j REJECT\nCOMMIT\n");
        assert!(plain.contains("-I FORWARD 1 -j PALISADE-FORWARD\n"));
        assert_eq!(forward.repair(&plain.replace("-I FORWARD 1", "-A FORWARD")), "");
    }
}
