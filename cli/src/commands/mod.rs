//! The hand-written commands. Prefer declaring a command in its module; see [`crate::declared`].

mod api_token;
mod app;
pub(crate) mod approval;
mod audit;
mod auth;
pub mod backups;
mod bundle_plan;
pub mod cluster;
mod command;
mod compose;
mod context;
mod convert;
pub(crate) mod copies;
mod doctor;
mod event;
mod file_diff;
pub mod fleet;
mod history;
mod instance;
mod job;
pub mod join_token;
mod links;
mod logs;
mod mcp;
mod node;
mod pin;
mod pki;
mod principal;
mod responses;
mod run;
pub(crate) mod schedule_run;
mod secret;
mod spec_diff;
mod spec_file;
mod stored;
mod subscription;
mod support;
pub mod survey;
mod top;
mod traffic;
mod tunnel;
mod uploads;
mod variables;
pub mod version;
mod volume;
mod volume_store;
mod wait;
mod why;
mod workload;

pub use app::{AppCommand, ComposeCommand, names::arguments::expand_service_names, parse_app};
pub use spec_file::{TEXT_FIELDS, parse_specs};
pub use volume::VolumeCommand;
pub use volume_store::VolumeStoreCommand;

use crate::{Global, Session, output::Outcome};

/// The top-level commands whose subcommands are all in this crate.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Manage nodes, the machines that run instances
    #[command(visible_alias = "nodes")]
    Node(node::Node),
    /// Deploy, update and scale workloads
    #[command(visible_aliases = ["workloads", "wl"])]
    Workload(workload::Workload),
    /// Print the workload specs of a Compose file
    Convert(convert::Convert),
    /// Inspect, stop and start instances, the running copies of workloads
    #[command(visible_alias = "instances")]
    Instance(instance::Instance),
    /// Run one command on the cluster, print its output and exit with its exit code
    Run(run::Run),
    /// Run pipelines, and follow or cancel jobs
    #[command(visible_alias = "jobs")]
    Job(job::Job),
    /// Show what a node's bundles and requirements resolve to
    #[command(name = "bundle-plan", alias = "plan")]
    Plan(bundle_plan::Plan),
    /// Choose the provider that a node uses for a requirement
    Pin(pin::Pin),
    /// Remove a pin
    Unpin(pin::Unpin),
    /// Show the CPU, memory, network and disk use of nodes and instances, now or over the last week
    Top(top::Top),
    /// Run commands on many nodes, and reboot them
    Fleet(fleet::Fleet),
    /// Manage join tokens for new nodes
    #[command(name = "join-token", visible_alias = "join-tokens", alias = "token")]
    Token(join_token::Token),
    /// Manage API tokens
    #[command(visible_alias = "api-tokens")]
    ApiToken(api_token::ApiToken),
    /// Manage users and service accounts
    #[command(visible_alias = "principals")]
    Principal(principal::Principal),
    /// Request and approve destructive operations
    #[command(visible_alias = "approvals")]
    Approval(approval::Approval),
    /// Manage secrets
    #[command(visible_alias = "secrets")]
    Secret(secret::Secret),
    /// Manage the cluster's CA, certificates and revocations
    Pki(pki::Pki),
    /// List and follow cluster events
    #[command(visible_alias = "events")]
    Event(event::Event),
    /// Manage notifications, webhooks and event sinks
    #[command(visible_aliases = ["subscriptions", "sub"])]
    Subscription(subscription::Subscription),
    /// Read, export and verify the audit log
    Audit(audit::Audit),
    /// Show how a resource changed, and who changed it
    History(history::History),
    /// Manage saved cluster connections
    #[command(visible_alias = "contexts")]
    Context(context::Context),
    /// Check your identity and permissions, and keep suspended credentials
    Auth(auth::Auth),
    /// Check the cluster for problems
    Doctor(doctor::Doctor),
    /// Let an AI assistant operate the cluster, as an MCP server on standard input and output
    Mcp(mcp::Mcp),
    /// Create a support bundle
    Support(support::Support),
    /// Show the client and server versions
    Version(version::Version),
}

impl Command {
    /// Runs the command.
    ///
    /// # Errors
    /// The command fails.
    pub fn run(self, global: &Global) -> Outcome {
        let session = &Session::new(global.clone());
        match self {
            Self::Node(node) => session.run(node.run(session)),
            Self::Workload(workload) => session.run(workload.run(session)),
            Self::Convert(convert) => convert.run(session),
            Self::Instance(instance) => session.run(instance.run(session)),
            Self::Run(run) => session.run(run.run(session)),
            Self::Job(job) => session.run(job.run(session)),
            Self::Top(top) => session.run(top.run(session)),
            Self::Fleet(fleet) => session.run(fleet.run(session)),
            Self::Plan(plan) => session.run(plan.run(session)),
            Self::Pin(pin) => session.run(pin.run(session)),
            Self::Unpin(unpin) => session.run(unpin.run(session)),
            Self::Token(token) => session.run(token.run(session)),
            Self::ApiToken(token) => session.run(token.run(session)),
            Self::Principal(principal) => session.run(principal.run(session)),
            Self::Approval(approval) => session.run(approval.run(session)),
            Self::Secret(secret) => session.run(secret.run(session)),
            Self::Pki(pki) => session.run(pki.run(session)),
            Self::Event(event) => session.run(event.run(session)),
            Self::Subscription(subscription) => session.run(subscription.run(session)),
            Self::Audit(audit) => session.run(audit.run(session)),
            Self::History(history) => session.run(history.run(session)),
            Self::Auth(auth) => session.run(auth.run(session)),
            Self::Doctor(doctor) => session.run(doctor.run(session)),
            Self::Mcp(mcp) => session.run(mcp.run(global)),
            Self::Support(support) => session.run(support.run(session)),
            Self::Version(version) => session.run(version.run(session)),
            Self::Context(context) => context.run(global),
        }
    }
}
