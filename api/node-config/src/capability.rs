//! What an agent can do. It reports this in the `drivers` of its inventory, after the names of its drivers.

use std::collections::BTreeMap;

use crate::{
    counted::Offer,
    driver::{self, DriverCapability},
};

/// Something that only some agents support, because of their release, their configuration or their machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    /// It can attach containers to the cluster network.
    Network,
    /// It can keep a node port private to the cluster's nodes.
    PrivatePorts,
    /// It serves network boot.
    Site,
    /// It allows the host configuration of its pool to have kernel modules.
    HostModules,
    /// It allows that configuration to have sysctls.
    HostSysctls,
    /// It allows that configuration to have files.
    HostFiles,
    /// It allows that configuration to have systemd units.
    HostUnits,
    /// It allows containers to request GPUs and CDI devices.
    DeviceRequests,
    /// It allows some kind of remote volume.
    RemoteVolumes,
    /// It can keep a volume in a [pool](crate::volumes::Pool), and be either end of a pair.
    Failover,
    /// It allows users to build images in its engine.
    Builds,
    /// It can keep a volume in a [pool](crate::volumes::Pool) that also holds the volume's snapshots.
    InstantSnapshots,
    /// It can mount one directory of a volume.
    Subpaths,
    /// It allows processes to run as root, or as another privileged user.
    RootProcesses,
    /// Its `process` driver runs the copies of a task in a runner.
    Runners,
    /// It runs release 0.9.0 or a later one. Each field of a task, section or command that this release adds needs it.
    Release0_9,
}

impl Capability {
    /// Its entry in an inventory's `drivers`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Network => "network.v1",
            Self::PrivatePorts => "private-ports.v1",
            Self::Site => "role.site",
            Self::HostModules => "host.modules",
            Self::HostSysctls => "host.sysctls",
            Self::HostFiles => "host.files",
            Self::HostUnits => "host.units",
            Self::DeviceRequests => "device-requests.v1",
            Self::RemoteVolumes => "remote-volumes.v1",
            Self::Failover => "failover.v1",
            Self::Builds => "builds.v1",
            Self::InstantSnapshots => "instant-snapshots.v1",
            Self::Subpaths => "subpaths.v1",
            Self::RootProcesses => "root-processes.v1",
            Self::Runners => "runners.v1",
            Self::Release0_9 => "release.0.9",
        }
    }
}

/// The `drivers` of one node's inventory.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities<'a>(&'a [String]);

impl<'a> Capabilities<'a> {
    const FILE_ROOT: &'static str = "plan.root=";

    const CLAIM: &'static str = "machine.claim=";

    const RESOURCE_OFFER: &'static str = "resource.offer=";

    const FAILOVER_LACK: &'static str = "failover.lacks=";

    /// Reads them.
    #[must_use]
    pub fn of(drivers: &'a [String]) -> Self {
        Self(drivers)
    }

    /// Whether the agent has a capability.
    #[must_use]
    pub fn has(self, capability: Capability) -> bool {
        self.has_driver(capability.name())
    }

    /// Whether it offers a driver under this name, which includes the [level](crate::wire::Level).
    #[must_use]
    pub fn has_driver(self, name: &str) -> bool {
        self.0.iter().any(|one| one == name)
    }

    /// Whether the driver of this name, without a level, has a capability. A built-in driver counts as having all that a
    /// valid spec can ask of it, because stored inventories may lack these entries.
    #[must_use]
    pub fn driver_has(self, name: &str, capability: DriverCapability) -> bool {
        driver::is_built_in(name) || self.has_driver(&capability.entry(name))
    }

    /// The entry with which a machine that joins states a serial number or a machine id.
    #[must_use]
    pub fn claim(value: &str) -> String {
        format!("{}{value}", Self::CLAIM)
    }

    /// What a machine that joins has stated. Its first session replaces these entries.
    pub fn claims(self) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter_map(|one| one.strip_prefix(Self::CLAIM))
    }

    /// The entry with which an agent says why it does not have [`Capability::Failover`].
    #[must_use]
    pub fn failover_lack(clause: &str) -> String {
        format!("{}{clause}", Self::FAILOVER_LACK)
    }

    /// Why it does not have [`Capability::Failover`], as a clause.
    #[must_use]
    pub fn failover_lacks(self) -> Option<&'a str> {
        self.0.iter().find_map(|entry| entry.strip_prefix(Self::FAILOVER_LACK))
    }

    /// The entry with which an agent offers a counted resource, or capacity to a resource plugin.
    #[must_use]
    pub fn resource_offer(plugin: &str, capacity: &serde_json::Value) -> String {
        format!("{}{plugin}={capacity}", Self::RESOURCE_OFFER)
    }

    fn offers(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let offers = self.0.iter().filter_map(|entry| entry.strip_prefix(Self::RESOURCE_OFFER));
        offers.filter_map(|offer| offer.split_once('='))
    }

    /// The capacity that it offers, as JSON by resource plugin.
    #[must_use]
    pub fn resource_offers(self) -> BTreeMap<&'a str, &'a str> {
        let counted = self.counted_offers();
        self.offers().filter(|(name, _)| !counted.contains_key(*name)).collect()
    }

    /// The counted resources that it offers.
    #[must_use]
    pub fn counted_offers(self) -> BTreeMap<String, Offer> {
        let read = |json: &str| Offer::parse(&serde_json::from_str(json).ok()?).ok();
        self.offers().filter_map(|(name, json)| Some((name.to_owned(), read(json)?))).collect()
    }

    /// The entry with which an agent names a directory below which it writes the files of bundles.
    #[must_use]
    pub fn file_root(directory: impl std::fmt::Display) -> String {
        format!("{}{directory}", Self::FILE_ROOT)
    }

    /// The directories below which it writes the files of bundles.
    pub fn file_roots(self) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter_map(|one| one.strip_prefix(Self::FILE_ROOT))
    }
}
