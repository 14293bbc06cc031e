//! The commands `daemon.upgrade` and `daemon.status`.

use std::{future::pending, pin::pin, time::Duration};

use futures::future::{Either, select};
use palisade_state::json::from_value;
use serde_json::{Value, json};

use super::{
    Order, Upgrades,
    download::{self, not_stored},
    store::{Trial, fingerprint},
};
use crate::{
    commands::host::require,
    driver::Problem,
    features::{Agent, Hooks},
    port::timeout,
    sections::Feed,
};

/// How long after its command the `daemon` section may arrive.
const SECTION_LIMIT: Duration = Duration::from_secs(30);

pub(in crate::features) fn open(agent: &mut Agent) -> Hooks {
    let state = (agent.upgrades.clone(), agent.engine.sections());
    agent.executors.add_fn("daemon.upgrade", state, |(own, sections), order| async move {
        own.upgrade(order, sections).await
    });
    agent.executors.add_fn("daemon.status", agent.upgrades.clone(), |own, asked| async move {
        own.status(&asked).await
    });
    None
}

/// Waits until the `daemon` section is, or is no longer, this order.
async fn until_section(mut sections: Feed, order: &Order, is_there: bool) {
    loop {
        let current = sections.next().await;
        let section = current.daemon.as_ref().and_then(|section| from_value::<Order>(section).ok());
        if (section.as_ref() == Some(order)) == is_there {
            return;
        }
    }
}

impl Upgrades {
    /// Stages the binary and then never returns: the agent that starts next reports the command as done.
    pub(super) async fn upgrade(&self, order: Order, sections: Feed) -> Result<Value, Problem> {
        require(self.is_allowed, "upgrades", "--allow-upgrade")?;
        // It becomes a path.
        if order.sha256.len() != 64 || !order.sha256.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Problem::new("INVALID_PAYLOAD", "sha256 is not a digest"));
        }
        let mut state = self.store.load().map_err(not_stored)?.unwrap_or_default();
        if self.running.as_ref() == Some(&order.sha256) {
            return Ok(Value::Null);
        }
        if state.trial.is_some() {
            return Err(Problem::new("BUSY", "another upgrade is in progress on this node"));
        }
        if self.running.is_none() {
            (state.installed, state.current) =
                (fingerprint(&self.version).map_err(not_stored)?, None);
        }
        self.store.prune(&state);
        let mut next = state.clone();
        (next.trial, next.rollback) =
            (Some(Trial { order: order.clone(), has_begun: false, process: None }), None);
        let fetched = self.fetch_while_wanted(&order, sections).await;
        if let Err(problem) = fetched.and_then(|()| self.store.save(&next).map_err(not_stored)) {
            self.store.prune(&state);
            return Err(problem);
        }
        tracing::info!(sha256 = order.sha256, "restarting to try a new binary");
        self.staged.notify_one();
        pending().await
    }

    /// The section confirms that the upgrade is still wanted. A delayed command cannot confirm that.
    async fn fetch_while_wanted(&self, order: &Order, sections: Feed) -> Result<(), Problem> {
        let withdrawn =
            || Problem::new("WITHDRAWN", "the node's spec does not ask for this upgrade");
        let arrived = until_section(sections.clone(), order, true);
        timeout(self.rt.as_ref(), SECTION_LIMIT, arrived).await.ok_or_else(withdrawn)?;
        let path = self.store.binary(&order.sha256);
        match select(
            pin!(until_section(sections, order, false)),
            pin!(download::fetch(order, &path)),
        )
        .await
        {
            Either::Left(_) => Err(withdrawn()),
            Either::Right((fetched, _)) => fetched,
        }
    }

    /// A binary on trial reports and then never returns: the agent that starts next runs the command again.
    pub(super) async fn status(&self, order: &Order) -> Result<Value, Problem> {
        let state = self.store.load().map_err(not_stored)?.unwrap_or_default();
        if self.running.as_ref() != Some(&order.sha256) {
            return Err(match state.rollback.filter(|one| one.operation == order.operation) {
                Some(one) => Problem::new(
                    "ROLLED_BACK",
                    format!("{}; the node is back on its previous binary", one.reason),
                ),
                None => Problem::new(
                    "INTERRUPTED",
                    "the agent restarted during the upgrade, and does not run the new binary",
                ),
            });
        }
        if state.trial.is_some_and(|trial| trial.order.sha256 == order.sha256) {
            std::fs::write(self.store.report(&order.sha256), b"").map_err(not_stored)?;
            return pending().await;
        }
        Ok(json!({ "agentVersion": self.version, "sha256": order.sha256 }))
    }
}
