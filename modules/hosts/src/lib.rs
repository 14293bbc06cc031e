//! The host configuration of pools: sysctls, kernel modules, files and systemd units. A change gets a revision, which
//! goes to the pool's nodes in waves, through the `host` section of their specs.
//!
//! # Invariants
//! - `HOST-5` A wave begins only when every node of the one before has applied the revision and is still connected. Other
//!   nodes, new ones too, keep an earlier revision until the last wave has passed.
//! - `HOST-6` A node gets no new instance unless its agent allows all of the last revision that passed.

mod cli;
mod methods;
mod own_units;
mod records;
mod rollout;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use palisade_contract::{
    Catalog, Context, Error, Finding, Method, Module, NodeId, Reconciler, Result, Severity,
    cli::CliGroup,
    module::StatusHandler,
    node::{Node, NodeStatus},
    node_spec::{self, NodeSpecPart},
};
use palisade_node_config::{
    host::{self, Assigned},
    section::{self, Section},
};
use palisade_state::{Declared, Tx, View};

use crate::records::{POOLS, REPORTS, Report, SETTINGS, State, TARGETS};

const MESSAGE_CHARS_MAX: usize = 1000;

/// The module.
#[derive(Debug, Default)]
pub struct HostsModule;

impl Module for HostsModule {
    fn name(&self) -> &'static str {
        "hosts"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![POOLS.declared(), SETTINGS.declared(), TARGETS.declared(), REPORTS.declared()]
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::group()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(rollout::Rollout)]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![methods::READ, methods::WRITE],
            resource_types: vec!["host-config"],
        }
    }

    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![StatusHandler { name: "hosts", handle: Arc::new(record_report) }]
    }

    fn self_check(&self, _: &Context, view: &View) -> Result<Vec<Finding>> {
        let halted =
            POOLS.all(view)?.into_iter().filter(|(_, row)| row.value.state == State::Halted);
        let finding = |(pool, row): (String, palisade_state::Versioned<records::PoolRow>)| {
            Finding {
                check: "hosts.halted".to_owned(),
                severity: Severity::Warning,
                message: format!(
                    "a change of the host configuration of pool {pool} has halted: {}",
                    row.value.message
                ),
                fix: format!(
                    "apply a corrected file, or remove the cause and run `palisade host-config retry {pool}`"
                ),
                count: None,
            }
        };
        Ok(halted.map(finding).chain(own_units::findings(view)?).collect())
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let mut part = NodeSpecPart::default();
        let Some(pool) = POOLS.get(view, &node.pool)? else { return Ok(part) };
        let revision = records::revision_of(view, &pool.value, node)?;
        let Some(settings) = SETTINGS.get(view, &records::key(&node.pool, revision))? else {
            return Ok(part);
        };
        let report = REPORTS.get(view, &node.id.key())?;
        let mut assigned = Assigned::default();
        (assigned.revision, assigned.settings) = (revision, settings.value);
        assigned.is_confirmed = report.is_some_and(|report| report.value.revision == revision);
        section::Host::write(&mut part.host_config, &assigned).map_err(Error::internal)?;
        Ok(part)
    }
}

fn record_report(_: &Context, tx: &mut Tx, node: &NodeId, status: &NodeStatus) -> Result<()> {
    let message = |code: &str| -> String {
        let found = status.conditions.iter().find(|one| one.code == code);
        found.map(|one| one.message.chars().take(MESSAGE_CHARS_MAX).collect()).unwrap_or_default()
    };
    // An agent that has just started has not tried anything yet.
    let Ok(revision) = message(host::TRIED).parse() else { return Ok(()) };
    let report = Report { revision, failure: message(host::FAILED), drift: message(host::DRIFT) };
    let known = REPORTS.get(tx.view(), &node.key())?.map(|row| row.value);
    if known.as_ref() == Some(&report) {
        return Ok(());
    }
    if known.is_none_or(|known| known.revision != revision) {
        node_spec::invalidate(tx, node)?;
    }
    Ok(tx.put(&REPORTS, &node.key(), &report)?)
}
