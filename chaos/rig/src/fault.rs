//! The faults of the rig: their names, and how long they last.

use serde::{Deserialize, Serialize};

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// SIGKILL of one replica, and its start some time later.
    Kill,
    /// SIGSTOP of one replica, and SIGCONT some time later.
    Pause,
    /// SIGKILL of all replicas at once, and their start some time later.
    KillAll,
    /// The disk of one replica is cut off, then the process ends.
    PowerCut,
    /// The same for all replicas at once.
    PowerAll,
    /// One replica's disk is full.
    FullDisk,
    /// A competing writer slows one replica's disk.
    SlowDisk,
    /// One replica's writes and syncs block for some time.
    StallDisk,
    /// A file of one replica is damaged while it is down.
    Damage,
    /// One replica runs with a clock that is wrong, and jumps.
    Clock,
    /// Replicas are cut from each other.
    Partition,
    /// Bytes are lost one way only.
    OneWay,
    /// Packets are dropped in the networks of the replicas.
    Packets,
    /// Network latency increases.
    Delay,
    /// Bytes come in bursts.
    Stutter,
    /// Connections are closed abruptly.
    Reset,
    /// Data on an old connection arrives after data on the connection that replaced it.
    Overtake,
    /// A replica joins and another one is removed.
    Change,
    /// A replica is lost with its data, and another one takes its place.
    Replace,
    /// Leadership is transferred to another replica.
    Transfer,
    /// A replica is drained for some time.
    Drain,
    /// All replicas are stopped and started again with the next binary, one after the other.
    Roll,
    /// SIGKILL of one agent, and its start some time later.
    KillAgent,
    /// An agent is cut from all replicas.
    CutAgent,
    /// A variable of a database changes.
    Update,
    /// A database's memory limit falls, so that its instance is replaced.
    Resize,
    /// A database's instance is restarted.
    Restart,
    /// A database's node is drained without force and with it, and uncordoned.
    DrainNode,
    /// A database's workload is removed and created again while its node is lost.
    Recreate,
    /// SIGKILL of a container engine, and its start some time later.
    KillEngine,
    /// SIGKILL of the leader, and its start some time later.
    KillLeader,
    /// SIGKILL of the replica that orders a certificate, before it learns the order's URL.
    KillOrder,
    /// SIGKILL of that replica, and of the leader, at each step of an order.
    KillSteps,
    /// The CA closes all connections during an order and a renewal.
    CaDown,
    /// The CA responds to a renewal with 429 and Retry-After.
    CaLimit,
    /// A new host's DNS record points elsewhere, and is then corrected.
    WrongDns,
    /// Another workload gets a new route.
    ChangeRoute,
    /// SIGTERM or SIGKILL of every agent, then a restart.
    #[serde(rename = "agent-restart")]
    RestartAgents,
    /// Every agent restarts with another binary, and replaces its router.
    #[serde(rename = "upgrade")]
    UpgradeRouter,
    /// The certificates of the hosts under load are renewed.
    Renew,
    /// A rolling update of the workload under load.
    Rollout,
    /// The node of an instance is drained, and uncordoned.
    Evacuate,
    /// SIGKILL of all replicas and of every process on the nodes; only the agents start again.
    Reboot,
    /// SIGKILL of every router.
    KillRouter,
    /// Every node's nftables rules are flushed, and its bridge filtering is turned off.
    FlushRules,
    /// A link gets an MTU of 1,300, and drops ICMP and fragments.
    SmallMtu,
    /// A firewall drops WireGuard's packets, and then passes them again.
    BlockPort,
    /// The network's range is widened while a node can open no connection to a replica.
    BadRange,
    /// A node's address changes.
    MoveNode,
    /// A node is removed while its router and containers keep running.
    RemoveNode,
    /// `up` on an empty cluster ends with a working HTTPS URL.
    FirstUp,
    /// `up` with nothing changed writes and restarts nothing.
    SameUp,
    /// One line of code changes; only its layer is sent, and the migration runs once.
    ChangeCode,
    /// A migration fails, and nothing that serves changes.
    BadMigration,
    /// SIGKILL of the CLI during the migration.
    KillCli,
    /// SIGKILL of the CLI while it sends an image.
    CutUpload,
    /// Wrong variables, cycles, folders, names and placements, and two deploys at once.
    BadInput,
    /// The app is rolled back.
    #[serde(rename = "rollback")]
    RollBack,
    /// The same files run as a second app.
    Staging,
    /// Services are removed from the file and added back, and keep their data.
    Prune,
    /// `down` keeps the data, and `down --volumes` keeps only `./data`.
    Down,
    /// SIGSTOP of the backup store, and SIGCONT some time later.
    HangStore,
}

