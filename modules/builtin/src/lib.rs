//! Assembles the built-in modules in order, for the `palisade` binary, custom binaries and the
//! simulator.
//!
//! # Invariants
//! - `ORDER-1` Registration order determines the order of migrations, startup and NodeSpec merging.
//!   It is defined only here: the built-in modules as listed in [`ORDER`], then any added modules.

pub mod restored;

use std::{sync::Arc, time::Duration};

use palisade_api::ServerModule;
use palisade_audit::AuditSinks;
pub use palisade_batch::scheduled_tasks;
use palisade_contract::{Module, Registry, Result};
use palisade_iam::Bootstrap;

/// The built-in modules whose relative order is fixed. A module that is not named here may stand
/// anywhere among them. The operator's modules follow, then plugins.
pub const ORDER: [&str; 17] = [
    "server",
    "node-controllers",
    "site-boot",
    "inventory",
    "capacity",
    "iam",
    "tenancy",
    "commands",
    "quorum",
    "secrets",
    "pki",
    "events",
    "audit",
    "workloads",
    "tunnels",
    "backup",
    "audit-sinks",
];

/// What the built-in modules are told.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The version of the program.
    pub version: &'static str,
    /// The first admin token; none: this process makes none.
    pub bootstrap: Option<Bootstrap>,
    /// The cluster was created with its network on.
    pub starts_network: bool,
    /// How long a node without a session keeps its instances.
    pub node_lost: Duration,
}

/// The modules of a process, checked.
pub struct Assembled {
    /// All of them, in registration order.
    pub registry: Registry,
    /// The server's own module, which is told of the process that it runs in.
    pub server: Arc<ServerModule>,
}

/// The built-in modules in registration order. To add one, add a line here and a dependency in `Cargo.toml`.
fn built_in(settings: Settings, server: Arc<ServerModule>) -> Vec<Arc<dyn Module>> {
    vec![
        server,
        Arc::new(palisade_scheduler::NodeControllers::default()),
        Arc::new(palisade_provision::SiteBoot),
        Arc::new(palisade_inventory::Inventory::new(settings.node_lost)),
        // Before capacity and vps, so that it copies a deleted tenant's usage before they remove it.
        Arc::new(palisade_usage::UsageModule),
        Arc::new(palisade_capacity::CapacityModule),
        Arc::new(palisade_iam::Iam::new(settings.bootstrap)),
        Arc::new(palisade_tenancy::Tenancy::default()),
        Arc::new(palisade_commands::CommandsModule::default()),
        Arc::new(palisade_approvals::QuorumModule::default()),
        Arc::new(palisade_secrets::SecretsModule::default()),
        Arc::new(palisade_pki::PkiModule::default()),
        Arc::new(palisade_events::EventsModule::default()),
        Arc::new(palisade_audit::AuditModule),
        Arc::new(palisade_jobs::JobsModule::default()),
        Arc::new(palisade_workloads::WorkloadsModule),
        Arc::new(palisade_batch::BatchModule),
        Arc::new(palisade_apps::AppsModule),
        Arc::new(palisade_drain::DrainModule),
        Arc::new(palisade_services::ServicesModule),
        Arc::new(palisade_ingress::IngressModule),
        Arc::new(palisade_network::NetworkModule { starts_enabled: settings.starts_network }),
        Arc::new(palisade_tunnels::TunnelsModule),
        Arc::new(palisade_history::HistoryModule),
        Arc::new(palisade_uploads::UploadsModule::default()),
        Arc::new(palisade_volumes::VolumesModule),
        Arc::new(palisade_vps::VpsModule::new(providers(), palisade_provider::Transport::system())),
        Arc::new(palisade_fleet::FleetModule),
        Arc::new(palisade_agent_upgrades::RolloutModule),
        Arc::new(palisade_ssh::SshModule),
        Arc::new(palisade_identity::IdentityModule),
        Arc::new(palisade_telemetry::TelemetryModule),
        Arc::new(palisade_metal::MetalModule::default()),
        Arc::new(palisade_provision::ProvisionModule::default()),
        Arc::new(palisade_signin::SigninModule::default()),
        Arc::new(palisade_hosts::HostsModule),
        Arc::new(palisade_capacity::ImageLocality),
        Arc::new(palisade_inventory::JoinAllowlist),
        Arc::new(palisade_provision::DefaultProfile),
    ]
}

/// The built-in provider adapters.
fn providers() -> Vec<Arc<dyn palisade_provider::Provider>> {
    vec![
        Arc::new(palisade_provider_hetzner::HetznerCloud),
        Arc::new(palisade_provider_hetzner::HetznerRobot),
        Arc::new(palisade_provider_proxmox::Proxmox::default()),
        Arc::new(palisade_provider_hetzner::DevCloud),
    ]
}

/// The built-in modules without the checks of [`assemble`], to read their declarations quickly. Do not start them.
#[must_use]
pub fn unchecked(settings: Settings) -> Vec<Arc<dyn Module>> {
    let server = ServerModule::new(settings.version);
    built_in(settings, server)
}

/// Registers the built-in modules, then `more` in the given order. Opens nothing.
///
/// # Errors
/// `INVALID_CONFIG`, naming the module and the rule that it breaks.
pub fn assemble(settings: Settings, more: Vec<Arc<dyn Module>>) -> Result<Assembled> {
    let server = ServerModule::new(settings.version);
    let mut modules = built_in(settings, server.clone());
    modules.extend(with_sinks(more));
    let registry = Registry::new(modules)?;
    for module in registry.modules() {
        module.on_registered(&registry);
    }
    Ok(Assembled { registry, server })
}

/// With the module that fills the audit sinks, where any of these has one: behind what is built in (`ORDER-1`).
fn with_sinks(mut more: Vec<Arc<dyn Module>>) -> Vec<Arc<dyn Module>> {
    let all = more.iter().flat_map(|module| module.extensions());
    let sinks: Vec<_> = all.filter_map(|one| one.registered()).collect();
    if !sinks.is_empty() {
        let last = more.iter().rposition(|module| ORDER.contains(&module.name()));
        more.insert(last.map_or(0, |last| last + 1), Arc::new(AuditSinks::new(sinks)));
    }
    more
}
