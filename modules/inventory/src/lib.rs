//! The inventory module: nodes, join tokens and node liveness.
//!
//! # Invariants
//! - `INV-1` A join token creates at most as many nodes as it has uses, each with one key.
//! - `INV-2` A name or a key belongs to at most one node that is not retired.
//! - `INV-3` Unchanged data is not written, so a node in steady state adds no log entries.

mod absence;
mod allowlist;
pub mod api;
mod attest;
mod certificate;
mod check;
mod cli;
mod clones;
mod cordon;
mod deaths;
mod engines;
mod failures;
mod file_systems;
mod harms;
mod identity;
mod join;
mod join_token_methods;
mod labels;
mod lifecycle;
mod metrics;
mod node_methods;
mod open_tokens;
mod problems;
mod provisioning;
mod questions;
mod rebuilt;
mod reconcilers;
mod records;
mod refused;
mod restored;
mod returning;
mod teardown;
mod token;
mod too_old;
mod warnings;

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_contract::{
    Catalog, Context, Error, Finding, Method, Module, NodeId, Reconciler, Result, SessionId,
    StatusHandler, Sweep,
    cli::CliGroup,
    node::{Condition, FileSystem, HostFacts, Node, NodePhase, NodeSession},
    pki::RefusedMachine,
    ports::{JoinRequest, Nodes},
    removal::Loss,
    scope::owner_in,
};
use palisade_state::{Declared, Tx, View, past::Kept};

pub use absence::AbsenceLimit;
pub use allowlist::JoinAllowlist;
pub(crate) use attest::ATTESTOR_EXTENSION;
pub use attest::Attestor;
pub use cordon::{Cordon, DrainJobs, EndedDrain, NodeDrain, Uncordon};
pub use identity::ProductUuid;
pub(crate) use join_token_methods::CreateToken;
pub use labels::{Departures, LabelGuard};
pub use node_methods::{NodeCondition, NodeRecord, OneNode};
pub use open_tokens::OpenJoinToken;
pub use provisioning::{Grant, Provisioning};
pub use questions::NodeQuestions;
pub use rebuilt::{remove_former, successors};
pub use records::Expect;
pub use restored::{
    RESTORE_GRACE, await_agent, expect_newer_key, nodes_to_await, remaining_nodes, revocations,
};

/// How long a node without a session may stay away before it is lost.
pub const LOST_GRACE: Duration = Duration::from_secs(30);

/// The module `inventory`.
pub struct Inventory {
    port: Arc<Port>,
}

/// The implementation of `ports.nodes`.
struct Port {
    lost_grace: Duration,
    /// Used to record a refusal afterwards, because the refused transaction writes nothing.
    context: OnceLock<Context>,
    attestors: OnceLock<attest::Attestors>,
}

impl Default for Inventory {
    fn default() -> Self {
        Self::new(LOST_GRACE)
    }
}

impl Inventory {
    /// Creates the module. A node is lost after `lost_grace` without a session.
    #[must_use]
    pub fn new(lost_grace: Duration) -> Self {
        Self {
            port: Arc::new(Port {
                lost_grace,
                context: OnceLock::new(),
                attestors: OnceLock::new(),
            }),
        }
    }

    /// The `Nodes` port that the module provides when it starts.
    #[must_use]
    pub fn nodes(&self) -> Arc<dyn Nodes> {
        self.port.clone()
    }
}

