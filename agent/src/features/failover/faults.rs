//! Notices that this machine's disk or container engine has failed. The control plane decides what follows.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use palisade_node_config::failover::{Fault, FaultKind, Role};
use palisade_state::planted;

use super::{Failover, reports};
use crate::{engine::DISK_FAILED, port::timeout, system::lock};

/// The interval between checks. The limits below count checks, so a pause of the agent does not reach them.
const TICK: Duration = Duration::from_secs(1);
/// The same on a node that has no pair, while all is well.
const IDLE_TICK: Duration = Duration::from_secs(5);
/// How often an idle transport reads the node's identity, which it may need when the disk is gone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const ERROR_TICKS: u32 = 2;
/// With a round and the standby's wait, this stays below the default limit on lag.
const HANG_TICKS: u32 = 20;
/// Longer than an engine takes to restart.
const ENGINE_TICKS: u32 = 30;

/// Checks a machine without writing to its disks.
pub trait Checks: Send + Sync {
    /// What is wrong at this moment. `primaries` are the ids of the volumes whose primary copies are here. It does not
    /// complete while a disk hangs.
    fn fault(&self, primaries: Vec<String>) -> BoxFuture<'static, Option<Fault>>;
}

/// For how many ticks each kind of fault has been found without a break.
#[derive(Default, PartialEq)]
struct Streak {
    errors: u32,
    hangs: u32,
    outages: u32,
    lasting: Option<Fault>,
}

impl Streak {
    /// A check that hangs breaks no other streak, because a dying disk both fails and hangs.
    fn record(&mut self, found: Option<Fault>) {
        let Some(fault) = found else {
            *self = Self::default();
            return;
        };
        let (ticks, limit) = match fault.kind {
            FaultKind::DiskHangs => (&mut self.hangs, HANG_TICKS),
            FaultKind::DiskFails => {
                self.hangs = 0;
                (&mut self.errors, ERROR_TICKS)
            }
            _ => {
                (self.errors, self.hangs, self.lasting) = (0, 0, None);
                (&mut self.outages, ENGINE_TICKS)
            }
        };
        *ticks = ticks.saturating_add(1);
        if *ticks >= limit || planted::named("short-fault-trusted") {
            self.lasting = Some(fault);
        }
    }
}

pub(super) async fn watch(failover: Failover, checks: Arc<dyn Checks>) {
    let rt = &failover.parts.rt;
    let mut streak = Streak::default();
    let mut rotation = reports::Rotation::new();
    let mut unfinished = None;
    let mut refresh_at = rt.now();
    loop {
        let began = rt.now();
        if began >= refresh_at {
            refresh_at = began + REFRESH_INTERVAL;
            if let Err(error) = failover.parts.transport.replicas().await {
                tracing::warn!(%error, "cannot read where to report a failure");
            }
        }

        let mut check = unfinished.take().unwrap_or_else(|| checks.fault(primaries(&failover)));
        let outcome = timeout(rt.as_ref(), TICK, &mut check).await;
        if let Some(found) = outcome {
            streak.record(found);
        } else {
            streak.record(Some(Fault::new(FaultKind::DiskHangs, "its disk does not respond")));
            unfinished = Some(check);
        }
        publish(&failover, streak.lasting.clone()).await;

        let has_pairs = !failover.ends().is_empty();
        if !has_pairs && let Some(fault) = &streak.lasting {
            reports::send_fault(&failover, fault.clone(), &mut rotation).await;
        }
        let is_in_doubt = streak != Streak::default() && streak.lasting.is_none();
        let interval = if has_pairs || is_in_doubt { TICK } else { IDLE_TICK };
        rt.sleep((began + interval).saturating_sub(rt.now())).await;
    }
}

fn primaries(failover: &Failover) -> Vec<String> {
    let ends = failover.ends().into_iter().filter(|end| end.role == Role::Primary);
    ends.flat_map(|end| end.pair().members).map(|member| member.volume).collect()
}

async fn publish(failover: &Failover, fault: Option<Fault>) {
    let before = std::mem::replace(&mut *lock(&failover.fault), fault.clone());
    if before == fault {
        return;
    }
    failover.news.notify_one();

    if let Some(fault) = &fault {
        tracing::error!(reason = fault.message, "this machine has failed");
    } else {
        tracing::info!("this machine works again");
        // The control plane may be out of reach.
        for end in failover.ends() {
            super::primary::set_yielding(&end, false).await;
        }
    }
    let of_disk = fault.filter(|fault| fault.kind != FaultKind::Engine);
    failover.parts.engine.set_condition(DISK_FAILED, of_disk.map(|fault| fault.message)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(streak: &mut Streak, kind: FaultKind, ticks: u32) -> Option<FaultKind> {
        for _ in 0..ticks {
            streak.record(Some(Fault::new(kind, "")));
        }
        streak.lasting.as_ref().map(|fault| fault.kind)
    }

    #[test]
    fn only_an_unbroken_fault_lasts_and_only_a_clean_check_ends_it() {
        let mut streak = Streak::default();
        for _ in 0..3 {
            assert_eq!(after(&mut streak, FaultKind::Engine, ENGINE_TICKS - 1), None);
            assert_eq!(after(&mut streak, FaultKind::DiskHangs, HANG_TICKS - 1), None);
            streak.record(None);
        }

        let dead = Some(FaultKind::DiskFails);
        assert_eq!(after(&mut streak, FaultKind::DiskFails, ERROR_TICKS), dead);
        assert_eq!(after(&mut streak, FaultKind::DiskHangs, 1), dead);
        streak.record(None);
        assert_eq!(streak.lasting, None);
    }

    #[test]
    fn errors_count_although_each_comes_late() {
        let mut streak = Streak::default();
        for expected in [None, Some(FaultKind::DiskFails)] {
            after(&mut streak, FaultKind::DiskHangs, 5);
            assert_eq!(after(&mut streak, FaultKind::DiskFails, 1), expected);
        }
    }
}
