//! Runs `doctor`'s checks while somebody is to be notified, publishes what changes, and sends the heartbeats.
//!
//! This is a task on each replica and not a reconciler. Only the leader sees that a member is silent, only a replica
//! sees its own disk, and each run of a reconciler writes to the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak},
    time::Duration,
};

use futures::future::{AbortHandle, FutureExt, abortable, join_all};
use palisade_contract::{Context, Finding, Module, Result, Severity, doctor, rebuild::Rebuild};
use palisade_state::{Tx, View};
use serde_json::json;

use super::{
    destination::Destination,
    findings::{ANNOUNCED, ProblemRow, problems},
    message::{CHANGED, Message, OPENED, RESOLVED},
};
use crate::{
    outcome::Attempt,
    records::{SUBSCRIPTIONS, SubscriptionRow},
};

/// The pause between two rounds.
const PAUSE: Duration = Duration::from_secs(30);
/// The time between two heartbeats.
const HEARTBEAT: Duration = Duration::from_secs(60);
/// For how many rounds in a row a problem must be there, or be gone, before that is announced.
const ROUNDS_TO_OPEN: u32 = 2;
const ROUNDS_TO_RESOLVE: u32 = 4;
/// In a large cluster, the checks rest for this many times as long as they took.
const REST_FACTOR: u32 = 50;

/// What the module shares with its task.
#[derive(Default)]
pub(crate) struct Monitor {
    modules: OnceLock<Vec<Weak<dyn Module>>>,
    failed_heartbeats: Mutex<Vec<Finding>>,
    task: Mutex<Option<AbortHandle>>,
}

/// What the task remembers between rounds. Losing it only delays an announcement.
#[derive(Default)]
pub(crate) struct Rounds {
    /// For how many rounds each problem has differed from what is announced.
    differing: BTreeMap<String, u32>,
    checks_due: Duration,
    heartbeats_due: Duration,
}

