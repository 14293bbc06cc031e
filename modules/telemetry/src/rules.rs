//! The stored rules, and the settings that they give a node.

use std::{cmp::Reverse, collections::BTreeMap};

use palisade_contract::{
    Result,
    node::{Node, NodePhase},
};
use palisade_state::{Table, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// By name.
pub(crate) const RULES: Table<String, Rule> = Table::new("telemetry_rules", &[]);

/// How much an agent logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "AgentLogLevel")]
pub(crate) enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

/// The `telemetry` section of a node's spec. For a setting that is absent, the agent's own configuration applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Settings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_level: Option<LogLevel>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics_address: Option<String>,
}

/// Settings for one node, for the nodes with certain labels, or for all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Rule {
    pub name: String,
    /// A node's name, so that the rule still applies after the machine joins again.
    pub node: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub settings: Settings,
}

impl Rule {
    pub fn selects(&self, node: &Node) -> bool {
        node.phase != NodePhase::Retired
            && self.node.as_ref().is_none_or(|name| *name == node.name)
            && self.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value))
    }
}

/// All rules, the most specific first.
pub(crate) struct Rules(Vec<Rule>);

impl Rules {
    pub fn read(view: &View) -> Result<Self> {
        let mut all: Vec<Rule> = RULES.all(view)?.into_iter().map(|(_, row)| row.value).collect();
        // The sort is stable, so names break ties.
        all.sort_by_key(|rule| Reverse((rule.node.is_some(), rule.labels.len())));
        Ok(Self(all))
    }

    /// A node's settings, and the names of the rules that they come from.
    pub fn resolve(&self, node: &Node) -> (Settings, Vec<String>) {
        let (mut settings, mut names) = (Settings::default(), Vec::new());
        for rule in self.0.iter().filter(|rule| rule.selects(node)) {
            let Settings { log_level, metrics_address } = settings.clone();
            let merged = Settings {
                log_level: log_level.or(rule.settings.log_level),
                metrics_address: metrics_address.or_else(|| rule.settings.metrics_address.clone()),
            };
            if merged != settings {
                names.push(rule.name.clone());
                settings = merged;
            }
        }
        (settings, names)
    }
}
