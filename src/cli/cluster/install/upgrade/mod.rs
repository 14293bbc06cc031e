//! `palisade cluster upgrade --apply`: upgrades the replicas in turn, and then the agents, over SSH.
//!
//! Each step follows from the versions that the cluster reports, so a second run continues an interrupted one.

mod hosts;
mod offline;
mod rollout;

use std::path::PathBuf;

use palisade_cli::{
    Session,
    commands::{
        cluster::{upgrade::Upgrade, view, window},
        version::VERSION,
    },
    output::{self, Exit, Failure, Format, Outcome},
};
use palisade_client::Client;
use palisade_values::release::is_older;
use serde_json::json;

use self::{hosts::Host, offline::Offline, rollout::Rollout};
use super::{
    CONTINUE,
    known::KnownMachines,
    package::Package,
    records::{Cluster, Node},
    ssh,
};

/// Flags of `cluster upgrade`.
#[derive(Debug, clap::Args)]
pub(crate) struct UpgradeCluster {
    #[command(flatten)]
    show: Upgrade,
    /// Back up the cluster, then upgrade its replicas and agents one at a time, over SSH
    #[arg(long, conflicts_with = "to")]
    apply: bool,
    /// How to reach the machines [default: as the last time, or root at each replica's address]
    #[arg(value_name = "[USER@]HOST", value_parser = ssh::destination, requires = "apply")]
    machines: Vec<String>,
    /// The .deb, .tar.gz or binary to install [default: this program's release]
    #[arg(long, value_name = "FILE", requires = "apply")]
    package: Option<PathBuf>,
    /// SSH configuration file [default: as the last time, or that of ssh]
    #[arg(long, value_name = "FILE", requires = "apply")]
    ssh_config: Option<PathBuf>,
    /// Leave out the machines that neither the cluster nor SSH can reach
    #[arg(long, requires = "apply")]
    skip_offline: bool,
    /// Check and list the machines without changing anything
    #[arg(long, requires = "apply")]
    dry_run: bool,
}

impl UpgradeCluster {
    pub(crate) async fn run(self, session: &Session) -> Outcome {
        if self.apply {
            Box::pin(self.upgrade(session)).await
        } else {
            self.show.run(session).await
        }
    }

    async fn upgrade(&self, session: &Session) -> Outcome {
        let package = Package::open(self.package.as_deref())?;
        let client = session.client()?;
        let cluster = Cluster::read(&client).await?;
        let nodes = Node::list(&client).await?;
        let status = Box::pin(view::of_leader(&client)).await?;
        let mut offline =
            if self.skip_offline { Offline::of(&status, &nodes) } else { Offline::default() };
        Box::pin(window::check(&client, &offline.omit_from(status.value))).await?;

        let mut known = KnownMachines::load(&session.context_path()?, &cluster.id)?;
        if self.ssh_config.is_some() {
            known.ssh_config.clone_from(&self.ssh_config);
        }
        if known.replicas.is_empty()
            && let Some(route) = session.ssh_route(&session.resolve()?)?
        {
            Box::pin(hosts::learn_from_route(&mut known, route, &cluster)).await;
        }

        let mut hosts =
            Box::pin(hosts::find(&self.machines, &known, &cluster, &nodes, &mut offline)).await?;
        let skipped = offline.names(&nodes);
        for name in &skipped {
            output::warn(
                output::Harmless,
                format!("{name} is left out; run this command again when it is back"),
            );
        }
        if !offline.replicas.is_empty() {
            output::say("the new release's features stay off until all replicas run it");
        }

        for host in &hosts {
            host.check(&package)?;
            known.add(&host.machine, host.replica, host.node.as_ref().map(|node| node.id.clone()));
        }
        if self.dry_run {
            return report(session.format(), &hosts, &skipped, None);
        }
        known.save()?;

        let version = Box::pin(stage(&mut hosts, &package)).await?;
        let mut rollout = Rollout {
            client: &client,
            known,
            offline: &offline,
            version: &version,
            limit: session.wait_limit(),
        };
        Box::pin(rollout.run(&mut hosts)).await.map_err(|failure| failure.note(CONTINUE))?;
        refuse_old_nodes(&client, &version, &offline).await?;
        report(session.format(), &hosts, &skipped, Some(version.as_str()))
    }
}

/// Shows that the package runs on each machine that needs it, before any service stops. Returns its version.
async fn stage(hosts: &mut [Host], package: &Package) -> Outcome<String> {
    let mut version = VERSION.to_owned();
    for (index, host) in hosts.iter_mut().enumerate() {
        // Only a machine can run a file to learn its version.
        let is_unknown = index == 0 && !package.is_own();
        if is_unknown || host.is_older_than(&version) {
            version = host.machine.stage(package, &host.facts).await?;
            host.is_staged = host.is_older_than(&version);
            if !host.is_staged {
                host.machine.unstage().await?;
            }
        }
    }
    Ok(version)
}

/// A node reports its own address, so no SSH destination is guessed from that.
async fn refuse_old_nodes(client: &Client, version: &str, offline: &Offline) -> Outcome {
    let mut names = Vec::new();
    for node in Node::list(client).await? {
        if is_older(&node.agent_version, version) && !offline.nodes.contains(&node.id) {
            names.push(node.name);
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    let detail = format!(
        "the replicas run {version}, but the machines of these older nodes are not known: {}",
        names.join(", ")
    );
    Err(Failure::new(Exit::Conflict, detail)
        .hint("run the command again with USER@HOST for each, or use `palisade agent upgrade` for those that are connected"))
}

/// Prints the result. A dry run has no version.
fn report(format: Format, hosts: &[Host], skipped: &[String], version: Option<&str>) -> Outcome {
    let text = if matches!(format, Format::Json | Format::Yaml) {
        let mut machines = Vec::new();
        for host in hosts {
            let node = host.node.as_ref().map(|node| &node.name);
            machines.push(json!({"destination": host.machine.destination, "replica": host.replica, "node": node}));
        }
        let result = json!({"target": version, "machines": machines, "skipped": skipped});
        output::render_value(format, &result)?
    } else if let Some(version) = version {
        match skipped {
            [] => format!("every replica and agent runs {version}\n"),
            _ => format!("every replica and agent runs {version}, except {}\n", skipped.join(", ")),
        }
    } else {
        "all machines passed the checks (dry run)\n".to_owned()
    };
    output::data(text.as_bytes())
}
