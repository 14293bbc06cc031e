//! `palisade agent`.

use std::ffi::OsString;

use clap::Subcommand;
use palisade_cli::{Global, Session, commands::fleet::Upgrade, output::Outcome};
use serde_json::Value;

use super::agent_node::{Join, Plan, Run};
use crate::Builder;

/// Flags of `agent`.
#[derive(Debug, clap::Args)]
pub(crate) struct Agent {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Join a cluster, using the command that `palisade join-token create` prints
    Join(Join),
    /// Run the agent
    Run(Run),
    /// Show what the agent would do now, without doing it
    Plan(Plan),
    /// Upgrade the agents of many nodes in waves, with automatic rollback
    Upgrade(Upgrade),
    /// Print a Kubernetes DaemonSet that runs the agent on a Kubernetes cluster's nodes
    Manifests(super::agent_manifests::Manifests),
}

/// Placeholder of the shim's arguments; the shim is started before they are parsed.
#[derive(Debug, clap::Args)]
pub(crate) struct Shim {
    /// The shim's arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<OsString>,
}

/// Parses `DRIVER.KEY=VALUE`, whose value is JSON or text.
pub(super) fn driver_option(text: &str) -> Result<(String, String, Value), String> {
    let wrong = || "write DRIVER.KEY=VALUE, such as docker.allowHostNetwork=true".to_owned();
    let (name, value) = text.split_once('=').ok_or_else(wrong)?;
    let (driver, key) = name.split_once('.').ok_or_else(wrong)?;
    let value = serde_json::from_str(value).unwrap_or_else(|_| Value::from(value));
    Ok((driver.to_owned(), key.to_owned(), value))
}

impl Agent {
    pub(super) fn run(self, global: &Global, builder: &Builder) -> Outcome {
        match self.verb {
            Verb::Join(join) => join.run(global),
            Verb::Run(run) => run.run(builder),
            Verb::Upgrade(upgrade) => {
                let session = Session::new(global.clone());
                session.run(upgrade.run(&session))
            }
            Verb::Manifests(manifests) => manifests.run(global.output),
            Verb::Plan(plan) => plan.run(),
        }
    }
}
