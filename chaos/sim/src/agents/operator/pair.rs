//! The task that keeps a database with a standby, and updates it and switches its roles now and then.
//!
//! The journal in `failover` checks each of its writes. The faults that strike it are in the run's plan.

use futures::FutureExt;
use serde_json::{Value, json};

use super::{
    super::{
        Fleet,
        checks::RELEASE,
        failover::{DATABASE, database_spec, write_always},
    },
    Session, Task,
};

struct Owner {
    session: Session,
    spec: Value,
    release: u64,
}

pub(super) fn start(mut session: Session) {
    let (volume_count, is_shared) = (1 + session.random.index(2), session.random.coin());
    let spec = database_spec(&session.fleet, volume_count, is_shared);
    session.fleet.nodes.spawn(0, write_always(session.fleet.clone()).boxed());
    session.operator.clone().start(Owner { session, spec, release: 0 });
}

impl Task for Owner {
    async fn work(&mut self, _: bool) {
        // It is refused until two nodes can take it.
        while self.session.call("workloads.apply", self.spec.clone()).await.is_err() {
            self.session.pause(1_000).await;
        }
        while !self.session.is_over() {
            self.session.pause(20_000).await;
            let member = self.session.fleet.pair().and_then(|mut pair| pair.members.pop());
            let Some(member) = member else { continue };
            // Both calls are refused while the pair is not in sync.
            let volume = json!({ "volume": member.primary });
            match self.session.random.below(5) {
                0 => _ = self.session.call("volumes.promote", volume).await,
                1 => _ = self.session.call("volumes.move", volume).await,
                2 => self.update().await,
                _ => {}
            }
        }

        self.session.await_open_nodes().await;
        let what = format!("{DATABASE} to run with a standby in sync");
        self.session.expect("HA-7", &what, Fleet::is_pair_whole).await;
        let are_kept = |fleet: &Fleet| fleet.unkept_write().is_none();
        self.session.expect("HA-4", "a lasting copy of the unsent writes", are_kept).await;
    }
}

impl Owner {
    async fn update(&mut self) {
        self.release += 1;
        self.spec["task"]["env"] = json!({ RELEASE: self.release.to_string() });
        let _ = self.session.call("workloads.apply", self.spec.clone()).await;
    }
}
