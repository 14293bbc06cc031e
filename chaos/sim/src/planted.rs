//! Which check must catch which planted defect.

use palisade_state::planted::Defect;

use super::{
    agents::{
        failover::{Episode, Partition, Reboot, Wait},
        operator::Kind,
    },
    faults::Fault,
};

/// A defect that can be planted in the product.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Plant {
    Listed(Defect),
    /// One of [`NAMED`].
    Named(&'static Named),
}

/// A defect known only by name, the checks that must catch it, and the load that it needs.
type Named = (&'static str, &'static [&'static str], Load);

/// What a defect needs in order to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    /// Only replicas and their clients.
    Clients,
    /// Machines, and users of workloads and commands.
    Users,
    /// Machines, and the operator, who then always has a workload of this kind.
    Operator(Option<Kind>),
    /// Machines, and the operator who restores the cluster.
    Data,
    /// Machines, and the operator who restores an app's snapshots.
    Snapshots,
    /// The same, for an app with images and backups.
    Backups,
    /// Machines, and tenants that compete for them.
    Queue,
    /// Machines, and a tenant that runs sweeps.
    Sweeps,
    /// Machines that die, or only seem to.
    Deaths,
    /// Machines and their users, with faults that never heal.
    Liveness,
    /// A database with a standby, in this episode.
    Failover(Episode),
}

static NAMED: [Named; 96] = [
    ("clock-stays-ahead", &["CLOCK"], Load::Clients),
    ("second-writer", &["SAFE-1"], Load::Operator(Some(Kind::HostPath))),
    ("forget-node", &["SAFE-2"], Load::Operator(Some(Kind::HostPath))),
    ("move-without-stop", &["VOL-4"], Load::Operator(Some(Kind::Volume))),
    ("restore-keeps-deleting", &["VOL-11"], Load::Data),
    ("records-trusted", &["VOL-12"], Load::Data),
    ("unclaimed-data-ignored", &["VOL-12"], Load::Data),
    ("older-disk-trusted", &["VOL-15"], Load::Data),
    ("stored-spec-trusted", &["VOL-15"], Load::Data),
    ("found-volume-ignored", &["VOL-13"], Load::Data),
    ("nodes-pause-alone", &["UNDO-1"], Load::Snapshots),
    ("restore-keeps-specs", &["UNDO-2"], Load::Snapshots),
    ("restore-leaves-stopped", &["UNDO-3"], Load::Snapshots),
    ("chooser-mixes-backups", &["whole"], Load::Backups),
    ("rollback-repeats", &["repeat"], Load::Backups),
    ("restore-skips-pull", &["serving"], Load::Backups),
    ("place-released", &["place"], Load::Queue),
    ("per-node-comes-late", &["place"], Load::Queue),
    ("queue-first-come", &["fair"], Load::Queue),
    ("queue-stops-at-blocked", &["busy"], Load::Queue),
    ("queue-starves-large", &["progress"], Load::Queue),
    ("uninterruptible-task-killed", &["unkilled"], Load::Queue),
    ("device-given-twice", &["devices"], Load::Queue),
    ("log-range-not-advanced", &["durable"], Load::Sweeps),
    ("retry-stays-on-node", &["bad node"], Load::Sweeps),
    ("shared-volume-splits", &["SAFE-2"], Load::Operator(Some(Kind::Shared))),
    ("tenant-rm-unchecked", &["SAFE-3"], Load::Operator(Some(Kind::Volume))),
    ("stop-not-inherited", &["SAFE-4"], Load::Operator(Some(Kind::Rolling))),
    ("earlier-stop-believed", &["SAFE-4"], Load::Operator(None)),
    ("held-deploy-overwrites", &["SAFE-5", "QUO-7"], Load::Operator(None)),
    ("stale-plan-released", &["QUO-7"], Load::Operator(None)),
    ("forced-drain-queues", &["SAFE-5"], Load::Operator(Some(Kind::Volume))),
    ("quota-at-apply-only", &["SAFE-6"], Load::Operator(Some(Kind::Lingering))),
    ("secret-rm-unchecked", &["SAFE-7"], Load::Operator(None)),
    ("start-assumes-running", &["SAFE-8"], Load::Operator(Some(Kind::Fragile))),
    ("ended-copy-granted-again", &["JOB-5"], Load::Operator(None)),
    ("step-repeated", &["JOB-5"], Load::Operator(None)),
    ("due-time-kept", &["CRON-1"], Load::Operator(None)),
    ("deploy-not-taken-back", &["APP-4"], Load::Operator(None)),
    ("failed-variables-stay", &["APP-11"], Load::Operator(None)),
    ("app-values-in-specs", &["APP-12"], Load::Operator(None)),
    ("failed-deploy-continues", &["APP-10"], Load::Operator(None)),
    ("take-back-downgrades", &["APP-5"], Load::Operator(None)),
    ("app-role-unconfined", &["IAM-13"], Load::Operator(None)),
    ("part-touches-all", &["APP-6"], Load::Operator(None)),
    ("app-step-not-awaited", &["APP-2"], Load::Operator(None)),
    ("replace-while-held", &["ROLL-3"], Load::Operator(Some(Kind::Rolling))),
    ("failed-update-stays", &["ROLL-5"], Load::Operator(Some(Kind::StopFirst))),
    ("exclusive-no-wait", &["A4"], Load::Operator(Some(Kind::Exclusive))),
    ("address-given-twice", &["MESH-1"], Load::Operator(Some(Kind::Networked))),
    ("address-reused-while-known", &["MESH-2"], Load::Operator(Some(Kind::Networked))),
    ("removed-node-stays-peer", &["MESH-3"], Load::Operator(Some(Kind::Networked))),
    ("protection-not-inherited", &["ING-9"], Load::Operator(Some(Kind::Networked))),
    ("witnesses-ignored", &["DEAD-1"], Load::Deaths),
    ("dead-replica-keeps-agents", &["DEAD-1"], Load::Deaths),
    ("heartbeats-ignored", &["DEAD-2"], Load::Deaths),
    ("unanswered-port-trusted", &["DEAD-2"], Load::Deaths),
    ("mass-silence-trusted", &["DEAD-2"], Load::Deaths),
    ("disconnected-suspect-ignored", &["DEAD-2"], Load::Deaths),
    ("gone-replica-keeps-leases", &["DEAD-1", "DEAD-3"], Load::Deaths),
    ("frozen-replica-keeps-agents", &["DEAD-3"], Load::Deaths),
    ("firewall-taken-for-death", &["DEAD-2"], Load::Deaths),
    ("firewall-ignored", &["LIVE-3"], Load::Liveness),
    ("deaf-leader-followed", &["LIVE-1"], Load::Liveness),
    ("stall-step-down-paused", &["LIVE-1"], Load::Liveness),
    ("old-connection-trusted", &["LIVE-1"], Load::Liveness),
    ("deaf-replica-keeps-leases", &["LIVE-2"], Load::Liveness),
    ("unreached-replica-called-down", &["LIVE-4"], Load::Liveness),
    ("sealed-without-wait", &["HA-1"], Load::Failover(Episode::Unplugged)),
    (
        "promise-during-takeover",
        &["HA-1"],
        Load::Failover(Episode::Partition(Partition::PRIMARY_FROM_REPLICAS)),
    ),
    ("lease-beyond-limit", &["HA-1", "HA-11"], Load::Failover(Episode::Wait(Wait::OnLeases))),
    ("lag-bound-not-raised", &["HA-11"], Load::Failover(Episode::Wait(Wait::RestartWhileBehind))),
    ("wait-always-in-full", &["HA-7"], Load::Failover(Episode::Wait(Wait::Blackout))),
    ("takeover-not-cancelled", &["HA-5"], Load::Failover(Episode::Wait(Wait::Blip))),
    ("lease-during-takeover", &["HA-1"], Load::Failover(Episode::WithoutSession)),
    ("restored-pair-trusted", &["HA-1"], Load::Failover(Episode::RestoreWithoutPrimary)),
    ("partial-round-counted", &["HA-2"], Load::Failover(Episode::PowerCutInRound)),
    ("lag-limit-ignored", &["HA-3"], Load::Failover(Episode::LaggingStandby)),
    ("unsent-writes-dropped", &["HA-4"], Load::Failover(Episode::PowerCut)),
    ("unsent-discarded", &["HA-4"], Load::Failover(Episode::LongAbsence)),
    ("promise-ignored", &["HA-5"], Load::Failover(Episode::QuorumLoss)),
    ("switch-without-last-round", &["HA-6"], Load::Failover(Episode::Switch)),
    (
        "shutdown-without-last-round",
        &["HA-9"],
        Load::Failover(Episode::Reboot(Reboot::WithoutQuorum)),
    ),
    ("reboot-not-awaited", &["HA-9"], Load::Failover(Episode::Reboot(Reboot::CutShort))),
    ("takeover-never-begins", &["HA-7"], Load::Failover(Episode::PowerCut)),
    ("fault-ignored", &["HA-7"], Load::Failover(Episode::DiskFails)),
    ("last-writes-not-awaited", &["HA-6"], Load::Failover(Episode::EngineDiesWithoutRounds)),
    ("short-fault-trusted", &["HA-5"], Load::Failover(Episode::ShortFaults)),
    ("rerun-finished", &["WL-4"], Load::Users),
    ("used-template-deleted", &["SPEC-4"], Load::Users),
    ("delta-misses-change", &["SPEC-5"], Load::Users),
    ("delta-base-unchecked", &["SPEC-5"], Load::Users),
    ("skip-min-healthy", &["ROLL-4"], Load::Users),
    ("wave-before-proof", &["ROLL-6"], Load::Users),
    ("second-provider-wins", &["SVC-1"], Load::Users),
    ("credential-not-awaited", &["SVC-5"], Load::Users),
];

/// What must catch a defect, and where it can show.
pub(crate) struct Aim {
    /// Any of these checks.
    pub(crate) checks: &'static [&'static str],
    pub(crate) load: Load,
}

