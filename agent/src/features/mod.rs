//! The agent's features, in the order of their hooks. `docs/internals/contributing.md` shows how to add one.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real sockets and files")]

mod builds;
mod content;
pub mod discovery;
mod disks;
pub mod failover;
mod grace;
mod handover;
mod host;
mod identity;
mod ingress;
pub mod logs;
pub(crate) mod network;
mod plugins;
mod read_only;
mod shipping;
mod site;
mod ssh;
pub mod telemetry;
pub(crate) mod upgrade;
mod uploads;
mod usage;
pub mod volumes;
mod zombies;

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_node_config::{
    Capability,
    section::{self, Section},
};

use crate::{
    commands::Executors,
    config::Config,
    driver::{Drivers, SharedDriver, content::Content},
    engine::{Engine, Feature, Handle},
    error::RunError,
    identity::Identity,
    port::Rt,
    router::Router,
    sections::Handler,
    uploads::Uploads,
};

/// A feature's hooks, if it has any.
type Hooks = Option<Arc<dyn Feature>>;
type Offers = fn(&Config, &[SharedDriver]) -> Vec<Capability>;
type Definition = (&'static str, fn(&mut Agent) -> Hooks, Offers);

/// Each feature's name, the function that opens it, and the capabilities that it gives the node.
pub(crate) const FEATURES: &[Definition] = &[
    // First, so that nothing is prepared for a start that must wait for another instance.
    ("handover", handover::open, |_, _| vec![Capability::ImageVolumes]),
    ("host", host::open, |config, _| host::capabilities(config)),
    ("logs", logs::open, |_, _| vec![Capability::History]),
    // The router serves an instance's names only once the network has admitted it.
    ("network", network::open, |_, drivers| network::capabilities(drivers)),
    ("discovery", discovery::open, |_, _| vec![section::Discovery::CAPABILITY]),
    ("identity", identity::open, |_, _| vec![Capability::Identity]),
    // The last hook that prepares a start: it writes the files that the others add, and locks volumes when nothing is left to wait for.
    ("content", content::open, |_, _| {
        let subpaths =
            crate::driver::docker::subpaths::are_possible().then_some(Capability::Subpaths);
        [section::VolumeLabels::CAPABILITY].into_iter().chain(subpaths).collect()
    }),
    ("ingress", ingress::open, |_, _| {
        vec![
            section::Ingress::CAPABILITY,
            Capability::RouteRules,
            Capability::DefaultCertificate,
            Capability::PublicAddresses,
        ]
    }),
    ("uploads", uploads::open, |_, _| vec![section::Uploads::CAPABILITY, Capability::UploadLimit]),
    ("volumes", volumes::open, |_, _| {
        vec![
            Capability::VolumeWork,
            Capability::Directories,
            Capability::Stores,
            Capability::Snapshots,
            Capability::ComposeProjects,
            Capability::BackupDeletion,
            Capability::ComposeLeftovers,
        ]
    }),
    // The inventory offers its capability, which depends on the machine.
    ("failover", failover::open, |_, _| vec![]),
    ("shipping", shipping::open, |_, _| vec![Capability::ShippingHeaders]),
    ("site", site::open, |config, _| config.site.iter().map(|_| Capability::Site).collect()),
    ("builds", builds::open, |_, _| vec![]),
    ("usage", usage::open, |_, _| vec![]),
    ("telemetry", telemetry::open, |_, _| vec![]),
    ("disks", disks::open, |_, _| vec![]),
    ("read-only", read_only::open, |_, _| vec![]),
    ("zombies", zombies::open, |_, _| vec![]),
    ("grace", grace::open, |_, _| vec![]),
    ("ssh", ssh::open, |_, _| vec![]),
    ("plugins", plugins::open, |_, _| vec![]),
    ("upgrade", upgrade::open, |_, _| vec![]),
];

/// What features share, and where they add their commands and tasks.
pub(crate) struct Agent {
    pub rt: Rt,
    pub config: Config,
    pub identity: Identity,
    pub version: String,
    pub address: String,
    pub drivers: Drivers,
    pub engine: Handle,
    pub uploads: Uploads,
    pub content: Content,
    pub router: Arc<Router>,
    pub services: discovery::Services,
    pub history: logs::History,
    pub upgrades: upgrade::Upgrades,
    pub shipped: shipping::Stats,
    /// Set when that feature is opened.
    pub failover: Option<failover::Failover>,
    pub section_handlers: Vec<Handler>,
    pub executors: Executors,
    /// Work that must succeed before the agent connects. It returns more commands.
    pub setups: Vec<BoxFuture<'static, Result<Executors, RunError>>>,
    /// They run until the agent stops.
    pub tasks: Vec<BoxFuture<'static, ()>>,
}

impl Engine {
    /// Adds hooks at the place of the built-in feature of this name. Those of other names run first.
    #[must_use]
    pub fn with_feature(mut self, name: &'static str, feature: Arc<dyn Feature>) -> Self {
        let position = FEATURES.iter().position(|one| one.0 == name).map_or(0, |at| at + 1);
        self.add_feature((position, name), feature);
        self
    }

    /// Lets it start instances with mounts, file options and references. Without this it refuses them.
    #[must_use]
    pub fn with_content(self, content: Content) -> Self {
        let rt = self.parts.rt.clone();
        self.with_feature("handover", Arc::new(handover::Handover(content.volumes())))
            .with_feature("identity", Arc::new(identity::Tokens::new(content.generated().clone())))
            .with_feature("content", Arc::new(content::Mounts { rt, content }))
    }

    /// Lets it follow the plan in its spec. Instances get their part of it only if it also has content.
    #[must_use]
    pub fn with_services(self, services: discovery::Services) -> Self {
        services.report_to(self.handle.clone());
        self.with_feature("network", services.network())
            .with_feature("discovery", Arc::new(services))
    }
}