impl Module for Inventory {
    fn name(&self) -> &'static str {
        "inventory"
    }

    fn tables(&self) -> Vec<Declared> {
        vec![
            records::NODES.declared(),
            records::JOIN_TOKENS.declared(),
            refused::REFUSED.declared(),
        ]
    }

    fn kept(&self) -> Vec<Kept> {
        vec![records::NODES.kept()]
    }

    fn owner(&self, cx: &Context, view: &View, kind: &str, id: &str) -> Result<Option<String>> {
        match kind {
            "node" => Ok(cx.ports.nodes.get()?.find(view, id)?.map(|node| node.tenant)),
            "join-token" => owner_in(view, &records::JOIN_TOKENS, id, |row| row.tenant),
            _ => Ok(None),
        }
    }

    fn harms(&self) -> Vec<palisade_contract::harms::HarmCheck> {
        harms::checks()
    }

    fn methods(&self) -> Vec<Method> {
        let mut methods = node_methods::methods();
        methods.extend(join_token_methods::methods());
        methods
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::node(), cli::join_token()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(reconcilers::LostNodes { lost_grace: self.port.lost_grace }),
            Arc::new(reconcilers::OrphanedSessions { lost_grace: self.port.lost_grace }),
        ]
    }

    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![StatusHandler { name: "inventory", handle: Arc::new(problems::take_in) }]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                "compute:nodes:read",
                "compute:nodes:write",
                "compute:nodes:remove",
                "compute:join-tokens:read",
                "compute:join-tokens:write",
            ],
            resource_types: vec!["node", "join-token"],
        }
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        check::findings(cx, view)
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        teardown::in_use(view)
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        teardown::losses(tx.view(), tenant)
    }

    fn tenant_deleted(&self, cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        teardown::removed(cx, tx, tenant)
    }

    fn on_registered(&self, registry: &palisade_contract::Registry) {
        self.port.attestors.get_or_init(|| attest::Attestors::of(registry));
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.port.context.set(cx.clone()).is_ok() {
                cx.ports.nodes.fill(self.port.clone())?;
                cx.provide::<dyn Cordon>(Arc::new(cordon::Service))?;
                cx.provide::<dyn Uncordon>(Arc::new(cordon::Service))?;
                cx.provide::<dyn Provisioning>(Arc::new(provisioning::Provisioned))?;
                metrics::register(cx);
            }
            Ok(())
        })
    }
}

impl Nodes for Port {
    fn find(&self, view: &View, id_or_name: &str) -> Result<Option<Node>> {
        Ok(records::find(view, id_or_name)?.map(|found| found.value.node))
    }

    fn find_in(&self, tx: &mut Tx, id_or_name: &str) -> Result<Option<Node>> {
        Ok(records::find_in(tx, id_or_name)?.map(|found| found.value.node))
    }

    fn list(&self, view: &View) -> Result<Vec<Node>> {
        Ok(records::NODES.all(view)?.into_iter().map(|(_, found)| found.value.node).collect())
    }

    fn join(&self, cx: &Context, tx: &mut Tx, request: &JoinRequest) -> Result<Node> {
        join::join(cx, tx, request, self.attestors.get())
    }

    fn note_replay(&self, tx: &mut Tx, request: &JoinRequest) -> Result<()> {
        join::note_replay(tx, request)
    }

    fn authenticate(&self, view: &View, node: &NodeId, key: &str) -> Result<Node> {
        certificate::authenticate(view, node, key)
    }

    fn renew(&self, tx: &mut Tx, node: &NodeId, old_key: &str, new_key: &str) -> Result<()> {
        let renewed = certificate::renew(tx, node, old_key, new_key)?;
        match (renewed, self.context.get()) {
            (certificate::Renewal::Bound, _) => Ok(()),
            (certificate::Renewal::Cloned, context) => {
                if let Some(context) = context {
                    certificate::note_clone_later(context, node, old_key);
                }
                Err(certificate::cloned(node))
            }
        }
    }

    fn recover_key(
        &self,
        tx: &mut Tx,
        node: &NodeId,
        leaf: &palisade_contract::pki::Leaf,
    ) -> Result<()> {
        restored::recover_key(tx, node, leaf)
    }

    fn readmit(&self, tx: &mut Tx, node: &NodeId, old_key: &str, new_key: &str) -> Result<()> {
        let cx =
            self.context.get().ok_or_else(|| Error::internal("the inventory has not started"))?;
        self.renew(tx, node, old_key, new_key)?;
        absence::record_return(cx, tx, node)
    }

    fn note_refused(&self, tx: &mut Tx, node: &NodeId, machine: &RefusedMachine) -> Result<()> {
        refused::note(tx, node, machine)
    }

    fn note_too_old(&self, tx: &mut Tx, node: &NodeId, agent_version: &str) -> Result<()> {
        too_old::note_session(tx, node, agent_version)
    }

    fn session_opened(
        &self,
        tx: &mut Tx,
        node: &NodeId,
        session: &NodeSession,
        facts: &HostFacts,
        agent_version: &str,
    ) -> Result<()> {
        lifecycle::session_opened(
            self.context.get(),
            tx,
            node,
            session,
            facts,
            agent_version,
            self.lost_grace,
        )
    }

    fn session_closed(&self, tx: &mut Tx, node: &NodeId, session: &SessionId) -> Result<()> {
        lifecycle::session_closed(tx, node, session, self.lost_grace)
    }

    fn agent_left(&self, tx: &mut Tx, node: &NodeId, session: &SessionId) -> Result<()> {
        lifecycle::agent_left(tx, node, session, self.lost_grace)
    }

