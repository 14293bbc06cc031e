//! What a driver can do, beyond the [level](crate::wire::Level) of the tasks that it understands.

use crate::{Capability, wire::Level};

/// Whether the driver of this name, without a level, is part of every agent.
#[must_use]
pub(crate) fn is_built_in(driver: &str) -> bool {
    matches!(driver, "process" | "docker")
}

/// Something that only some drivers support. It is the agent's own claim, so no check of permissions may rely on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverCapability {
    /// It attaches instances to the cluster network.
    Network,
    /// A watchdog can kill its instances, so a standby can take over from them.
    Failover,
    /// It changes the CPU and memory of a running instance.
    Resize,
}

impl DriverCapability {
    /// All of them.
    pub const ALL: &[Self] = &[Self::Network, Self::Failover, Self::Resize];

    /// A driver's entry for it in an inventory's `drivers`.
    #[must_use]
    pub fn entry(self, driver: &str) -> String {
        match self {
            Self::Network => format!("{driver}.network"),
            Self::Failover => Level::StopAfter.name(driver),
            Self::Resize => format!("{driver}.resize"),
        }
    }

    /// What an instance needs of its driver when it needs the agent's [`Capability`] of this name.
    #[must_use]
    pub fn needed_for(capability: &str) -> Option<Self> {
        if capability == Capability::Network.name() {
            Some(Self::Network)
        } else if capability == Capability::Failover.name() {
            Some(Self::Failover)
        } else {
            None
        }
    }
}

impl std::fmt::Display for DriverCapability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Network => "the cluster network",
            Self::Failover => "failover",
            Self::Resize => "resizing",
        })
    }
}