/// Faults that do not overlap each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Faults in replicas' processes, disks and clocks.
    Replicas,
    /// Network faults.
    Network,
    /// Membership changes.
    Members,
    /// Agent faults.
    Agents,
}

/// How a fault's target is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Aim {
    /// The leader in half of all cases, or any replica.
    LeaderOrReplica,
    Replica,
    All,
    Agent,
}

struct About {
    fault: Fault,
    name: &'static str,
    describe: &'static str,
    lane: Lane,
    aim: Aim,
    /// Minimum and maximum duration.
    lasts_ms: (u64, u64),
    /// Minimum recovery time after the fault.
    rest_ms: u64,
}

const fn about(
    fault: Fault,
    name: &'static str,
    lane: Lane,
    aim: Aim,
    lasts_ms: (u64, u64),
    rest_ms: u64,
    describe: &'static str,
) -> About {
    About { fault, name, describe, lane, aim, lasts_ms, rest_ms }
}

use Aim::{Agent, All, LeaderOrReplica, Replica};
use Lane::{Agents, Members, Network, Replicas};

#[rustfmt::skip]
const TABLE: [About; 24] = [
    about(Fault::Kill, "kill", Replicas, LeaderOrReplica, (100, 2000), 1500,
        "SIGKILL of one replica (the leader half the time), then a restart"),
    about(Fault::Pause, "pause", Replicas, LeaderOrReplica, (500, 5000), 1000,
        "SIGSTOP of one replica (the leader half the time); SIGCONT after 0.5 to 5 s"),
    about(Fault::KillAll, "kill-all", Replicas, All, (100, 1500), 2500,
        "SIGKILL of all replicas at once, then a restart"),
    about(Fault::PowerCut, "power-cut", Replicas, LeaderOrReplica, (100, 1500), 1500,
        "power loss on one replica: its file system is shut down without a flush; SIGKILL, remount, restart"),
    about(Fault::PowerAll, "power-all", Replicas, All, (100, 1000), 2500,
        "power loss on all replicas at once"),
    about(Fault::FullDisk, "full-disk", Replicas, LeaderOrReplica, (1000, 4000), 1000,
        "one replica's file system is filled completely, or to less than its reserve"),
    about(Fault::SlowDisk, "slow-disk", Replicas, LeaderOrReplica, (1000, 4000), 500,
        "another writer continuously writes and syncs on one replica's file system"),
    about(Fault::StallDisk, "stall-disk", Replicas, LeaderOrReplica, (300, 3000), 1000,
        "one replica's file system is frozen: writes and syncs block until it is thawed"),
    about(Fault::Damage, "damage", Replicas, Replica, (200, 1000), 2500,
        "bit flip, zeroed page or truncated file on a stopped replica; it is repaired if it refuses to start"),
    about(Fault::Clock, "clock", Replicas, LeaderOrReplica, (1500, 4000), 1500,
        "one replica runs with a wrong, jumping wall clock (libfaketime), then with the correct one"),
    about(Fault::Partition, "partition", Network, LeaderOrReplica, (500, 5000), 500,
        "replicas are partitioned in one of four shapes, with agents on either side (proxy: traffic is held)"),
    about(Fault::OneWay, "one-way", Network, LeaderOrReplica, (500, 5000), 500,
        "traffic to a replica, from it, or on one link is held in one direction (proxy)"),
    about(Fault::Packets, "packets", Network, LeaderOrReplica, (500, 5000), 500,
        "nftables drops packets: the same partitions, or all that comes in to one replica's ports"),
    about(Fault::Delay, "delay", Network, LeaderOrReplica, (1000, 5000), 500,
        "5 to 150 ms of latency, and up to as much jitter, on one replica's links or on all (proxy)"),
    about(Fault::Stutter, "stutter", Network, LeaderOrReplica, (1000, 4000), 500,
        "one replica's links stall and resume every 50 to 400 ms (proxy)"),
    about(Fault::Reset, "reset", Network, LeaderOrReplica, (200, 2000), 500,
        "all connections of one replica are closed every 250 ms (proxy)"),
    about(Fault::Overtake, "overtake", Network, LeaderOrReplica, (400, 3000), 500,
        "one replica's connections drop on the dialling side; their data arrives after that of newer ones (proxy)"),
    about(Fault::Change, "change", Members, LeaderOrReplica, (12_000, 12_000), 1000,
        "a replica joins; once it is a voter, another one is removed"),
    about(Fault::Replace, "replace", Members, Replica, (12_000, 12_000), 1000,
        "SIGKILL of one replica and loss of its data; a new replica replaces it"),
    about(Fault::Transfer, "transfer", Members, All, (300, 300), 1000,
        "leadership is transferred to another replica"),
    about(Fault::Drain, "drain", Members, LeaderOrReplica, (1000, 4000), 1000,
        "a replica is drained, and undrained later"),
    about(Fault::Roll, "roll", Members, All, (8000, 8000), 1000,
        "rolling upgrade: each replica in turn is stopped and restarted with the --bin-next binary"),
    about(Fault::KillAgent, "kill-agent", Agents, Agent, (100, 3000), 1500,
        "SIGKILL of one agent, then a restart"),
    about(Fault::CutAgent, "cut-agent", Agents, Agent, (500, 5000), 1000,
        "an agent is partitioned from all replicas (proxy)"),
];

