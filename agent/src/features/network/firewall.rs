//! Reports what a firewall reload has broken and the agent cannot restore. It only reads, and needs no cluster network.
//!
//! An engine can be set up to add no rules. So a rule counts as lost only if it has been seen since the node booted.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::atomic::Ordering,
    time::Duration,
};

use palisade_node_config::{
    instance::{NETWORK, companion_id},
    network::Cidr,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{Network, iptables::lines_of, lock, nft, program};
use crate::{
    driver::{Problem, boot_id_or_empty},
    system::{durable, links::BRIDGE_PREFIX},
};

/// Holds [`Seen`], in the data directory.
const FILE: &str = "engine-rules.json";
const POLL_EVERY: Duration = Duration::from_secs(2);
/// Legacy iptables shows no sign of a change.
const READ_EVERY: Duration = Duration::from_secs(30);
/// The rules through which each engine's other rules are reached: a table, a chain, and the start of a target.
const JUMPS: [(&str, &str, &str); 5] = [
    ("filter", "FORWARD", "DOCKER"),
    ("nat", "PREROUTING", "DOCKER"),
    ("filter", "FORWARD", "NETAVARK"),
    ("nat", "POSTROUTING", "NETAVARK"),
    ("filter", "FORWARD", "CNI-FORWARD"),
];
const ENGINE_TABLES: [&str; 2] = ["inet netavark", "ip docker-bridges"];

/// The running containers that have an address, by instance id.
type Containers = BTreeMap<String, IpAddr>;

/// The output of `iptables-save` and of `nft list ruleset`.
struct Rules {
    iptables: String,
    nft: String,
}

/// What an engine has in the firewall.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Seen {
    boot: String,
    entries: BTreeSet<String>,
    /// The instances to which a NAT rule leads.
    published: BTreeSet<String>,
}

async fn output(name: &str, args: &[&str]) -> io::Result<String> {
    if program::find(name).is_some() {
        program::run(name, args, "").await
    } else {
        Ok(String::new())
    }
}

impl Rules {
    async fn read() -> io::Result<Self> {
        let iptables = output("iptables-save", &[]).await?;
        Ok(Self { iptables, nft: output("nft", &["--terse", "list", "ruleset"]).await? })
    }

    /// The name and the text of each table of nftables.
    fn tables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.nft
            .split("\ntable ")
            .filter_map(|text| text.trim_start_matches("table ").split_once(" {"))
    }

    fn of_engine(&self, containers: &Containers) -> Seen {
        let mut seen = Seen::default();
        for (table, chain, target) in JUMPS {
            let (start, jump) = (format!("-A {chain} "), format!("-j {target}"));
            let is_it = |line: &&str| line.starts_with(&start) && line.contains(&jump);
            if lines_of(&self.iptables, table).iter().any(is_it) {
                seen.entries.insert(format!("{target} in table {table}"));
            }
        }
        let tables = self.tables().filter(|(name, _)| ENGINE_TABLES.contains(name));
        seen.entries.extend(tables.map(|(name, _)| format!("table {name}")));
        let words = self.iptables.split_whitespace().chain(self.nft.split_whitespace());
        let targets: BTreeSet<IpAddr> =
            words.filter_map(|word| word.split_once(':')?.0.parse().ok()).collect();
        let published = containers.iter().filter(|(_, address)| targets.contains(address));
        seen.published = published.map(|(id, _)| id.clone()).collect();
        seen
    }

    /// A table of the operator's that drops by default, and has no rule that could be for the cluster network.
    fn blocker(&self, range: Cidr) -> Option<String> {
        let range = range.to_string();
        let exempt = ["chain FORWARD", "chain INPUT", BRIDGE_PREFIX, "ifname @", &range];
        let drops = |line: &str| {
            line.contains("policy drop")
                && (line.contains("hook forward") || line.contains("hook input"))
        };
        let (name, _) = self.tables().find(|(name, text)| {
            (name.starts_with("ip ") || name.starts_with("inet "))
                && text.lines().any(drops)
                && !exempt.iter().any(|word| text.contains(word))
        })?;
        Some(format!(
            "the nftables table {name} drops the cluster network's traffic; accept input from, and forwarding from \
             and to, \"{BRIDGE_PREFIX}*\" and \"palisade-wg\" there"
        ))
    }
}

impl Seen {
    /// Adds what is there now, and describes what no longer is.
    fn update(&mut self, rules: &Rules, containers: &Containers) -> Option<String> {
        let now = rules.of_engine(containers);
        self.published.retain(|id| containers.contains_key(id));
        let mut lost = Vec::from_iter(&self.entries - &now.entries);
        if !self.published.is_subset(&now.published) {
            lost.push("NAT for published ports".to_owned());
        }
        self.entries.extend(now.entries);
        self.published.extend(now.published);
        (!lost.is_empty()).then(|| {
            format!(
                "the container engine's rules were removed ({}), so published ports and containers outside the \
                 cluster network can fail; restart Docker, or run `podman network reload --all`",
                lost.join(", ")
            )
        })
    }
}

