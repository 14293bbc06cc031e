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
use palisade_node_config::Capability;
use tokio::sync::watch;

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
type Definition = (&'static str, fn(&mut Agent) -> Hooks);

/// Each feature's name, and the function that opens it.
pub(crate) const FEATURES: &[Definition] = &[
    // First, so that nothing is prepared for a start that must wait for another instance.
    ("handover", handover::open),
    ("host", host::open),
    ("logs", logs::open),
    // The router serves an instance's names only once the network has admitted it.
    ("network", network::open),
    ("discovery", discovery::open),
    ("identity", identity::open),
    // The last hook that prepares a start: it writes the files that the others add, and locks volumes when nothing is left to wait for.
    ("content", content::open),
    ("ingress", ingress::open),
    ("uploads", uploads::open),
    ("volumes", volumes::open),
    ("failover", failover::open),
    ("shipping", shipping::open),
    ("site", site::open),
    ("builds", builds::open),
    ("usage", usage::open),
    ("telemetry", telemetry::open),
    ("disks", disks::open),
    ("read-only", read_only::open),
    ("zombies", zombies::open),
    ("grace", grace::open),
    ("ssh", ssh::open),
    ("plugins", plugins::open),
    ("upgrade", upgrade::open),
];

/// The capabilities of features that depend on the machine or on its settings.
pub(crate) fn capabilities(config: &Config, drivers: &[SharedDriver]) -> Vec<Capability> {
    let mut all = host::capabilities(config);
    all.extend(network::capabilities(drivers));
    all.extend(config.site.is_some().then_some(Capability::Site));
    all
}

/// What features share, and where they add their commands and tasks.
pub(crate) struct Agent {
    pub rt: Rt,
    pub config: Config,
    pub identity: Identity,
    /// Whether the node still belongs to its cluster. The session keeps it current.
    pub is_member: watch::Sender<bool>,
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
