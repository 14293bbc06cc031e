//! `palisade cluster install`: creates a cluster on machines with systemd, over SSH.

mod check;
mod host;
mod network;
mod ssh;
mod state;

use std::{path::PathBuf, time::Duration};

use palisade_cli::{
    Session,
    commands::token,
    output::{self, Exit, Failure, Format, Outcome, cell, human},
};
use palisade_client::{
    Address, BASE, Call, Client, Options, context_file::ContextError, edge, segment,
};
use palisade_contract::id::{NAME_RULE, is_name};
use serde_json::{Value, json};

use self::{
    check::{Target, check},
    host::Package,
    ssh::Machine,
    state::State,
};
use crate::replica::init::{self, HEARTBEAT_MS, InitOptions, NODE_LOST_MS, NewReplica};

const REPLICA_UNIT: &str = "palisade";
const AGENT_UNIT: &str = "palisade-agent";
const TOKEN_TTL_SECONDS: u64 = 600;
const POLL: Duration = Duration::from_millis(250);
const WAIT_DEFAULT: Duration = Duration::from_mins(1);

/// Flags of `cluster install`.
#[derive(Debug, clap::Args)]
pub(super) struct Install {
    /// Machines that run a replica and an agent; specify one, three or five
    #[arg(required = true, value_name = "[USER@]HOST", value_parser = ssh::destination)]
    replicas: Vec<String>,
    /// Machine that runs only an agent; repeatable
    #[arg(long = "node", value_name = "[USER@]HOST", value_parser = ssh::destination)]
    nodes: Vec<String>,
    /// Run no agent on the replicas' machines
    #[arg(long)]
    dedicated: bool,
    /// The .deb or .tar.gz to install [default: Palisade is already installed]
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Name of the context to create
    #[arg(long = "as", value_name = "NAME", default_value = "default", value_parser = name)]
    name: String,
    /// Local directory for the backup key and the state of the installation [default: ./palisade-NAME]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Port for traffic between replicas
    #[arg(long, value_name = "PORT", default_value_t = 7411, value_parser = clap::value_parser!(u16).range(1..))]
    peer_port: u16,
    /// Port for agents and users
    #[arg(long, value_name = "PORT", default_value_t = 7401, value_parser = clap::value_parser!(u16).range(1..))]
    api_port: u16,
    /// Addresses of the cluster network [default: 10.208.0.0/12, unless that is in use]
    #[arg(long, value_name = "CIDR")]
    network_range: Option<String>,
    /// Do not turn on the cluster network
    #[arg(long, conflicts_with = "network_range")]
    no_network: bool,
    /// SSH configuration file [default: that of ssh]
    #[arg(long, value_name = "FILE")]
    ssh_config: Option<PathBuf>,
    /// Check the machines without changing anything
    #[arg(long)]
    dry_run: bool,
}

fn name(text: &str) -> Result<String, String> {
    is_name(text).then(|| text.to_owned()).ok_or_else(|| format!("must have {NAME_RULE}"))
}

impl Install {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let package = self.package.as_deref().map(Package::read).transpose()?;
        let mut machines = Vec::new();
        for destination in self.replicas.iter().chain(&self.nodes) {
            machines.push(Machine::resolve(destination, self.ssh_config.as_deref()).await?);
        }
        let options = self.options(&machines);
        init::check(&options.replicas)?;
        let context_file = session.context_path()?;
        let earlier = State::load(&options, &context_file)?;
        let mut targets = Vec::new();
        // One at a time, because ssh may ask about a host key or for a passphrase.
        for (index, machine) in machines.into_iter().enumerate() {
            let replica = options.replicas.get(index).map(|replica| replica.id);
            let runs_agent = replica.is_none() || !self.dedicated;
            targets.push(Target { facts: machine.inspect().await?, machine, replica, runs_agent });
        }
        check(&targets, package.as_ref(), earlier.as_ref())?;
        if self.dry_run {
            return report(session.format(), &targets, None);
        }
        let state = earlier.map_or_else(|| State::create(&options, &context_file), Ok)?;
        let limit = session.timeout().unwrap_or(WAIT_DEFAULT);
        let install = async {
            let client = install(&targets, package.as_ref(), &state, limit).await?;
            match self.no_network {
                true => state.settle_network(),
                false => network::set_up(&client, &state, self.network_range.as_deref()).await,
            }
        };
        install.await.map_err(|failure| {
            failure.note("fix the cause and run the same command again to continue")
        })?;
        report(session.format(), &targets, Some(&state))
    }

    fn options(&self, machines: &[Machine]) -> InitOptions {
        let replica = |(id, machine): (u64, &Machine)| NewReplica {
            id,
            host: machine.address.clone(),
            peer_port: self.peer_port,
            api_port: self.api_port,
        };
        InitOptions {
            dir: self.dir.clone().unwrap_or_else(|| format!("palisade-{}", self.name).into()),
            replicas: (1..).zip(machines).take(self.replicas.len()).map(replica).collect(),
            context: self.name.clone(),
            heartbeat_ms: HEARTBEAT_MS,
            node_lost_ms: NODE_LOST_MS,
        }
    }
}

