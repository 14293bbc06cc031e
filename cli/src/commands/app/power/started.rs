//! Waits as `compose start` and `compose restart` do: until processes have started, and not until they are healthy.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use futures::future::{Either, select};
use palisade_client::{Client, edge};
use palisade_contract::node::InstancePhase::{CrashLoop, Exited, Failed};
use palisade_workloads::api::WorkloadResponse;

use crate::{
    Session,
    commands::{
        responses::{Instance, instances},
        wait::{Watch, wait},
    },
    output::Outcome,
    session::Whose,
};

const POLL: Duration = Duration::from_millis(100);

/// The starts that are expected of a workload.
pub(super) struct Starts {
    id: String,
    whose: Whose,
    count: u32,
    /// The runs from before, which do not count.
    replaced: BTreeSet<String>,
}

/// Identifies the process that an instance runs, or that has exited by itself.
fn run_of(instance: &Instance) -> Option<String> {
    let (id, status) = (&instance.id, &instance.status);
    match status.phase.known() {
        _ if instance.is_running() => Some(format!("{id} {} {:?}", status.pid?, status.started_at)),
        Some(Failed) if status.code != "EXIT_CODE" => None,
        Some(Exited | Failed | CrashLoop) => Some(format!("{id} {:?}", status.last_exit)),
        _ => None,
    }
}

impl Starts {
    pub fn new(workload: &WorkloadResponse, replaced: &[Instance]) -> Self {
        Self {
            id: workload.id.to_string(),
            whose: Whose::named(&workload.tenant),
            count: workload.count,
            replaced: replaced.iter().filter_map(run_of).collect(),
        }
    }

    fn are_among(&self, instances: &[Instance]) -> bool {
        let is_new =
            |instance: &Instance| run_of(instance).is_some_and(|run| !self.replaced.contains(&run));
        instances.len() >= self.count as usize && instances.iter().all(is_new)
    }

    async fn have_happened(&self, client: &Client) -> Outcome<bool> {
        let present = instances(client, &self.id, &self.whose).await?;
        Ok(self.are_among(&present))
    }

    async fn poll(&self, client: &Client) -> Outcome {
        while !self.have_happened(client).await? {
            edge::sleep(POLL).await;
        }
        Ok(())
    }

    /// The workload's verdict shows the progress, and explains a start that cannot happen.
    pub async fn wait(&self, session: &Session, client: &Client, watch: Watch) -> Outcome {
        let (started, settled) =
            (pin!(self.poll(client)), pin!(wait(client, vec![watch], session)));
        let verdict = match select(started, settled).await {
            Either::Left((started, _)) => return started,
            Either::Right((verdict, _)) => verdict,
        };
        if verdict.is_err() && self.have_happened(client).await? { Ok(()) } else { verdict }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::samples;

    #[test]
    fn a_new_process_counts_even_if_it_is_unhealthy_or_has_exited() {
        let instance = |status: Value| [samples::record(json!({"id": "in_1", "status": status}))];
        let old = json!({"phase": "healthy", "pid": 7});
        let starts = Starts::new(&samples::sample(json!({"count": 1})), &instance(old.clone()));
        assert!(!starts.are_among(&[]));

        for (status, expected) in [
            (old, false),
            (json!({"phase": "stopped", "lastExit": {"code": 0}}), false),
            (json!({"phase": "starting"}), false),
            (json!({"phase": "failed", "code": "COMMAND_NOT_FOUND"}), false),
            (json!({"phase": "unhealthy", "pid": 8}), true),
            (json!({"phase": "failed", "code": "EXIT_CODE", "lastExit": {"code": 3}}), true),
        ] {
            assert_eq!(starts.are_among(&instance(status.clone())), expected, "{status}");
        }
    }
}