/// A difference between what is announced and what is found.
struct Change {
    key: String,
    before: Option<ProblemRow>,
    after: Option<ProblemRow>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Monitor {
    /// Sets the modules to check. A second call has no effect.
    pub fn bind(&self, modules: &[Arc<dyn Module>]) {
        self.modules.get_or_init(|| modules.iter().map(Arc::downgrade).collect());
    }

    pub fn start(self: &Arc<Self>, cx: &Context) {
        self.stop();
        let (task, handle) = abortable(self.clone().run(cx.clone()));
        *lock(&self.task) = Some(handle);
        cx.rt.spawn("notifications", Box::pin(task.map(drop)));
    }

    pub fn stop(&self) {
        if let Some(task) = lock(&self.task).take() {
            task.abort();
        }
    }

    /// The heartbeats that this replica, as the leader, last failed to send.
    pub(crate) fn failed_heartbeats(&self) -> Vec<Finding> {
        lock(&self.failed_heartbeats).clone()
    }

    async fn run(self: Arc<Self>, cx: Context) {
        let mut rounds = Rounds::default();
        loop {
            cx.rt.sleep(PAUSE).await;
            if let Err(error) = self.round(&cx, &mut rounds).await {
                tracing::warn!(%error, "cannot check the cluster for notifications");
            }
        }
    }

    pub async fn round(&self, cx: &Context, rounds: &mut Rounds) -> Result<()> {
        let view = cx.store.view();
        // A heartbeat would say that the real cluster is well.
        if Rebuild::is_passive(&view)? {
            return Ok(());
        }
        if notifiers(&view)?.is_empty() && view.count(ANNOUNCED.name()) == 0 {
            lock(&self.failed_heartbeats).clear();
            return Ok(());
        }

        // A cluster without a quorum, or one that cannot record a problem, returns early and sends no heartbeat.
        let view = cx.store.linearizable().await?;
        let mut subscriptions = notifiers(&view)?;
        if subscriptions.is_empty() {
            cx.commit(forget_all).await?;
            return Ok(());
        }
        if cx.rt.now() >= rounds.checks_due {
            self.check(cx, &view, rounds).await?;
        }

        let now = cx.rt.now();
        if now >= rounds.heartbeats_due {
            let is_leader = cx.store.status().leader == Some(cx.store.replica());
            subscriptions.retain(|row| is_leader && row.is_heartbeat() && !row.paused);
            let mut pings = vec![];
            for row in &subscriptions {
                pings.push(ping(cx, &view, row));
            }
            let results = join_all(pings).await;

            let failed: Vec<Finding> = results.into_iter().flatten().collect();
            if is_leader && failed.is_empty() {
                rounds.heartbeats_due = now + HEARTBEAT;
            }
            *lock(&self.failed_heartbeats) = failed;
        }
        Ok(())
    }

    async fn check(&self, cx: &Context, view: &View, rounds: &mut Rounds) -> Result<()> {
        let started = cx.rt.now();
        let found =
            doctor::findings(self.modules.get().map(Vec::as_slice).unwrap_or_default(), cx, view);
        let took = cx.rt.now().saturating_sub(started);

        let lasting = rounds.lasting(changes(cx, view, found)?);
        if !lasting.is_empty() {
            cx.commit(|tx| lasting.iter().try_for_each(|change| change.announce(tx))).await?;
        }
        for change in &lasting {
            rounds.differing.remove(&change.key);
        }
        rounds.checks_due = started + took * REST_FACTOR;
        Ok(())
    }
}

impl Rounds {
    /// Counts this round's changes, and returns those that have lasted long enough.
    fn lasting(&mut self, mut changes: Vec<Change>) -> Vec<Change> {
        let earlier = std::mem::take(&mut self.differing);
        changes.retain(|change| {
            let rounds = earlier.get(&change.key).map_or(1, |rounds| rounds.saturating_add(1));
            self.differing.insert(change.key.clone(), rounds);
            let needed = if change.after.is_some() { ROUNDS_TO_OPEN } else { ROUNDS_TO_RESOLVE };
            rounds >= needed
        });
        changes
    }
}

impl Change {
    /// Stores and publishes it in one transaction, so that no later leader repeats it.
    fn announce(&self, tx: &mut Tx) -> Result<()> {
        if tx.get(&ANNOUNCED, &self.key)? != self.before {
            return Ok(());
        }
        let (kind, problem) = match (&self.before, &self.after) {
            (None, Some(after)) => (OPENED, after),
            (Some(_), Some(after)) => (CHANGED, after),
            (Some(before), None) => (RESOLVED, before),
            (None, None) => return Ok(()),
        };

        match &self.after {
            Some(after) => tx.put(&ANNOUNCED, &self.key, after)?,
            None => tx.delete(&ANNOUNCED, &self.key)?,
        }
        let data = json!({
            "check": problem.check, "severity": problem.severity, "message": problem.message, "fix": problem.fix,
        });
        tx.publish(kind, "", format!("finding/{}", self.key), &data);
        Ok(())
    }
}

fn notifiers(view: &View) -> Result<Vec<SubscriptionRow>> {
    let rows = SUBSCRIPTIONS.with_prefix(view, b"/")?.into_iter().map(|(_, row)| row.value);
    Ok(rows.filter(|row| row.notifier.is_some()).collect())
}

fn forget_all(tx: &mut Tx) -> Result<()> {
    for (key, _) in tx.scan(&ANNOUNCED, b"")? {
        tx.delete(&ANNOUNCED, &key)?;
    }
    Ok(())
}

/// The changes that this replica has to announce: its own, and as the leader those that belong to no other member.
fn changes(cx: &Context, view: &View, found: Vec<Finding>) -> Result<Vec<Change>> {
    let status = cx.store.status();
    let members: BTreeSet<u64> = status.members.iter().map(|member| member.id.0).collect();
    let is_mine = |problem: &ProblemRow| match problem.replica {
        Some(replica) if members.contains(&replica) => replica == status.replica.0,
        _ => status.leader == Some(status.replica),
    };

    let mut current = problems(found, status.replica.0, view.clock().now_ms);
    let mut changes = vec![];
    for (key, row) in ANNOUNCED.all(view)? {
        let (before, after) = (row.value, current.remove(&key));
        if is_mine(&before) && after.as_ref().is_none_or(|after| after.supersedes(&before)) {
            changes.push(Change { key, before: Some(before), after });
        }
    }
    for (key, problem) in current {
        if is_mine(&problem) {
            changes.push(Change { key, before: None, after: Some(problem) });
        }
    }
    changes
        .sort_by_key(|change| change.after.as_ref().map_or(Severity::Info, |after| after.severity));
    Ok(changes)
}

/// Sends one heartbeat. Returns a finding if that fails.
async fn ping(cx: &Context, view: &View, row: &SubscriptionRow) -> Option<Finding> {
    let port = cx.ports.webhooks.filled()?;
    let attempt = match Destination::open(cx, view, row) {
        Ok(destination) => destination.send(&**port, &Message::default()).await,
        Err(error) => Attempt::failed(error.detail),
    };
    let Attempt::Failed { error, .. } = attempt else { return None };
    Some(Finding {
        check: "subscriptions.heartbeat".to_owned(),
        severity: Severity::Warning,
        message: format!("the heartbeat does not reach {}: {error}", row.destination()),
        fix: format!(
            "fix the receiver, or run `palisade subscription notify --name {} --heartbeat URL`",
            row.name
        ),
        count: None,
    })
}
