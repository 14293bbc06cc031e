//! Waits until the workloads of a rebuilt cluster serve.

use std::time::Duration;

use palisade_cli::output::{Outcome, Progress};
use palisade_client::{Client, edge};
use palisade_contract::verdict::{Reason, State, Verdict};

use super::{
    data::Lacks,
    get, list,
    responses::{Ingress, Instance, Workload},
    scoped,
};

const POLL: Duration = Duration::from_secs(1);
/// How long to wait once only the user can change anything.
const STUCK_LIMIT: Duration = Duration::from_secs(30);

/// The workloads that do not serve, each with the reason.
#[derive(Default)]
pub(super) struct Workloads {
    pub problems: Vec<String>,
    /// Those that a rehearsal cannot confine.
    pub not_started: Vec<String>,
    /// The problems that no wait can end.
    hopeless: Vec<String>,
    /// One of the problems may pass by itself.
    is_moving: bool,
}

/// `limit` counts from the last workload that became ready.
pub(super) async fn wait(client: &Client, limit: Duration, lacks: &Lacks) -> Outcome<Workloads> {
    let mut progress = Progress::new();
    let mut fewest = usize::MAX;
    let (mut advanced_at, mut moved_at) = (edge::now(), edge::now());
    loop {
        let mut workloads = Workloads::read(client, lacks).await?;
        if workloads.problems.len() < fewest {
            fewest = workloads.problems.len();
            advanced_at = edge::now();
        }
        if workloads.is_moving {
            moved_at = edge::now();
        }

        let has_time = advanced_at.elapsed() < limit && moved_at.elapsed() < STUCK_LIMIT;
        match workloads.problems.first() {
            Some(problem) if has_time => progress.update(&format!("waiting for {problem}")),
            _ => {
                workloads.problems.append(&mut workloads.hopeless);
                return Ok(workloads);
            }
        }
        edge::sleep(POLL).await;
    }
}

impl Workloads {
    async fn read(client: &Client, lacks: &Lacks) -> Outcome<Self> {
        let lacks_data = !lacks.problems.is_empty() || !lacks.left_out.is_empty();
        let mut found = Self::default();
        let instances: Vec<Instance> = list(client, "instances").await?;
        for workload in list::<Workload>(client, "workloads").await? {
            let Workload { tenant, name, .. } = &workload;
            let is_left_out = lacks.left_out.iter().any(|app| app.has_workload(tenant, name));
            if workload.is_stopped() || is_left_out {
                continue;
            }

            let name = scoped(tenant, name);
            if workload.status.healthy < workload.status.desired
                && lacks.lost_uploads.iter().any(|digest| workload.spec.task.needs(digest))
            {
                found.hopeless.push(format!(
                    "{name}: its built image or sent files are in no backup; run `palisade up` in its project"
                ));
                continue;
            }

            let own = instances.iter().filter(|instance| instance.workload_id == workload.id);
            // It may wait for a volume that does not come back. If it waits for another workload, that one counts.
            let is_held = lacks_data && own.clone().next().is_none();
            let explained = own
                .filter(|instance| !instance.is_healthy())
                .map(|instance| (instance, instance.status.message.as_str()))
                .find(|(_, message)| !message.is_empty());
            match explained {
                Some((instance, message)) if instance.refused_by_rehearsal => {
                    found.not_started.push(format!("{name}: {message}"))
                }
                _ => found.judge(client, &name, &workload, explained.unzip().1, is_held).await?,
            }
        }

        let ingress: Ingress = get(client, "ingress").await?;
        for node in &ingress.nodes {
            if let Some(problem) = node.problems.first() {
                found.problems.push(format!("the ingress on {}: {problem}", node.name));
            }
        }
        Ok(found)
    }

    async fn judge(
        &mut self,
        client: &Client,
        name: &str,
        workload: &Workload,
        instance_message: Option<&str>,
        is_held: bool,
    ) -> Outcome {
        let verdict: Verdict = get(client, &format!("workloads/{}/verdict", workload.id)).await?;
        let status = &workload.status;
        // An update that failed before the backup still decides the verdict, although the earlier version serves.
        let has_failed = verdict.state == State::Failed;
        let serves_earlier =
            matches!(verdict.reason, Reason::Halted | Reason::HaltedForCapacity | Reason::Reverted);
        if verdict.state == State::Done || (serves_earlier && status.healthy == status.desired) {
            return Ok(());
        }

        let is_stuck = has_failed
            || is_held
            || matches!(verdict.reason, Reason::NoRoom | Reason::NoNode | Reason::Blocked);
        self.is_moving |= serves_earlier || !is_stuck;
        let reason = if verdict.message.is_empty() { verdict.summary } else { verdict.message };
        self.problems.push(format!("{name}: {}", instance_message.unwrap_or(&reason)));
        Ok(())
    }
}
