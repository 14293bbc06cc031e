//! The steps of an upgrade: a backup, each replica, and then each agent. It halts at the first that fails.

use std::time::Duration;

use palisade_cli::{
    commands::cluster::{upgrade::next_replica, view},
    output::{self, Exit, Failure, Outcome},
};
use palisade_client::{BASE, Call, Client, edge, segment};
use palisade_values::release::is_older;
use serde_json::json;

use super::{hosts::Host, offline::Offline};
use crate::cli::cluster::{
    backup,
    install::{
        agents,
        host::{AGENT_UNIT, REPLICA_UNIT},
        known::KnownMachines,
        records::{Cluster, Node},
        wait::{POLL, until_ready},
    },
};

/// How long a cluster may take to be healthy at the start, and a drained replica to lose its work.
const SETTLE_LIMIT: Duration = Duration::from_secs(15);

pub(super) struct Rollout<'a> {
    pub client: &'a Client,
    pub known: KnownMachines,
    pub offline: &'a Offline,
    /// The release to upgrade to.
    pub version: &'a str,
    /// How long each step may take.
    pub limit: Duration,
}

impl Rollout<'_> {
    pub async fn run(&mut self, hosts: &mut [Host]) -> Outcome {
        self.undrain().await?;
        let mut next = self.next_when_safe(SETTLE_LIMIT.min(self.limit)).await?;
        if next.is_some() {
            Box::pin(self.back_up()).await?;
        }

        while let Some(id) = next {
            let host = hosts.iter_mut().find(|host| host.replica == Some(id)).ok_or_else(|| {
                Failure::new(Exit::Conflict, format!("replica {id} has joined during the upgrade"))
            })?;
            Box::pin(self.upgrade_replica(id, host)).await?;
            next = self.next_when_safe(self.limit).await?;
        }

        for host in hosts {
            Box::pin(self.upgrade_agent(host)).await?;
        }
        Ok(())
    }

    /// Waits until all replicas are healthy, and returns the one whose turn it is.
    async fn next_when_safe(&self, limit: Duration) -> Outcome<Option<u64>> {
        let start = edge::now();
        loop {
            let status = Box::pin(view::of_leader(self.client)).await?;
            let next = next_replica(&self.offline.omit_from(status.value), self.version);
            if next.is_ok() || start.elapsed() >= limit {
                return next;
            }
            edge::sleep(POLL).await;
        }
    }

    /// Once a replica is upgraded, the first backup stays: the old release may be unable to read a later one.
    async fn back_up(&self) -> Outcome {
        let path = self.known.dir.join(format!("before-{}.backup", segment(self.version)));
        let cluster = Cluster::read(self.client).await?;
        let has_begun =
            cluster.members.iter().any(|member| self.is_reached(member.version.as_deref()));
        if !has_begun || !path.exists() {
            backup::write(self.client, &path).await?;
        }
        output::say(format!("the cluster's state is backed up in {}", path.display()));
        Ok(())
    }

    fn is_reached(&self, version: Option<&str>) -> bool {
        version.is_some_and(|version| !is_older(version, self.version))
    }

    async fn upgrade_replica(&mut self, id: u64, host: &mut Host) -> Outcome {
        output::say(format!("{}: upgrading replica {id}", host.machine.destination));
        host.activate().await?;

        let cluster = Cluster::read(self.client).await?;
        let voters = || cluster.members.iter().filter(|member| member.voter);
        let others = voters()
            .filter(|member| member.id != id && !self.offline.replicas.contains(&member.id))
            .count();
        if others * 2 <= voters().count() {
            output::say("the API pauses until it is back; instances and the ingress keep serving");
        }
        if others > 0 {
            self.drain(id).await?;
            // Another replica may have failed meanwhile.
            self.next_when_safe(SETTLE_LIMIT).await?;
        }

        host.machine.restart(REPLICA_UNIT).await?;
        let obstacle = async || -> Outcome<Option<String>> {
            let cluster = Cluster::read(self.client).await?;
            let runs = cluster.member(id).and_then(|member| member.version.as_deref());
            if self.is_reached(runs) {
                return Ok(None);
            }
            Ok(Some(format!("it has not reported release {}", self.version)))
        };
        until_ready(&host.machine, REPLICA_UNIT, self.limit, obstacle).await?;
        self.undrain().await
    }

    /// Moves the leadership and the agents away. What stays after the limit moves when the replica stops.
    async fn drain(&mut self, id: u64) -> Outcome {
        self.known.drained = Some(id);
        self.known.save()?;
        self.client.call(drain_call(id).json(json!({ "undo": false }))).await?;

        let start = edge::now();
        while start.elapsed() < SETTLE_LIMIT {
            let leader = Cluster::read(self.client).await?.leader;
            let nodes = Node::list(self.client).await?;
            if leader != Some(id) && nodes.iter().all(|node| node.status.replica != Some(id)) {
                break;
            }
            edge::sleep(POLL).await;
        }
        Ok(())
    }

    /// Undrains the replica that this run, or an interrupted one, has drained.
    async fn undrain(&mut self) -> Outcome {
        let Some(id) = self.known.drained.take() else { return Ok(()) };
        if Cluster::read(self.client).await?.member(id).is_some() {
            self.client.call(drain_call(id).json(json!({ "undo": true }))).await?;
        }
        self.known.save()
    }

    async fn upgrade_agent(&self, host: &mut Host) -> Outcome {
        let Some(node) = host.node.clone() else { return Ok(()) };
        if !is_older(&node.agent_version, self.version) {
            return agents::until_connected(&host.machine, &node.id, None, self.client, self.limit)
                .await;
        }

        output::say(format!("{}: upgrading the agent", host.machine.destination));
        host.activate().await?;
        host.machine.restart(AGENT_UNIT).await?;
        let obstacle = async || -> Outcome<Option<String>> {
            let record = Node::read(self.client, &node.id).await?;
            if is_older(&record.agent_version, self.version) {
                return Ok(Some(format!("it has not reported release {}", self.version)));
            }
            Ok(record.problem())
        };
        until_ready(&host.machine, AGENT_UNIT, self.limit, obstacle).await
    }
}

fn drain_call(id: u64) -> Call {
    Call::post(format!("{BASE}/cluster/replicas/{id}/drain"))
}
