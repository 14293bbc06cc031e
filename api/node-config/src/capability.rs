//! What an agent can do. It reports this in the `drivers` of its inventory, after the names of its drivers.

use std::collections::BTreeMap;

use crate::driver::{self, DriverCapability};

/// What every agent offers, whatever its machine and settings, so nothing checks for these.
///
/// Agents still advertise them, because a replica of 0.7.0 does check. Stored placement requests also name them.
pub const BASELINE: &[&str] = &[
    "plan.v1",
    "assignments",
    "ingress.v1",
    "route-rules.v1",
    "volumes.v1",
    "volumes.v2",
    "uploads.v1",
    "upload-limit.v1",
    "history.v1",
    "identity.v1",
    "shipping.v2",
    "image-volumes.v1",
    "default-certificate.v1",
    "public-addresses.v1",
    "access.v2",
    "directories.v1",
    "spec-deltas.v1",
    "host.v1",
    "host.agent-unit",
    "stores.v1",
    "lifecycle.v1",
    "snapshots.v1",
    "compose-projects.v1",
    "compose-leftovers.v1",
    "backup-deletion.v1",
    "kvm-requests.v1",
];

/// Something that only some agents support, because of their release, their configuration or their machine.
// A new variant goes last, because programs can compare and cast the released ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Capability {
    /// It follows plans: service discovery and bundles.
    Plan,
    /// It applies cores, devices and new limits.
    Assignments,
    /// It can run an ingress.
    Ingress,
    /// It reports its volumes, checks deletions and has a trash.
    Disks,
    /// It can attach containers to the cluster network.
    Network,
    /// It can keep a node port private to the cluster's nodes.
    PrivatePorts,
    /// It stores uploads.
    Uploads,
    /// It copies, backs up, restores and measures volumes.
    VolumeWork,
    /// It keeps past logs and usage, and ships logs.
    History,
    /// It fetches and renews identity tokens.
    Identity,
    /// It sends custom headers to a log receiver.
    ShippingHeaders,
    /// It serves network boot.
    Site,
    /// It serves the tunnels of [`crate::access`], and gives a task's client a terminal.
    Access,
    /// It compares a volume with a user's directory, and applies the directory's changes.
    Directories,
    /// It gives an instance the data that its predecessor had at a `VOLUME` of its image.
    ImageVolumes,
    /// Its ingress serves TLS clients that send no name.
    DefaultCertificate,
    /// Its router holds public addresses, and accepts the PROXY protocol.
    PublicAddresses,
    /// Its router follows the [rules](crate::ingress::Rules) of routes, and connects to instances with TLS.
    RouteRules,
    /// It stops receiving a tenant's uploads at a limit.
    UploadLimit,
    /// It rebuilds a spec from its differences to the previous spec of the session.
    SpecDeltas,
    /// It applies the host configuration of its pool.
    Host,
    /// It allows that configuration to have kernel modules.
    HostModules,
    /// It allows that configuration to have sysctls.
    HostSysctls,
    /// It allows that configuration to have files.
    HostFiles,
    /// It allows that configuration to have systemd units.
    HostUnits,
    /// It checks a store by using it, and locks a repository only under a [lease](crate::volumes::LOCK_LEASE).
    Stores,
    /// It runs the hooks of containers, unsets their images' variables, and limits restarts.
    Lifecycle,
    /// It allows containers to request GPUs and CDI devices.
    DeviceRequests,
    /// It allows some kind of remote volume.
    RemoteVolumes,
    /// It can keep a volume in a [pool](crate::volumes::Pool), and be either end of a pair.
    Failover,
    /// It allows users to build images in its engine.
    Builds,
    /// It takes [snapshots](crate::snapshots) of volumes, backs up uploads, and exchanges mounted files with a client.
    Snapshots,
    /// It finds and imports the [projects of Docker Compose](crate::compose) in its engine.
    ComposeProjects,
    /// It deletes a backup that a user has named.
    BackupDeletion,
    /// It can keep a volume in a [pool](crate::volumes::Pool) that also holds the volume's snapshots.
    InstantSnapshots,
    /// It lists the [leftovers](crate::compose::Leftovers) of Docker Compose.
    ComposeLeftovers,
    /// It can mount one directory of a volume.
    Subpaths,
    /// It knows a container's request for KVM. The node's settings decide whether the container gets it.
    KvmRequests,
    /// It restarts after a change of its own unit, and undoes the change if it does not come back.
    HostAgentUnit,
    /// It runs the present release. Each new field of a task, section or command needs this.
    PresentRelease,
}

impl Capability {
    /// Its entry in an inventory's `drivers`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plan => "plan.v1",
            Self::Assignments => "assignments",
            Self::Ingress => "ingress.v1",
            Self::RouteRules => "route-rules.v1",
            Self::Disks => "volumes.v2",
            Self::Network => "network.v1",
            Self::PrivatePorts => "private-ports.v1",
            Self::Uploads => "uploads.v1",
            Self::UploadLimit => "upload-limit.v1",
            Self::VolumeWork => "volumes.v1",
            Self::History => "history.v1",
            Self::Identity => "identity.v1",
            Self::ShippingHeaders => "shipping.v2",
            Self::ImageVolumes => "image-volumes.v1",
            Self::DefaultCertificate => "default-certificate.v1",
            Self::PublicAddresses => "public-addresses.v1",
            Self::Site => "role.site",
            Self::Access => "access.v2",
            Self::Directories => "directories.v1",
            Self::SpecDeltas => "spec-deltas.v1",
            Self::Host => "host.v1",
            Self::HostModules => "host.modules",
            Self::HostSysctls => "host.sysctls",
            Self::HostFiles => "host.files",
            Self::HostUnits => "host.units",
            Self::Stores => "stores.v1",
            Self::Lifecycle => "lifecycle.v1",
            Self::DeviceRequests => "device-requests.v1",
            Self::RemoteVolumes => "remote-volumes.v1",
            Self::Failover => "failover.v1",
            Self::Builds => "builds.v1",
            Self::Snapshots => "snapshots.v1",
            Self::ComposeProjects => "compose-projects.v1",
            Self::BackupDeletion => "backup-deletion.v1",
            Self::InstantSnapshots => "instant-snapshots.v1",
            Self::ComposeLeftovers => "compose-leftovers.v1",
            Self::Subpaths => "subpaths.v1",
            Self::KvmRequests => "kvm-requests.v1",
            Self::HostAgentUnit => "host.agent-unit",
            Self::PresentRelease => "release.0.8",
        }
    }
}

/// The `drivers` of one node's inventory.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities<'a>(&'a [String]);

impl<'a> Capabilities<'a> {
    pub(crate) const FILE_ROOT: &'static str = "plan.root=";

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

    /// The entry with which an agent offers capacity to a resource plugin.
    #[must_use]
    pub fn resource_offer(plugin: &str, capacity: &serde_json::Value) -> String {
        format!("{}{plugin}={capacity}", Self::RESOURCE_OFFER)
    }

    /// The capacity that it offers, as JSON by resource plugin.
    #[must_use]
    pub fn resource_offers(self) -> BTreeMap<&'a str, &'a str> {
        let offers = self.0.iter().filter_map(|entry| entry.strip_prefix(Self::RESOURCE_OFFER));
        offers.filter_map(|offer| offer.split_once('=')).collect()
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
