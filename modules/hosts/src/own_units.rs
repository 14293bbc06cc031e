//! Warns of settings that change a unit of Palisade where nothing would undo a mistake (`HOST-7`).

use palisade_contract::{Context, Finding, Result, Severity, risks::abridged};
use palisade_inventory::NodeQuestions;
use palisade_node_config::{
    Capability,
    host::{AGENT_UNIT, REPLICA_UNIT, Settings, configures_unit},
};
use palisade_state::View;

use crate::{
    records::{POOLS, SETTINGS, key},
    rollout::nodes_of,
};

pub(crate) fn warnings(
    cx: &Context,
    view: &View,
    pool: &str,
    settings: &Settings,
) -> Result<Vec<String>> {
    let file_of = |unit| settings.files.keys().find(|path| configures_unit(path, unit));
    let mut warnings = Vec::new();
    if let Some(path) = file_of(REPLICA_UNIT) {
        warnings.push(format!(
            "{path} changes the replicas' unit, and nothing checks it: a mistake shows only at their next start, and then \
             stops the cluster"
        ));
    }
    if let Some(path) = file_of(AGENT_UNIT) {
        let mut nodes = nodes_of(cx, view, pool)?;
        nodes.retain(|node| node.has_known_agent() && !node.supports(Capability::HostAgentUnit));
        let names = Vec::from_iter(nodes.into_iter().map(|node| node.name));
        if !names.is_empty() {
            warnings.push(format!(
                "{path} changes the agents' unit, and those before 0.7.0 do not check it: a mistake keeps them down from \
                 their next start ({})",
                abridged(&names)
            ));
        }
    }
    Ok(warnings)
}

pub(crate) fn findings(cx: &Context, view: &View) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (pool, row) in POOLS.all(view)? {
        let Some(settings) = SETTINGS.get(view, &key(&pool, row.value.revision))? else { continue };
        for warning in warnings(cx, view, &pool, &settings.value)? {
            findings.push(Finding {
                check: "hosts.unguarded".to_owned(),
                severity: Severity::Warning,
                message: format!("in pool {pool}, {warning}"),
                fix: "restart that unit on one server now, and check that it comes back; upgrade older agents, and keep \
                      the replicas' drop-ins out of the host configuration"
                    .to_owned(),
                count: None,
            });
        }
    }
    Ok(findings)
}