/// Faults that only the scenarios use. Scenarios plan their own steps, so these have no lane, target or duration.
#[rustfmt::skip]
const SCENARIOS: [(Fault, &str, &str); 38] = [
    (Fault::Update, "update", "one environment variable changes"),
    (Fault::Resize, "resize", "the memory limit falls, which replaces the instance"),
    (Fault::Restart, "restart", "the instance is restarted"),
    (Fault::DrainNode, "drain-node", "the node is drained, which must block; then drained by force, and uncordoned"),
    (Fault::Recreate, "recreate", "the node is lost, the workload is removed and created again, and the node returns"),
    (Fault::KillEngine, "kill-engine", "SIGKILL of the node's dockerd, then a restart"),
    (Fault::KillLeader, "kill-leader", "SIGKILL of the leader, then a restart"),
    (Fault::KillOrder, "kill-order", "SIGKILL of the replica that orders a certificate, before it learns the order's URL"),
    (Fault::KillSteps, "kill-steps", "SIGKILL of that replica, and of the leader, at each step of an order"),
    (Fault::CaDown, "ca-down", "the CA closes all connections during an order and a renewal"),
    (Fault::CaLimit, "ca-limit", "the CA responds to a renewal with 429 and Retry-After"),
    (Fault::WrongDns, "wrong-dns", "a new host's DNS record points elsewhere, and is then corrected"),
    (Fault::ChangeRoute, "change-route", "another workload gets a new route"),
    (Fault::RestartAgents, "agent-restart", "SIGTERM or SIGKILL of every agent, then a restart"),
    (Fault::UpgradeRouter, "upgrade", "every agent restarts with another binary, and replaces its router"),
    (Fault::Renew, "renew", "the certificates of the hosts under load are renewed"),
    (Fault::Rollout, "rollout", "a rolling update of the workload under load"),
    (Fault::Evacuate, "evacuate", "the node of an instance is drained, and uncordoned"),
    (Fault::Reboot, "reboot", "SIGKILL of all replicas and of every process on the nodes; only the agents start again"),
    (Fault::KillRouter, "kill-router", "SIGKILL of every router"),
    (Fault::FlushRules, "flush-rules", "every node's nftables rules are flushed, and its bridge filtering is turned off"),
    (Fault::SmallMtu, "small-mtu", "a link gets an MTU of 1,300, and drops ICMP and fragments"),
    (Fault::BlockPort, "block-port", "a firewall drops WireGuard's packets, and then passes them again"),
    (Fault::BadRange, "bad-range", "the range is widened while a node can open no connection to a replica"),
    (Fault::MoveNode, "move-node", "a node's address changes"),
    (Fault::RemoveNode, "remove-node", "a node is removed while its router and containers keep running"),
    (Fault::FirstUp, "first-up", "`up` on an empty cluster ends with a working HTTPS URL"),
    (Fault::SameUp, "same-up", "`up` with nothing changed writes and restarts nothing"),
    (Fault::ChangeCode, "change-code", "one line of code changes; only its layer is sent, and the migration runs once"),
    (Fault::BadMigration, "bad-migration", "a migration fails, and nothing that serves changes"),
    (Fault::KillCli, "kill-cli", "SIGKILL of the CLI during the migration"),
    (Fault::HangStore, "hang-store", "SIGSTOP of the backup store, and SIGCONT some time later"),
    (Fault::CutUpload, "cut-upload", "SIGKILL of the CLI while it sends an image"),
    (Fault::BadInput, "bad-input", "wrong variables, cycles, folders, names and placements, and two deploys at once"),
    (Fault::RollBack, "rollback", "the app is rolled back"),
    (Fault::Staging, "staging", "the same files run as a second app"),
    (Fault::Prune, "prune", "services leave the file and return, with their data"),
    (Fault::Down, "down", "`down` keeps the data, and `down --volumes` keeps only `./data`"),
];

