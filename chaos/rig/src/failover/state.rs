//! What the CLI says about nodes, instances, volumes and the public address.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use futures::future::try_join4;
use palisade_chaos_common::clock::Clock;
use serde::Deserialize;

use super::site::{DATABASE, MACHINES, UPLOADS};
use crate::rig::{Shell, node_name};

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Volume {
    pub id: String,
    pub name: String,
    pub node_name: String,
    message: String,
    standby: Option<Standby>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Standby {
    pub node_name: String,
    state: String,
    ready: bool,
    lag_ms: Option<u64>,
}

impl Volume {
    /// The index of its node.
    pub fn node(&self) -> Result<usize> {
        let found = (0..MACHINES).find(|index| node_name(*index) == self.node_name);
        found.with_context(|| format!("{} has no node", self.name))
    }

    pub(crate) fn ready_standby(&self) -> Result<&Standby> {
        let standby = self.standby.as_ref().filter(|standby| standby.ready);
        standby.with_context(|| format!("{} has no ready standby: {}", self.name, self.message))
    }

    /// Fails unless its standby has all that was written before the clock started.
    pub(crate) fn check_sent(&self, written: Clock) -> Result<()> {
        let lag_ms = self.ready_standby()?.lag_ms.context("the lag is not known")?;
        // The margin is for the time since the standby's last report.
        ensure!(lag_ms + 4000 < written.millis(), "{} lags by {lag_ms} ms", self.name);
        Ok(())
    }

    /// Whether it has the writes to that volume which a promotion has dropped.
    pub(crate) fn is_unsent_copy_of(&self, volume: &str) -> bool {
        self.name.starts_with(&format!("{volume}~unsent"))
    }
}

/// A node or an instance.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    name: String,
    node_name: Option<String>,
    status: Status,
}

#[derive(Deserialize)]
struct Status {
    phase: String,
}

#[derive(Deserialize)]
struct Ingress {
    #[serde(default)]
    addresses: Vec<Address>,
}

#[derive(Deserialize)]
struct Address {
    node: Option<String>,
    state: String,
}

pub(super) struct State {
    nodes: Vec<Record>,
    instances: Vec<Record>,
    pub volumes: Vec<Volume>,
    ingress: Ingress,
}

impl State {
    pub async fn read(shell: &Shell) -> Result<Self> {
        let (nodes, instances, volumes, ingress) = try_join4(
            shell.json::<Vec<Record>>("node ls"),
            shell.json::<Vec<Record>>("instance ls"),
            shell.json::<Vec<Volume>>("volume ls"),
            shell.json::<Ingress>("ingress show"),
        )
        .await?;
        Ok(Self { nodes, instances, volumes, ingress })
    }

    pub fn volume(&self, name: &str) -> Result<&Volume> {
        let found = self.volumes.iter().find(|volume| volume.name == name);
        found.with_context(|| format!("there is no volume {name}"))
    }

    /// Fails unless the app is ready to lose any machine.
    pub(crate) fn check_protected(&self) -> Result<()> {
        for node in &self.nodes {
            ensure!(node.status.phase == "ready", "{} is {}", node.name, node.status.phase);
        }
        for name in [DATABASE, UPLOADS] {
            self.volume(name)?.ready_standby()?;
        }
        let is_held = self.ingress.addresses.iter().any(|address| address.state == "active");
        ensure!(is_held, "no node has the public address");
        Ok(())
    }

    /// What must move if a node dies.
    pub(crate) fn duties(&self, node: &str) -> Vec<&'static str> {
        let mut duties = Vec::new();
        for (name, duty) in [(DATABASE, "database"), (UPLOADS, "uploads")] {
            if self.volume(name).is_ok_and(|volume| volume.node_name == node) {
                duties.push(duty);
            }
        }
        if self.ingress.addresses.iter().any(|address| address.node.as_deref() == Some(node)) {
            duties.push("address");
        }
        duties
    }

    /// A line for each thing, without what changes all the time.
    pub fn lines(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for node in &self.nodes {
            lines.insert(format!("node {} is {}", node.name, node.status.phase));
        }
        for Record { name, node_name, status } in &self.instances {
            let node = node_name.as_deref().unwrap_or("no node");
            lines.insert(format!("instance {name} is {} on {node}", status.phase));
        }
        for volume in &self.volumes {
            let standby = match &volume.standby {
                Some(standby) => format!("; standby {} {}", standby.node_name, standby.state),
                None => String::new(),
            };
            lines.insert(format!("volume {} is on {}{standby}", volume.name, volume.node_name));
        }
        for Address { node, state } in &self.ingress.addresses {
            lines.insert(format!("address is {state} on {}", node.as_deref().unwrap_or("no node")));
        }
        lines
    }
}