impl Network {
    fn running_containers(&self) -> Containers {
        let Some(driver) = self.containers() else { return Containers::new() };
        let ids = lock(&self.present).clone();
        let address = |id: &str| {
            driver.address_of(&companion_id(id, NETWORK)).or_else(|| driver.address_of(id))
        };
        ids.into_iter().filter_map(|id| address(&id).map(|address| (id, address))).collect()
    }

    /// Calls `report` with the firewall's problem whenever that may have changed.
    pub(crate) async fn watch_firewall(&self, report: impl Fn(Option<Problem>)) {
        if !rustix::process::geteuid().is_root() || self.containers().is_none() {
            return;
        }
        let (mut read_for, mut due, mut last, mut own_rules) = (None, Instant::now(), None, 0);
        let (mut seen, mut is_first) = (self.seen_before(), true);
        loop {
            sleep(POLL_EVERY).await;
            let containers = self.running_containers();
            if !std::mem::take(&mut is_first) && containers.is_empty() {
                (read_for, last) = (None, None);
                report(None);
                continue;
            }
            let state = Some((nft::generation().ok(), containers.clone()));
            if state == read_for && Instant::now() < due {
                continue;
            }
            (read_for, due) = (state, Instant::now() + READ_EVERY);
            let rules = match Rules::read().await {
                Ok(rules) => rules,
                Err(error) => {
                    tracing::warn!(%error, "cannot check the node's firewall");
                    continue;
                }
            };
            let count = rules.iptables.matches("-j PALISADE-").count();
            if count < std::mem::replace(&mut own_rules, count) {
                self.reloads.fetch_add(1, Ordering::SeqCst);
                self.ask();
            }
            // An engine removes a container's rules just before it reports its end, so a result must repeat.
            let found = self.judge(&rules, &containers, &mut seen);
            if found == last {
                report(found.map(|why| Problem::new("FIREWALL_BLOCKS_CONTAINERS", why)));
            } else {
                (read_for, last) = (None, found);
            }
        }
    }

    fn judge(&self, rules: &Rules, containers: &Containers, seen: &mut Seen) -> Option<String> {
        let before = seen.clone();
        let lost = seen.update(rules, containers);
        let save =
            || durable::replace(&self.data_dir.join(FILE), &serde_json::to_vec(&*seen)?, 0o600);
        if *seen != before
            && let Err(error) = save()
        {
            tracing::warn!(%error, "cannot record the engine's firewall rules");
        }
        let blocker = self.plan().range.and_then(|range| rules.blocker(range));
        blocker.into_iter().chain(lost).reduce(|first, second| format!("{first}. Also, {second}"))
    }

    fn seen_before(&self) -> Seen {
        let read = || -> io::Result<Option<Seen>> {
            let bytes = durable::read(&self.data_dir.join(FILE))?;
            Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
        };
        let stored = read().unwrap_or_else(|error| {
            tracing::warn!(file = FILE, %error, "ignoring a file that cannot be read");
            None
        });
        let boot = boot_id_or_empty();
        stored.filter(|seen| seen.boot == boot).unwrap_or(Seen { boot, ..Seen::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rule_that_was_there_can_be_lost() {
        let filter = "*filter\n-A FORWARD -j DOCKER-USER\nCOMMIT\n";
        let nat = "*nat\n-A DOCKER -j DNAT --to-destination 172.17.0.2:80\nCOMMIT\n";
        let mut seen = Seen::default();
        let mut lost = |text: &str, id: &str| {
            let rules = Rules { iptables: text.to_owned(), nft: String::new() };
            seen.update(&rules, &[(id.to_owned(), [172, 17, 0, 2].into())].into())
        };
        assert_eq!((lost("", "a"), lost(&[filter, nat].concat(), "a")), (None, None));
        assert!(lost(nat, "a").unwrap().contains("(DOCKER in table filter)"));
        assert!(lost(filter, "a").unwrap().contains("(NAT for published ports)"));
        assert_eq!(lost(filter, "b"), None);
    }

    #[test]
    fn a_table_that_drops_by_default_must_name_the_network() {
        let blocks = |chain: &str, rule: &str| {
            let nft = format!(
                "table ip filter {{\n chain {chain} {{\n type filter hook forward priority 0; policy drop;\n {rule}\n }}\n}}"
            );
            Rules { iptables: String::new(), nft }
                .blocker("10.208.0.0/12".parse().unwrap())
                .is_some()
        };
        assert!(
            blocks("forward", "")
                && !blocks("FORWARD", "")
                && !blocks("forward", "iifname \"palbr*\" accept")
        );
    }
}
