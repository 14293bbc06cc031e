//! The hand-written commands. Prefer declaring a command in its module; see [`crate::declared`].

mod access;
mod apply;
pub(crate) mod approval;
mod audit;
mod can_i;
mod chain;
pub mod cluster;
mod command;
pub mod complete;
mod context;
mod diff;
mod doctor;
mod event;
mod file_diff;
mod history;
mod instance;
mod logs;
mod node;
mod pki;
mod principal;
mod secret;
mod spec_file;
mod subscription;
mod support;
pub mod survey;
pub mod token;
pub mod version;
mod wait;
mod workload;
mod workload_history;

use crate::{Global, Session, output::Outcome};

/// The top-level commands whose subcommands are all in this crate.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Machines with an agent
    #[command(visible_alias = "nodes")]
    Node(node::Node),
    /// What is to run
    #[command(visible_aliases = ["workloads", "wl"])]
    Workload(workload::Workload),
    /// Running copies of workloads
    #[command(visible_alias = "instances")]
    Instance(instance::Instance),
    /// What agents are told to do once, and what became of it
    #[command(visible_alias = "commands")]
    Command(command::Command),
    /// Tokens with which machines join
    #[command(visible_alias = "tokens")]
    Token(token::Token),
    /// Tokens with which people and programs use the API
    #[command(visible_alias = "api-tokens")]
    ApiToken(access::ApiToken),
    /// Who there is beside tokens that stand for themselves
    #[command(visible_alias = "principals")]
    Principal(principal::Principal),
    /// Destructive work that waits until others approve it
    #[command(visible_alias = "approvals")]
    Approval(approval::Approval),
    /// What workloads may know, and nobody reads back
    #[command(visible_alias = "secrets")]
    Secret(secret::Secret),
    /// Its certificates: the CA, who has what, and what is refused
    Pki(pki::Pki),
    /// What happened
    #[command(visible_alias = "events")]
    Event(event::Event),
    /// Who is sent which events, and what could not be delivered
    #[command(visible_aliases = ["subscriptions", "sub"])]
    Subscription(subscription::Subscription),
    /// Who did what
    Audit(event::Audit),
    /// What became of one thing, and who asked for it
    History(history::History),
    /// Clusters that this machine knows
    #[command(visible_alias = "contexts")]
    Context(context::Context),
    /// Who is asking
    Auth(access::Auth),
    /// Look for what is wrong
    Doctor(doctor::Doctor),
    /// Gather what somebody who helps needs to see
    Support(support::Support),
    /// Versions of this program and of the server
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
            Self::Instance(instance) => session.run(instance.run(session)),
            Self::Command(command) => session.run(command.run(session)),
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
            Self::Support(support) => session.run(support.run(session)),
            Self::Version(version) => session.run(version.run(session)),
            Self::Context(context) => context.run(global),
        }
    }
}