async fn install(
    targets: &[Target],
    package: Option<&Package>,
    state: &State,
    limit: Duration,
) -> Outcome<Client> {
    for target in targets {
        let Some(package) = package.filter(|_| target.needs_package()) else { continue };
        output::say(format!("{}: installing the package", target.machine.address));
        target.machine.install(package).await?;
    }
    for Target { machine, facts, replica, .. } in targets {
        let Some(id) = *replica else { continue };
        output::say(format!("{}: starting replica {id}", machine.address));
        if facts.replica.is_none() {
            machine.copy_replica(&state.replica(id)).await?;
        }
        state.delete_replica(id)?;
        machine.enable(REPLICA_UNIT).await?;
    }
    // Not the session's client: the environment may select another cluster.
    let context = &state.context;
    let client = Client::new(Options {
        addresses: context
            .addrs
            .iter()
            .map(|text| Address::parse(text))
            .collect::<Result<_, _>>()
            .map_err(ContextError::from)?,
        ca_pem: context.ca_pem.clone(),
        token: Some(context.token.reveal().to_owned()),
        identity_pem: None,
        budget: limit,
    })?;
    for (Target { machine, .. }, address) in targets.iter().zip(client.addresses()) {
        let status = async || match client.ask(address, "/readyz").await {
            Ok((200, _)) => Ok(()),
            Ok((_, reason)) => Err(reason),
            Err(error) => Err(Failure::from(error).detail),
        };
        wait(machine, REPLICA_UNIT, limit, status).await?;
    }
    for target in targets.iter().filter(|target| target.runs_agent) {
        start_agent(target, &client, limit).await?;
    }
    Ok(client)
}

async fn start_agent(target: &Target, client: &Client, limit: Duration) -> Outcome {
    let machine = &target.machine;
    output::say(format!("{}: starting the agent", machine.address));
    let pins = token::pins(client).await?;
    let token = if target.facts.agent.is_some() {
        String::new()
    } else {
        let input = json!({"pool": "default", "ttlSeconds": TOKEN_TTL_SECONDS, "uses": 1});
        token::create(client, input).await?.text
    };
    let servers: Vec<String> =
        client.addresses().iter().map(|one| one.host_port().to_owned()).collect();
    let node = machine.join(&servers, &pins, &token).await?;
    machine.enable(AGENT_UNIT).await?;
    let status = async || {
        let response = client.call(Call::get(format!("{BASE}/nodes/{}", segment(&node)))).await;
        let node = response.map_err(|error| Failure::from(error).detail)?.body;
        match cell(&node, "/status/phase").as_str() {
            "ready" => Ok(()),
            phase => Err(format!("its node is {phase}")),
        }
    };
    wait(machine, AGENT_UNIT, limit, status).await
}

/// Polls until a unit is ready. `status` returns why it is not.
async fn wait(
    machine: &Machine,
    unit: &str,
    limit: Duration,
    status: impl AsyncFn() -> Result<(), String>,
) -> Outcome {
    let start = edge::now();
    while let Err(reason) = status().await {
        if start.elapsed() >= limit {
            let (address, limit) = (&machine.address, human::limit(limit));
            let detail =
                format!("{unit} on {address} is not ready after {limit}: {}", reason.trim());
            let failure = Failure::new(Exit::TimedOut, detail)
                .hint("check that the replicas' ports are open to each other, to the nodes and to this machine");
            return Err(machine.with_log(failure, unit).await);
        }
        edge::sleep(POLL).await;
    }
    Ok(())
}

/// Prints the result. A dry run has no state.
fn report(format: Format, targets: &[Target], state: Option<&State>) -> Outcome {
    if matches!(format, Format::Json | Format::Yaml) {
        let machine = |target: &Target| json!({"address": target.machine.address, "replica": target.replica, "agent": target.runs_agent});
        let mut value = json!({"machines": targets.iter().map(machine).collect::<Vec<Value>>()});
        if let Some(state) = state {
            value["cluster"] = json!(state.record.cluster);
            value["context"] = json!(state.context.name);
            value["backupKey"] = json!(state.backup_key().display().to_string());
        }
        return output::data(output::render_value(format, &value)?.as_bytes());
    }
    let replicas = targets.iter().filter(|target| target.replica.is_some()).count();
    let nodes = targets.iter().filter(|target| target.runs_agent).count();
    let size = format!("replicas: {replicas}, nodes: {nodes}");
    let Some(state) = state else {
        return output::data(
            format!("all machines passed the checks; {size} (dry run)\n").as_bytes(),
        );
    };
    output::data(format!("cluster {} is ready; {size}\n", state.context.name).as_bytes())?;
    output::say(format!(
        "store {} safely: you need it to restore a backup",
        state.backup_key().display()
    ));
    Ok(())
}
