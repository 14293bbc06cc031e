//! `--failover`: a database with a standby goes through one episode of faults, with the product's default timers.
//!
//! The control plane's pairs and the agents' protocol are real. `storage` and `links` stand in for btrfs and TLS.
//! `database` is the workload, and `journal` makes the database's writes and checks them. `scenario` sets the stage for one of the `episodes`.
//!
//! Their lines in a trace begin with `pair:`.

mod database;
mod episodes;
mod faults;
mod journal;
mod links;
mod partition;
mod reboots;
mod scenario;
mod storage;
mod waits;

use std::sync::Arc;

use futures::future::{pending, select};
use palisade_agent::{
    engine::Handle,
    failover::{Failover, Parts},
    session::Session,
};
use palisade_state::Rt;
use tokio::sync::oneshot;

pub(crate) use self::{
    database::{DATABASE, database_spec, write_always},
    episodes::{Episode, strike},
    journal::Journal,
    links::PeerPort,
    partition::Partition,
    reboots::Reboot,
    scenario::run,
    storage::Contents,
    waits::Wait,
};
use super::{Fleet, driver::Rig};

/// The agent's own feature, on a simulated machine.
pub(super) fn feature(rig: &Rig, rt: &Rt, engine: &Handle) -> Failover {
    let storage = Arc::new(storage::Pools(rig.clone()));
    let links = Arc::new(links::Links(rig.clone()));
    let mut parts = Parts::new(rt.clone(), engine.clone(), storage, links);
    if rig.fleet.has_pairs() {
        parts.checks = Some(Arc::new(rig.clone()));
    }
    Failover::new(parts)
}

/// Runs an agent's session, and its hand-over if the machine shuts down.
pub(super) async fn run_session(rig: &Rig, session: Session, failover: Failover) {
    let (signal, signalled) = oneshot::channel();
    rig.machine.state().shutdown = Some(signal);
    let incarnation = session.incarnation.clone();
    let hand_over = async move {
        if let Ok(done) = signalled.await {
            failover.shut_down(&incarnation).await;
            // The scenario may have given up.
            let _ = done.send(());
        }
        pending::<()>().await;
    };
    select(Box::pin(session.run()), Box::pin(hand_over)).await;
}

fn trace(fleet: &Fleet, subject: &str, line: impl FnOnce() -> String) {
    fleet.nodes.tell(|| format!("pair: {subject}: {}", line()));
}