impl Plant {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Defect::ALL.into_iter().map(Self::Listed).chain(NAMED.iter().map(Self::Named))
    }

    /// False for a defect that removes only one of two guards. openraft enforces `READ-2` too.
    pub(crate) fn is_harmful(self) -> bool {
        !matches!(self, Self::Listed(Defect::LateReplyConfirms))
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Listed(defect) => defect.name(),
            Self::Named(named) => named.0,
        }
    }

    pub(crate) fn aim(self) -> Aim {
        match self {
            Self::Listed(defect) => aim(defect),
            Self::Named(&(_, checks, load)) => Aim { checks, load },
        }
    }

    /// A seed with which its check was seen to fail, if one is recorded.
    pub(crate) fn catching_seed(self) -> Option<u64> {
        let mut records =
            include_str!("catches.txt").lines().filter_map(|line| line.split_once(' '));
        records.find(|(name, _)| *name == self.name())?.1.parse().ok()
    }

    /// The faults that target this defect, if the full mix rarely exposes it.
    pub(crate) fn faults(self) -> Option<&'static [Fault]> {
        match self {
            Self::Listed(Defect::LateReplyConfirms) => Some(&[Fault::LateReplies]),
            Self::Listed(Defect::CutOffKeepsAgents) => Some(&[Fault::LongIsolate]),
            Self::Named(("clock-stays-ahead", ..)) => Some(&[Fault::WallJump]),
            Self::Named(("delta-base-unchecked", ..)) => Some(&[Fault::Weather]),
            _ => None,
        }
    }
}

