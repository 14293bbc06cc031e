//! Waits for a unit on a machine to become ready, or for the cluster to get a quorum.

use std::time::Duration;

use palisade_cli::output::{self, Exit, Failure, Outcome, human};
use palisade_client::{
    Client,
    edge::{self, Moment},
};
use serde_json::Value;

use super::ssh::Machine;

pub(super) const POLL: Duration = Duration::from_millis(250);
/// How often to ask systemd whether the unit still runs.
const UNIT_POLL: Duration = Duration::from_secs(3);
/// Longer than an election takes.
const QUORUM_PATIENCE: Duration = Duration::from_secs(5);

/// Awaits a step that needs a quorum, and soon tells the user if there is none. It may still return, as after a reboot.
pub(super) async fn needing_quorum<T>(
    client: &Client,
    mut step: impl Future<Output = T> + Unpin,
) -> T {
    if let Some(done) = edge::within(QUORUM_PATIENCE, &mut step).await {
        return done;
    }

    if Box::pin(lacks_quorum(client)).await {
        output::say(
            "the cluster has no quorum; waiting for most of its replicas to run and reach each other. If they are \
             gone for good, run `systemctl stop palisade` and `palisade cluster recover /var/lib/palisade` on a survivor",
        );
    }
    step.await
}

/// Whether some replicas respond, and none of them reaches a quorum.
async fn lacks_quorum(client: &Client) -> bool {
    let mut any_responds = false;
    for address in client.addresses() {
        let Ok((_, body)) = client.ask(address, "/readyz").await else { continue };
        if !serde_json::from_str::<Value>(&body).is_ok_and(|ready| ready["quorum"] == false) {
            return false;
        }
        any_responds = true;
    }
    any_responds
}

/// Polls until a unit is ready, has exited, or is late. `obstacle` returns why it is not ready.
pub(super) async fn until_ready(
    machine: &Machine,
    unit: &str,
    limit: Duration,
    obstacle: impl AsyncFn() -> Outcome<Option<String>>,
) -> Outcome {
    let mut wait = Wait { machine, unit, limit, start: edge::now(), checked: edge::now() };
    loop {
        let reason = match obstacle().await {
            Ok(None) => return Ok(()),
            Ok(Some(reason)) => reason,
            Err(failure) => failure.detail,
        };
        Box::pin(wait.pause(reason.trim())).await?;
    }
}

struct Wait<'a> {
    machine: &'a Machine,
    unit: &'a str,
    limit: Duration,
    start: Moment,
    /// When the unit was last seen running.
    checked: Moment,
}

impl Wait<'_> {
    async fn pause(&mut self, reason: &str) -> Outcome {
        let (machine, unit) = (self.machine, self.unit);
        let address = &machine.address;
        if self.checked.elapsed() >= UNIT_POLL {
            if !machine.is_running(unit).await? {
                let failure = Failure::new(Exit::Error, format!("{unit} on {address} has exited"));
                return Err(machine.with_log(failure, unit).await);
            }
            self.checked = edge::now();
        }

        if self.start.elapsed() >= self.limit {
            let limit = human::limit(self.limit);
            let detail = format!("{unit} on {address} is not ready after {limit}: {reason}");
            let failure = Failure::new(Exit::TimedOut, detail)
                .hint("check that the replicas' ports are open to each other, to the nodes and to this machine");
            return Err(machine.with_log(failure, unit).await);
        }
        edge::sleep(POLL).await;
        Ok(())
    }
}
