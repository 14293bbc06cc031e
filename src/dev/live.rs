//! What a running cluster is doing, in one line.

use std::time::Duration;

use palisade_cli::commands::cluster::view;
use palisade_cli::output::{Outcome, human, number};
use palisade_client::{BASE, Call, Client, context_file::Context};
use palisade_contract::api::ClusterStatus;
use serde_json::Value;

use super::start::{client, ready};

const BUDGET: Duration = Duration::from_millis(900);

/// Queries any reachable replica for the status line.
#[derive(Debug)]
pub(super) struct Live {
    client: Client,
}

impl Live {
    pub fn new(context: &Context) -> Outcome<Self> {
        Ok(Self { client: client(context, BUDGET)? })
    }

    /// The current status line.
    pub async fn line(&self) -> String {
        match self.look().await {
            Ok(line) => line,
            Err(failure) => format!("no replica is responding: {}", failure.detail),
        }
    }

    async fn look(&self) -> Outcome<String> {
        let list = |path: &str| self.client.list(Call::get(format!("{BASE}{path}")).local());
        // Listing the instances every second would keep a replica busy when there are thousands.
        let status = view::status(&self.client, true);
        let (status, nodes, workloads) =
            futures::future::join3(status, list("/nodes"), list("/workloads")).await;
        Ok(describe(&status?.value, &nodes?, &workloads?))
    }
}

fn describe(status: &ClusterStatus, nodes: &[Value], workloads: &[Value]) -> String {
    let leader = match status.leader {
        Some(id) => format!("replica {id} is the leader in term {}", status.term),
        None => "no leader".to_owned(),
    };
    let sum = |field: &str| workloads.iter().map(|one| number(one, field)).sum::<u64>();
    format!(
        "{leader} · {} of {} nodes ready · {} · {} of {} instances healthy",
        ready(nodes),
        nodes.len(),
        human::count(workloads.len(), "workload", "workloads"),
        sum("/status/healthy"),
        sum("/status/instances")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn instances_are_counted_from_the_status_of_their_workloads() {
        let workload = |healthy, all| json!({"status": {"healthy": healthy, "instances": all}});
        let line = super::describe(&Default::default(), &[], &[workload(2, 3), workload(0, 5000)]);
        assert!(line.ends_with("2 workloads · 2 of 5003 instances healthy"), "{line}");
    }
}
