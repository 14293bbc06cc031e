//! What an agent reports during its session, and the writing of those reports to the state.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_backoff::doubled;
use palisade_contract::{
    Result,
    node::{HostFacts, NodeStatus},
};
use palisade_proto::agent::{HeartbeatAck, Up, down::Msg, up::Msg as UpMsg};
use palisade_state::{Tx, commit, port::jittered};

use super::{BACKOFF_FIRST, BACKOFF_MAX, Session};
use crate::{
    gateway::{
        Core, commands::Handover, contact::Contacts, convert, refusals::Refusals, secrets::Wanted,
        sessions::SessionHandle,
    },
    problem::chain,
};

/// A report that changed this many rows is processed again, because its handlers may have deferred some work.
const MANY_ROWS: usize = 100;

/// What is waiting to be written, and what is being written.
pub(super) struct Reports {
    pub(super) commands: Handover,
    pub(super) contacts: Contacts,
    pub(super) secrets: Wanted,
    pub(super) refusals: Refusals,
    /// The agent has sent something since its welcome.
    is_confirmed: bool,
    facts: Option<HostFacts>,
    status: Option<NodeStatus>,
    newest: Option<NodeStatus>,
    pub(super) writing: Option<BoxFuture<'static, Written>>,
    backoff: Option<Duration>,
}

/// The result of one write, with the data to retry.
pub(super) struct Written {
    /// How many rows it changed. `None` if the report had nothing new.
    ended: Result<Option<usize>>,
    facts: Option<HostFacts>,
}

impl Reports {
    pub(super) fn new(commands: Handover, contacts: Contacts, refusals: Refusals) -> Self {
        let secrets = Wanted::default();
        Self {
            commands,
            contacts,
            secrets,
            refusals,
            is_confirmed: false,
            facts: None,
            status: None,
            newest: None,
            writing: None,
            backoff: None,
        }
    }

    pub(super) fn take_status(&mut self, mut status: NodeStatus) {
        self.refusals.discount(&mut status);
        self.newest = Some(status.clone());
        self.status = Some(status);
    }

    /// Processes the newest status again, because the state that it refers to may have changed.
    pub(super) fn again(&mut self) {
        self.commands.again();
        if self.status.is_none() {
            self.status.clone_from(&self.newest);
        }
    }
}

impl Session {
    pub(super) fn received(&self, up: Up, reports: &mut Reports) {
        if !std::mem::replace(&mut reports.is_confirmed, true) {
            reports.again();
        }
        match up.msg {
            Some(UpMsg::Heartbeat(beat)) => {
                reports.contacts.seq = beat.seq;
                if !reports.contacts.send(&self.core, &self.handle) {
                    self.handle.try_send(Msg::HeartbeatAck(HeartbeatAck { seq: beat.seq }));
                }
            }
            Some(UpMsg::Inventory(facts)) => {
                reports.facts = Some(convert::facts_from_wire(facts));
            }
            Some(UpMsg::Status(status)) => {
                reports.refusals.reported(&status);
                reports.contacts.hash.clone_from(&status.hash);
                reports.contacts.send_first(&self.core, &self.handle);
                reports.take_status(convert::status_from_wire(status));
            }
            Some(UpMsg::CommandUpdate(update)) => reports.commands.received(&self.handle, update),
            Some(UpMsg::SecretsWanted(wanted)) => reports.secrets.ask(wanted),
            Some(UpMsg::LogChunk(chunk)) => self.handle.log_chunk(chunk),
            Some(UpMsg::UsageReport(report)) => self.handle.usage.received(&report),
            Some(UpMsg::SpecRefused(refused)) => {
                tracing::warn!(
                    node = %self.node,
                    code = refused.code,
                    generation = refused.generation,
                    highest_generation = refused.highest_generation,
                    fence = %convert::fence_from_wire(refused.fence.as_ref()),
                    highest_fence = %convert::fence_from_wire(refused.highest_fence.as_ref()),
                    message = refused.message,
                    "an agent refused its node spec"
                );
                reports.refusals.refused(&refused);
                reports.again();
            }
            // Ignore a second hello, and an unknown message from a newer agent.
            Some(UpMsg::Hello(_)) | None => {}
        }
    }

    /// Starts writing the pending reports. During the write, newer reports replace older ones.
    pub(super) fn start_writing(&self, reports: &mut Reports) {
        reports.commands.go_on(&self.core, &self.handle);
        if reports.writing.is_some() || (reports.facts.is_none() && reports.status.is_none()) {
            return;
        }
        let (facts, mut status) = (reports.facts.take(), reports.status.take());
        if let Some(status) = &mut status {
            status.conditions.extend(reports.refusals.condition());
        }
        let is_confirmed = reports.is_confirmed;
        let (core, handle) = (self.core.clone(), self.handle.clone());
        let wait = reports.backoff;
        reports.writing = Some(Box::pin(async move {
            if let Some(wait) = wait {
                core.context.rt.sleep(jittered(&*core.context.rt, wait)).await;
            }
            let ended =
                take_in(&core, &handle, is_confirmed, facts.as_ref(), status.as_ref()).await;
            Written { ended, facts }
        }));
    }

    pub(super) fn written(&self, reports: &mut Reports, written: Written) {
        reports.writing = None;
        match written.ended {
            Ok(changed) => {
                reports.backoff = None;
                if changed.is_some() {
                    self.core.metrics.statuses_committed.inc();
                }
                if changed >= Some(MANY_ROWS) {
                    reports.again();
                }
            }
            Err(error) => {
                let error_chain = chain(&error);
                tracing::warn!(node = %self.node, error = %error_chain, "failed to record an agent's report");
                if !error.retryable {
                    return;
                }
                let longer =
                    reports.backoff.map_or(BACKOFF_FIRST, |last| doubled(last, BACKOFF_MAX));
                reports.backoff = Some(longer);
                reports.facts = reports.facts.take().or(written.facts);
                reports.status.clone_from(&reports.newest);
            }
        }
    }
}

/// Stores reports in one transaction. Returns how many rows changed, or `None` if they had nothing new. `GATE-2`.
async fn take_in(
    core: &Core,
    session: &SessionHandle,
    is_confirmed: bool,
    facts: Option<&HostFacts>,
    status: Option<&NodeStatus>,
) -> Result<Option<usize>> {
    let context = &core.context;
    let nodes = context.ports.nodes.get()?.clone();
    let build = |tx: &mut Tx| -> Result<()> {
        // Ignore a stale report from a session that the node no longer has.
        if !nodes.holds_session(tx, &session.node, &session.id)? {
            return Ok(());
        }
        if is_confirmed {
            nodes.session_confirmed(tx, &session.node)?;
        }
        if let Some(facts) = facts {
            nodes.facts_changed(tx, &session.node, facts)?;
        }
        if let Some(status) = status {
            for handler in &core.handlers {
                (handler.handle)(context, tx, &session.node, status)?;
            }
        }
        context.check_tables(tx)
    };
    let view = context.store.view();
    let mut trial = Tx::new(view.clone());
    build(&mut trial)?;
    if trial.is_empty() {
        return Ok(None);
    }
    let rows = trial.changed_rows().count();
    let mut first = Some(trial);
    let attempt = |tx: &mut Tx| match first.take() {
        Some(trial) => {
            *tx = trial;
            Ok(())
        }
        None => build(tx),
    };
    let committed = commit::run(&*context.store, &*context.rt, view, attempt).await?;
    // The next report is compared with what this one wrote.
    context.store.at_revision(committed.revision).await?;
    Ok(Some(rows))
}