/// Chooses the calling thread's defect.
#[cfg(feature = "planted")]
pub(crate) fn choose(plant: Option<Plant>) {
    let (listed, named) = match plant {
        // Otherwise the leader moves the leases before their session expires.
        Some(Plant::Listed(defect @ Defect::LeasesOfTheDead)) => {
            (Some(defect), Some("gone-replica-keeps-leases"))
        }
        Some(Plant::Listed(defect)) => (Some(defect), None),
        other => (None, other.map(Plant::name)),
    };
    palisade_state::planted::choose(listed);
    palisade_state::planted::choose_named(named);
}

fn aim(defect: Defect) -> Aim {
    let (checks, load): (&[&str], Load) = match defect {
        Defect::LeasesOfTheDead => (&["I5"], Load::Clients),
        Defect::VoteNotSynced | Defect::QuorumUnchecked => (&["M1"], Load::Clients),
        Defect::AckBeforeSync | Defect::UnorderedApply | Defect::SnapshotWithoutLeases => {
            (&["S1"], Load::Clients)
        }
        Defect::SnapshotNameNotSynced => (&["start"], Load::Clients),
        Defect::StaleRead | Defect::LateReplyConfirms => (&["L1", "L3"], Load::Clients),
        Defect::LostWrite | Defect::PointUnchecked => (&["L1"], Load::Clients),
        Defect::DoubledWrite => (&["L2"], Load::Clients),
        Defect::FenceUnchecked => (&["I3"], Load::Clients),
        Defect::FenceKept => (&["I1", "I3"], Load::Clients),
        Defect::FinishAnyGeneration => (&["Q1"], Load::Clients),
        Defect::HistoryLeftOut => (&["H1"], Load::Clients),
        Defect::DeposedTick => (&["CLOCK"], Load::Clients),
        Defect::BooksUnchecked | Defect::CapacityUnchecked => (&["C1"], Load::Users),
        Defect::NodeUnwoken => (&["Q1"], Load::Users),
        Defect::AgentFenceUnchecked | Defect::SpecNotStored => (&["I4"], Load::Users),
        Defect::ReplacedKept | Defect::NoAdoption => (&["A1"], Load::Users),
        Defect::CutOffKeepsAgents => (&["A3"], Load::Users),
        Defect::AloneStops => (&["A2"], Load::Users),
        Defect::CommandBegunAgain | Defect::CommandNotRecorded | Defect::CommandUnwoken => {
            (&["C2"], Load::Users)
        }
    };
    Aim { checks, load }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_harmful_defect_has_a_seed_that_catches_it() {
        for defect in Plant::all().filter(|defect| defect.is_harmful()) {
            assert!(defect.catching_seed().is_some(), "catches.txt lacks {}", defect.name());
        }
    }
}
