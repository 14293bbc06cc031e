//! What an instance has in addition to its [`InstanceSpec`](crate::node::InstanceSpec).

use palisade_node_config::wire::Level;
pub use palisade_node_config::{
    task::{Companion, Container, File, HealthOptions, InstanceOptions, Mount, PullPolicy, Task},
    wire::{COMPANION_SECRET, reference_key},
};

/// The driver name for an instance with mounts, file options, expansion or health options. It implies secrets.
#[must_use]
pub fn with_options(driver: &str) -> String {
    Level::Options.name(driver)
}

/// The driver name for an instance with [`Task::stop_after_ms`]. It implies [`with_options`].
#[must_use]
pub fn with_stop_after(driver: &str) -> String {
    Level::StopAfter.name(driver)
}

/// The driver name for an instance with [`Task::settings`] or companions. It implies [`with_stop_after`].
#[must_use]
pub fn with_settings(driver: &str) -> String {
    Level::Settings.name(driver)
}