impl Fault {
    /// All faults of `run`.
    pub const ALL: [Self; 24] = {
        let mut all = [Self::Kill; 24];
        let mut index = 0;
        while index < all.len() {
            all[index] = TABLE[index].fault;
            index += 1;
        }
        all
    };

    fn about(self) -> &'static About {
        TABLE.iter().find(|about| about.fault == self).unwrap_or(&TABLE[0])
    }

    fn name_and_description(self) -> (&'static str, &'static str) {
        match SCENARIOS.iter().find(|(fault, ..)| *fault == self) {
            Some((_, name, description)) => (name, description),
            None => (self.about().name, self.about().describe),
        }
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.name_and_description().0
    }

    /// Looks up a fault by name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|fault| fault.name() == name)
    }

    /// What it does.
    #[must_use]
    pub fn describe(self) -> &'static str {
        self.name_and_description().1
    }

    pub(crate) fn lane(self) -> Lane {
        self.about().lane
    }

    pub(crate) fn aim(self) -> Aim {
        self.about().aim
    }

    pub(crate) fn lasts_ms(self) -> (u64, u64) {
        self.about().lasts_ms
    }

    pub(crate) fn rest_ms(self) -> u64 {
        self.about().rest_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_are_unique() {
        let mut names: Vec<&str> = Fault::ALL.into_iter().map(Fault::name).collect();
        for fault in Fault::ALL {
            assert_eq!(Fault::parse(fault.name()), Some(fault));
            let json = serde_json::to_value(fault).unwrap();
            assert_eq!(json, fault.name(), "one name everywhere");
        }
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Fault::ALL.len());
        assert_eq!(Fault::parse("flood"), None);
    }
}
