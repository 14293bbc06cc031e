//! What a node does once for all its pairs: it listens, reports to a replica, and receives leases in return.

use std::{io, time::Duration};

use futures::FutureExt;
use palisade_metrics::Samples;
use palisade_node_config::{
    disks::plain_name,
    failover::{Fault, Problem, ProblemKind, RENEW_INTERVAL, Report, Role},
};

use super::{Failover, Task, end::RETRY_FIRST, primary};
use crate::{port::timeout, system::lock};

/// How long a replica may take before the next one is asked. It may have died with the other node.
const REPLICA_LIMIT: Duration = Duration::from_secs(2);
/// The same once all have failed, because they may only be slow.
const SLOW_REPLICA_LIMIT: Duration = Duration::from_secs(5);

/// Which replica to ask. It stays with one that answers.
pub(super) struct Rotation {
    position: usize,
    failures: usize,
    count: usize,
}

impl Rotation {
    pub(super) fn new() -> Self {
        Self { position: 0, failures: 0, count: 1 }
    }

    fn has_tried_all(&self) -> bool {
        self.failures >= self.count
    }
}

pub(super) async fn run(failover: Failover, last_port: u16) {
    let rt = &failover.parts.rt;
    let mut listener = listen(&failover, last_port).await;
    let mut rotation = Rotation::new();
    loop {
        let asked_at = rt.now();
        let report = failover.report(&listener);
        let outcome = send(&failover, report, asked_at, &mut rotation).await;

        let mut pause = (asked_at + RENEW_INTERVAL).saturating_sub(rt.now());
        if let Err(error) = outcome {
            rotation.position += 1;
            rotation.failures += 1;
            if rotation.failures == rotation.count {
                tracing::warn!(%error, "no replica takes the report of this node's pairs");
            } else if !rotation.has_tried_all() {
                pause = pause.min(RETRY_FIRST);
            }
        } else {
            rotation.failures = 0;
        }

        timeout(rt.as_ref(), pause, failover.news.notified().boxed()).await;
        if listener.is_err() {
            listener = listen(&failover, last_port).await;
        }
    }
}

/// The report of a node that has no pair.
pub(super) async fn send_fault(failover: &Failover, fault: Fault, rotation: &mut Rotation) {
    let report = Report { fault: Some(fault), ..Default::default() };
    if let Err(error) = send(failover, report, failover.parts.rt.now(), rotation).await {
        tracing::warn!(%error, "cannot report the failure of this machine");
        rotation.position += 1;
    }
}

struct Listener {
    port: u16,
    _task: Task,
}

async fn listen(failover: &Failover, last_port: u16) -> io::Result<Listener> {
    let (port, work) = failover.parts.transport.listen(last_port, failover.clone()).await?;
    Ok(Listener { port, _task: Task::spawn(&failover.parts.rt, "serve peers", work) })
}

async fn send(
    failover: &Failover,
    report: Report,
    asked_at: Duration,
    rotation: &mut Rotation,
) -> io::Result<()> {
    let parts = &failover.parts;
    let replicas = parts.transport.replicas().await?;
    rotation.count = replicas.len().max(1);
    let Some(replica) = replicas.get(rotation.position % rotation.count) else {
        return Err(io::Error::other("this node knows no replica"));
    };

    let limit = if rotation.has_tried_all() { SLOW_REPLICA_LIMIT } else { REPLICA_LIMIT };
    let call = parts.transport.report(replica.clone(), report);
    let answer = timeout(parts.rt.as_ref(), limit, call).await.ok_or(io::ErrorKind::TimedOut)??;
    for end in failover.ends() {
        let yields = answer.yielding.contains(&end.id) && lock(&failover.fault).is_some();
        primary::set_yielding(&end, yields).await;
        if answer.leases.get(&end.id) == Some(&end.term) {
            primary::renew_lease(&end, asked_at).await;
        }
    }
    Ok(())
}

impl Failover {
    fn report(&self, listener: &io::Result<Listener>) -> Report {
        let mut report = Report::default();
        report.fault.clone_from(&lock(&self.fault));
        for end in self.ends() {
            report.pairs.insert(end.id.clone(), end.report());
        }

        match listener {
            Ok(listener) => report.port = listener.port,
            Err(error) => {
                let problem = Problem::new(ProblemKind::Other, error.to_string());
                for pair in report.pairs.values_mut() {
                    pair.problem.get_or_insert_with(|| problem.clone());
                }
            }
        }
        report
    }

    /// Adds the lag of this node's standby copies.
    pub(crate) fn collect(&self, samples: &mut Samples) {
        let mut standbys = self.ends();
        standbys.retain(|end| end.role == Role::Standby);
        if standbys.is_empty() {
            return;
        }

        let help = "The age of a standby copy's last round. Infinite while it is unknown.";
        let lag = samples.gauge("palisade_agent_standby_lag_seconds", help);
        for end in standbys {
            let seconds = end.report().age_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1000.0);
            for member in end.pair().members {
                let tenant = member.label.tenant.as_deref().unwrap_or_default();
                lag.add(&[("tenant", tenant), ("volume", plain_name(&member.label.name))], seconds);
            }
        }
    }
}