    fn agent_left_at(&self, view: &View, node: &NodeId) -> Result<Option<u64>> {
        let row = records::NODES.get(view, &node.key())?.map(|found| found.value);
        Ok(row.filter(|row| row.agent_left).and_then(|row| row.node.disconnected_at_ms))
    }

    fn watched_by(&self, view: &View, witness: &Node) -> Result<Vec<Node>> {
        deaths::watched_by(view, witness, self.lost_grace)
    }

    fn machine_died(&self, tx: &mut Tx, node: &NodeId, session: &SessionId) -> Result<()> {
        deaths::machine_died(tx, node, session, self.lost_grace)
    }

    fn machine_failed(&self, tx: &mut Tx, node: &NodeId, reason: &str) -> Result<()> {
        failures::begin(tx, node, reason)
    }

    fn machine_recovered(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        failures::end(tx, node, self.lost_grace)
    }

    fn has_failed(&self, view: &View, node: &NodeId) -> Result<bool> {
        let found = records::NODES.get(view, &node.key())?;
        Ok(found.is_some_and(|found| failures::current(view, &found.value).is_some()))
    }

    fn grace_ends_at(&self, view: &View, node: &NodeId) -> Result<Option<u64>> {
        let found = records::NODES.get(view, &node.key())?;
        Ok(found.and_then(|found| deaths::grace_ends_at(&found.value)))
    }

    fn disconnected(&self, view: &View) -> Result<Vec<Node>> {
        let mut nodes = Vec::new();
        for phase in [NodePhase::Unhealthy, NodePhase::Lost] {
            let rows = records::NODES.by_index(view, "phase", records::phase_word(phase))?;
            nodes.extend(rows.into_iter().map(|(_, row)| row.value.node));
        }
        nodes.retain(|node| node.session.is_none());
        Ok(nodes)
    }

    fn pool_size(&self, view: &View, pool: &str) -> Result<usize> {
        Ok(records::ids_under(view, "nodes#pool", pool).len())
    }

    fn connected_to(&self, view: &View, replica: u64) -> Result<Vec<NodeId>> {
        Ok(records::ids_under(view, records::NODES_BY_REPLICA, &replica.to_string()))
    }

    fn revision(&self, view: &View) -> Option<(u64, usize)> {
        let table = records::NODES.name();
        let newest = view.rows(table, &[], None).map(|(_, row)| row.stamp().modified_rev).max();
        Some((newest?, view.count(table)))
    }

    fn is_returning(&self, view: &View, node: &NodeId) -> Result<bool> {
        let found = records::NODES.get(view, &node.key())?;
        Ok(found.is_some_and(|found| found.value.returning_until_ms > Some(view.clock().now_ms)))
    }

    fn holds_session(&self, tx: &mut Tx, node: &NodeId, session: &SessionId) -> Result<bool> {
        lifecycle::holds_session(tx, node, session)
    }

    fn facts_changed(&self, tx: &mut Tx, node: &NodeId, facts: &HostFacts) -> Result<()> {
        lifecycle::facts_changed(self.context.get(), tx, node, facts)
    }

    fn problem(&self, view: &View, node: &NodeId) -> Result<Option<Condition>> {
        let found = records::NODES.get(view, &node.key())?;
        Ok(found.and_then(|found| problems::current(&found.value).map(problems::explained)))
    }

    fn file_systems(&self, view: &View, node: &NodeId) -> Result<Vec<FileSystem>> {
        let found = records::NODES.get(view, &node.key())?;
        Ok(found.map(|found| file_systems::current(&found.value).to_vec()).unwrap_or_default())
    }

    fn volume_shortages(&self, view: &View, node: &NodeId) -> Result<Vec<(String, String)>> {
        let found = records::NODES.get(view, &node.key())?;
        Ok(found.map(|found| warnings::volume_shortages(&found.value)).unwrap_or_default())
    }

    fn engine_down_since(&self, view: &View, node: &NodeId) -> Result<Option<u64>> {
        let found = records::NODES.get(view, &node.key())?;
        Ok(found.and_then(|found| engines::down_since(&found.value)))
    }

    fn check_quarantine(&self, tx: &mut Tx, node: &NodeId, incarnation: &str) -> Result<bool> {
        clones::check_quarantine(tx, node, incarnation)
    }

    fn session_confirmed(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        clones::session_confirmed(tx, node)
    }
}
